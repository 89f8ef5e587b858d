"""After Ctrl-C or SIGTERM: one line of output, the right exit code, no surviving process and no partial file."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from uuid import uuid4

import numpy as np
import pytest

from benchmarks.victims import MARK, environment, until
from tests.engine.matrix import full_except

ENDLESS = """
name: endless
rounds: 1000000
data: {dataset: digits, clients: 20, partition: {kind: dirichlet, alpha: 0.3}}
model: {name: mlp, hidden: [64]}
client: {local_steps: 2, batch_size: 8}
participation: {kind: bernoulli, probabilities: 0.5}
strategy: {name: fedstale}
evaluate: {every: 10}
checkpoint: {every: 5}
"""


class Command:
    """A `fedsim run` in a process group of its own, as a terminal would start it."""

    def __init__(self, folder: Path, engine: str, text: str = ENDLESS, *more: str) -> None:
        self.out = folder / "out"
        self.mark = uuid4().hex
        file = folder / "scenario.yaml"
        file.write_text(f"{text}engine: {engine}\n")
        self.process = subprocess.Popen(
            [sys.executable, "-m", "fedsim", "run", str(file), "--out", str(self.out), *more],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            cwd=folder,
            env=os.environ | {MARK: self.mark, "PYTHONUNBUFFERED": "1"},
            start_new_session=True,
        )

    def handles_sigterm(self) -> bool:
        """Whether the command has taken over SIGTERM, which Python by itself never does."""
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        caught = int(next(line.split()[1] for line in status.splitlines() if line.startswith("SigCgt")), 16)
        return bool(caught >> (signal.SIGTERM - 1) & 1)

    def rounds(self) -> int:
        """Rounds that are in rounds.csv so far."""
        rows = self.out / "rounds.csv"
        return max(0, rows.read_text().count("\n") - 1) if rows.exists() else 0

    def stop(self, *signums: signal.Signals) -> tuple[int, list[str]]:
        """Send signals as a terminal does, to the whole group; return the exit code and the lines on stderr."""
        for signum in signums:
            with suppress(ProcessLookupError):  # The command has already ended.
                os.killpg(self.process.pid, signum)
        _, errors = self.process.communicate()
        return self.process.returncode, errors.splitlines()

    def survivors(self) -> list[int]:
        """Processes that this command started, itself included."""
        everyone = [int(place.name) for place in Path("/proc").glob("[0-9]*")]
        return [process for process in everyone if f"{MARK}={self.mark}".encode() in environment(process)]

    def has_complete_files(self) -> bool:
        """Return whether all output files are complete and no temporary file is left."""
        if not self.out.exists():
            return True
        if (self.out / "summary.json").exists():
            assert json.loads((self.out / "summary.json").read_text())["status"] in ("interrupted", "completed")
        if (self.out / "params.npz").exists():
            with np.load(self.out / "params.npz") as params:
                assert sum(params[name].size for name in params.files) == 64 * 64 + 64 + 64 * 10 + 10
        return not list(self.out.rglob("*.tmp"))


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Callable[..., Command]]:
    started: list[Command] = []

    def begin(engine: str = "{kind: serial}", *more: str, text: str = ENDLESS) -> Command:
        started.append(Command(tmp_path, engine, text, *more))
        return started[-1]

    yield begin
    for command in started:
        if command.process.poll() is None:
            os.killpg(command.process.pid, signal.SIGKILL)
            command.process.communicate()


SERIAL, PROCESSES, RAY = "{kind: serial}", "{kind: processes, hosts: 2}", "{kind: ray, nodes: 3, hosts: 2}"


def stopped_after(command: Command, seconds: float, signum: signal.Signals) -> str:
    """Send a signal `seconds` after the command has set its handlers. Check how it ends and return its message."""
    assert until(command.handles_sigterm)
    with pytest.raises(subprocess.TimeoutExpired):
        command.process.wait(seconds)
    code, errors = command.stop(signum)
    # On a busy machine, an import may be slow enough to be reported.
    errors = [line for line in errors if "current import" not in line]
    verb, expected = ("interrupted", 130) if signum == signal.SIGINT else ("terminated", 143)
    assert (code, len(errors)) == (expected, 1), errors
    assert errors[0].startswith(verb)
    assert until(lambda: not command.survivors()), command.survivors()
    assert command.has_complete_files()
    return errors[0]


def assert_stops_and_saves(command: Command, signum: signal.Signals) -> None:
    line = stopped_after(command, 0.01, signum)
    assert f"round {command.rounds()} of 1000000" in line
    assert f"fedsim resume {command.out} " in line
    summary = json.loads((command.out / "summary.json").read_text())
    assert summary["status"] == "interrupted"
    assert summary["rounds"] == command.rounds() > 3


@pytest.mark.slow
@pytest.mark.parametrize("seconds", full_except([0.0, 0.3, 0.8, 1.9], 0, 2))
def test_ctrl_c_ends_a_serial_run_with_one_line(seconds: float, start: Callable[..., Command]) -> None:
    stopped_after(start(SERIAL), seconds, signal.SIGINT)


@pytest.mark.ray
@pytest.mark.slow
@pytest.mark.parametrize(
    "seconds", [1.2, *(pytest.param(seconds, marks=pytest.mark.full) for seconds in (2.6, 4.0, 6.0))]
)
def test_ctrl_c_ends_a_run_on_ray_and_all_its_processes(seconds: float, start: Callable[..., Command]) -> None:
    stopped_after(start(RAY), seconds, signal.SIGINT)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("engine", "signum"),
    [
        (SERIAL, signal.SIGHUP),
        *(
            pytest.param(RAY, sent, marks=[pytest.mark.ray, pytest.mark.full])
            for sent in (signal.SIGTERM, signal.SIGHUP)
        ),
    ],
)
def test_sigterm_and_sighup_save_run_and_exit_with_143(
    engine: str, signum: signal.Signals, start: Callable[..., Command]
) -> None:
    command = start(engine)
    assert until(lambda: command.rounds() > 3)
    assert_stops_and_saves(command, signum)


@pytest.mark.slow
@pytest.mark.parametrize("engine", [PROCESSES, pytest.param(RAY, marks=[pytest.mark.ray, pytest.mark.full])])
def test_sigterm_to_every_process_as_slurm_sends_it(engine: str, start: Callable[..., Command]) -> None:
    command = start(engine, text=ENDLESS.replace("checkpoint: {every: 5}\n", ""))
    assert until(lambda: command.rounds() > 3)
    for process in command.survivors():
        with suppress(ProcessLookupError):
            os.kill(process, signal.SIGTERM)
    code, errors = command.stop()
    saved = [int(folder.name.rpartition("-")[2]) for folder in command.out.glob("checkpoints/round-*")]
    assert code == 143
    assert saved == [command.rounds()] or engine == RAY
    assert ("continues the run" in errors[-1]) == bool(saved)
    assert until(lambda: not command.survivors()), command.survivors()


@pytest.mark.slow
@pytest.mark.full
def test_sighup_is_ignored_under_nohup(start: Callable[..., Command]) -> None:
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)  # which the command inherits
    command = start()
    signal.signal(signal.SIGHUP, before)
    assert until(lambda: command.rounds() > 3)
    os.killpg(command.process.pid, signal.SIGHUP)
    done = command.rounds()
    assert until(lambda: command.rounds() > done + 3)
    assert_stops_and_saves(command, signal.SIGTERM)


@pytest.mark.slow
@pytest.mark.parametrize("engine", [PROCESSES, pytest.param(RAY, marks=[pytest.mark.ray, pytest.mark.full])])
def test_second_ctrl_c_exits_immediately(engine: str, start: Callable[..., Command]) -> None:
    command = start(engine)
    assert until(lambda: command.rounds() > 3)
    code, _ = command.stop(signal.SIGINT, signal.SIGINT)
    assert code == 130
    assert until(lambda: not command.survivors()), command.survivors()


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.parametrize("number", [0, 1, 2])
def test_ctrl_c_near_the_end_leaves_a_finished_or_an_interrupted_run(
    number: int, start: Callable[..., Command]
) -> None:
    command = start(text=ENDLESS.replace("1000000", "30"))
    assert until(lambda: command.rounds() > 25 or command.process.poll() is not None)
    with suppress(subprocess.TimeoutExpired):
        command.process.wait(0.02 * number)
    code, errors = command.stop(signal.SIGINT)
    assert (code, len(errors)) in ((130, 1), (0, 0))
    assert command.has_complete_files()
    assert (command.out / "summary.json").exists()


@pytest.mark.slow
@pytest.mark.full
def test_locked_folder_rejects_second_run_and_interrupt_suggests_resume(
    start: Callable[..., Command],
) -> None:
    first = start()
    assert until(lambda: first.rounds() > 3)
    second = start(SERIAL, "--overwrite")
    _, errors = second.process.communicate()
    assert second.process.returncode == 10
    (line,) = errors.splitlines()
    assert line.startswith(f"{first.out}: ")
    assert str(first.process.pid) in line
    before = first.rounds()
    assert until(lambda: first.rounds() > before)
    code, (line,) = first.stop(signal.SIGINT)
    assert code == 130
    assert f"round {first.rounds()} of 1000000" in line
    assert f"fedsim resume {first.out} " in line
