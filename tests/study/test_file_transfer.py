"""What a study's driver sends to the machines of a cluster, and what it keeps."""

import pickle
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from fedsim.core import ScenarioError
from fedsim.core.config.input_files import InputFile, hash_input_file, resolve_path, using_transferred_files
from fedsim.data.sources import get_catalog
from fedsim.scenario import from_dict, scenario_hash
from fedsim.study.execution.cluster.file_transfer import InputFileUploader, download_inputs, open_temporary_work_folder
from fedsim.study.execution.cluster.returned_runs import build_worker_scenario, check_sinks
from fedsim.study.execution.run_execution import ExecutableRun, PlannedRun, compute_run_hash

SCENARIO = {"name": "a", "rounds": 1, "data": {"dataset": "digits", "clients": 4}, "model": {"name": "linear"}}
ON_GPUS = {"engine": {"kind": "ray", "address": "auto", "gpus_per_host": 0.5}}


@pytest.fixture
def job(tmp_path, monkeypatch):
    """A run that reads one file of a download."""
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setenv("FEDSIM_DATA", str(tmp_path / "driver"))
    file = tmp_path / "driver/emnist/split"
    file.parent.mkdir(parents=True)
    file.write_text("images")
    return ExecutableRun(from_dict(SCENARIO), tmp_path / "run", (hash_input_file(InputFile(("data",), "", file)),))


def test_a_download_travels_once_to_a_machine_and_leaves_with_its_last_worker(job, tmp_path):
    uploads, downloads = [], []
    uploader = InputFileUploader(lambda content: uploads.append(content) or content)
    first, second = (uploader.upload_files([job]) for _ in range(2))
    shutil.rmtree(tmp_path / "driver")
    source = get_catalog()["emnist"]
    with open_temporary_work_folder(uploader.study):
        for inputs in (first, second):
            with open_temporary_work_folder(uploader.study):
                root = download_inputs(inputs, lambda content: downloads.append(content) or content, uploader.study)
        assert not source.is_downloaded
        with using_transferred_files(root, "/"):
            assert source.is_downloaded
            assert (source.folder / "split").read_text() == "images"
    assert uploads == downloads == [b"images"]
    assert list(tmp_path.iterdir()) == []


def test_a_machine_uses_its_own_file_only_if_it_is_the_same(job):
    inputs, path = InputFileUploader(bytes).upload_files([job]), Path(job.inputs[0].path)
    download_inputs(inputs, pytest.fail, "study")
    path.write_text("others")
    with using_transferred_files(download_inputs(inputs, bytes, "study"), "/"):
        assert resolve_path(path).read_text() == "images"


@pytest.mark.parametrize(("limit", "is_sent"), [(6, True), (5, False)])
def test_a_folder_is_sent_on_request_unless_it_is_too_large(limit, is_sent, job, tmp_path, monkeypatch):
    monkeypatch.setattr("fedsim.study.execution.cluster.file_transfer.MAX_FOLDER_BYTES", limit)
    folder, uploader = tmp_path / "driver", InputFileUploader(bytes)
    job = replace(job, inputs=(hash_input_file(InputFile(("data",), "images/", folder)),))
    before = uploader.upload_files([job])
    assert before.list_missing_folders() == []
    uploader.upload_folder(str(folder))
    shutil.rmtree(folder)
    after = uploader.upload_files([job])
    assert (before.list_missing_folders(), after.list_missing_folders()) == ([str(folder)], [])
    with using_transferred_files(download_inputs(after, bytes, "study"), "/"):
        assert resolve_path(folder / "emnist/split").exists() == is_sent


def test_a_worker_gets_the_same_experiment_without_passwords():
    sinks = [{"kind": "mlflow", "tracking": "postgresql://me:secret@localhost/mlflow"}]
    metrics = {"store": "postgresql://me:secret@localhost/runs", "sinks": sinks}
    scenario = from_dict(SCENARIO | ON_GPUS | {"metrics": metrics, "checkpoint": {"every": 1, "path": "saved"}})
    sent = build_worker_scenario(scenario, "cuda")
    assert b"secret" not in pickle.dumps(sent)
    assert scenario_hash(sent) == scenario_hash(scenario)


def test_a_run_on_gpus_keeps_the_folder_name_of_stored_studies():
    # `tests/gpu/test_default_nodes.py` shows that a stored study with the default nodes is found too.
    scenario = from_dict(SCENARIO | ON_GPUS, ["engine.nodes=4"])
    assert compute_run_hash(PlannedRun.from_scenario("a", scenario).scenario) == compute_run_hash(scenario)


def test_a_tracker_that_the_driver_lacks_is_rejected_before_training(monkeypatch):
    scenario = from_dict(SCENARIO | {"metrics": {"sinks": [{"kind": "tensorboard"}]}})
    monkeypatch.setattr("fedsim.metrics.sinks.tensorboard.find_spec", lambda name: None)
    with pytest.raises(ScenarioError, match=r"metrics\.sinks"):
        check_sinks([scenario])
