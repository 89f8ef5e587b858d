"""Compare FedStale's `beta: auto` with fixed betas on the six offline cards in scenarios/cards, paired by seed.

    python -m benchmarks.auto_beta --seeds 10

This produces the table in docs/explanation/bias-and-variance.md. Finished runs are kept in `--out` and are not
repeated. A run's score is its mean test accuracy over the last three evaluations. For each seed, all betas see the same
data, initial parameters and client availability.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path
from typing import Any

import numpy as np

import fedsim
from fedsim.analysis.comparison import MEASURES, Comparison
from fedsim.analysis.paired import t_interval

TWINS = [f"{paper}-{data}" for paper in ("fedau", "fedvarp", "fedstale") for data in ("digits", "synthetic")]
FIXED = ("0", "0.2", "0.5", "0.8", "1")
AUTO = "auto"
TOGETHER = [0.05] * 100
"""p_i in the twins of FedVARP, where five of a hundred come together: `auto` wants them listed."""


def played(twin: str, seeds: int, out: Path, parallel: int | None) -> Comparison:
    """Run every beta on a twin."""
    lines: list[dict[str, Any]] = [{"name": "fedstale", "beta": float(beta)} for beta in FIXED]
    lines.append({"name": "fedstale", "beta": AUTO} | ({"probabilities": TOGETHER} if "fedvarp" in twin else {}))
    betas = [{"name": name, "strategy": line} for name, line in zip((*FIXED, AUTO), lines, strict=True)]
    card = f"scenarios/cards/{twin}.yaml"
    return fedsim.compare(card, betas, seeds, last=3, out=out / twin, parallel=parallel, probe=None)


def row(twin: str, found: Comparison) -> str:
    """Return a twin's line of the table; `auto` holds unless its whole interval lies below the best fixed beta."""
    ends = {beta: 100 * np.array(found.values(MEASURES[0], beta)) for beta in (*FIXED, AUTO)}
    best = max(FIXED, key=lambda beta: float(ends[beta].mean()))
    worst = min(float(ends[beta].mean()) for beta in FIXED)
    gain = t_interval(ends[AUTO] - ends[best])
    curve = found.rounds.query("metric == 'beta'")
    late = curve[curve["round"] > curve["round"].max() / 2]["value"].mean()
    cells = [
        twin,
        str(len(ends[AUTO])),
        *(f"{ends[beta].mean():.1f}" for beta in (*FIXED, AUTO)),
        f"{gain.mean:+.2f} ± {gain.half_width:.2f} ({best})",
        "yes" if gain.mean + gain.half_width >= 0 else "**no**",
        f"{worst - ends[best].mean():.1f}",
        f"{late:.2f}",
    ]
    return f"| {' | '.join(cells)} |"


def main() -> None:
    """Run what is not there yet, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=10)
    parser.add_argument("--out", type=Path, default=Path("runs/auto-beta"))
    parser.add_argument("--parallel", type=int)
    chosen = parser.parse_args()
    words = (
        "twin",
        "seeds",
        *(f"beta {beta}" for beta in FIXED),
        AUTO,
        "auto - best fixed",
        "no worse",
        "cost",
        "auto's beta",
    )
    sys.stdout.write(f"| {' | '.join(words)} |\n|---|{'--:|' * (len(words) - 1)}\n")
    for twin in TWINS:
        sys.stdout.write(row(twin, played(twin, chosen.seeds, chosen.out, chosen.parallel)) + "\n")
        sys.stdout.flush()


if __name__ == "__main__":
    main()
