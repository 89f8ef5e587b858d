"""Decide in which order and in how many processes a study's runs train."""

from __future__ import annotations

from fedsim.core.wording import count_noun
from fedsim.run_folder.mkl_branches import MklBranches
from fedsim.study.execution.forking import count_worker_processes
from fedsim.study.execution.run_execution import ExecutableRun, JobsByIndex


def sort_by_seed(jobs: JobsByIndex) -> JobsByIndex:
    """Let the runs with one seed follow each other, so that a process loads their data once."""
    return dict(sorted(jobs.items(), key=lambda item: item[1].scenario.seed))


def read_mkl_branch(job: ExecutableRun) -> str | None:
    """Return the branch of MKL that a run began with, or None for a new run. A process has only one."""
    return None if job.overwrite else MklBranches.read(job.folder).driver


def count_processes(jobs: JobsByIndex, parallel: int | None) -> int:
    """Return how many runs train at a time.

    If `parallel` is None, runs with the `serial` engine use up to one process for each core. Runs with other engines
    start their own processes, so they train one at a time.
    """
    scenarios = [job.scenario for job in jobs.values()]
    is_serial = all(scenario.engine.kind == "serial" for scenario in scenarios)
    rounds = sum(scenario.rounds for scenario in scenarios)
    return max(1, min(len(jobs), count_worker_processes(parallel, rounds, trains_in_process=is_serial)))


def describe_schedule(runs: int, processes: int) -> str:
    """Return a progress message.

    >>> describe_schedule(5, 2), describe_schedule(2, 1), describe_schedule(1, 1)
    ('5 runs, on 2 processes', '2 runs, one after the other', '1 run')
    """
    if processes > 1:
        return f"{runs} runs, on {processes} processes"
    return count_noun(runs, "run") + (", one after the other" if runs > 1 else "")
