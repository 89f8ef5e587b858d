"""A folder is the truth about its run, whatever a database or a service has recorded."""

import json
import os
import shutil
from pathlib import Path

import pytest

import fedsim
from fedsim.core import ScenarioError
from fedsim.core.file_formats import NewerFormatError
from fedsim.engine.run.run import resume
from fedsim.run_folder.checksums import find_damaged_files
from fedsim.run_folder.discovery import list_runs
from fedsim.run_folder.formats.models import read_client_model
from fedsim.store.database import Store
from tests.metrics.test_run_record import SCENARIO, read_content
from tests.run_folder.conftest import Kill

SINK = """
class Log:
    def __init__(self, run_folder, name: str):
        self.path = run_folder / name
        self.path.write_text("")

    def write(self, events):
        with open(self.path, "a") as file:
            file.writelines(f"{event.round}\\n" for event in events if type(event).__name__ == "RoundDone")
"""


def train(out="runs/a", **changes):
    return fedsim.run(SCENARIO, out=out, checkpoint={"every": 2}, **changes)


def list_recorded():
    with Store("runs/fedsim.db", create=False) as store:
        return {row.run for row in store.runs()}


@pytest.mark.slow
@pytest.mark.parametrize("has_database", [False, True])
def test_a_read_only_copy_opens_in_every_reader_and_stays_as_it_is(has_database, command):
    frames = [train(f"cluster/{name}", seed=seed).rounds for seed, name in enumerate("ab")]
    shutil.copytree("cluster", "laptop", ignore=None if has_database else shutil.ignore_patterns("*.db"))
    shutil.rmtree("cluster")
    paths = [Path("laptop"), *Path("laptop").rglob("*")]
    for path in paths:
        path.chmod(0o555)
    # Root may write anyway, and SQLite then keeps its shared memory beside the database while it reads.
    watched = paths[has_database and os.access("laptop", os.W_OK) :]
    before = [path.stat().st_mtime_ns for path in watched]
    assert fedsim.open_run("laptop/a").rounds.equals(frames[0])
    assert fedsim.load("laptop/a").equals(frames[0])
    assert len(fedsim.load("laptop")) == sum(map(len, frames))
    for name, file in (("table", "t.csv"), ("report", "r.html"), ("export", "e.csv")):
        command(name, "laptop" if has_database else "laptop/a", "--out", file)
    assert [path.stat().st_mtime_ns for path in watched] == before
    assert {*Path("laptop").rglob("*")} == {*paths[1:]}
    for path in paths:
        path.chmod(0o755)


def test_a_copy_with_its_database_keeps_its_rounds_when_the_original_goes_on():
    run = train()
    before = fedsim.load("runs")
    shutil.copytree("runs", "backup")
    fedsim.resume("runs/a", rounds=run.summary["rounds"] + 2)
    assert len(fedsim.load("runs")) > len(before)
    assert fedsim.load("backup").equals(before)
    assert fedsim.load("backup/fedsim.db", runs=[run.summary["name"]]).equals(before)


def test_a_name_selects_runs_that_the_database_has_lost():
    first = train(name="mine").rounds
    for path in Path("runs").glob("fedsim.db*"):
        path.unlink()
    assert fedsim.load("runs", runs=["mine"]).equals(first)
    train("runs/b", name="mine", seed=5)
    assert fedsim.load("runs", runs=["mine"])["run"].nunique() == 2


def test_a_run_that_is_deleted_after_its_folder_was_renamed_stays_deleted(command):
    train(name="mine")
    Path("runs/a").rename("runs/b")
    command("delete", "mine", "--yes")
    assert fedsim.load("runs").empty


def test_a_folder_that_may_not_be_read_is_named(monkeypatch, caplog):
    Path("runs/study/private").mkdir(parents=True)
    # Permissions do not bind root.
    monkeypatch.setattr(os, "access", lambda path, mode: not str(path).endswith("private"))
    assert list_runs("runs") == []
    assert "study/private" in caplog.text


def test_a_damaged_model_is_named_when_a_client_model_is_read():
    Path("params.npz").write_text("damaged")
    with pytest.raises(ScenarioError, match=r"params\.npz"):
        read_client_model(Path(), 0, 1, personalized=False)


def test_a_killed_extension_is_unfinished():
    train()
    with Kill("runs/a", 8) as kill:
        resume("runs/a", rounds=100, on_phase=kill.on_phase)
    run = fedsim.open_run("runs/a")
    assert (run.status, run.summary["rounds"], run.rounds["round"].max()) == ("unfinished", 8, 8)
    assert "unfinished" in fedsim.table("runs/a", metric="test_loss", last=2, format="text")


@pytest.mark.parametrize(
    "step",
    ["engine.branch.run.copy_metadata", "engine.branch.run.copy_rounds", "metrics.recorder.RunEventRecorder.inherit"],
)
def test_a_branch_that_is_killed_before_it_has_its_history_must_branch_again(step, monkeypatch):
    train()
    with monkeypatch.context() as patch, Kill("child") as kill:
        patch.setattr(f"fedsim.{step}", lambda first, *_, **__: (getattr(first, "close", int)(), kill.now()))
        fedsim.branch("runs/a", rounds=7, out="child")
    with pytest.raises(ScenarioError, match="--overwrite"):
        fedsim.resume("child")
    run = fedsim.branch("runs/a", rounds=7, out="child", overwrite=True)
    assert run.rounds["round"].min() == 0
    assert "participations" in run.clients


@pytest.mark.parametrize("name", ["events.jsonl", "mine.jsonl"])
def test_a_custom_sink_may_take_the_name_of_the_log(name):
    Path("mine.py").write_text(SINK)
    folder = train(metrics={"sinks": [{"kind": "./mine.py:Log", "name": name}]}).folder
    assert (folder / name).read_text().split() == [*"12345"]
    fedsim.resume(folder, rounds=7)
    assert (folder / name).read_text().split() == [*"567"]
    assert (folder / "events.jsonl").exists()
    assert find_damaged_files(folder) == []
    Path("runs/fedsim.db").unlink()
    assert {*fedsim.load(folder)["round"]} == {*range(8)}


def test_a_renamed_folder_selects_the_run_that_it_holds(command, service):
    old, new = train("runs/best"), train("runs/try")
    command("sync", "runs/best", "--service", service[1])
    os.rename("runs/best", "runs/former")
    os.rename("runs/try", "runs/best")
    assert {*fedsim.load("runs/best").run} == {new.id}
    command("export", "runs/best", "--out", "e.csv", "--store", service[1], code=2)
    command("delete", "runs/best", "--yes", "--store", service[1], code=2)
    command("delete", "runs/try", "--yes", "--folders", code=2)
    command("delete", "runs/best", "--yes")
    assert list_recorded() == {*fedsim.load("runs").run} == {old.id}
    command("delete", "runs/best", "--yes", "--folders")
    assert [path.name for path in Path("runs").iterdir() if path.is_dir()] == ["former"]


def test_deleting_a_path_keeps_other_folders_and_their_records(command):
    run = train()
    os.symlink("runs/a", "link")
    command("delete", "link", "--yes", "--folders", code=2)
    shutil.copytree("runs/a", "backup/a")
    command("delete", "runs/a", "--yes", code=2)
    command("delete", "runs/a", "--yes", "--folders")
    assert (run.folder.exists(), find_damaged_files(Path("backup/a")), list_recorded()) == (False, [], {run.id})
    shutil.rmtree("backup")
    assert fedsim.load("runs", runs=["runs/a"])["round"].max() == 5
    command("delete", "runs/a", "--yes")
    assert list_recorded() == set()


def test_the_service_keeps_the_longer_history_even_if_the_shorter_is_newer(command, service):
    store, url = service
    run = train()
    shutil.copytree("runs/a", "backup")
    fedsim.resume("runs/a", rounds=9)
    assert [fedsim.load(path)["round"].max() for path in ("backup", "runs/a")] == [5, 9]
    command("sync", "runs", "--service", url)
    shutil.rmtree("runs/a")
    assert fedsim.resume(Path("backup").rename("runs/a"), rounds=7).id == run.id
    command("sync", "runs", "--service", url)
    assert [row.round for row in store.runs()] == [9]


@pytest.mark.parametrize("lost", [(), ("fedsim.db",), ("fedsim.db", "a/summary.json"), ("fedsim.db", "a/rounds.csv")])
def test_a_log_that_was_cut_short_removes_nothing_from_a_service(lost, command, service, caplog):
    store, url = service
    run = train()
    command("sync", "runs", "--service", url)
    before, log = read_content(store, run.id), run.folder / "events.jsonl"
    for name in lost:
        Path("runs", name).unlink()
    lines = log.read_text().splitlines(keepends=True)
    for count, rest in ((-1, 40), (-1, 0), (-3, 0), (2, 10), (0, 0)):
        log.write_text("".join(lines[:count]) + lines[count][:rest])
        errors = command("sync", "runs", "--service", url).err
        assert read_content(store, run.id) == before
        caplog.clear()
        rounds = {*fedsim.load("runs/a").query("metric == 'test_loss'")["round"]}
        assert "a/rounds.csv" in lost or rounds >= {2, 4, 5}
        assert "a/summary.json" in lost or (log.name in errors and log.name in caplog.text)


def test_the_log_of_a_newer_release_is_not_read():
    file = train().folder / ".run.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"format": 99}))
    with pytest.raises(NewerFormatError):
        fedsim.load("runs/a")
