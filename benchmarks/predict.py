"""Time `Run.predict` on a file and on one with ten times the rows: python -m benchmarks.predict [ROWS]."""

from __future__ import annotations

import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import pandas as pd

import fedsim

TABLE = {"dataset": "table", "label": "load", "client": "site", "normalise": "client"}
FORMS: dict[str, tuple[str, dict[str, Any]]] = {
    "table": ("csv", TABLE | {"features": ["heat", "mode"], "split_by": "random"}),
    "windows": ("csv", TABLE | {"features": ["load", "heat"], "time": "time", "window": 24}),
    "arrays": ("npz", {"dataset": "npz", "clients": 4, "normalise": "channel"}),
}


def _write_files(folder: Path, count: int) -> None:
    rows, x = np.arange(count), np.random.default_rng(0).normal(size=(count, 16)).round(4)
    times = (rows // 4).astype("datetime64[m]")
    columns = {"site": rows % 4, "time": times, "mode": np.where(rows % 3, "on", "off")}
    pd.DataFrame(columns).assign(heat=x[:, 0], load=x[:, 1]).to_csv(folder / f"{count}.csv", index=False)
    np.savez(folder / f"{count}.npz", x=x.astype(np.float32), y=rows % 3)


def _time_prediction(run: fedsim.Run, file: Path) -> float:
    start = time.process_time()
    run.predict(file)
    return time.process_time() - start


def main(rows: int = 50_000) -> None:
    """Print the least CPU time of three calls for each form of data and each size."""
    with TemporaryDirectory() as name:
        folder = Path(name)
        for count in (1000, rows, 10 * rows):
            _write_files(folder, count)
        for form, (suffix, options) in FORMS.items():
            data = options | {"path": folder / f"1000.{suffix}"}
            model = {"name": "mlp", "hidden": [32]}
            run = fedsim.run({"name": form, "rounds": 1, "data": data, "model": model}, out=folder / form)
            files = (folder / f"{count}.{suffix}" for count in (rows, 10 * rows))
            short, long = (min(_time_prediction(run, file) for _ in range(3)) for file in files)
            print(f"{form:8} {rows:,} rows {short:.3f} s, {10 * rows:,} rows {long:.3f} s, ratio {long / short:.1f}")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
