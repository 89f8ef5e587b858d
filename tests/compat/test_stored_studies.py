"""A repeated study trains the runs of another release again, keeps them, and ranks only the new ones."""

import json
import re
import shutil
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import fedsim
from fedsim.analysis.cards.files import read_card_json
from fedsim.cli import main
from fedsim.core import ScenarioError
from fedsim.run_folder.state import read_run_id
from fedsim.scenario import load
from fedsim.service.app import create_app
from fedsim.store.database import Store
from fedsim.study.execution.stored_runs import OUTDATED
from tests.compat.freeze import list_releases
from tests.engine.matrix import full_except
from tests.service.conftest import Client

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_studies")]

VERSIONS = list_releases()


@pytest.fixture
def studies_train_their_own_runs():
    """Let studies copy each other's runs, as they do outside the tests."""


def read_runs(study):
    """Return the content of the files of a study's runs and trials."""
    folders = [path.parent for path in study.rglob(".run.json")]
    return {path: path.read_bytes() for folder in folders for path in folder.rglob("*") if path.is_file()}


def list_ids(outcomes):
    return {outcome.summary["run"] for outcome in outcomes}


def list_counted(study):
    return {*fedsim.load(study).run}


def compare(file="compare.yaml", **options):
    return [entry.outcome for entry in fedsim.compare(file, **{"seeds": 2, "parallel": 1} | options).entries]


def sweep(**options):
    return [point.outcome for point in fedsim.sweep("sweep.yaml", parallel=1, **options).points]


@pytest.mark.parametrize("repeat", [compare, sweep])
@pytest.mark.parametrize("release", full_except(VERSIONS, VERSIONS[0], VERSIONS[-1]))
def test_a_repeated_study_keeps_its_runs_and_counts_only_the_new_ones(release, repeat, unpack, caplog):
    unpack(release)
    (study,) = Path("runs").glob(f"{repeat.__name__}-{repeat.__name__}-*")
    stored = read_runs(study)
    assert list_counted(study) == {read_run_id(path.parent) for path in study.glob("*/.run.json")}

    new = repeat(out=study)
    assert OUTDATED in caplog.text
    assert {(outcome.status, outcome.was_reused) for outcome in new} == {("completed", False)}
    assert list_counted(study) == list_ids(new)
    assert stored.items() < read_runs(study).items()

    caplog.clear()
    assert list_ids(repeat(out=study)) == list_ids(new)
    assert OUTDATED not in caplog.text


def test_a_study_whose_default_folder_has_another_name_leaves_the_stored_one_whole(unpack, caplog):
    unpack("0.1")
    (study,) = Path("runs").glob("compare-compare-*")
    counted = list_counted(study)
    assert not any(outcome.was_reused for outcome in compare())
    assert f"{study}: its runs are not reused" in caplog.text
    assert list_counted(study) == counted


def test_no_outdated_run_is_copied_resumed_or_overwritten(unpack):
    unpack(VERSIONS[-1])
    (study,) = Path("runs").glob("compare-compare-*")
    assert not any(outcome.was_reused for outcome in compare(out="runs/other", seeds=1))
    (killed,) = study.glob("fedavg-seed4-*")
    (killed / "summary.json").unlink()
    stored = read_runs(study)
    for overwrite in (False, True):
        compare(out=study, overwrite=overwrite)
        assert stored.items() < read_runs(study).items()


def test_a_refused_study_leaves_the_stored_runs_counted(unpack, monkeypatch):
    def refuse(*_):
        raise ScenarioError("the data do not fit")

    unpack(VERSIONS[-1])
    (study,) = Path("runs").glob("compare-compare-*")
    counted = list_counted(study)
    monkeypatch.setattr("fedsim.study.comparison.compare.validate_runs_in_worker", refuse)
    with pytest.raises(ScenarioError):
        compare(out=study)
    assert list_counted(study) == counted


@pytest.mark.parametrize("release", full_except(VERSIONS[VERSIONS.index("0.6") :], "0.10"))
def test_a_tuned_study_is_tuned_again_whatever_its_search_was(release, unpack):
    study = unpack(release) / "finished/tuned"
    stored = read_runs(study)
    trials = {read_run_id(path.parent) for path in study.glob("tuning/*/.run.json")}
    assert trials
    found = fedsim.compare("tuned.yaml", seeds=1, parallel=1, out=study)
    assert trials.isdisjoint(run for point in found.tuning.grid_points for run in point.run_ids)
    assert list_counted(study) == list_ids(entry.outcome for entry in found.entries)
    assert stored.items() < read_runs(study).items()


def test_runs_whose_held_out_clients_shaped_the_scaling_leave_the_table(tmp_path, monkeypatch, capsys, caplog):
    monkeypatch.chdir(tmp_path)
    rows = pd.DataFrame({"a": np.random.default_rng(0).normal(size=80), "site": np.arange(80) % 8})
    rows.assign(label=(rows.a > 0).astype(int)).to_csv("rows.csv", index=False)
    scenario = {
        "name": "toy",
        "rounds": 2,
        "data": {"dataset": "table", "path": "rows.csv", "label": "label", "client": "site", "normalise": "channel"},
        "model": "linear",
        "evaluate": {"clients": "all", "held_out": 0.25},
        "compare": ["fedavg", "fedau"],
        "engine": {"kind": "serial", "nodes": 1},
    }
    for outcome in compare(scenario, seeds=1, out="study"):
        path = outcome.folder / ".run.json"
        record = {key: value for key, value in json.loads(path.read_text()).items() if key != "results_version"}
        path.write_text(json.dumps(record | {"format": 10, "first_format": 10}))

    # The old run of the method that is not repeated must not be ranked against the new one.
    (new,) = compare(scenario | {"compare": ["fedavg"]}, seeds=1, out="study")
    assert (new.was_reused, new.rerun_reason) == (False, OUTDATED)
    assert "2 stored runs" in caplog.text
    capsys.readouterr()
    assert main(["table", "study"]) == 0
    assert "FedAU" not in capsys.readouterr().out
    with Store("fedsim.db") as store:
        rows = Client(create_app(store), "localhost").get("/api/groups").json()["rows"]
    assert sorted(row["cells"][0][0] for row in rows) == ["FedAU (replaced)", "FedAvg", "FedAvg (replaced)"]


def test_a_run_whose_file_names_the_race_opens_and_continues(unpack):
    unpack("0.12")
    folder = fedsim.run("raced.yaml", out="single", tune__search="climb", checkpoint__every=2).folder
    for name in (".run.json", "scenario.yaml"):
        text = (folder / name).read_text()
        assert "climb" in text
        (folder / name).write_text(re.sub(r'(format"?: )\d+', r"\g<1>11", text.replace("climb", "race")))
    assert load(folder / "scenario.yaml").tune.budget == 8
    assert fedsim.resume(folder, rounds=5).summary["rounds"] == 5


def test_the_record_of_a_tuned_card_replaces_its_runs(unpack):
    unpack("0.5")
    shutil.rmtree("runs")
    record = Path("card.jsonl").read_bytes()
    assert main(["reproduce", "tuned-card.yaml", "--record", "card.jsonl", "--out", "again", "--parallel", "1"]) == 0
    assert list(Path("again").rglob("params.npz")) == []
    assert Path("card.jsonl").read_bytes() == record
    assert read_card_json(Path("again"))["title"] == "A small card"
