"""Run every strategy with every correction on a quadratic problem, for docs/explanation/choosing-a-strategy.md.

    python -m benchmarks.corrections

There are two clients with f_i(w) = k_i / 2 (w - c_i)^2, k = (1, 3) and c = (0, 4). Each participates with probability
0.5 and takes two local steps with learning rate 0.1. A run has 1500 rounds in float64. If a strategy does not converge,
the range of its last 200 rounds is shown.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from fedsim.analysis.render.markdown import join_cells
from fedsim.conformance import QuadraticProblem, simulate
from fedsim.conformance.simulator import draw_bernoulli_cohorts
from fedsim.core import Rule
from fedsim.strategies.corrections import get_catalog
from fedsim.strategies.fedau import FedAU
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedstale import FedStale
from fedsim.strategies.fedvarp import FedVARP
from fedsim.strategies.mifa import MIFA

RULES: dict[str, Rule] = {
    "fedavg": FedAvg(),
    "fedavg, normalise: population": FedAvg(normalise="population"),
    "fedavg, normalise: inverse_probability": FedAvg(normalise="inverse_probability"),
    "fedau": FedAU(),
    "fedstale": FedStale(),
    "fedvarp": FedVARP(),
    "mifa": MIFA(),
}
NAMES = ("scaffold", "feddyn", "fedadmm", "mime-lite")
ROUNDS, LAST = 1500, 200


def describe_final_value(rule: Rule) -> str:
    """Return a strategy's final parameter as text, or the range of its last rounds if it does not converge."""
    with np.errstate(all="ignore"):
        states = simulate(rule, QuadraticProblem(), draw_bernoulli_cohorts(ROUNDS, 2, 0.5, 7))
        values = [float(state.params[0]) for state in states][-LAST:]
    low, high = min(values), max(values)
    if not np.isfinite(values).all() or max(-low, high) > 1e3:
        return "diverges"
    return f"{values[-1]:.4f}" if high - low < 1e-6 else f"{low:.2f} to {high:.2f}"


if __name__ == "__main__":
    rows = []
    for name, rule in RULES.items():
        corrected = (replace(rule, correction=get_catalog()[word]()) for word in NAMES)
        rows.append([name, *map(describe_final_value, (rule, *corrected))])
    print(join_cells(["rule", "none", *NAMES], rows))
