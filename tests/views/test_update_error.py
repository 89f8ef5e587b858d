"""Views show the update error where the variance fails. A closing table's variance is that of the second half."""

import json
from dataclasses import replace

import pandas as pd
import pytest

import fedsim
from fedsim.analysis.results.run_set import RecordedRun
from fedsim.analysis.results.run_sources import read_run_folders
from fedsim.analysis.results.update_error import ERROR_RATIO
from fedsim.analysis.views.comparison import build_answer, build_paper_table
from fedsim.analysis.views.dashboard import Drawing
from fedsim.service.app import create_app
from fedsim.service.pages import build_run_page
from fedsim.store.database import Store
from fedsim.study.cards.reproduce import reproduce
from tests.groups.test_reported_numbers import quadratic, uniform
from tests.service.conftest import Client

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_studies")]

VARIANCE = "sampling_variance"
TOY = quadratic([0, 1, 5, 9], 8, strategy="fedvarp", participation=uniform(2))
TOY["probe"] = {"every": 2, "draws": 5, "family": ["fedavg", "mifa"]}
CHAIN = {"participation": {"kind": "markov", "probabilities": 0.9}}


def read(run, metric):
    return fedsim.load(run.folder, metrics=[metric]).set_index("round")["value"]


def read_column(table, heading):
    return [str(row[table.header.index(heading)]) for row in table.rows]


def test_a_trace_marks_the_probe_of_a_rule_that_remembers_and_shows_the_update_error(tmp_path):
    (tmp_path / "log.csv").write_text("device,start,end\n0,0,4\n1,0,6\n2,3,8\n3,5,8\n")
    trace = {"kind": "trace", "file": str(tmp_path / "log.csv"), "round_s": 1}
    entries = ["fedavg", {"name": "fedvarp", "server_lr": 2}, {"name": "unprobed", "strategy": "mifa", "probe": None}]
    study = fedsim.compare(TOY | {"participation": trace, "compare": entries}, seeds=1, out=tmp_path / "s", parallel=1)
    runs = [entry.outcome for entry in study.entries]
    expected = [read(run, "probe_update_error").mean() / read(run, "probe_full").mean() for run in runs[:2]]

    answer = build_answer(study)
    *cells, absent = read_column(answer, "update error")
    assert ([*map(float, cells)], absent) == (pytest.approx(expected, rel=0.01), "–")
    for table in answer, build_paper_table(study):
        assert "update error" in table.header
        assert any("4 probed rounds" in note and "bias" in note for note in table.notes)
    frame = pd.read_csv(study.folder / "table.csv")
    assert frame[ERROR_RATIO][:2].tolist() == pytest.approx(expected)
    assert VARIANCE not in frame
    assert frame["probe_bias2_unreliable"].notna().tolist() == [False, True, False]
    table = fedsim.table([study.folder], metric="probe_variance.this")
    assert table[ERROR_RATIO, "mean"].tolist()[:2] == pytest.approx(expected)
    assert not table.xs("best", axis=1, level="statistic").any(axis=None)
    assert "variance" not in answer.header

    with Store(runs[1].summary["store"]) as store:
        page = build_run_page(store, runs[1].summary["run"], Drawing(), ["probe_variance"])
        assert "4 probed rounds" in str(page["latest"])
        assert [f"{tag}, unreliable" in str(page["charts"][0]) for tag in ("fedavg", "mifa")] == [False, True]
        listed = Client(create_app(store), "localhost").get("/api/groups").json()
        column = [column["key"] for column in listed["columns"]].index(f"metric:{ERROR_RATIO}")
        assert [row["cells"][column]["mean"] for row in listed["rows"]] == pytest.approx([*expected, None])


def test_the_closing_table_averages_the_second_half_of_the_shared_rounds(tmp_path):
    entries = [{"name": "fedstale", "server_lr": 2}, {"name": "longer", "strategy": "fedavg", "rounds": 12}]
    study = fedsim.compare(TOY | {"compare": entries}, seeds=1, out=tmp_path / "study", parallel=1)
    curves = [factor * read(entry.outcome, VARIANCE) for factor, entry in zip((4, 1), study.entries, strict=True)]
    late = [curve.loc[5:8].mean() for curve in curves]
    answer = build_answer(study)
    assert [*map(float, read_column(answer, "variance"))] == pytest.approx(late, rel=0.01)
    assert "rounds 5 to 8" in str(answer.notes)
    assert "update error" not in answer.header
    for name in "comparison.csv", "table.csv":
        frame = pd.read_csv(study.folder / name)
        assert frame[f"{VARIANCE}_second_half"].tolist() == pytest.approx(late)
        assert frame[VARIANCE].tolist() == pytest.approx([curve.mean() for curve in curves])
    field = json.loads((study.folder / "comparison.json").read_text())["strategies"][0]["measures"][VARIANCE]
    assert field["second_half"]["rounds"] == [5, 8]
    assert field["second_half"]["values"] == pytest.approx(late[:1])


@pytest.mark.parametrize(
    ("changes", "marked"),
    [
        ({}, set()),
        ({"participation": {"kind": "bernoulli", "probabilities": 0.9, "modulate": {"kind": "sine"}}}, set()),
        (CHAIN, {"this", "mifa"}),
        (CHAIN | {"strategy": "fedavg"}, {"mifa"}),
        (CHAIN | {"strategy": "scaffold"}, {"this", "fedavg", "mifa"}),
        ({"participation": {"kind": "cyclic", "probabilities": 0.5, "phase": "turns"}}, {"this", "fedavg", "mifa"}),
        (
            {
                "participation": "full",
                "server": {"kind": "buffered", "buffer": 2, "concurrency": 4},
                "strategy": "fedbuff",
            },
            {"mifa"},
        ),
    ],
)
def test_a_stored_or_running_run_gets_the_marks_that_a_new_one_writes(changes, marked, tmp_path):
    run = fedsim.run(TOY | changes, rounds=2, out=tmp_path / "run")
    (row,) = read_run_folders([run.folder])
    assert set(row.summary.pop("probe_marks")) == marked
    for earlier in row, replace(row, summary={}):
        assert set(filter(RecordedRun(earlier).doubt_probe, ("this", "fedavg", "mifa"))) == marked


def test_a_card_marks_the_probe_in_its_runs_and_in_their_records(tmp_path):
    card = {"title": "Records", "source": {"paper": "none"}, "hours": {"full": 1, "quick": 1}, "quick": {"rounds": 2}}
    card |= {"seeds": 2, "columns": ["test_loss", VARIANCE, "probe_bias2"]}
    card["claims"] = [{"says": "The bias is finite", "metric": "probe_bias2", "of": "mifa", "below": 1e6}]
    file = tmp_path / "card.yaml"
    file.write_text(json.dumps(TOY | CHAIN | {"card": card, "compare": ["fedavg", "mifa"]}))
    for name in "trained", "recorded":
        result = reproduce(str(file), out=tmp_path / name, parallel=1, record=tmp_path / "records.jsonl")
        (table,) = result.summary_tables
        assert ["unreliable" in cell for cell in read_column(table, "squared bias")] == [False, True]
        assert float(read_column(table, "update error")[1]) >= 0
        assert "all rounds" in str(table.notes)
        assert json.loads((tmp_path / name / "card.json").read_text())["claims"][0]["verdict"].startswith("undecided")


@pytest.mark.full
def test_a_phase_map_of_marked_rules_is_marked(tmp_path):
    scenario = TOY | CHAIN | {"rounds": 2, "probe": None, "compare": ["fedstale", "mifa"], "strategy": "mifa"}
    axes = "client.lr=0.1,0.2", "client.local_steps=1,2"
    found = fedsim.phase(scenario, *axes, seeds=2, trials=0, out=tmp_path / "map", parallel=1)
    assert "unreliable" in found.as_table().as_text()
    assert "unreliable" in pd.read_csv(found.folder / "phase.csv")
