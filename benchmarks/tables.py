"""Measure how the time to read a table grows with its rows. Ten times the rows may take twelve times as long.

    python -m benchmarks.tables [--rows 20000] [--turns 5]

The table has eight columns of numbers with gaps, two text columns and a label. Each repetition loads a small and a
ten times larger file, including imputation and one-hot encoding. The result is the median ratio of their CPU times.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
import pandas as pd

from fedsim.data.table import Table

MAX_RATIO = 12.0
DIALECTS = {"plain CSV": {}, "semicolons and decimal commas": {"sep": ";", "decimal": ","}}


def make_table(rows: int) -> pd.DataFrame:
    rng = np.random.default_rng(0)
    frame = pd.DataFrame(rng.normal(0, 100, (rows, 8)).round(4)).add_prefix("x")
    frame["x0"] = frame["x0"].mask(rng.random(rows) < 0.05)
    return frame.assign(**{name: rng.choice(list("abcdef"), rows) for name in ("region", "job", "y")})


def load_seconds(path: Path) -> float:
    began = time.process_time()
    Table(path=str(path), label="y", features="all", missing="impute", clients=10).load(0)
    return time.process_time() - began


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, default=20_000, help="rows of the small file")
    parser.add_argument("--turns", type=int, default=5)
    options = parser.parse_args()
    ratios = []
    with tempfile.TemporaryDirectory() as folder:
        for name, dialect in DIALECTS.items():
            paths = {rows: Path(folder, f"{rows}.csv") for rows in (options.rows, 10 * options.rows)}
            for rows, path in paths.items():
                make_table(rows).to_csv(path, index=False, **dialect)
            # Only the last parsed table is cached, so alternating between the files reads each one anew.
            turns = [[load_seconds(path) for path in paths.values()] for _ in range(options.turns)]
            ratios.append(statistics.median(large / small for small, large in turns))
            times = (f"{rows:,} rows {statistics.median(one):.2f} s" for rows, *one in zip(paths, *turns, strict=True))
            print(f"{name}: {', '.join(times)}; ratio {ratios[-1]:.1f} (limit {MAX_RATIO:g})")
    return int(max(ratios) > MAX_RATIO)


if __name__ == "__main__":
    sys.exit(main())
