"""Hand the runs of a study to the workers on a Ray cluster, and retry the runs whose worker is lost.

A task is one run, or a group of small runs that train in shared batches. A worker has one task at a time. The driver
stores each run as it ends, so a finished run is never lost, whichever process is killed afterward.
"""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from fedsim.analysis.run_result import RunResult
from fedsim.clients import mkl
from fedsim.core import CapacityError, ClusterLostError, FedsimError
from fedsim.engine.checkpoint.location import check_checkpoint_path
from fedsim.run_folder.transfer import RunReport
from fedsim.scenario import RayEngine, Scenario
from fedsim.study.execution.cluster.connection import connected_to_cluster
from fedsim.study.execution.cluster.pool import POLL_S, Worker, WorkerPool, open_pool
from fedsim.study.execution.cluster.remote_task import Machine, RayTaskInput, TaskReport
from fedsim.study.execution.cluster.returned_runs import Deliveries, ReturnedRun, build_worker_scenario, check_sinks
from fedsim.study.execution.lanes import (
    MAX_RUNS_PER_GROUP,
    RunBatchingPlan,
    group_runs_for_batching,
    split_by_mkl_branch,
)
from fedsim.study.execution.run_execution import (
    CRASH_EXIT_CODE,
    ExecutableRun,
    JobsByIndex,
    ResultCallback,
    clean_up_after_killed_study,
    read_summary_or_empty,
)
from fedsim.system.cuda_errors import is_sticky_cuda_error
from fedsim.system.signals import StopSignals

log = logging.getLogger(__name__)

TASKS_PER_CORE = 3
"""The intended number of Ray tasks per core. With several, fast machines take more and a crash loses little work."""
MIN_RUNS_PER_TASK = 8
"""Groups of runs are not split below this size just to reach `TASKS_PER_CORE`."""
MAX_GROUP_ATTEMPTS = 2
"""After the process of a group of runs has died this many times, the runs are retried separately."""
MAX_RUN_ATTEMPTS = 3
"""A single run fails after its process has died this many times."""
SAVE_TIMEOUT_S = 30.0
"""Time limit for the machines to save their runs after a signal."""
ProgressCallback = Callable[[str], None]


def run_on_cluster(
    address: str,
    jobs: JobsByIndex,
    parallel: int | None,
    *,
    lanes: bool,
    signals: StopSignals,
    on_result: ResultCallback,
    on_progress: ProgressCallback | None = None,
) -> JobsByIndex:
    """Execute a study's runs on a Ray cluster, with at most `parallel` workers (None: as many as fit).

    Return the runs with a Ray engine that no worker can begin alone, for example because only the driver can load their
    data. The caller executes them like single runs.

    Raises
    ------
    ScenarioError : a tracker or `checkpoint.path` cannot be used.
    ClusterLostError : the cluster is unreachable, has other software versions, or is lost.
    CapacityError : no machine has what a worker needs, and none joins in time.
    Stopped : the user interrupted the study. The machines have saved their runs.
    """
    report = on_progress or log.info
    check_sinks(job.scenario for job in jobs.values())
    for job in {job.scenario.checkpoint: job for job in jobs.values()}.values():
        check_checkpoint_path(job.scenario)
    for folder in {job.folder.parent for job in jobs.values()}:
        clean_up_after_killed_study(folder)
    engines = {index: _describe_workers(address, job) for index, job in jobs.items()}
    declined: JobsByIndex = {}
    for engine in {repr(engine): engine for engine in engines.values()}.values():
        indices = [index for index in jobs if repr(engines[index]) == repr(engine)]
        with (
            signals.install_handlers(),
            closing(Deliveries()) as deliveries,
            connected_to_cluster(engine, partial(open_pool, report=report)) as pool,
        ):
            signals.reinstall_handlers()  # Ray has replaced the signal handlers.
            limit = min(len(indices), parallel or len(indices))
            scenarios = [build_worker_scenario(jobs[index].scenario, pool.device) for index in indices]
            grouping = group_runs_into_tasks(scenarios, pool.wait_for_capacity(limit), lanes=lanes)
            where = f"the cluster at {address}{', with GPUs' if pool.device == 'cuda' else ''}"
            report(f"{grouping}{' of' if grouping.num_processes > 1 else ', on'} {where}")
            groups = [{indices[number]: jobs[indices[number]] for number in group} for group in grouping.groups]
            declined |= _Dispatcher(pool, deliveries, limit, on_result, report).run(groups, signals)
    return declined


def _describe_workers(address: str, job: ExecutableRun) -> RayEngine:
    """Return an engine that is equal for runs that can share workers."""
    engine = job.scenario.engine
    if not isinstance(engine, RayEngine):
        return RayEngine(address=address)
    return replace(engine, nodes=None, hosts=None)


def group_runs_into_tasks(scenarios: list[Scenario], cores: int, *, lanes: bool) -> RunBatchingPlan:
    """Split a study's runs into groups, one per Ray task, for a cluster with `cores` cores.

    >>> from fedsim.scenario import from_dict
    >>> digits, linear = {"dataset": "digits", "clients": 5}, {"name": "linear"}
    >>> one = from_dict({"name": "a", "rounds": 9, "data": digits, "model": linear, "engine": {"kind": "serial"}})
    >>> [len(group) for group in group_runs_into_tasks([one] * 60, 2, lanes=True).groups]
    [10, 10, 10, 10, 10, 10]
    """
    max_size = min(MAX_RUNS_PER_GROUP, max(MIN_RUNS_PER_TASK, -(-len(scenarios) // (TASKS_PER_CORE * cores))))
    return group_runs_for_batching(scenarios, cores, lanes=lanes, max_group_size=max_size)


@dataclass(frozen=True)
class _Group:
    """Runs that train together. `losses` has the machine's id for each time that their process died."""

    jobs: JobsByIndex
    losses: tuple[str, ...] = ()


@dataclass(frozen=True)
class _Task:
    number: int
    worker: Worker
    machine: Machine
    runs: dict[int, ReturnedRun]
    losses: tuple[str, ...]


class _Dispatcher:
    def __init__(
        self, pool: WorkerPool, deliveries: Deliveries, limit: int, on_result: ResultCallback, report: ProgressCallback
    ) -> None:
        self._pool = pool
        self._ray = pool.ray
        self._deliveries = deliveries
        self._limit = limit
        self._on_result = on_result
        self._report = report
        self._waiting: deque[_Group] = deque()
        self._running: dict[Any, _Task] = {}
        self._declined: JobsByIndex = {}

    def run(self, groups: list[JobsByIndex], signals: StopSignals) -> JobsByIndex:
        pool = self._pool
        parts = [item for group in groups for item in split_by_mkl_branch(group).items()]
        # A worker is replaced whenever the branch changes, so the runs of each branch follow each other.
        self._waiting.extend(_Group(jobs) for _, jobs in sorted(parts, key=lambda part: (part[0] is None, part[0])))
        try:
            while self._waiting or self._running:
                with signals.defer_signals():
                    pool.resize(min(self._limit, len(self._waiting) + len(self._running)))
                    self._give_work()
                starting = [worker.started for worker in pool.workers if worker.machine is None]
                calls = [*self._running, pool.mail, *starting]
                ready, _ = self._ray.wait(calls, timeout=POLL_S)
                with signals.defer_signals():  # Store finished runs even if a signal arrives.
                    if pool.mail in ready:
                        self._receive_progress()
                    elif ready and ready[0] in self._running:
                        self._receive_results(ready[0])
        except ClusterLostError:  # The machines cannot be asked to save.
            raise
        except BaseException:
            with signals.defer_signals():
                self._interrupt_tasks()
            raise
        finally:
            for task in self._running.values():
                _close_runs(task)
        return self._declined

    def _give_work(self) -> None:
        for worker in self._pool.list_idle():
            if self._waiting and len(self._running) < self._limit:
                self._submit(self._waiting.popleft(), worker)

    def _submit(self, group: _Group, worker: Worker) -> None:
        assert worker.machine is not None
        runs = {index: ReturnedRun(job, self._deliveries) for index, job in group.jobs.items()}
        jobs = {}
        begun = {}
        for index, job in group.jobs.items():
            scenario = build_worker_scenario(job.scenario, self._pool.device)
            jobs[index] = replace(job, scenario=scenario, folder=job.folder.absolute())
            if files := runs[index].read_partial_files(scenario):
                begun[index] = files
        number = next(self._pool.numbers)
        inputs = self._pool.inputs.upload_files(jobs.values())
        stored = next(filter(None, split_by_mkl_branch(group.jobs)), None)
        call = worker.actor.train.remote(RayTaskInput(number, jobs, begun, inputs, stored or mkl.get_users_branch()))
        worker.idle_since = None
        self._running[call] = _Task(number, worker, worker.machine, runs, group.losses)

    def _receive_progress(self) -> None:
        pool = self._pool
        try:
            (content,) = self._ray.get(pool.mail)
        except self._ray.exceptions.RayError as error:
            pool.failures.check(thoroughly=True)
            raise ClusterLostError(f"a process of the study was lost ({error}); run the same command again") from error
        pool.mail = pool.mailbox.take.remote()
        # The end of the task reports a lost worker or a folder that cannot be written.
        with suppress(self._ray.exceptions.RayError, FedsimError):
            report: TaskReport = self._ray.get(content)
            for task in self._running.values():
                if task.number == report.number:
                    pool.show_warnings(task.machine, report)
                    for index, run in report.runs.items():
                        task.runs[index].store(run)

    def _receive_results(self, call: Any) -> None:
        task = self._running.pop(call)
        try:
            report: TaskReport = self._ray.get(call)
        except self._ray.exceptions.RayError as error:
            self._handle_failure(task, error)
        else:
            self._handle_report(task, report)
        finally:
            _close_runs(task)

    def _handle_failure(self, task: _Task, error: Exception) -> None:
        jobs = {index: run.job for index, run in task.runs.items()}
        if not isinstance(error, self._ray.exceptions.RayTaskError):
            self._pool.failures.check(thoroughly=True)
            self._pool.remove_lost(task.worker)
            self._retry(task, jobs, f"{type(error).__name__} on the machine {task.machine.address}")
            return
        task.worker.idle_since = time.monotonic()
        cause = error.cause
        if isinstance(cause, FedsimError):
            cause.args = (f"the cluster's machine {task.machine.address}: {cause}",)
            self._pool.refuse(task.machine, cause)
            self._waiting.appendleft(_Group(jobs, task.losses))
            return
        text = f"{type(cause).__name__}: {cause}".partition("\n")[0]
        self._retry(task, {index: job for index, job in jobs.items() if not self._decline(index, job, text)}, text)

    def _handle_report(self, task: _Task, report: TaskReport) -> None:
        task.worker.idle_since = time.monotonic()
        self._pool.show_warnings(task.machine, report)
        for path in report.missing_folders:
            self._pool.inputs.upload_folder(path)
        if report.needs_new_worker:
            self._pool.remove([task.worker])
        if report.missing_folders or report.needs_new_worker:
            self._waiting.appendleft(_Group({index: run.job for index, run in task.runs.items()}, task.losses))
            return
        if any(run.status == "interrupted" or is_sticky_cuda_error(run.error) for run in report.runs.values()):
            self._pool.remove([task.worker])
        # The worker trains while its last runs are stored.
        self._give_work()
        stopped = {}
        for index, run in report.runs.items():
            result = _store_last_report(task.runs[index], run)
            job = task.runs[index].job
            lacks_memory = run.exit_code == CapacityError.exit_code and not result.summary.get("rounds")
            could_not_begin = run.status == "failed" and (not run.events or lacks_memory)
            if result.status == "interrupted":
                stopped[index] = job
            elif is_sticky_cuda_error(run.error) and len(report.runs) > 1:
                # Any run of the batch may have broken the CUDA context.
                self._waiting.append(_Group({index: job}))
            elif not (could_not_begin and self._decline(index, job, run.error)):
                self._on_result(index, result)
        self._retry(task, stopped, "the process received a stop signal")

    def _decline(self, index: int, job: ExecutableRun, cause: str) -> bool:
        """Leave a run to the driver if it has a Ray engine, whose hosts get the loaded data and share its state."""
        if not isinstance(job.scenario.engine, RayEngine):
            return False
        if not self._declined:
            log.warning("a worker cannot begin a run alone, so such runs start from this machine in turn: %s", cause)
        self._declined[index] = job
        return True

    def _retry(self, task: _Task, jobs: JobsByIndex, cause: str) -> None:
        """Queue runs again, first together and then one by one, so that only the run that causes a crash fails."""
        if not jobs:
            return
        # Ray may learn of a shutdown only after the worker has died, so earlier losses are judged again.
        preempted = self._pool.list_preempted_machines()
        losses = tuple(machine for machine in (*task.losses, task.machine.id) if machine not in preempted)
        runs = "a run" if len(jobs) == 1 else f"{len(jobs)} runs"
        if task.machine.id in preempted:
            self._report(f"moving {runs}, because the cluster's machine {task.machine.address} is shut down")
            self._waiting.appendleft(_Group(jobs, losses))
        elif len(losses) < (MAX_GROUP_ATTEMPTS if len(jobs) > 1 else MAX_RUN_ATTEMPTS):
            self._report(f"restarting {runs}, because a process on the cluster was lost: {cause}")
            self._waiting.append(_Group(jobs, losses))
        elif len(jobs) > 1:
            self._report(f"restarting {runs} separately, because their process was lost again: {cause}")
            self._waiting.extend(_Group({index: job}) for index, job in jobs.items())
        else:
            ((index, job),) = jobs.items()
            text = f"the run's process on the cluster was lost {len(losses)} times: {cause}"
            summary = read_summary_or_empty(job.folder)
            self._on_result(index, RunResult(job.folder, "failed", summary, CRASH_EXIT_CODE, text))

    def _interrupt_tasks(self) -> None:
        """Stop all workers. Store each answer as it arrives, because this process may be killed soon."""
        for task in self._running.values():
            self._pool.stop(task.worker)
        deadline = time.monotonic() + SAVE_TIMEOUT_S
        calls = list(self._running)
        while calls and time.monotonic() < deadline:
            ready, calls = self._ray.wait(calls, timeout=POLL_S)
            for call in ready:
                task = self._running[call]
                task.worker.idle_since = time.monotonic()
                with suppress(self._ray.exceptions.RayError):
                    for index, run in self._ray.get(call).runs.items():
                        _store_last_report(task.runs[index], run)


def _store_last_report(run: ReturnedRun, report: RunReport) -> RunResult:
    folder = run.job.folder
    try:
        with closing(run):
            run.store(report)
    except FedsimError as error:
        return RunResult(folder, "failed", read_summary_or_empty(folder), error.exit_code, str(error))
    return RunResult(folder, report.status, read_summary_or_empty(folder), report.exit_code, report.error)


def _close_runs(task: _Task) -> None:
    for run in task.runs.values():
        run.close()
