"""A run saves its state whenever a signal arrives."""

from __future__ import annotations

import os
import signal
import sys
import weakref
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from multiprocessing.connection import Connection
from pathlib import Path
from threading import Barrier
from types import FrameType
from typing import Any, cast

import pytest

from fedsim.backends.processes.hosts import WorkerProcessPool
from fedsim.backends.worker_pool_grid import WorkerPoolGrid
from fedsim.core.run_files import CHECKPOINT_FOLDER
from fedsim.engine.checkpoint.storage import list_checkpoints
from fedsim.engine.round import loop
from fedsim.engine.round.server_loop import ServerLoop
from fedsim.engine.run import session
from fedsim.engine.run.run import execute_run, open_new_run, resume
from fedsim.engine.run.session import RunSession
from fedsim.run_folder import writer
from fedsim.run_folder.formats.summary import read_summary
from fedsim.scenario import from_dict
from fedsim.study.execution.run_execution import SequentialScenarioRunner
from fedsim.system.signals import Stopped, get_stop_signals
from tests.engine.matrix import full_except

pytestmark = pytest.mark.faults

SCENARIO: dict[str, Any] = {
    "name": "toy",
    "rounds": 5,
    "data": {"dataset": "quadratic", "centers": [[0.0], [2.0]]},
    "model": {"name": "point", "init": [4.0]},
    "client": {"local_steps": 1, "lr": 0.1},
    "engine": {"kind": "serial", "nodes": 1},
}
ON_HOSTS = ["engine.kind=processes", "engine.hosts=2"]


class SignalInjector:
    """Sends SIGINT at the n-th point where Python checks for signals: a function call, or a return from C."""

    def __init__(self, file: str, number: int) -> None:
        self._file, self._left = file, number
        self.place: str | None = None

    def __call__(self, frame: FrameType, event: str, _: object) -> None:
        if event in ("call", "c_return") and frame.f_code.co_filename == self._file:
            self._left -= 1
            if self._left == 0:
                self.place = f"{frame.f_code.co_name}, line {frame.f_lineno}"
                signal.raise_signal(signal.SIGINT)


@pytest.mark.slow
def test_signal_at_any_point_of_run_loop_saves_checkpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ready, scenario = RunSession._check_folder, from_dict(SCENARIO)

    def watched(self: RunSession, round: int) -> None:
        sys.setprofile(injector if round == 2 else None)
        ready(self, round)

    monkeypatch.setattr(RunSession, "_check_folder", watched)
    for number in count(1):
        injector, folder = SignalInjector(loop.__file__, number), tmp_path / str(number)
        try:
            SequentialScenarioRunner(get_stop_signals()).run(scenario, folder)
        except Stopped:
            assert read_summary(folder).get("status") == "interrupted", injector.place
            assert list_checkpoints(folder / CHECKPOINT_FOLDER), injector.place
        else:
            break
        finally:
            sys.setprofile(None)
    assert injector.place is None, "a signal was ignored"
    assert number > 1


@pytest.mark.parametrize(
    ("engine", "owner", "name"),
    [
        ("serial", session, "peak_rss_bytes"),
        ("processes", WorkerProcessPool, "close"),
        ("serial", writer, "write_summary"),
    ],
)
@pytest.mark.usefixtures("quick_hosts")
def test_signal_after_last_round_lets_run_complete(
    engine: str, owner: object, name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    straight, real = execute_run(from_dict(SCENARIO), out=tmp_path / "straight"), getattr(owner, name)

    def signalled(*given: Any) -> Any:
        signal.raise_signal(signal.SIGINT)
        return real(*given)

    monkeypatch.setattr(owner, name, signalled)
    with pytest.raises(KeyboardInterrupt) as raised:
        execute_run(from_dict(SCENARIO, [f"engine.kind={engine}"]), out=tmp_path / "cut")
    left = read_summary(tmp_path / "cut")
    for key in ("status", "reason", "rounds", "params_sha256", "final"):
        assert left.get(key) == straight.summary[key], key
    assert isinstance(raised.value, Stopped)


def test_signal_before_first_round_marks_run_interrupted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ServerLoop, "create_initial_progress", lambda _: signal.raise_signal(signal.SIGINT))
    with pytest.raises(Stopped, match="before the first round"):
        execute_run(from_dict(SCENARIO), out=tmp_path / "cut")
    assert read_summary(tmp_path / "cut")["status"] == "interrupted"


def signalling(real: Callable[..., Any], due: Callable[[], object]) -> Callable[..., Any]:
    """Wrap a function so that it sends SIGINT after its first call at which `due()` is true."""
    sent: list[bool] = []

    def signalled(*given: Any) -> Any:
        found = real(*given)
        if due() and not sent:
            sent.append(True)
            signal.raise_signal(signal.SIGINT)
        return found

    return signalled


@pytest.mark.parametrize(
    ("strategy", "phase", "owner", "name"),
    full_except(
        [
            ("mifa", "choose", WorkerProcessPool, "_stop_host"),
            ("mifa", "choose", WorkerProcessPool, "_fork_worker_process"),
            ("mifa", "choose", WorkerProcessPool, "replace"),
            ("mifa", "choose", WorkerPoolGrid, "replace_lost_hosts"),
            ("gossip", "choose", WorkerProcessPool, "replace"),
            ("gossip", "step", WorkerProcessPool, "_diagnose_worker_death"),  # The deferred signal replaces the error.
        ],
        2,
        5,
    ),
)
@pytest.mark.usefixtures("quick_hosts")
def test_signal_during_host_replacement_saves_no_empty_state(
    strategy: str, phase: str, owner: object, name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = SCENARIO | {"strategy": strategy, "checkpoint": {"every": 2}, "engine": {"kind": "serial", "nodes": 2}}
    straight, killed = execute_run(from_dict(settings), out=tmp_path / "straight"), list[int]()

    def at(*reached: Any) -> None:
        if reached == (phase, 4):  # Round 3 has no checkpoint, so the signal would write a new one.
            assert cut.loop is not None
            killed.append(cast("Any", cut.loop.grid).hosts.processes[1].pid)
            os.kill(killed[0], signal.SIGKILL)

    monkeypatch.setattr(owner, name, signalling(getattr(owner, name), lambda: killed))
    with open_new_run(from_dict(settings, ON_HOSTS), out=tmp_path / "cut", on_phase=at) as cut, pytest.raises(Stopped):
        cut.run()
    assert read_summary(tmp_path / "cut")["status"] == "interrupted"
    assert (tmp_path / "cut" / "params.npz").exists() == (strategy == "mifa")  # Only the driver's model survives.
    assert resume(tmp_path / "cut").summary["params_sha256"] == straight.summary["params_sha256"]


@pytest.mark.usefixtures("quick_hosts")
def test_signal_while_reading_reply_saves_last_round(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    rounds, scenario = list[int](), from_dict(SCENARIO, ["engine.kind=processes"])
    # a message is read in two parts, its length first
    monkeypatch.setattr(Connection, "_recv", signalling(vars(Connection)["_recv"], lambda: 3 in rounds))
    with pytest.raises(Stopped):
        execute_run(scenario, out=tmp_path / "cut", on_phase=lambda _, round: rounds.append(round))
    assert [place.name for place in list_checkpoints(tmp_path / "cut" / CHECKPOINT_FOLDER)] == ["round-00000002"]


def test_signal_inside_finalizer_stops_run(tmp_path: Path) -> None:
    def at(*reached: Any) -> None:
        if reached == ("send", 2):
            weakref.finalize(set(), signal.raise_signal, signal.SIGINT)  # Python drops what is raised in there

    hook = sys.unraisablehook
    with pytest.raises(Stopped, match="after round 2 of 5"):
        execute_run(from_dict(SCENARIO), out=tmp_path / "cut", on_phase=at)
    assert sys.unraisablehook is hook


def test_other_thread_neither_defers_nor_receives_signal() -> None:
    inside, signals = Barrier(2), get_stop_signals()

    def work() -> None:
        with signals.defer_signals():
            inside.wait()
            inside.wait()

    with ThreadPoolExecutor(1) as pool, signals.install_handlers():
        working = pool.submit(work)
        inside.wait()
        try:
            with pytest.raises(Stopped):
                signal.raise_signal(signal.SIGINT)
        finally:
            inside.wait()
        assert working.exception() is None
