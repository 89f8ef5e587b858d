"""A table keeps different experiments apart, and names what differs between its rows."""

import json
import re
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

import fedsim
from fedsim.analysis.results.run_set import RunSet
from fedsim.analysis.views.dashboard import Drawing
from fedsim.cli import main
from fedsim.metrics import Evaluated, RunEnded
from fedsim.metrics.client_scores import ON_TRAINING_EXAMPLES, SHARED_TEST_SET
from fedsim.service.pages import build_run_page
from fedsim.store.database import Store
from tests.service.conftest import run_started
from tests.views.studies import BASE, study

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_studies")]


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def store_runs(*scenarios, summaries=None, metric="test_accuracy"):
    """Write a run for each scenario, with a seed of its own."""
    with Store("fedsim.db") as store:
        for seed, scenario in enumerate(scenarios):
            run = f"r{seed}"
            start = run_started(run, seed=seed, strategy=scenario["strategy"]["name"])
            summary = {"final": {metric: 0.5}} | (summaries[seed] if summaries else {})
            store.write(
                [replace(start, scenario=json.dumps(scenario)), Evaluated(run=run, round=1, values={metric: 0.5})]
            )
            store.write([RunEnded(run=run, status="completed", summary=summary)])


def count_seeds(table):
    return table.xs("seeds", axis=1, level="statistic").to_numpy().max()


def test_fedstale_with_and_without_a_cutoff_are_two_methods():
    scenario = BASE | {"strategy": {"name": "fedstale", "probabilities": "estimated"}}
    fedsim.run(scenario, strategy__cutoff=None, out="first/run")
    fedsim.run(scenario, seed=1, out="new/run")
    shutil.move("first/run", "old")
    shutil.rmtree("first")
    # Release 0.12 left the cutoff out of the method's name.
    summary = json.loads(Path("old/summary.json").read_text())
    del summary["method"]["strategy"]["options"]["strategy.cutoff"]
    Path("old/summary.json").write_text(json.dumps(summary))
    table = fedsim.table(["old", "new/run"])
    assert count_seeds(table) == 1
    assert table.columns.names[0] == "strategy.cutoff"


@pytest.mark.parametrize(
    ("name", "one", "other", "seeds"),
    [
        ("gossip", {}, {"cutoff": 50}, 2),
        ("gossip", {"cutoff": None}, {"cutoff": 50}, 1),
        ("fedstale", {}, {"cutoff": None}, 2),
        ("fedstale", {}, {"cutoff": 50}, 1),
        ("./mine.py:Rule", {"cutoff": None}, {"cutoff": 50}, 1),
    ],
)
def test_a_key_that_an_old_run_lacks_has_the_value_of_its_own_section(name, one, other, seeds):
    store_runs({"strategy": {"name": name} | one}, {"strategy": {"name": name} | other})
    assert count_seeds(fedsim.table("fedsim.db")) == seeds


def test_a_table_names_each_key_that_differs_and_marks_only_the_run_on_training_examples():
    old = {"strategy": {"name": "fedavg"}, "data": {"dataset": "table"}}
    new = old | {"data": {"dataset": "table", "gap": 0, "split_by": "time", "test_per_client": 0.2}}
    judged = [{"judged": {"on": on}} for on in (ON_TRAINING_EXAMPLES, "the own test part of each client")]
    store_runs(old, new, summaries=judged, metric="client_accuracy_mean")
    text = fedsim.table("fedsim.db", metric="client_accuracy_mean", format="markdown").replace("\\", "")
    header, _, row, *notes = text.splitlines()
    assert "split_by" in header
    assert all(f"data.{key} (" in " ".join(notes) for key in ("gap", "test_per_client"))
    assert text.count("on training examples") == row.count("on training examples") == 1


def test_a_table_names_a_rate_in_which_two_methods_differ():
    rates = {"fedavg": 0.1, "fedvarp": 0.5}
    store_runs(*({"strategy": {"name": name}, "client": {"lr": lr, "batch_size": 8}} for name, lr in rates.items()))
    (note,) = (note for note in fedsim.table("fedsim.db").attrs["notes"] if "differ in" in note)
    assert "client.lr (0.1 or 0.5)" in note
    assert "strategy" not in note
    assert "batch_size" not in note


def test_every_table_says_that_the_references_are_not_private():
    privacy = {"kind": "central", "clip": 0.5, "noise": 2}
    printed = study("compare", {"privacy": privacy, "compare": ["fedavg", "centralized", "local"], "seeds": 1})
    files = (Path("out", name).read_text() for name in ("table.md", "table.tex", "comparison.html"))
    for text in (printed, *files, fedsim.table("out", format="markdown")):
        assert "Centralized, Local: trained without the differential privacy of FedAvg" in " ".join(text.split())


def test_a_table_says_which_method_has_which_noise():
    noises = {"fedavg": 1, "fedavgm": 2}
    store_runs(
        *({"strategy": {"name": name}, "privacy": {"kind": "central", "noise": n}} for name, n in noises.items())
    )
    assert any(note.startswith("FedAvgM") and "noise=2" in note for note in fedsim.table("fedsim.db").attrs["notes"])


@pytest.mark.slow
def test_a_figure_and_the_list_say_what_a_table_says(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    scenario = {"name": "s", "rounds": 2, "data": {"dataset": "digits", "clients": 2}, "model": "linear"}
    fedsim.run(scenario, out="runs/plain")
    privacy = {"kind": "dp_sgd", "clip": 1.0, "noise": 3.0, "delta": 1e-5}
    fedsim.run(scenario, out="runs/other", strategy="fedvarp", privacy=privacy, client__lr=3000.0)
    assert main(["figure", "runs/plain", "runs/other", "--out", "f.svg"]) == 0
    caption = Path("f.caption.txt").read_text()
    assert "without the differential privacy" in caption
    assert "client.lr" in caption
    assert main(["runs"]) == 0
    assert capsys.readouterr().out.count("exploding") == 1
    for has_database in (True, False):
        table = fedsim.table(["runs/plain", "runs/other"], columns=[])
        assert table["test_accuracy", "note"].to_dict() == {"FedAvg": "", "FedVARP": "1/1 exploding"}
        assert any(note.startswith("exploding") for note in table.attrs["notes"])
        if has_database:
            Path("runs/fedsim.db").unlink()


def test_a_heading_names_the_section_that_a_run_lacks(capsys):
    plain = {"strategy": {"name": "fedavg"}}
    store_runs(plain, plain | {"privacy": {"kind": "central"}})
    assert main(["table", "fedsim.db"]) == 0
    assert re.search("privacy = none.*central|central.*privacy = none", capsys.readouterr().out)


@pytest.mark.parametrize(("own", "data"), [(None, SHARED_TEST_SET), (0.2, "each client's own examples")])
def test_the_page_of_local_training_says_on_which_data_it_is_scored(own, data):
    scenario = {"name": "s", "rounds": 2, "model": "linear", "compare": ["fedavg", "local"]}
    scenario["data"] = {"dataset": "digits", "clients": 2, "test_per_client": own}
    fedsim.compare(scenario, seeds=1, parallel=1, out="runs/study")
    with Store("runs/fedsim.db") as store:
        (local,) = (run.row.run for run in RunSet(store, store.runs()).runs if run.reference)
        (chart, *_) = build_run_page(store, local, Drawing("round"), ["personal_accuracy_mean"])["charts"]
    assert f"on {data}:" in chart["caption"]
