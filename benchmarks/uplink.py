"""Plot accuracy against bytes sent, from a finished comparison: `python -m benchmarks.uplink FOLDER [FIGURE]`.

FOLDER is the output of `fedsim compare scenarios/uplink/accuracy-against-bytes.yaml --out FOLDER`. For each variant, it
prints the final accuracy and the bytes sent until the accuracy came within two points of the final accuracy of `whole`
(no compression). Both are means over the seeds.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from pathlib import Path

import matplotlib as mpl
import numpy as np

import fedsim

mpl.use("svg")
mpl.rcParams["svg.hashsalt"] = "fedsim"
from matplotlib import pyplot as plt  # noqa: E402

ACCURACY_MARGIN = 0.02
"""The target accuracy lies this far below the final accuracy without compression."""


def curves(folder: Path) -> dict[str, tuple[np.ndarray, np.ndarray]]:
    """Return, by variant, the total megabytes uploaded and the test accuracy per evaluation, as means over seeds."""
    found = defaultdict(list)
    for run in sorted(path for path in folder.iterdir() if (path / "summary.json").exists()):
        metrics = fedsim.load(run)
        up = metrics.query("metric == 'bytes_up'").set_index("round")["value"].sort_index().cumsum()
        accuracy = metrics.query("metric == 'test_accuracy'").set_index("round")["value"].sort_index().loc[1:]
        found[run.name.rpartition("-seed")[0]].append((up.loc[accuracy.index].to_numpy() / 1e6, accuracy.to_numpy()))
    return {name: (np.mean([x for x, _ in each], 0), np.mean([y for _, y in each], 0)) for name, each in found.items()}


def main(folder: str, figure: str | None = None) -> None:
    """Print the table, and save a plot of the curves if `figure` names a file."""
    drawn = curves(Path(folder))
    goal = drawn["whole"][1][-1] - ACCURACY_MARGIN
    print(f"{'variant':12} last accuracy   MB up   MB up until {goal:.4f}")
    for name, (sent, accuracy) in sorted(drawn.items()):
        there = np.flatnonzero(accuracy >= goal)
        until = f"{sent[there[0]]:.3f}" if len(there) else "never"
        print(f"{name:12} {accuracy[-1]:13.4f} {sent[-1]:7.3f}   {until}")
    if figure is not None:
        picture, axes = plt.subplots(figsize=(6, 3.6), layout="constrained")
        for (name, (sent, accuracy)), dash in zip(sorted(drawn.items()), ("-", "--", "-.", ":", "-"), strict=False):
            axes.plot(sent, accuracy, dash, label=name, marker="o", ms=2.5)
        axes.set(xscale="log", xlabel="megabytes sent up by all clients", ylabel="test accuracy")
        axes.legend(frameon=False)
        picture.savefig(figure, metadata={"Date": None})


if __name__ == "__main__":
    main(*sys.argv[1:])
