"""If extending a finished run fails before it gets further, the run's previous result is restored."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable
from itertools import product
from pathlib import Path
from typing import Any

import pytest

import fedsim
from fedsim.cli import main
from fedsim.engine.run.run import resume
from fedsim.metrics.catalog import get_process_catalog
from fedsim.store.database import Store
from fedsim.system.signals import Stopped
from tests.engine.matrix import full_except

pytestmark = pytest.mark.faults

SCENARIO = {
    "name": "toy",
    "rounds": 6,
    "data": {"dataset": "quadratic", "centers": [[0.0], [2.0], [4.0]]},
    "model": {"name": "point", "init": [1.0]},
    "participation": {"kind": "bernoulli", "probabilities": 0.7},
    "evaluate": {"every": 4},
    "engine": {"kind": "serial"},
}
OWN = ("scenario.yaml", ".run.json", "rounds.csv", "params.npz")


class Killed(BaseException):
    """Simulates SIGKILL. The test copies the folder first, because unlike SIGKILL this lets the run clean up."""


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """The folder of a run that was finished after 6 rounds, without a checkpoint."""
    return fedsim.run(SCENARIO, out=tmp_path / "run").folder


def files(folder: Path) -> dict[str, bytes]:
    return {name: (folder / name).read_bytes() for name in OWN}


def stored(folder: Path) -> tuple[Any, ...]:
    """Return the run's status, scenario, metrics and participants from the database beside its folder."""
    with Store(folder.parent / "fedsim.db", create=False) as store:
        (row,) = store.runs()
        vectors = store.vectors(row.run, "participants", last=5)
        held = {round: vector.tolist() for round, vector in vectors.items()}
        values = [(*one[1:],) for one in store.values() if get_process_catalog().require(one[2]).reproducible]
        return row.status, row.rounds, row.round, row.scenario, values, held


def raising(error: BaseException, round: int) -> Callable[[str, int], None]:
    def at(phase: str, reached: int) -> None:
        if (phase, reached) == ("collect", round):
            raise error

    return at


@pytest.mark.parametrize(
    ("error", "round"), full_except(product([KeyboardInterrupt(), ValueError("broken"), Killed()], [1, 3, 7]), 2, 3, 7)
)
def test_failed_resume_restores_previous_result(folder: Path, error: BaseException, round: int) -> None:
    before = files(folder), stored(folder)
    with pytest.raises((Stopped, ValueError, Killed)):
        resume(folder, rounds=12, on_phase=raising(error, round))
    assert (files(folder), stored(folder)) == before
    summary = json.loads((folder / "summary.json").read_text())
    assert (summary["status"], summary["rounds"]) == ("completed", 6)
    assert main(["verify", str(folder)]) == 0


def test_interrupt_message_repeats_requested_rounds(folder: Path) -> None:
    with pytest.raises(Stopped, match=r"completed after 6 rounds.* --rounds 12 "):
        resume(folder, rounds=12, on_phase=raising(KeyboardInterrupt(), 2))


def test_interrupted_extension_can_be_completed(folder: Path, tmp_path: Path) -> None:
    straight = fedsim.run(SCENARIO, rounds=12, out=tmp_path / "straight" / "run")
    with pytest.raises(Stopped):
        resume(folder, rounds=12, on_phase=raising(KeyboardInterrupt(), 3))
    assert resume(folder, rounds=12).summary["params_sha256"] == straight.summary["params_sha256"]
    assert stored(folder)[4:] == stored(straight.folder)[4:]
    assert not (folder / ".earlier").exists()


def test_backup_of_killed_resume_is_restored_by_next_resume(folder: Path, tmp_path: Path) -> None:
    before, copy = files(folder), tmp_path / "killed" / "run"

    def at(phase: str, round: int) -> None:
        if (phase, round) == ("collect", 3):
            shutil.copytree(folder, copy)
            raise Killed

    with pytest.raises(Killed):
        resume(folder, rounds=12, on_phase=at)
    assert len((copy / "rounds.csv").read_text().splitlines()) == 3
    shutil.rmtree(folder)
    with pytest.raises(Stopped):
        resume(copy, on_phase=raising(KeyboardInterrupt(), 2))
    assert files(copy) == before


def test_resume_without_checkpoint_warns_about_restart(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["resume", str(folder), "--rounds", "7"]) == 0
    assert "begins again at round 1" in capsys.readouterr().out
