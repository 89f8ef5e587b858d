"""Clean up the processes and files of a local Ray session, even if fedsim's main process (the driver) was killed.

The reaper is a separate process with the session's folder as its argument. It acts when its standard input closes,
which happens when the driver finishes or dies.

A session's processes have the folder's name in their environment. Ray's Python workers overwrite that memory with their
process title, so they are recognized by the log files that they hold open in the folder.

This file is run by path. It imports only the standard library, and psutil on systems without /proc.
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

SESSION_VARIABLE = "FEDSIM_SESSION"
"""The environment variable that holds the session's folder. Every process of a local Ray session inherits it."""
KILL_TIMEOUT_S = 10.0
PROC = Path("/proc")


def find_session_processes(folder: str) -> Iterator[int]:
    """Yield the ids of the processes that belong to the local Ray session in `folder`."""
    if not PROC.is_dir():
        yield from _find_processes_with_psutil(folder)
    for entry in PROC.glob("[0-9]*"):
        try:
            if int(entry.name) != os.getpid() and _is_process_in_ray_session(entry, folder):
                yield int(entry.name)
        except OSError:  # the process has just ended, or belongs to another user
            continue


def _find_processes_with_psutil(folder: str) -> Iterator[int]:
    """Yield the processes of a local Ray session, for cleanup. This uses psutil, for systems without /proc."""
    import psutil

    for process in psutil.process_iter():
        try:
            command = " ".join(process.cmdline())
            in_session = process.environ().get(SESSION_VARIABLE) == folder
            if process.pid != os.getpid() and "ray" in command and Path(__file__).name not in command and in_session:
                yield process.pid
        except (psutil.Error, OSError):
            continue


def _is_process_in_ray_session(process: Path, folder: str) -> bool:
    command = (process / "cmdline").read_bytes()
    marked = f"{SESSION_VARIABLE}={folder}".encode() in (process / "environ").read_bytes().split(b"\0")
    if Path(__file__).name.encode() in command:  # the reaper itself, whose path contains "ray"
        return False
    return b"ray" in command and (
        marked or (command.startswith(b"ray::") and _process_has_file_open_in_folder(folder, process))
    )


def _process_has_file_open_in_folder(folder: str, process: Path) -> bool:
    return any(os.readlink(file).startswith(f"{folder}/") for file in (process / "fd").iterdir())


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
