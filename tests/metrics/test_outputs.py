"""Relative output paths refer to the folder in which the run started, also after the working directory changes."""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import fedsim
from fedsim.cli import main
from fedsim.store.database import Store

pytestmark = pytest.mark.slow

SCENARIO: dict[str, Any] = {
    "name": "toy",
    "rounds": 4,
    "data": {"dataset": "quadratic", "centers": [[0.0], [2.0]]},
    "model": {"name": "point", "init": [1.0]},
    "engine": {"kind": "serial"},
    "checkpoint": {"every": 2, "path": "ck"},
}


@pytest.fixture(params=["sqlite:///runs/all.db", pytest.param("runs/all.db", marks=pytest.mark.full)])
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> Path:
    """A project with a finished run whose output paths are relative. The working directory is outside the project."""
    (tmp_path / "w").mkdir()
    (tmp_path / "elsewhere").mkdir()
    monkeypatch.chdir(tmp_path / "w")
    fedsim.run(SCENARIO, out="results/a", metrics__store=request.param)
    monkeypatch.chdir(tmp_path / "elsewhere")
    return tmp_path / "w"


def reached(store: Path) -> list[tuple[str, int]]:
    with Store(store, create=False) as opened:
        return [(row.status, row.round) for row in opened.runs()]


def test_resume_from_another_directory_uses_the_original_paths(project: Path) -> None:
    assert main(["resume", "../w/results/a", "--rounds", "6", "--quiet"]) == 0
    assert reached(project / "runs" / "all.db") == [("completed", 6)]
    assert sorted(path.name for path in (project / "ck").glob("*/round-*"))[-1] == "round-00000006"
    assert os.listdir() == []


def test_moved_project_resumes_in_its_new_location(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    moved = project.rename(project.parent / "elsewhere" / "moved")
    monkeypatch.chdir(moved)
    assert main(["resume", "results/a", "--rounds", "6", "--quiet"]) == 0
    assert reached(moved / "runs" / "all.db") == [("completed", 6)]
    assert not project.exists()
    assert set(fedsim.load("results/a")["round"]) == {*range(7)}


def test_run_without_recorded_start_folder_uses_the_working_directory(
    project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    note = project / "results" / "a" / ".run.json"
    note.write_text(json.dumps({key: value for key, value in json.loads(note.read_text()).items() if key != "began"}))
    monkeypatch.chdir(project)
    assert main(["resume", "results/a", "--rounds", "6", "--quiet"]) == 0
    assert reached(project / "runs" / "all.db") == [("completed", 6)]


@pytest.mark.parametrize(
    "command",
    [
        lambda run: ["export", run, "--out", "x.csv"],
        lambda run: ["figure", run, "--out", "x.svg", "--y", "train_loss"],
        lambda run: ["report", run, "--out", "x.html"],
        lambda run: ["tag", run, "best"],
        lambda run: ["delete", run, "--yes"],
        lambda run: ["runs", "--store", run],
        lambda run: ["verify", run],
    ],
    ids=lambda command: command("")[0],
)
def test_every_command_finds_the_store_from_the_run_folder(project: Path, command: Callable[[str], list[str]]) -> None:
    assert main(command("../w/results/a")) == 0
    assert not (project / "results" / "fedsim.db").exists()


def test_deleting_a_copied_run_keeps_the_original(project: Path) -> None:
    shutil.copytree(project / "results" / "a", project / "results" / "copy")
    assert main(["delete", "../w/results/copy", "--folders", "--yes"]) == 2
    assert (project / "results" / "a" / "rounds.csv").exists()
    assert reached(project / "runs" / "all.db") == [("completed", 4)]


def test_run_object_is_readable_after_changing_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    run = fedsim.run(SCENARIO, out="a", metrics__store="all.db")
    monkeypatch.chdir("/")
    assert run.folder == tmp_path / "a"
    assert set(run.rounds["round"]) == {*range(5)}


@pytest.mark.parametrize("form", ["runs", "./runs/all.db", "~/runs/all.db", "~/results/a", "sqlite:///runs/all.db"])
def test_every_command_accepts_the_same_store_addresses(
    project: Path, form: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    from fedsim.cli.results.serve import _open_database

    monkeypatch.chdir(project)
    monkeypatch.setenv("HOME", str(project))
    if form == "runs":
        (project / "runs" / "all.db").rename(project / "runs" / "fedsim.db")
    for words in (["runs"], ["tag", "toy", "best"], ["export", "toy", "--out", "x.csv"]):
        assert main([*words, "--store", form]) == 0, capsys.readouterr().err
    with _open_database(form)[0] as store:
        assert len(store.runs()) == 1
    assert main(["delete", "toy", "--yes", "--store", form]) == 0
