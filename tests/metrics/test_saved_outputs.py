"""The outputs of three studies have the numbers that release 0.4 made of the same recorded curves."""

import json
import re
from itertools import product
from math import sin
from pathlib import Path

import pytest

import fedsim
from fedsim.analysis.comparison import Comparison
from fedsim.analysis.render.latex import render_latex
from fedsim.analysis.report import build_report
from fedsim.analysis.results.compared import ComparedRun
from fedsim.analysis.run_result import RunResult
from fedsim.analysis.views.comparison import build_comparison_tables, build_paper_table
from fedsim.metrics import Evaluated, RunEnded
from fedsim.service.app import create_app
from fedsim.store.database import Store
from tests.service.conftest import Client, run_started

METHODS, SEEDS = ("fedavg", "mifa", "fedau"), (1, 2, 3)


def record_run(store, kind, number, method, seed):
    run, names = f"r{number}", ["test_accuracy", "update_variance"]
    summary = {"run": run, "rounds": 3, "store": store.url.database}
    if kind == "personalized":
        names = ["test_accuracy", "client_accuracy_mean", *["personal_accuracy_mean"] * (method != "fedavg")]
        summary["judged"] = {"metric": "accuracy", "on": "the own test part of each client"}
        summary["judged"] |= {"global_model": "incomplete"} if method == "mifa" else {}
    values = [{name: 0.1 + r * (0.2 + sin(number + len(name)) / 20) for name in names} for r in range(4)]
    summary["final"] = values[-1]
    failed = kind == "failed" and number >= 5
    status = "diverged" if failed else "completed"
    start = run_started(run, strategy=method, seed=seed, wall_time=number)
    curve = [Evaluated(run=run, round=r, values=measured) for r, measured in enumerate(values)]
    store.write([start, *curve, RunEnded(run=run, status=status, summary=summary)])
    return ComparedRun(method, seed, RunResult(Path(run), status, summary, exit_code=3 * failed))


def write_outputs(folder, kind):
    with Store(folder / "fedsim.db") as store:
        entries = tuple(record_run(store, kind, k, *run) for k, run in enumerate(product(METHODS, SEEDS)))
        comparison = Comparison(kind, folder, dict.fromkeys(METHODS), "fedavg", SEEDS, entries)
        report = build_report(store, store.runs())
        query = {"run": [f"r{k}" for k in range(9)], "metric": "test_accuracy"}
        if kind == "personalized":  # Release 0.4 sent the scores of the untrained model.
            query = {"run": query["run"][3:], "metric": "personal_accuracy_mean"}
        reply = Client(create_app(store), "localhost").get("/api/compare", params=query).json()
        del reply["differences"]  # It repeats `text` as a table.
        outputs = [
            *(table.as_text() for table in (*build_comparison_tables(comparison), *report.tables)),
            *(panel.title for panel in (*comparison.panels, *report.panels)),
            comparison.table.to_csv(),
            render_latex(build_paper_table(comparison)),
            *map(json.dumps, comparison.as_json()["strategies"]),
            fedsim.table(folder / "fedsim.db", metric="test_accuracy", last=2, format="csv"),
            json.dumps(reply, separators=(",", ":")),
        ]
    # The last digits of a quantile depend on SciPy's version.
    return re.sub(r"\d+\.\d{7,}(e-\d+)?", lambda number: f"{round(float(number[0]), 6)}", "\n".join(outputs)) + "\n"


@pytest.mark.parametrize("kind", ["plain", "personalized", "failed"])
@pytest.mark.slow
def test_outputs_are_unchanged(tmp_path, kind):
    saved = Path(__file__).with_name("saved_outputs") / f"{kind}.txt"
    assert write_outputs(tmp_path, kind) == saved.read_text(encoding="utf-8")
