"""Compare FedStale's `beta: auto` with fixed betas on the six offline cards in scenarios/cards, paired by seed.

    python -m benchmarks.auto_beta --seeds 10

This gives the figures in docs/explanation/bias-and-variance.md. Finished runs are kept in `--out` and are not
repeated. A run's score is its mean test accuracy over the last three evaluations. For each seed, all betas see the same
data, initial parameters and client availability.
"""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import Any

import numpy as np

import fedsim
from fedsim.analysis.comparison import Comparison
from fedsim.analysis.render.markdown import join_cells
from fedsim.analysis.results.paired_statistics import compute_t_confidence_interval

CARDS = [f"{paper}-{data}" for paper in ("fedau", "fedvarp", "fedstale") for data in ("digits", "synthetic")]
FIXED = ("0", "0.2", "0.5", "0.8", "1")
AUTO = "auto"
FEDVARP_PROBABILITIES = [0.05] * 100
"""The participation probabilities in the FedVARP cards, which sample 5 of 100 clients. `auto` needs them as a list."""


def run_card(card: str, seeds: int, out: Path, parallel: int | None) -> Comparison:
    """Run FedStale with every beta on the scenario of one card (a paper's experiment)."""
    strategies: list[dict[str, Any]] = [{"name": "fedstale", "beta": float(beta)} for beta in FIXED]
    strategies.append(
        {"name": "fedstale", "beta": AUTO} | ({"probabilities": FEDVARP_PROBABILITIES} if "fedvarp" in card else {})
    )
    betas = [{"name": name, "strategy": strategy} for name, strategy in zip((*FIXED, AUTO), strategies, strict=True)]
    path = f"scenarios/cards/{card}.yaml"
    return fedsim.compare(path, betas, seeds, last=3, out=out / card, parallel=parallel, probe=None)


def format_row(card: str, comparison: Comparison) -> list[str]:
    """Return one card's row of the table. `auto` is "no worse" unless its interval lies below the best fixed beta."""
    accuracies = {beta: 100 * np.array(comparison.values(comparison.measures[0], beta)) for beta in (*FIXED, AUTO)}
    best = max(FIXED, key=lambda beta: float(accuracies[beta].mean()))
    worst = min(float(accuracies[beta].mean()) for beta in FIXED)
    gain = compute_t_confidence_interval(accuracies[AUTO] - accuracies[best])
    curve = comparison.rounds.query("metric == 'beta'")
    late = curve[curve["round"] > curve["round"].max() / 2]["value"].mean()
    return [
        card,
        str(len(accuracies[AUTO])),
        *(f"{accuracies[beta].mean():.1f}" for beta in (*FIXED, AUTO)),
        f"{gain.mean:+.2f} ± {gain.half_width:.2f} ({best})",
        "yes" if gain.mean + gain.half_width >= 0 else "**no**",
        f"{worst - accuracies[best].mean():.1f}",
        f"{late:.2f}",
    ]


def main() -> None:
    """Run the experiments that have not finished yet, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=10)
    parser.add_argument("--out", type=Path, default=Path("runs/auto-beta"))
    parser.add_argument("--parallel", type=int)
    options = parser.parse_args()
    header = ["card", "seeds", *(f"beta {beta}" for beta in FIXED), AUTO, "auto - best fixed", "no worse", "cost"]
    rows = (format_row(card, run_card(card, options.seeds, options.out, options.parallel)) for card in CARDS)
    print(join_cells([*header, "auto's beta"], rows))


if __name__ == "__main__":
    main()
