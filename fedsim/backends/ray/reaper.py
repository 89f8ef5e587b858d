"""Clean up the processes and files of a local Ray session, even if fedsim's main process (the driver) was killed.

The reaper is a separate process with the session's folder as its argument. It acts when its standard input closes,
which happens when the driver finishes or dies.

A session's processes have the folder's name in their environment. Ray's Python workers overwrite that memory with their
process title, so they are recognized by the log files that they hold open in the folder.

This file is run by path. It imports only the standard library and psutil.
"""

from __future__ import annotations

import os
import shutil
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import psutil

SESSION_VARIABLE = "FEDSIM_SESSION"
"""The environment variable that holds the session's folder. Every process of a local Ray session inherits it."""
KILL_TIMEOUT_S = 10.0


def find_session_processes(folder: str) -> Iterator[int]:
    """Yield the ids of the processes that belong to the local Ray session in `folder`."""
    for process in map(int, psutil.pids()):
        # A process may just have ended, or belong to another user.
        with suppress(psutil.Error, OSError):
            if process != os.getpid() and _is_in_session(psutil.Process(process), folder):
                yield process


def _is_in_session(process: psutil.Process, folder: str) -> bool:
    command = " ".join(process.cmdline())
    # The path of the reaper itself contains "ray".
    if "ray" not in command or Path(__file__).name in command:
        return False
    if process.environ().get(SESSION_VARIABLE) == folder:
        return True
    return command.startswith("ray::") and any(file.path.startswith(f"{folder}/") for file in process.open_files())


def clean_up_session(folder: str) -> None:
    """Kill the remaining processes of a local Ray session, then remove the session's folder."""
    deadline = time.monotonic() + KILL_TIMEOUT_S
    while time.monotonic() < deadline:  # repeated, because a process may start another before it is killed
        remaining = list(find_session_processes(folder))
        for process in remaining:
            with suppress(OSError):
                os.kill(process, signal.SIGKILL)
        if not remaining:
            break
        time.sleep(0.05)
    shutil.rmtree(folder, ignore_errors=True)


if __name__ == "__main__":
    sys.stdin.buffer.read()
    clean_up_session(sys.argv[1])
