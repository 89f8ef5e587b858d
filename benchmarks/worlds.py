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
from fedsim.analysis.comparison import MEASURES, Comparison
from fedsim.analysis.paired import t_interval

RULES = ("fedavg", "fedau", "fedstale", "fedvarp", "mifa")
CORRECTIONS: dict[str, dict[str, Any] | None] = {
    "none": None,
    "scaffold": {"name": "scaffold"},
    "feddyn": {"name": "feddyn", "alpha": 0.1},
}
LINES = {
    f"{rule} {word}": {"name": rule} | ({} if correction is None else {"correction": correction})
    for rule in RULES
    for word, correction in CORRECTIONS.items()
}
FIRST = next(iter(LINES))
COMES = {"law": "label_dirichlet", "alpha": 0.1, "mean": 0.1, "min": 0.02}
WORLDS: dict[str, dict[str, Any]] = {
    "Bernoulli": {"kind": "bernoulli", "probabilities": COMES},
    "Markov": {"kind": "markov", "probabilities": COMES},
    "cyclic": {"kind": "cyclic", "probabilities": COMES, "period": 50},
}


def played(data: str, world: str, chosen: argparse.Namespace) -> Comparison:
    """Run all lines in a world."""
    return fedsim.compare(
        f"scenarios/cards/fedau-{data}.yaml",
        [{"name": name, "strategy": strategy} for name, strategy in LINES.items()],
        chosen.seeds,
        last=3,
        out=chosen.out / f"{data}-{world.lower()}",
        parallel=chosen.parallel,
        participation=WORLDS[world],
        rounds=chosen.rounds,
        probe=None,
        engine={"kind": "serial", "nodes": 1},  # less to send, and more clients of a run in one lane
    )


def table(data: str, world: str, found: Comparison) -> str:
    """Return accuracies and their paired differences to plain FedAvg; bold what cannot be told from the best."""
    ends = {line: 100 * np.array(found.values(MEASURES[0], line)) for line in LINES}
    whole = {line: values for line, values in ends.items() if np.isfinite(values).all()}
    best = max(whole, key=lambda line: float(whole[line].mean()))

    def cell(line: str) -> str:
        if line not in whole:
            return "diverges"
        gain, lack = (t_interval(whole[line] - whole[other]) for other in (FIRST, best))
        mean = f"{whole[line].mean():.1f}"
        if line == best or lack.mean + lack.half_width >= 0:
            mean = f"**{mean}**"
        return mean if line == FIRST else f"{mean} ({gain.mean:+.1f} ± {gain.half_width:.1f})"

    lines = [f"| {data}, {world} | {' | '.join(CORRECTIONS)} |", f"|---|{'--:|' * len(CORRECTIONS)}"]
    lines += [f"| {rule} | {' | '.join(cell(f'{rule} {word}') for word in CORRECTIONS)} |" for rule in RULES]
    return "\n".join(lines)


def main() -> None:
    """Run what is not there yet, and print a table for each world."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=5)
    parser.add_argument("--rounds", type=int, default=100)
    parser.add_argument("--out", type=Path, default=Path("runs/worlds"))
    parser.add_argument("--parallel", type=int)
    chosen = parser.parse_args()
    for data in ("digits", "synthetic"):
        for world in WORLDS:
            sys.stdout.write(f"{table(data, world, played(data, world, chosen))}\n\n")
            sys.stdout.flush()


if __name__ == "__main__":
    main()
