"""Run a scenario in child processes, and kill them at given points."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from fedsim.api import read
from fedsim.engine.run.run import execute_run, resume
from tests.fork_servers import call_in_process


def killer(point: str, round: int) -> Callable[[str, int], None]:
    """Return an `on_phase` hook that kills this process at one point of one round."""

    def at(here: str, now: int) -> None:
        if (here, now) == (point, round):
            os.kill(os.getpid(), signal.SIGKILL)

    return at


def attempt(scenario: dict[str, Any], folder: Path, kill: tuple[str, int] | None) -> int:
    """Start or resume a run in this process."""
    at = killer(*kill) if kill else lambda point, round: None
    if (folder / ".run.json").exists():
        resume(folder, on_phase=at)
    else:
        execute_run(read(scenario, {}), out=folder, on_phase=at)
    return 0


def run_with_kills(scenario: dict[str, Any], folder: Path, kills: Sequence[tuple[str, int]]) -> None:
    """Kill a run at the first point, resume it and kill it at the second, and so on. Then let it finish."""
    ends = [call_in_process(attempt, scenario, folder, kill) for kill in (*kills, None)]
    assert ends == [-signal.SIGKILL] * len(kills) + [0]
