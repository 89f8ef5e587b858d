"""Measure the CPU seconds that `fedsim serve` spends on a run of a million rounds, and on the list of 10,000 runs.

    python -m benchmarks.service [--folder FOLDER] [--save]

The long run has random values of the metrics that its page reads. The list is that of `benchmarks.dashboard`. Each
case gets a new server, and makes the requests of its page twice. The table has the medians of three turns.
`--folder` keeps the databases.
"""

from __future__ import annotations

import argparse
import re
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

import httpx
import numpy as np
import psutil
from sqlalchemy import text

from benchmarks.dashboard import create_store
from benchmarks.report import publish, table
from fedsim.service.dashboard_live_updates import PHASE_METRICS, select_dashboard_metrics
from fedsim.store import schema
from fedsim.store.blocks import BLOCK, update_blocks
from fedsim.store.database import Store
from fedsim.store.queries import list_metric_names

ROUNDS, RUNS, TURNS = 1_000_000, 10_000, 3
PAGE = ("runs/long", "runs/long/charts", "runs/long/notices")


def create_databases(folder: Path) -> None:
    """Write the list and the long run."""
    create_store(folder / "list", RUNS).close()
    with create_store(folder / "long", 1) as store:
        (row,) = store.runs()
        read = {*select_dashboard_metrics(store, row.run), *PHASE_METRICS}
        names = [name for name in list_metric_names(store, row.run) if name in read]
        rounds = f"WITH RECURSIVE n(r) AS (SELECT 1 UNION ALL SELECT r + 1 FROM n WHERE r < {ROUNDS})"
        with store.write_transaction() as connection:
            connection.execute(schema.runs.update().values(run="long", round=ROUNDS, rounds=ROUNDS))
            for name in names:
                values = "SELECT 'long', :name, r, 0.5 + random() / 2e19 FROM n"
                connection.execute(text(f"{rounds} INSERT INTO metrics {values}"), {"name": name})
            cohort = "(SELECT * FROM blobs WHERE name = 'participants' LIMIT 1)"
            cohorts = f"SELECT 'long', name, r, dtype, shape, data FROM {cohort}, n"
            connection.execute(text(f"{rounds} INSERT INTO blobs {cohorts}"))
    with Store(folder / "long" / "fedsim.db") as store, store.write_transaction() as connection:
        update_blocks(connection, [("long", name, round) for name in names for round in range(0, ROUNDS, BLOCK)])


def measure(program: str, folder: Path, paths: Sequence[str]) -> list[float]:
    """Return a new server's CPU seconds for the first and the second visit."""
    command = [program, "serve", "--store", "fedsim.db", "--port", "0"]
    with subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE, text=True) as server:
        try:
            assert server.stdout is not None
            (address,) = re.findall(r"http://\S+", server.stdout.readline())
            httpx.get(f"{address}healthz", timeout=600)
            process = psutil.Process(server.pid)
            seconds = []
            for _ in range(2):
                before = sum(process.cpu_times()[:2])
                for path in paths:
                    httpx.get(f"{address}api/{path}", timeout=600).raise_for_status()
                seconds.append(sum(process.cpu_times()[:2]) - before)
            return seconds
        finally:
            server.terminate()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--folder", type=Path)
    parser.add_argument("--save", action="store_true")
    given = parser.parse_args()
    program = str(Path(sys.executable).with_name("fedsim"))
    cases = [("A million rounds", "long", PAGE), ("10,000 runs", "list", ("groups",))]
    with tempfile.TemporaryDirectory() as temporary:
        folder = (given.folder or Path(temporary)).absolute()
        if not (folder / "long").exists():
            create_databases(folder)
        turns = [[measure(program, folder / name, paths) for _, name, paths in cases] for _ in range(TURNS)]
    medians = zip(cases, np.median(turns, axis=0), strict=True)
    rows = [[case[0], *(f"{seconds:.2f}" for seconds in visits)] for case, visits in medians]
    publish("Service", table(["CPU seconds", "first visit", "second visit"], rows), given.save)


if __name__ == "__main__":
    main()
