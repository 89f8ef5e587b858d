"""Time fedsim and the plain loop in alternating rounds."""

from __future__ import annotations

import statistics
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import torch

import fedsim
from benchmarks.native.peak import count_operations, measure_peak
from benchmarks.plain_process import PlainProcess, get_plain_process
from benchmarks.typical.plain_loop import PlainLoop
from benchmarks.typical.workloads import BATCH, MOMENTUM, Workload, build_scenario, draw_cohorts, write_data


def measure(
    work: Workload,
    folder: Path,
    rounds: int | None = None,
    *,
    with_jax: bool = False,
    with_compile: bool = False,
    **overrides: Any,
) -> dict[str, Any]:
    """Run one workload on both sides, in turns, and return the CPU seconds and their ratios."""
    path, cohorts = write_data(folder, work.data, work.examples), draw_cohorts(rounds or work.rounds)
    out = Path(tempfile.mkdtemp(dir=folder))
    loop = get_plain_process()
    # Entry 0 is the set-up, with the evaluation of round 0.
    plain, ours = [loop.create(PlainLoop, work, path, out)], []
    compiled, compile_s = [], None
    if with_compile:
        compiling = PlainProcess()
        compiling.create(PlainLoop, work, path, Path(tempfile.mkdtemp(dir=folder)))
        compile_s = compiling.call("compile", cohorts).result
    with np.load(path) as arrays:
        sizes, tested = np.bincount(arrays["client"]), len(arrays["y_test"])
        sample = torch.from_numpy(arrays["x"][:2])
    if work.data != "text":
        sample = sample / 255
    trained = [int(sizes[cohort].sum()) for cohort in cohorts]
    operations = [count_operations(work.model(), sample, count, tested) for count in trained]
    shares, over_jax, jax = [], [], None
    if with_jax and work.data != "text" and work.strategy == "fedavg" and not work.adam:
        from benchmarks.native.jax_steps import JaxSteps

        jax = JaxSteps(work.model(), tuple(sample.shape[1:]), BATCH, tested, MOMENTUM)
    mark = time.process_time()

    def take_turn(number: int, metrics: Mapping[str, Any]) -> None:
        nonlocal mark
        ours.append(time.process_time() - mark)
        mark = time.process_time()
        # The time of fedsim's background threads still counts for fedsim.
        began = time.thread_time()
        if number:
            shares.append(operations[number - 1] / ours[-1] / measure_peak())
        while number % 2 and len(plain) <= min(number + 1, len(cohorts)):
            arguments = len(plain), cohorts[len(plain) - 1]
            plain.append(loop.call("run_round", *arguments).cpu_s)
            if with_compile:
                compiled.append(compiling.call("run_round", *arguments).cpu_s)
        mark += time.thread_time() - began
        if number % 2 and jax is not None:
            began = time.process_time()
            over_jax.append(jax.measure(trained[number - 1]) / ours[-1])
            mark += time.process_time() - began

    scenario = build_scenario(work, path, cohorts)
    run = fedsim.run(scenario, model=work.model, out=out / "run", callbacks=take_turn, **overrides)
    ending = time.process_time() - mark
    assert run.status == "completed", run.status
    ratios = [theirs / mine for theirs, mine in zip(plain[1:], ours[1:], strict=True)]
    compiled_speed = None
    if with_compile:
        compiling.close()
        compiled_speed = statistics.median(slow / fast for slow, fast in zip(plain[1:], compiled, strict=True))
    accuracy, evaluation_s = loop.call("get_results").result
    return {
        "speed": statistics.median(ratios),
        "share_of_peak": statistics.median(shares),
        "over_jax": statistics.median(over_jax) if over_jax else None,
        "compiled_speed": compiled_speed,
        "compile_s": compile_s,
        "ratios": ratios,
        "whole": sum(plain) / (sum(ours) + ending),
        "plain_s": plain,
        "fedsim_s": ours,
        "fedsim_ending_s": ending,
        "plain_evaluation_s": evaluation_s,
        "accuracy": [run.final["test_accuracy"], accuracy],
        "kernel": run.summary.get("engine", {}).get("training", "?"),
    }
