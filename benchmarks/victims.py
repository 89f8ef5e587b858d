"""Start a Ray run in a separate process, and find its parts to kill: driver, host, raylet and control service."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from threading import Event
from time import monotonic
from uuid import uuid4

from fedsim.backends.ray.reaper import SESSION_VARIABLE as SESSION
from fedsim.backends.ray.reaper import find_session_processes
from fedsim.run_folder.formats.summary import read_summary

MARK = "FEDSIM_TEST_MARK"

CODES = {"driver": -signal.SIGKILL, "host": 0, "raylet": 5, "control service": 5}
"""The expected exit code after each kind of process is killed. A host is replaced; the others need `fedsim resume`."""
NAMES = {"host": "ray::_HostActor", "raylet": "/raylet", "control service": "/gcs_server"}
"""The text that identifies each kind of Ray process in the first word of its command line."""


def until(happened: Callable[[], object], seconds: float = 300.0) -> bool:
    """Wait until a condition is true or `seconds` have passed, and return whether it became true."""
    pause, deadline = Event(), monotonic() + seconds
    while not happened():
        if monotonic() > deadline:
            return False
        pause.wait(0.02)
    return True


def environment(process: int) -> list[bytes]:
    """Return the environment variables of a process, or an empty list if it has ended."""
    try:
        return Path(f"/proc/{process}/environ").read_bytes().split(b"\0")
    except OSError:
        return []


def command_line(process: int) -> str:
    """Return the command line of a process, or an empty string if it has ended."""
    try:
        return Path(f"/proc/{process}/cmdline").read_text().replace("\0", " ")
    except OSError:
        return ""


class Command:
    """A `fedsim run` or `fedsim resume` subprocess. An environment variable identifies its descendants."""

    def __init__(self, out: Path, scenario: dict[str, object] | None = None) -> None:
        self.out, self.mark = out, uuid4().hex
        what = ["resume", str(out)]
        if scenario is not None:
            out.parent.mkdir(parents=True, exist_ok=True)
            file = out.with_name("s.yaml")
            file.write_text(json.dumps(scenario))
            what = ["run", str(file), "--out", str(out)]
        self.process = subprocess.Popen(
            [sys.executable, "-m", "fedsim", *what, "--quiet"],
            stderr=subprocess.PIPE,
            text=True,
            env=os.environ | {MARK: self.mark},
        )

    def rounds(self) -> int:
        """Return the number of rounds that the run has written to rounds.csv so far."""
        rows = self.out / "rounds.csv"
        return max(0, rows.read_text().count("\n") - 1) if rows.exists() else 0

    def descendants(self) -> dict[int, str]:
        """Return the command line of each process that this command has started, by process id."""
        everyone = [int(place.name) for place in Path("/proc").glob("[0-9]*")]
        mark = f"{MARK}={self.mark}".encode()
        return {process: command_line(process) for process in everyone if mark in environment(process)}

    def session(self) -> str:
        """Return the folder of the command's Ray session, or an empty string if it has none yet."""
        parts = (part for process in self.descendants() for part in environment(process))
        return next((part.decode().partition("=")[2] for part in parts if part.startswith(f"{SESSION}=".encode())), "")

    def kill(self, victim: str) -> None:
        """Kill the run's main process, or the worker, raylet or control service of its Ray session."""
        if victim == "driver":
            self.process.kill()
            return
        found, until = [], monotonic() + 10.0
        while not found and monotonic() < until:  # Ray renames its processes as they work
            found = [
                one
                for one in find_session_processes(self.session())
                if NAMES[victim] in command_line(one).split(" ")[0]
            ]
        assert found, victim
        os.kill(found[0], signal.SIGKILL)

    def ended(self) -> tuple[int, str]:
        """Wait for the command to exit, and return its exit code and its stderr."""
        _, errors = self.process.communicate()
        return self.process.returncode, errors


def as_documented(command: Command, victim: str) -> str:
    """Wait for a run in which a process was killed. Describe any undocumented behavior, or return an empty string."""
    code, errors = command.ended()
    if code != CODES[victim]:
        return f"exit code {code} instead of {CODES[victim]}: {errors}"
    if code != 5:
        return ""
    if not errors.startswith("the Ray cluster is lost: ") or "fedsim resume" not in errors or errors.count("\n") != 1:
        return f"expected one line that says how to resume, got: {errors}"
    summary = read_summary(command.out)
    recorded = summary["status"], summary["reason"]
    return "" if recorded == ("failed", errors.strip()) else f"the summary says {recorded}"
