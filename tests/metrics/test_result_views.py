"""Every view shows the same results, a new metric reaches them all, and users can find them."""

import json
import re
import shlex
from dataclasses import replace
from itertools import product
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import fedsim
from fedsim.analysis.report import build_report
from fedsim.cli import main
from fedsim.metrics import METRICS, Evaluated, Metric, RunEnded, register
from fedsim.service.app import create_app
from fedsim.service.dashboard_live_updates import build_initial_run_page_data
from fedsim.store.database import Store
from tests.service.conftest import Client, evaluated, run_started

MANUAL = Path(__file__).parents[2] / "docs" / "how-to" / "results.md"
SCENARIO = {"name": "s", "rounds": 3, "data": {"dataset": "digits", "clients": 4}, "model": {"name": "linear"}}
SCENARIO |= {"client": {"local_steps": 1}, "engine": {"kind": "serial"}, "evaluate": {"every": 1}}
RULE = """
import numpy as np
from fedsim.core import Diagnostics, LinearSum, Rule

class Mine(Rule):
    def start(self, params, population):
        return ()

    def ask(self, state, cohort):
        return {"sum": LinearSum(np.ones(len(cohort)))}

    def step(self, state, cohort, sums):
        return state, sums["sum"] / max(1, len(cohort))

    def build_diagnostics(self, state, cohort):
        return Diagnostics(vectors={"shapley": cohort.round + np.arange(4) / 3})
"""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch, quick_studies):
    monkeypatch.chdir(tmp_path)
    Path("s.yaml").write_text(json.dumps(SCENARIO))
    known = {*METRICS}
    yield
    for name in METRICS.keys() - known:
        del METRICS[name]


@pytest.mark.slow
def test_a_metric_in_one_file_reaches_every_output(capsys):
    (code,) = re.findall(r"```python\n(.*?)```", MANUAL.read_text(), re.DOTALL)
    Path("sparsity.py").write_text(code)
    register(Metric("hidden", "1", "shown nowhere", of=lambda _: 1.0, shown_in=()))
    register(Metric("number", "1", "the round", of=lambda round: round.number, over_rounds="mean"))
    title, hook = "share of small weights", ["--set", "evaluate.hooks=[./sparsity.py:Sparsity]"]
    assert main(["run", "s.yaml", *hook]) == 0
    progress, _, results = "".join(capsys.readouterr()).partition("completed after")
    assert title in progress
    assert (title in results, "  number  " in results, "  hidden  " in results) == (True, True, False)
    options = shlex.split("--strategies fedavg,local --seeds 1 --parallel 1 --out study --details")
    assert main(["compare", "s.yaml", *options, *hook]) == 0
    assert title in capsys.readouterr().out
    table = pd.read_csv("study/comparison.csv")
    assert (table.sparsity.isna().tolist(), table.number.tolist(), "hidden" in table) == ([False, True], [2, 2], False)
    for name in ("sparsity", "hidden", "number"):  # Reports and the dashboard run without the metric's file.
        del METRICS[name]
    with Store("runs/fedsim.db") as store:
        (row,) = store.runs()
        report = dict(build_report(store, [row]).tables[0].rows)
        assert (title in report, report["number"], "hidden" in report) == (True, "2.00", False)
        page, _ = build_initial_run_page_data(store, row.run, 10)
        assert page["series"]["sparsity"]["value"][-1] == row.summary["final"]["sparsity"]
        assert (page["charts"]["sparsity"]["title"], "hidden" in page["series"]) == (title, False)


@pytest.mark.parametrize("wrong", [{"shown_in": "table"}, {"model": "server"}, {"over_rounds": "sum"}])
def test_a_wrong_declaration_is_rejected(wrong):
    with pytest.raises(AssertionError, match=next(iter(wrong))):
        register(Metric("mine", "1", "a metric", **wrong))


@pytest.mark.slow
def test_one_value_is_in_the_table_the_figure_the_csv_file_and_the_rest_reply():
    study = fedsim.compare("s.yaml", ["fedavg"], seeds=2, parallel=1, out="study")
    with Store("fedsim.db") as store:
        client, query = Client(create_app(store), "localhost"), {"run": [row.run for row in store.runs()]}
        values = [
            fedsim.table("study").loc["FedAvg", ("test_accuracy", "mean")],
            fedsim.figure("study").axes[0].lines[0].get_ydata()[-1],
            pd.read_csv("study/comparison.csv").test_accuracy[0],
            client.get("/api/compare", params=query).json()["table"][0]["value"]["mean"],
            client.get("/api/groups?column=metric:test_accuracy").json()["rows"][0]["cells"][0]["mean"],
        ]
    expected = np.mean([entry.outcome.final["test_accuracy"] for entry in study.entries])
    assert values == pytest.approx([expected] * 5, rel=1e-14)


@pytest.mark.parametrize(("rounds", "last"), [(3, 5), (450, 5)])
@pytest.mark.slow
def test_a_paper_has_the_same_values_in_its_table_and_its_figures(rounds, last):
    gains = {"fedavg": 0.0, "fedau": 0.1, "mifa": -0.1}
    with Store("fedsim.db") as store:
        for k, (data, method, seed) in enumerate(product(("digits", "letter"), gains, (1, 2))):
            text = json.dumps({"data": {"dataset": data}, "strategy": {"name": method}, "rounds": rounds})
            level = 0.2 + gains[method] * (1 + seed / 100) + seed / 100 + 0.5 * (data == "digits")
            curve = [evaluated(f"r{k}", r, level + r % 7 / 100) for r in range(rounds + 1)]
            start = replace(run_started(f"r{k}", strategy=method, seed=seed), scenario=text)
            store.write([start, *curve, RunEnded(run=f"r{k}", status="completed")])
    means = fedsim.table("fedsim.db", last=last).xs("mean", axis=1, level="statistic").to_numpy()
    for x in ("round", "rounds"):
        figure = fedsim.figure("fedsim.db", x=x, panels="data.dataset", last=last)
        assert [[line.get_ydata()[-1] for line in axes.lines] for axes in figure.axes] == pytest.approx(means.T)
        assert f"last {min(rounds, last)} evaluations" in figure.get_label()
        assert figure.axes[0].get_ylim()[0] > figure.axes[1].get_ylim()[1]
    rows = fedsim.table("fedsim.db", metric="test_accuracy,test_loss", format="text").splitlines()[2:5]
    assert [(row.count("*"), row.count("▽")) for row in rows] == [(0, 0), (4, 0), (0, 4)]


@pytest.mark.parametrize(
    ("metric", "summary"),
    [
        *(
            (name, {"judged": {"global_model": "incomplete"}})
            for name in ("domain_accuracy.photo", "domain_loss.photo", "attack_success_rate", "distance", "test_hits")
        ),
        ("dp_epsilon", {"privacy": {"withheld": "a client failed"}}),
    ],
)
@pytest.mark.slow
def test_a_meaningless_score_is_not_measured(metric, summary):
    with Store("fedsim.db") as store:
        for run, about in (("fedavg", {}), ("mifa", summary)):
            score = Evaluated(run=run, round=1, values={metric: 0.5})
            store.write([run_started(run, strategy=run), score, RunEnded(run=run, status="completed", summary=about)])
    assert fedsim.table("fedsim.db", metric=metric)[metric, "note"].tolist() == ["", "not measured"]
    assert len(fedsim.figure("fedsim.db", y=metric).axes[0].lines) == 1
    assert fedsim.load("fedsim.db").value.tolist() == [0.5, 0.5]


@pytest.mark.slow
def test_every_panel_has_the_band_that_the_caption_names():
    server = {"kind": "buffered", "buffer": 2, "concurrency": 3}
    result = fedsim.compare("s.yaml", ["fedbuff"], seeds=2, parallel=1, evaluate__clients="all", server=server)
    assert {"virtual_s", "staleness", "percentile of the clients"} <= {panel.x_axis for panel in result.panels}
    assert {curve.kind for panel in result.panels for curve in panel.curves.values()} == {"ci"}


@pytest.mark.slow
def test_the_runs_of_a_study_are_found(capsys, monkeypatch):
    served = []

    def serve(app, *_):
        served.append(Client(app, "localhost").get("/api/groups").json()["num_runs"])

    monkeypatch.setattr("fedsim.cli.results.serve._serve_until_signal", serve)
    assert main(["serve"]) == 0  # This leaves an empty database in runs/.
    assert main(shlex.split("compare s.yaml --strategies mifa --seeds 2 --parallel 1 --out 'my study'")) == 0
    printed = shlex.split(capsys.readouterr().out.splitlines()[-1].partition("fedsim ")[2])
    assert (main(["serve"]), main(["runs"])) == (0, 0)
    assert "mifa" in capsys.readouterr().out
    fedsim.run("s.yaml")
    assert (main(printed), main(["serve"])) == (0, 0)
    assert "fedsim serve --store fedsim.db" in capsys.readouterr().err
    assert served == [0, 2, 2, 1]


def test_values_for_each_client_are_a_frame_that_survives_resuming():
    Path("m.py").write_text(RULE)
    options = {"strategy": {"name": "./m.py:Mine"}, "checkpoint": {"every": 2}, "evaluate__every": 2}
    assert fedsim.run("s.yaml", out="a", **options).client_values["round"].unique().tolist() == [2, 3]
    frame = fedsim.resume("a", rounds=4).client_values
    assert frame.to_numpy().tolist() == [[r, client, "shapley", r + client / 3] for r in (2, 4) for client in range(4)]
    assert fedsim.run("s.yaml", out="a", overwrite=True).client_values.empty
