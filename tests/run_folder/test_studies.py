"""A study says which runs are its own."""

import json
import shutil
from pathlib import Path

import httpx
import numpy as np
import pytest

import fedsim
from fedsim.store import schema
from fedsim.study.execution.copied_runs import _find_candidates
from tests.metrics.test_run_record import SCENARIO

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_studies")]


def compare(scenario, out="runs/study", **options):
    study = fedsim.compare(scenario, ["fedavg"], 2, parallel=1, out=out, **options)
    return [entry.outcome.summary for entry in study.entries]


def write_data(seed, dataset):
    np.savez("d.npz", x=np.eye(40, 4, dtype="float32"), y=np.random.default_rng(seed).integers(0, 2, 40))
    return SCENARIO | {"data": {"dataset": dataset, "path": "d.npz", "clients": 2}, "model": {"name": "linear"}}


def assert_counted(summaries):
    for frame in (fedsim.load("runs"), fedsim.load("runs/study"), fedsim.load("runs", runs=["runs/study"])):
        assert {*frame.run} == {summary["run"] for summary in summaries}


def test_an_outdated_run_is_not_counted_beside_its_replacement(command, service):
    old = compare(SCENARIO)[0]
    for path in Path("runs/study").glob("*/.run.json"):
        path.write_text(json.dumps(json.loads(path.read_text()) | {"results_version": 0}))
    for overwrite in (False, True):
        assert_counted(compare(SCENARIO, overwrite=overwrite))
    assert {*fedsim.load(old["folder"]).run} == {*fedsim.load("runs", runs=[old["run"]]).run} == {old["run"]}
    command("sync", "runs", "--service", service[1])
    shutil.rmtree("runs")
    assert fedsim.load(service[1], runs=["study"]).run.nunique() == 2


def test_a_study_counts_the_runs_of_its_current_input_and_those_whose_folder_is_gone():
    for seed in (0, 1, 0):
        summaries = compare(write_data(seed, "npz"))
        assert_counted(summaries)
    shutil.rmtree(summaries[0]["folder"])
    assert_counted(summaries)


def test_a_study_copies_a_run_only_if_a_function_returns_the_same_arrays(monkeypatch):
    monkeypatch.setattr("fedsim.study.execution.copied_runs._find_candidates", _find_candidates)
    Path("data.py").write_text("import numpy as np\n\ndef load(path: str):\n    return dict(np.load(path))\n")
    for name, seed, is_copied in (("first", 0, False), ("other", 1, False), ("same", 0, True)):
        summaries = compare(write_data(seed, "./data.py:load"), f"runs/{name}")
        assert ["copied_from" in summary for summary in summaries] == [is_copied] * 2


def test_only_a_study_has_trials_and_they_are_deleted_with_it(command, service):
    store, url = service
    ordinary = fedsim.run(SCENARIO, out="runs/mnist/tuning/first")
    compare(SCENARIO | {"tune": {"budget": 2}})
    assert {*fedsim.load("runs/mnist").run} == {ordinary.id}
    # The trials arrive first, as they do while the study runs.
    for folders, count in ((["runs/mnist", "runs/study/tuning"], 1), (["runs"], 3)):
        command("sync", *folders, "--service", url)
        Path("runs").rename("unseen")
        assert httpx.get(f"{url}/api/trials", timeout=120).json() == ["study"]
        assert len(httpx.get(f"{url}/api/runs", timeout=120).json()) == fedsim.load(url).run.nunique() == count
        Path("unseen").rename("runs")
    command("delete", "runs/study", "--yes", "--store", url)
    assert [row.run for row in store.runs()] == [ordinary.id]
    with store.read_connection() as connection:
        assert connection.execute(schema.plans.select()).all() == []
