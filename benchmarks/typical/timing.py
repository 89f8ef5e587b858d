"""Time fedsim and the plain loop in alternating rounds."""

from __future__ import annotations

import statistics
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import fedsim
from benchmarks.native.peak import count_operations, measure_peak
from benchmarks.typical.plain_loop import PlainLoop
from benchmarks.typical.workloads import BATCH, MOMENTUM, Workload, build_scenario, draw_cohorts, write_data


def measure(
    work: Workload, folder: Path, rounds: int | None = None, *, with_jax: bool = False, **overrides: Any
) -> dict[str, Any]:
    """Run one workload on both sides, in turns, and return the CPU seconds and their ratios."""
    path, cohorts = write_data(folder, work.data, work.examples), draw_cohorts(rounds or work.rounds)
    out = Path(tempfile.mkdtemp(dir=folder))
    began = time.thread_time()
    loop = PlainLoop(work, path, out)
    plain, ours = [time.thread_time() - began], []  # Entry 0 is the set-up, with the evaluation of round 0.
    trained = [sum(len(loop.rows[client]) for client in cohort) for cohort in cohorts]
    operations = [count_operations(work.model(), loop.x[:2], count, len(loop.y_test)) for count in trained]
    shares, over_jax, jax = [], [], None
    if with_jax and work.data != "text" and work.strategy == "fedavg" and not work.adam:
        from benchmarks.native.jax_steps import JaxSteps

        jax = JaxSteps(work.model(), tuple(loop.x.shape[1:]), BATCH, len(loop.y_test), MOMENTUM)
    mark = time.process_time()

    def take_turn(number: int, metrics: Mapping[str, Any]) -> None:
        nonlocal mark
        ours.append(time.process_time() - mark)
        mark = time.process_time()
        if number:
            began = time.thread_time()
            shares.append(operations[number - 1] / ours[-1] / measure_peak())
            mark += time.thread_time() - began
        while number % 2 and len(plain) <= min(number + 1, len(cohorts)):
            began = time.thread_time()
            loop.run_round(len(plain), cohorts[len(plain) - 1])
            plain.append(time.thread_time() - began)
            mark += plain[-1]  # The time of fedsim's background threads still counts for fedsim.
        if number % 2 and jax is not None:
            began = time.process_time()
            over_jax.append(jax.measure(trained[number - 1]) / ours[-1])
            mark += time.process_time() - began

    scenario = build_scenario(work, path, cohorts)
    run = fedsim.run(scenario, model=work.model, out=out / "run", callbacks=take_turn, **overrides)
    ending = time.process_time() - mark
    assert run.status == "completed", run.status
    ratios = [theirs / mine for theirs, mine in zip(plain[1:], ours[1:], strict=True)]
    return {
        "speed": statistics.median(ratios),
        "share_of_peak": statistics.median(shares),
        "over_jax": statistics.median(over_jax) if over_jax else None,
        "ratios": ratios,
        "whole": sum(plain) / (sum(ours) + ending),
        "plain_s": plain,
        "fedsim_s": ours,
        "fedsim_ending_s": ending,
        "plain_evaluation_s": loop.evaluation_s,
        "accuracy": [run.final["test_accuracy"], loop.accuracy],
        "kernel": run.summary.get("engine", {}).get("training", "?"),
    }
