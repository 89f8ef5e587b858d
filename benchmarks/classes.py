"""Measure in CPU time what the scores by class add to the quickstart.

python -m benchmarks.classes [REPEATS]
"""

from __future__ import annotations

import sys
import tempfile
from contextlib import chdir

import numpy as np

from benchmarks.label_shift import QUICKSTART, measure
from fedsim.engine.round.classes import ReportClasses
from fedsim.task.metrics.class_counts import ClassCounts

FUNCTIONS = [
    (ClassCounts, "measure"),
    *((ReportClasses, name) for name in ("before_evaluation", "after_evaluation", "finish", "summarize")),
]


def main(repeats: int = 5) -> None:
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        runs = [measure(FUNCTIONS, "run", str(QUICKSTART), "--out", "run", "--overwrite") for _ in range(repeats + 1)]
    # The first run also imports.
    inside, outside = np.array(runs[1:]).T
    print(f"quickstart: {np.median(inside):.4f} s, which adds {np.median(inside / outside):.2%}")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
