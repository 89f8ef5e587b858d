"""A script for the interpreter of any release. It reads one job per line, and prints each one's figures as JSON."""

from __future__ import annotations

import json
import logging
import multiprocessing
import os
import sys
import tempfile
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from importlib import import_module
from typing import Any

import numpy as np
import psutil

import fedsim

COMPARED = ("train_loss", "params_norm", "update_norm", "update_variance", "sampling_variance")


def measure(scenario: dict[str, Any], warm_up: int, timed: int) -> None:
    """Print the seconds of a round, its CPU seconds in all processes, and the peak bytes in the remaining rounds."""
    ends: dict[int, float] = {}
    cpu: list[float] = []
    values: list[float] = []
    samples: list[int] = []
    finished = threading.Event()
    root = psutil.Process()

    def sample_memory() -> None:
        processes = [root, *root.children(recursive=True)]
        while not samples or not finished.wait(0.02):
            with suppress(psutil.Error):
                samples.append(sum(process.memory_full_info().pss for process in processes if process.is_running()))

    sampler = threading.Thread(target=sample_memory, daemon=True)

    def note(round: int, metrics: Mapping[str, Any]) -> None:
        ends[round] = time.perf_counter()
        values.extend(metrics[name] for name in COMPARED if round)
        if round in (warm_up, warm_up + timed):
            cpu.append(sum(sum(process.cpu_times()[:2]) for process in [root, *root.children(recursive=True)]))
        if round == warm_up + timed:
            sampler.start()
        if round == scenario["rounds"]:
            finished.set()
            sampler.join(10)

    with tempfile.TemporaryDirectory() as folder:
        run = fedsim.run(scenario, out=os.path.join(folder, "run"), callbacks=note)
    assert run.status == "completed", run.status
    # The mean of a few rounds is right even if an engine reports several at once.
    stride = max(1, timed // 5)
    seconds = np.median(np.diff([ends[round] for round in range(warm_up, warm_up + timed + 1, stride)])) / stride
    figures = {"s": seconds, "cpu_s": (cpu[1] - cpu[0]) / timed, "peak": max(samples)}
    print(json.dumps(figures | {"bits": f"{run.summary['params_sha256']} {values}"}), flush=True)


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    # A fork starts with these imports, but without an earlier job's memory.
    import_module("fedsim.engine.run.session")
    for line in sys.stdin:
        job = multiprocessing.get_context("fork").Process(target=measure, args=json.loads(line))
        job.start()
        job.join()
        if job.exitcode:
            sys.exit(job.exitcode)
