"""Run a scenario in forked children and kill them at given points, so that many kills need only one import.

Reads from standard input {"scenario", "folder", "kills": [[point, round], ...]} and runs the scenario until it ends
by itself: the first child dies at the first point, the next one, which resumes, at the second, and so on. Prints how
each child ended.
"""

from __future__ import annotations

import gc
import json
import os
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from fedsim.api import read
from fedsim.core import FedsimError
from fedsim.engine.experiment import build_experiment
from fedsim.engine.run.run import execute_run, resume


def killer(point: str, round: int) -> Callable[[str, int], None]:
    """Return an `on_phase` hook that kills this process at one point of one round."""

    def at(here: str, now: int) -> None:
        if (here, now) == (point, round):
            os.kill(os.getpid(), signal.SIGKILL)

    return at


def attempt(scenario: dict[str, Any], folder: Path, kill: tuple[str, int] | None) -> int:
    """Start or resume a run in a child process. Return its exit code, or minus the signal that ended it."""
    child = os.fork()
    if child == 0:
        code = 70
        at = killer(*kill) if kill else lambda point, round: None
        try:
            if (folder / ".run.json").exists():
                resume(folder, on_phase=at)
            else:
                execute_run(read(scenario, {}), out=folder, on_phase=at)
            code = 0
        except FedsimError as error:
            sys.stderr.write(f"{error}\n")
            code = error.exit_code
        finally:
            os._exit(code)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


def main() -> None:
    """Run the jobs from standard input, one per line."""
    for line in sys.stdin:
        job = json.loads(line)
        build_experiment(read(job["scenario"], {}))  # The children inherit the modules that this imports.
        gc.freeze()  # Otherwise a garbage collection in a child would copy all memory pages.
        folder = Path(job["folder"])
        ends = [attempt(job["scenario"], folder, tuple(kill)) for kill in job["kills"]]
        ends.append(attempt(job["scenario"], folder, None))
        sys.stdout.write(json.dumps(ends) + "\n")
        sys.stdout.flush()


if __name__ == "__main__":
    main()
