"""Compare strategies under six participation patterns, for docs/explanation/choosing-a-strategy.md.

    python -m benchmarks.worlds --seeds 5 --rounds 100

The settings are those of the cards fedau-digits and fedau-synthetic: 100 clients whose participation probabilities
depend on their labels and average 0.1. Participation is independent (Bernoulli), in bursts (Markov), or once in every
fifty rounds (cyclic). All strategies use the cards' step sizes. Finished runs are kept in `--out` and are not repeated.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path
from typing import Any

import numpy as np

import fedsim
from fedsim.analysis.comparison import Comparison
from fedsim.analysis.render.markdown import join_cells
from fedsim.analysis.results.paired_statistics import compute_t_confidence_interval

RULES = ("fedavg", "fedau", "fedstale", "fedvarp", "mifa")
CORRECTIONS: dict[str, dict[str, Any] | None] = {
    "none": None,
    "scaffold": {"name": "scaffold"},
    "feddyn": {"name": "feddyn", "alpha": 0.1},
}
METHODS = {
    f"{rule} {word}": {"name": rule} | ({} if correction is None else {"correction": correction})
    for rule in RULES
    for word, correction in CORRECTIONS.items()
}
FIRST = next(iter(METHODS))
PROBABILITIES = {"law": "label_dirichlet", "alpha": 0.1, "mean": 0.1, "min": 0.02}
PATTERNS: dict[str, dict[str, Any]] = {
    "Bernoulli": {"kind": "bernoulli", "probabilities": PROBABILITIES},
    "Markov": {"kind": "markov", "probabilities": PROBABILITIES},
    "cyclic": {"kind": "cyclic", "probabilities": PROBABILITIES, "period": 50},
}


def run_comparison(data: str, pattern: str, options: argparse.Namespace) -> Comparison:
    """Run all combinations of strategy and correction on one dataset, under one participation pattern."""
    return fedsim.compare(
        f"scenarios/cards/fedau-{data}.yaml",
        [{"name": name, "strategy": strategy} for name, strategy in METHODS.items()],
        options.seeds,
        last=3,
        out=options.out / f"{data}-{pattern.lower()}",
        parallel=options.parallel,
        participation=PATTERNS[pattern],
        rounds=options.rounds,
        probe=None,
        engine={"kind": "serial", "nodes": 1},  # One node sends less and batches more clients together.
    )


def table(data: str, pattern: str, comparison: Comparison) -> str:
    """Return a table of accuracies and their differences to FedAvg. Bold ones are not significantly below the best."""
    ends = {line: 100 * np.array(comparison.values(comparison.measures[0], line)) for line in METHODS}
    whole = {line: values for line, values in ends.items() if np.isfinite(values).all()}
    best = max(whole, key=lambda line: float(whole[line].mean()))

    def cell(line: str) -> str:
        if line not in whole:
            return "diverges"
        gain, lack = (compute_t_confidence_interval(whole[line] - whole[other]) for other in (FIRST, best))
        mean = f"{whole[line].mean():.1f}"
        if line == best or lack.mean + lack.half_width >= 0:
            mean = f"**{mean}**"
        return mean if line == FIRST else f"{mean} ({gain.mean:+.1f} ± {gain.half_width:.1f})"

    rows = ([rule, *(cell(f"{rule} {word}") for word in CORRECTIONS)] for rule in RULES)
    return join_cells([f"{data}, {pattern}", *CORRECTIONS], rows)


def main() -> None:
    """Run the experiments that have not finished yet, and print a table for each participation pattern."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=5)
    parser.add_argument("--rounds", type=int, default=100)
    parser.add_argument("--out", type=Path, default=Path("runs/worlds"))
    parser.add_argument("--parallel", type=int)
    options = parser.parse_args()
    for data in ("digits", "synthetic"):
        for pattern in PATTERNS:
            sys.stdout.write(f"{table(data, pattern, run_comparison(data, pattern, options))}\n\n")
            sys.stdout.flush()


if __name__ == "__main__":
    main()
