"""A run in a process of its own, which trains one round whenever it is asked."""

from __future__ import annotations

import logging
import multiprocessing
import resource
import time
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import fedsim


class Run:
    """Starts a scenario with a kernel, and waits for the end of its first round."""

    def __init__(self, scenario: dict[str, Any], kernel: str, out: Path) -> None:
        context = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload(["fedsim.api", "fedsim.clients.training"])
        self._pipe, other = context.Pipe()
        self._process = context.Process(target=_serve, args=(scenario, kernel, out, other), daemon=True)
        self._process.start()
        other.close()
        self._pipe.recv()

    def time_round(self) -> float:
        """Return the CPU seconds of the next round."""
        self._pipe.send(None)
        return float(self._pipe.recv())

    def finish(self) -> float:
        """Return the run's peak memory."""
        self._pipe.send(None)
        peak = float(self._pipe.recv())
        self._process.join()
        return peak


def _serve(scenario: dict[str, Any], kernel: str, out: Path, pipe: Connection) -> None:
    logging.disable(logging.WARNING)
    marks = [0.0]

    def end_round(number: int, metrics: Any) -> None:
        marks.append(time.process_time())
        if number:
            pipe.send(marks[-1] - marks[-2])
            pipe.recv()

    run = fedsim.run(scenario, out=out, callbacks=end_round, client__kernel=kernel)
    assert run.status == "completed", run.status
    pipe.send(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss)
