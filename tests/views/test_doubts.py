"""A doubt about the bias or the variance reaches every view, during a run and for runs of earlier releases."""

import json
from dataclasses import replace

import pandas as pd
import pytest

import fedsim
from fedsim.analysis.render.markdown import render_markdown
from fedsim.analysis.results.facts import GENERAL, list_caveats
from fedsim.analysis.results.run_set import RecordedRun, RunSet
from fedsim.analysis.results.run_sources import read_run_folders
from fedsim.analysis.views.clients import build_group_tables
from fedsim.analysis.views.comparison import build_paper_table
from fedsim.analysis.views.dashboard import Drawing
from fedsim.cli import main
from fedsim.engine.run.run import execute_run
from fedsim.metrics import RunEnded
from fedsim.metrics.doubts import PLAIN_STEPS, REMEMBERED, RESCALED
from fedsim.metrics.sinks.base import Sink
from fedsim.run_folder.formats.summary import read_summary, write_summary
from fedsim.run_folder.migrations.doubts import IGNORED_DESIGN, IGNORED_WORK
from fedsim.scenario import dump, from_dict
from fedsim.service.app import create_app
from fedsim.service.pages import build_run_page
from fedsim.service.run_comparison import read_results
from fedsim.store.database import Store
from fedsim.store.run_folders import describe_run
from fedsim.study.cards.reproduce import reproduce
from tests.compat.conftest import unpack
from tests.groups.test_reported_numbers import FEW_STEPS, quadratic, read, uniform
from tests.service.conftest import Client

__all__ = ["unpack"]

BIAS, VARIANCE = "objective_tv", "sampling_variance"
TOY = quadratic([0, 1, 5, 9], 3, strategy="mifa", participation=uniform(2))
DOUBTFUL = {"participation": {"kind": "schedule", "cohorts": [[0, 1, 2, 3], [0, 1]]}, "client": {"lr_decay": 0.5}}
SMALL_COHORTS = {"participation": {"kind": "bernoulli", "probabilities": 0.4}, "rounds": 8}
"""A mean of fewer than two clients has no estimate, which a run marks when it ends."""


class Events(Sink):
    def __init__(self):
        self.seen = []

    def write(self, events):
        self.seen += events


@pytest.mark.parametrize("is_marked", [False, True])
def test_the_dashboard_marks_tiles_charts_and_columns_before_and_after_the_end(is_marked, tmp_path):
    events, scenario = Events(), TOY | FEW_STEPS | (DOUBTFUL if is_marked else {})
    run = execute_run(from_dict(scenario), out=tmp_path / "run", sinks=[events])
    with Store(tmp_path / "service.db") as store:
        client = Client(create_app(store), "localhost")
        for has_ended in False, True:
            store.write([event for event in events.seen if isinstance(event, RunEnded) == has_ended])
            page = build_run_page(store, run.id, Drawing(), [BIAS, VARIANCE])
            assert str(page["latest"]).count("unreliable") == is_marked
            assert ("provisional" in str(page["latest"])) == (not is_marked and not has_ended)
            assert ("unreliable" in str(page["charts"][0])) == is_marked
            assert ("sampling variance" in str(page["charts"])) != is_marked
            listed = {metric["name"]: metric["better"] for metric in client.get("/api/groups").json()["metrics"]}
            assert listed[BIAS] == listed.get(VARIANCE) == (None if is_marked else "lower")
        (table,) = build_group_tables(read_results(store, [run.id]))
        assert (RESCALED in render_markdown(table)) == is_marked


@pytest.mark.parametrize(("of", "bias"), [("gradient", 1 / 14), ("update", 0)])
def test_a_bias_that_comes_from_rescaling_keeps_its_value_and_is_marked(of, bias, tmp_path):
    run = fedsim.run(TOY | DOUBTFUL, rounds=2, memory={"of": of}, out=tmp_path / "run")
    assert read(run, BIAS)[-1] == pytest.approx(bias)
    assert ("unreliable" in run.summary[BIAS]) == bool(bias)


def test_stored_runs_of_0_7_are_marked_also_after_a_resume(unpack, capsys):
    project = unpack("0.7")
    expected = {
        "runs/exact": set(),
        "runs/churn": set(),
        "runs/fleet": {BIAS, VARIANCE},
        "runs/sampled-groups": {VARIANCE},
        "runs/invited": {VARIANCE},
        "deployments/fedvarp": {VARIANCE},
    }
    runs = RunSet(None, read_run_folders(project / name for name in expected)).runs
    assert [set(run.doubts) for run in runs] == [*expected.values()]
    main(["table", "runs/fleet", "--metric", BIAS, "--metric", VARIANCE])
    printed = " ".join(capsys.readouterr().out.split())
    assert IGNORED_WORK in printed
    assert IGNORED_DESIGN in printed
    (resumed,) = RunSet(None, read_run_folders([fedsim.resume("runs/fleet", rounds=6).folder])).runs
    assert (resumed.doubts[BIAS], resumed.doubts[VARIANCE]) == (IGNORED_WORK, IGNORED_DESIGN)


@pytest.mark.parametrize(
    ("changes", "largest", "expected"),
    [
        ({}, 9, set()),
        ({"client": {"local_epochs": 1}}, 1, set()),
        ({"client": {"local_epochs": 1}}, 9, {BIAS}),
        (FEW_STEPS, 1, {BIAS}),
        (DOUBTFUL, 1, {BIAS, VARIANCE}),
        ({"client": {"lr_decay": 0.5}, "strategy": "fedavg"}, 1, set()),
        (
            {
                "participation": {"kind": "cyclic", "probabilities": 0.5, "period": 4, "phase": "uniform"},
                "strategy": "fedavg",
            },
            1,
            set(),
        ),
        ({"participation": {"kind": "full", "select": {"how": "oldest", "size": 2}}}, 1, {VARIANCE}),
        ({"participation": "full", "groups": {"a": {"size": 2}, "b": {"joins_at": 2}}}, 1, {VARIANCE}),
    ],
)
def test_the_settings_of_an_earlier_run_decide_its_marks(changes, largest, expected, tmp_path):
    summary = {"client_sizes": {"min": 1, "max": largest}, VARIANCE: {"mean": 1.0}}
    row = describe_run(tmp_path, summary, dump(from_dict(TOY | changes)))
    assert set(RecordedRun(row).doubts) == expected
    checked = RecordedRun(replace(row, summary=summary | {BIAS: {}})).doubts
    assert all(doubt.startswith(REMEMBERED) for doubt in checked.values())


@pytest.mark.slow
@pytest.mark.usefixtures("quick_studies")
def test_a_study_marks_the_bias_of_the_earlier_runs_that_it_reuses(tmp_path):
    scenario = TOY | {
        "data": {"dataset": "digits", "clients": 4, "partition": {"kind": "dirichlet", "alpha": 0.3}},
        "model": {"name": "linear"},
        "client": {"local_epochs": 1},
        "compare": ["fedavg", "fednova"],
    }
    first = fedsim.compare(scenario, seeds=1, out=tmp_path / "study")
    assert "unreliable" not in render_markdown(build_paper_table(first))
    summary = read_summary(folder := first.entries[0].outcome.folder)
    del summary[BIAS]
    write_summary(folder / "summary.json", summary)
    again = fedsim.compare(scenario, seeds=1, out=tmp_path / "study")
    assert all(entry.outcome.was_reused for entry in again.entries)
    assert f"FedAvg: the bias of the weights is unreliable: {IGNORED_WORK}" in render_markdown(build_paper_table(again))


@pytest.mark.slow
@pytest.mark.usefixtures("quick_studies")
@pytest.mark.parametrize("first", ["test_loss", BIAS])
def test_a_card_marks_its_cells_and_names_no_winner_by_a_marked_metric(first, tmp_path):
    card = {
        "title": "Doubts",
        "source": {"paper": "none"},
        "hours": {"full": 1, "quick": 1},
        "quick": {"rounds": 2},
        "seeds": 2,
        "columns": [*dict.fromkeys([first, BIAS, VARIANCE])],
        "claims": [{"says": "The loss is finite", "metric": "test_loss", "of": "plain", "below": 100}],
    }
    entries = [{"name": "plain", "strategy": "fedavg"}, {"name": "doubtful", "strategy": "mifa"}]
    entries[1] |= {"client.lr_decay": 0.5, "participation.select": {"how": "oldest", "size": 2}}
    (tmp_path / "card.yaml").write_text(json.dumps(TOY | {"card": card, "compare": entries}))
    (table,) = reproduce(str(tmp_path / "card.yaml"), out=tmp_path / "card", parallel=1).summary_tables
    assert [str(row).count("(unreliable)") for row in table.rows] == [0, len(card["columns"]) - 2]
    assert ("not ranked" in table.title) == (first == BIAS)


CHAIN = {"participation": {"kind": "markov", "probabilities": 0.9}}


def test_a_run_of_0_8_gets_the_mark_of_a_new_run(tmp_path):
    run = fedsim.run(TOY | {"strategy": "gossip", "client": {"momentum": 0.9}}, out=tmp_path / "run")
    (row,) = read_run_folders([run.folder])
    assert row.summary[BIAS].pop("unreliable") == PLAIN_STEPS
    assert RecordedRun(row).doubts == {BIAS: PLAIN_STEPS}


@pytest.mark.slow
@pytest.mark.usefixtures("quick_studies")
def test_a_card_marks_a_record_that_has_no_mark(tmp_path):
    card = {"title": "Records", "source": {"paper": "none"}, "hours": {"full": 1, "quick": 1}, "quick": {"rounds": 2}}
    card |= {"seeds": 2, "columns": ["test_loss", VARIANCE]}
    card["claims"] = [{"says": "The loss is finite", "metric": "test_loss", "of": "mifa", "below": 100}]
    file, records = tmp_path / "card.yaml", tmp_path / "records.jsonl"
    file.write_text(json.dumps(TOY | CHAIN | {"card": card, "compare": ["fedavg", "mifa"]}))
    reproduce(str(file), out=tmp_path / "trained", parallel=1, record=records)
    lines = [json.loads(line) for line in records.read_text().splitlines()]
    for line in lines:
        line["summary"][VARIANCE] = {"mean": 1.0, "scaled_mean": 1.0, "rounds": [1, 3]}
    records.write_text("".join(json.dumps(line) + "\n" for line in lines))
    (table,) = reproduce(str(file), out=tmp_path / "quoted", parallel=1, record=records).summary_tables
    assert ["(unreliable)" in str(row) for row in table.rows] == [False, True]


@pytest.mark.slow
@pytest.mark.usefixtures("quick_studies")
def test_a_recorded_run_has_the_caveats_of_a_trained_one(tmp_path):
    card = {"title": "Records", "source": {"paper": "none"}, "hours": {"full": 1, "quick": 1}, "quick": {"rounds": 2}}
    card |= {"seeds": 2, "columns": ["test_loss", VARIANCE]}
    card["claims"] = [{"says": "The loss is finite", "metric": "test_loss", "of": "mifa", "below": 100}]
    (tmp_path / "log.csv").write_text("client,start_s,end_s\n" + "".join(f"{k},0,1000\n" for k in range(4)))
    trace = {"kind": "trace", "file": str(tmp_path / "log.csv"), "round_s": 1}
    methods = [{"name": "fedavg", "server_lr": 2}, "mifa"]
    changes = {"participation": trace, "server": {"average_rounds": 2}, "compare": methods, "card": card}
    file, records = tmp_path / "card.yaml", tmp_path / "records.jsonl"
    file.write_text(json.dumps(TOY | changes))
    trained, recorded = (
        list_caveats(reproduce(str(file), out=tmp_path / out, parallel=1, record=records).results, GENERAL, VARIANCE)
        for out in ("trained", "recorded")
    )
    assert not list((tmp_path / "recorded").rglob("summary.json"))
    assert all(word in " ".join(trained) for word in ("average_rounds", "offset_s", "not measured"))
    assert recorded == trained


def test_a_marked_metric_can_be_a_target(tmp_path):
    run = fedsim.run(TOY | DOUBTFUL, out=tmp_path / "run")
    assert fedsim.table([run.folder], target=f"{BIAS}=0.3")["rounds_to_target", "mean"].item() == 1
    assert RESCALED in fedsim.table([run.folder], target=f"{BIAS}=0.3", format="csv")


@pytest.mark.slow
@pytest.mark.usefixtures("quick_studies")
def test_the_probe_takes_the_place_of_a_marked_estimate(tmp_path):
    entries = [
        {"name": "fedavg", "server_lr": 2},
        {"name": "unprobed", "strategy": "fedavg", "probe": None},
        "gossip",
        {"name": "variant", "strategy": "gossip"},
    ]
    scenario = TOY | {
        **SMALL_COHORTS,
        "compare": entries,
        "probe": {"every": 2, "draws": 20, "family": ["mifa"]},
    }
    study = fedsim.compare(scenario, seeds=1, out=tmp_path / "study", parallel=1)
    assert [bool(entry.outcome.summary["probe"]) for entry in study.entries] == [True, False, False, False]
    probed = study.rounds.query("metric == 'probe_variance.this'")["value"]
    scaled = pytest.approx(4 * probed.mean())
    for name in "comparison.csv", "table.csv":
        frame = pd.read_csv(study.folder / name)
        assert frame[VARIANCE][0] == scaled
        assert frame[f"{VARIANCE}_source"].notna().tolist() == [True, False, False, False]
        assert frame[f"{VARIANCE}_unreliable"].notna().tolist() == [False, True, False, False]
    first, second, *_ = json.loads((study.folder / "comparison.json").read_text())["strategies"]
    assert first["measures"][VARIANCE]["source"] == "probe"
    assert second["measures"][VARIANCE]["unreliable"]
    outcome, late = study.entries[0].outcome, 4 * probed[-2:].mean()
    assert fedsim.table([outcome.folder], metric=VARIANCE)[VARIANCE, "mean"].item() == pytest.approx(late)
    with Store(outcome.summary["store"]) as store:
        page = build_run_page(store, outcome.summary["run"], Drawing(), [VARIANCE])
        assert all(
            "from the probe" in str(part) and "unreliable" not in str(part)
            for part in (page["latest"], page["charts"][0])
        )
        runs = read_results(store, [outcome.summary["run"]]).runs
        assert Drawing().average(runs, runs.runs, VARIANCE).mean[-1] == scaled
        assert str(late)[:6] in Client(create_app(store), "localhost").get("/api/groups").text
