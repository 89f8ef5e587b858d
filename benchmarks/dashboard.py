"""Time the dashboard's list in Chromium, with 500 and with 5,000 runs.

    python -m benchmarks.dashboard [--save]

The runs are copies of one real run with other settings, five seeds each. Every turn has a new server and a new tab.
"""

from __future__ import annotations

import re
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
from playwright.sync_api import Browser, sync_playwright
from sqlalchemy import literal, select

import fedsim
from benchmarks.report import publish, table
from benchmarks.screens import CHROMIUM, CHROMIUM_OPTIONS, live
from fedsim.store import schema
from fedsim.store.database import Store

SIZES, SEEDS, STEPS, TURNS = (500, 5_000), 5, 10, 3
SCENARIO = {"name": "list", "rounds": 20, "data": {"dataset": "digits", "clients": 10}, "model": {"name": "linear"}}


def create_store(folder: Path, count: int) -> Store:
    """Return a store with `count` runs, in studies of 100."""
    run = fedsim.run(SCENARIO, out=folder / "run", engine={"kind": "serial"}, client={"local_steps": 1, "lr": 0.5})
    store = Store(run.store)
    with store.write_transaction() as connection:
        original = connection.execute(select(schema.runs)).mappings().one()
        for number in range(1, count):
            setting, seed = divmod(number, SEEDS)
            changes = {"seed": seed, "  local_steps": 1 + setting % STEPS, "  lr": 0.5 / (1 + setting // STEPS)}
            text, name = original["scenario"], f"run{number}"
            for key, value in changes.items():
                text = re.sub(rf"(?m)^{key}: .*", f"{key}: {value}", text)
            home = str(folder / f"study{number // 100}" / name)
            row = {"run": name, "seed": str(seed), "scenario": text, "folder": home}
            connection.execute(schema.runs.insert(), {**original, **row})
            for values in (schema.metrics, schema.blobs):
                copied = select(literal(name), *list(values.c)[1:]).where(values.c.run == run.id)
                connection.execute(values.insert().from_select(list(values.c), copied))
    return store


def measure(browser: Browser, store: Store) -> list[float]:
    """Return the seconds until the rows show, until the charts show too, and to regroup the rows."""
    with live(store) as address, browser.new_page() as page:
        page.set_default_timeout(120_000)
        start = time.perf_counter()
        page.goto(address, wait_until="commit")
        page.wait_for_function("() => document.querySelector('tr[data-group]')")
        opened = time.perf_counter() - start
        page.wait_for_function("() => document.querySelector('.heatmaplayer image')")
        drawn = time.perf_counter() - start
        page.get_by_role("button", name="Group by").click()
        start = time.perf_counter()
        page.get_by_label("client.local_steps", exact=True).check()
        page.wait_for_function(f"() => document.querySelectorAll('tr[data-group]').length === {STEPS}")
        return [opened, drawn, time.perf_counter() - start]


def main() -> None:
    with tempfile.TemporaryDirectory() as folder, sync_playwright() as playwright:
        stores = [create_store(Path(folder, str(count)), count) for count in SIZES]
        with playwright.chromium.launch(executable_path=CHROMIUM, args=CHROMIUM_OPTIONS) as browser:
            seconds = np.array([[measure(browser, store) for store in stores] for _ in range(TURNS)])
        for store in stores:
            store.close()
    medians = [*np.median(seconds, axis=0), np.median(seconds[:, 1] / seconds[:, 0], axis=0)]
    names = [*(f"{count:,} runs" for count in SIZES), "ratio"]
    rows = [[name, *(f"{value:.2f}" for value in values)] for name, values in zip(names, medians, strict=True)]
    publish("Dashboard", table(["Seconds", "open", "open, with charts", "regroup"], rows), "--save" in sys.argv)


if __name__ == "__main__":
    main()
