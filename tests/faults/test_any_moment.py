"""Whenever a signal comes, and whoever drives them, runs under way are saved."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Callable, Mapping
from itertools import count
from pathlib import Path
from types import FrameType
from typing import Any, cast

import pytest

from fedsim.analysis.outcome import RunResult
from fedsim.core.system.signals import Stopped, listener
from fedsim.engine.checkpoint.local import FOLDER, found_in
from fedsim.engine.nodes.hosted import HostedGrid
from fedsim.engine.processes.hosts import Hosts
from fedsim.engine.round import waiting
from fedsim.engine.round.server_loop import Loop
from fedsim.engine.round.waiting import Play
from fedsim.engine.run import session
from fedsim.engine.run.run import execute, resume
from fedsim.engine.run.session import Session
from fedsim.metrics.summary import read_summary
from fedsim.scenario import from_dict
from fedsim.study.batch import Batch
from fedsim.study.lanes import company, run_together

pytestmark = pytest.mark.faults

SCENARIO: dict[str, Any] = {
    "name": "toy",
    "rounds": 5,
    "data": {"dataset": "quadratic", "centers": [[0.0], [2.0]]},
    "model": {"name": "point", "init": [4.0]},
    "client": {"local_steps": 1, "lr": 0.1},
    "engine": {"kind": "serial", "nodes": 1},
}
Plays = Mapping[int, Play[RunResult]]


class Moment:
    """Sends SIGINT at one of the places where Python looks for signals: a function begins, or one of C has returned."""

    def __init__(self, file: str, number: int) -> None:
        self._file, self._left = file, number
        self.place: str | None = None

    def __call__(self, frame: FrameType, event: str, _: object) -> None:
        if event in ("call", "c_return") and frame.f_code.co_filename == self._file:
            self._left -= 1
            if self._left == 0:
                self.place = f"{frame.f_code.co_name}, line {frame.f_lineno}"
                signal.raise_signal(signal.SIGINT)


@pytest.mark.parametrize(
    ("drive", "file", "runs"),
    [
        pytest.param(lambda plays: waiting.alone(plays[0]), waiting.__file__, 1, id="alone"),
        pytest.param(lambda plays: run_together(plays, lambda *_: None), company.__file__, 2, id="together"),
    ],
)
def test_a_signal_between_a_run_and_its_driver_costs_no_round(
    drive: Callable[[Plays], object], file: str, runs: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ready, scenario = Session._ready, from_dict(SCENARIO)

    def watched(self: Session, round: int) -> None:
        if self.folder.path.name == str(runs - 1):  # the last one: all others have a round behind them, too
            sys.setprofile(moment if round in (2, 3) else None)
        ready(self, round)

    monkeypatch.setattr(Session, "_ready", watched)
    for number in count(1):
        moment, folders = Moment(file, number), [tmp_path / str(number) / str(run) for run in range(runs)]
        plays = {run: Batch(listener()).play(scenario, folder) for run, folder in enumerate(folders)}
        try:
            drive(plays)
        except Stopped:
            ends = [(read_summary(one).get("status"), bool(found_in(one / FOLDER))) for one in folders]
            assert ends == [("interrupted", True)] * runs, moment.place
        else:
            break
        finally:
            sys.setprofile(None)
            for play in plays.values():
                play.close()  # one that was dropped still listens, and would end this process at the next signal
    assert moment.place is None, "a signal was not heard"
    assert number > 1


@pytest.mark.parametrize(
    ("engine", "owner", "name"),
    [("serial", session, "peak_rss_bytes"), ("processes", Hosts, "close"), ("serial", session, "write_summary")],
)
def test_a_signal_behind_the_last_round_lets_the_run_complete(
    engine: str, owner: object, name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    straight, real = execute(from_dict(SCENARIO), out=tmp_path / "straight"), getattr(owner, name)

    def signalled(*given: Any) -> Any:
        signal.raise_signal(signal.SIGINT)
        return real(*given)

    monkeypatch.setattr(owner, name, signalled)
    with pytest.raises(KeyboardInterrupt) as raised:
        execute(from_dict(SCENARIO, [f"engine.kind={engine}"]), out=tmp_path / "cut")
    left = read_summary(tmp_path / "cut")
    for key in ("status", "reason", "rounds", "params_sha256", "final"):
        assert left.get(key) == straight.summary[key], key
    assert isinstance(raised.value, Stopped)


def test_a_signal_before_a_loop_stands_anywhere_is_told_as_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Loop, "first", lambda _: signal.raise_signal(signal.SIGINT))
    with pytest.raises(Stopped, match="interrupted before the first round was done"):
        execute(from_dict(SCENARIO), out=tmp_path / "cut")
    assert read_summary(tmp_path / "cut")["status"] == "interrupted"


@pytest.mark.parametrize("strategy", [{"name": "mifa"}, {"name": "gossip"}], ids=lambda one: one["name"])
def test_a_signal_before_a_new_host_has_its_memories_saves_nothing_of_it(
    strategy: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = SCENARIO | {"strategy": strategy, "checkpoint": {"every": 2}, "engine": {"kind": "serial", "nodes": 2}}
    replace_lost, grids = HostedGrid.replace_lost, []

    def signalled(grid: HostedGrid) -> None:
        replace_lost(grid)
        signal.raise_signal(signal.SIGINT)

    def kill(self: Session, round: int) -> None:
        if round == 4 and not grids:
            assert self.loop is not None
            grids.append(grid := cast("Any", self.loop.grid))
            os.kill(grid.hosts.places[1].process, signal.SIGKILL)

    straight = execute(from_dict(world), out=tmp_path / "straight")
    monkeypatch.setattr(HostedGrid, "replace_lost", signalled)
    monkeypatch.setattr(Session, "_ready", kill)
    with pytest.raises(Stopped):
        execute(from_dict(world, ["engine.kind=processes", "engine.hosts=2"]), out=tmp_path / "cut")
    assert (tmp_path / "cut" / "params.npz").exists() == (strategy["name"] == "mifa")  # whose model is the driver's
    assert resume(tmp_path / "cut").summary["params_sha256"] == straight.summary["params_sha256"]
