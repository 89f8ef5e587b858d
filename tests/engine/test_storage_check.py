"""Checkpoint folders that cannot be written. `tests/cluster/test_early_failures.py` has the cases of a Ray cluster."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from fedsim.clients.queries import QUERIES, call_node
from fedsim.core import DiskError, ScenarioError
from fedsim.engine.run.run import execute_run
from fedsim.scenario import from_dict
from fedsim.system.remote_checkpoint_folder import try_writing
from tests.engine.test_host_libraries import SuperNodes, TaskIdentity

SCENARIO = {
    "name": "storage",
    "rounds": 2,
    "data": {"dataset": "digits", "clients": 2},
    "model": {"name": "linear"},
    "strategy": {"name": "fedvarp"},
    "checkpoint": {"every": 2},
}


def fail_in_a_round(*_):
    pytest.fail("a round began")


def test_a_folder_that_the_driver_cannot_write_fails_before_round_1(tmp_path, monkeypatch):
    locked, mkdir = tmp_path / "locked", Path.mkdir
    locked.mkdir()

    def refuse(path, *arguments, **options):
        # Permissions would not stop root.
        if locked in path.parents:
            raise PermissionError(13, "Permission denied")
        mkdir(path, *arguments, **options)

    monkeypatch.setattr(Path, "mkdir", refuse)
    scenario = from_dict(SCENARIO | {"checkpoint": {"every": 2, "path": str(locked)}})
    with pytest.raises(DiskError, match=r"locked.*denied"):
        execute_run(scenario, out=tmp_path / "run", on_phase=fail_in_a_round)


@pytest.mark.slow
def test_supernodes_must_share_the_folder(tmp_path, monkeypatch):
    for name in ("_task_id", "_run_id", "_node_id"):
        monkeypatch.setattr(TaskIdentity, name, 1)
    scenario = from_dict(SCENARIO | {"engine": {"kind": "flower", "nodes": 2}})
    assert execute_run(scenario, out=tmp_path / "shared", flower=SuperNodes(scenario, "11")).status == "completed"
    monkeypatch.setitem(QUERIES, "try_writing", lambda node, folder: try_writing(node, f"{tmp_path}/root{folder}"))
    with pytest.raises(ScenarioError, match=r"^checkpoint\.path: "):
        execute_run(scenario, out=tmp_path / "own", flower=SuperNodes(scenario, "11"), on_phase=fail_in_a_round)


def test_a_host_that_cannot_see_a_checkpoint_names_the_folder_and_the_key(tmp_path):
    node = SimpleNamespace(restore=lambda folder, round: (folder / "node-0.rows.npy").read_bytes())
    with pytest.raises(DiskError, match=r"hidden .*checkpoint\.path"):
        call_node(node, "restore", (tmp_path / "hidden" / "round-00000002", 2))
