"""Plot accuracy against bytes sent, from a finished comparison: `python -m benchmarks.uplink FOLDER [FIGURE]`.

FOLDER is the output of `fedsim compare scenarios/uplink/accuracy-against-bytes.yaml --out FOLDER`. For each variant, it
prints the final accuracy and the bytes sent until the accuracy came within two points of the final accuracy of `whole`
(no compression). Both are means over the seeds.
"""

from __future__ import annotations

import sys

import fedsim
from fedsim.analysis.publish import open_figure
from fedsim.cli.options import print_table

ACCURACY_MARGIN = 0.02
"""The target accuracy lies this far below the final accuracy without compression."""


def main(folder: str, figure: str | None = None) -> None:
    """Print the table, and save a plot of the curves if `figure` names a file."""
    with open_figure(folder, None, None, {"x": "bytes_up", "y": "test_accuracy"}) as drawn:
        curves = drawn.panels[0].curves
    goal, rows = curves["whole"].mean[-1] - ACCURACY_MARGIN, []
    for name, curve in curves.items():
        until = next((f"{sent / 1e6:.3f}" for sent in curve.rounds[curve.mean >= goal]), "never")
        rows.append((name, f"{curve.mean[-1]:.4f}", f"{curve.rounds[-1] / 1e6:.3f}", until))
    print_table("", ("variant", "last accuracy", "MB up", f"MB up until {goal:.4f}"), rows)
    if figure is not None:
        fedsim.figure(folder, x="bytes_up", y="test_accuracy", out=figure)


if __name__ == "__main__":
    main(*sys.argv[1:])
