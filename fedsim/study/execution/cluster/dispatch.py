"""Hand the runs of a study to the workers on a Ray cluster, and retry the runs whose worker is lost.

A task is one run, and a worker has one task at a time. The driver stores each run as it ends, so a finished run is
never lost, whichever process is killed afterward.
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
from fedsim.scenario import RayEngine
from fedsim.study.execution.cluster.connection import connected_to_cluster
from fedsim.study.execution.cluster.pool import POLL_S, Worker, WorkerPool, open_pool
from fedsim.study.execution.cluster.remote_task import Machine, RayTaskInput, TaskReport
from fedsim.study.execution.cluster.returned_runs import Deliveries, ReturnedRun, build_worker_scenario, check_sinks
from fedsim.study.execution.run_execution import (
    CRASH_EXIT_CODE,
    ExecutableRun,
    JobsByIndex,
    ResultCallback,
    clean_up_after_killed_study,
    read_summary_or_empty,
)
from fedsim.study.execution.scheduling import describe_schedule, read_mkl_branch, sort_by_seed
from fedsim.system.cuda_errors import is_sticky_cuda_error
from fedsim.system.signals import StopSignals

log = logging.getLogger(__name__)

MAX_RUN_ATTEMPTS = 3
"""A run fails after its process has died this many times."""
SAVE_TIMEOUT_S = 30.0
"""Time limit for the machines to save their runs after a signal."""
ProgressCallback = Callable[[str], None]


def run_on_cluster(
    address: str,
    jobs: JobsByIndex,
    parallel: int | None,
    *,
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
            processes = max(1, min(limit, pool.wait_for_capacity(limit)))
            where = f"the cluster at {address}{', with GPUs' if pool.device == 'cuda' else ''}"
            report(f"{describe_schedule(len(indices), processes)}{' of' if processes > 1 else ', on'} {where}")
            alike = sort_by_seed({index: jobs[index] for index in indices})
            declined |= _Dispatcher(pool, deliveries, limit, on_result, report).run(alike, signals)
    return declined


def _describe_workers(address: str, job: ExecutableRun) -> RayEngine:
    """Return an engine that is equal for runs that can share workers."""
    engine = job.scenario.engine
    if not isinstance(engine, RayEngine):
        return RayEngine(address=address)
    return replace(engine, nodes=None, hosts=None)


@dataclass(frozen=True)
class _Attempt:
    """A run to train. `losses` has the machine's id for each time that its process died."""

    index: int
    job: ExecutableRun
    losses: tuple[str, ...] = ()


@dataclass(frozen=True)
class _Task:
    number: int
    worker: Worker
    machine: Machine
    attempt: _Attempt
    run: ReturnedRun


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
        self._waiting: deque[_Attempt] = deque()
        self._running: dict[Any, _Task] = {}
        self._declined: JobsByIndex = {}

    def run(self, jobs: JobsByIndex, signals: StopSignals) -> JobsByIndex:
        pool = self._pool
        branches = {index: read_mkl_branch(job) for index, job in jobs.items()}
        # A worker is replaced whenever the branch changes, so the runs of each branch follow each other.
        indices = sorted(jobs, key=lambda index: (branches[index] is None, branches[index] or ""))
        self._waiting.extend(_Attempt(index, jobs[index]) for index in indices)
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
                task.run.close()
        return self._declined

    def _give_work(self) -> None:
        for worker in self._pool.list_idle():
            if self._waiting and len(self._running) < self._limit:
                self._submit(self._waiting.popleft(), worker)

    def _submit(self, attempt: _Attempt, worker: Worker) -> None:
        assert worker.machine is not None
        run = ReturnedRun(attempt.job, self._deliveries)
        scenario = build_worker_scenario(attempt.job.scenario, self._pool.device)
        job = replace(attempt.job, scenario=scenario, folder=attempt.job.folder.absolute())
        begun = run.read_partial_files(scenario)
        number = next(self._pool.numbers)
        inputs = self._pool.inputs.upload_files([job])
        branch = read_mkl_branch(attempt.job) or mkl.get_users_branch()
        call = worker.actor.train.remote(RayTaskInput(number, job, begun, inputs, branch))
        worker.idle_since = None
        self._running[call] = _Task(number, worker, worker.machine, attempt, run)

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
                if task.number == report.number and report.run is not None:
                    pool.show_warnings(task.machine, report)
                    task.run.store(report.run)

    def _receive_results(self, call: Any) -> None:
        task = self._running.pop(call)
        try:
            report: TaskReport = self._ray.get(call)
        except self._ray.exceptions.RayError as error:
            self._handle_failure(task, error)
        else:
            self._handle_report(task, report)
        finally:
            task.run.close()

    def _handle_failure(self, task: _Task, error: Exception) -> None:
        if not isinstance(error, self._ray.exceptions.RayTaskError):
            self._pool.failures.check(thoroughly=True)
            self._pool.remove_lost(task.worker)
            self._retry(task, f"{type(error).__name__} on the machine {task.machine.address}")
            return
        task.worker.idle_since = time.monotonic()
        cause = error.cause
        if isinstance(cause, FedsimError):
            cause.args = (f"the cluster's machine {task.machine.address}: {cause}",)
            self._pool.refuse(task.machine, cause)
            self._waiting.appendleft(_resume(task))
            return
        text = f"{type(cause).__name__}: {cause}".partition("\n")[0]
        if not self._decline(task, text):
            self._retry(task, text)

    def _handle_report(self, task: _Task, report: TaskReport) -> None:
        task.worker.idle_since = time.monotonic()
        self._pool.show_warnings(task.machine, report)
        for path in report.missing_folders:
            self._pool.inputs.upload_folder(path)
        if report.needs_new_worker:
            self._pool.remove([task.worker])
        run = report.run
        if run is None:
            self._waiting.appendleft(_resume(task))
            return
        if run.status == "interrupted" or is_sticky_cuda_error(run.error):
            self._pool.remove([task.worker])
        # The worker trains while its last run is stored.
        self._give_work()
        result = _store_last_report(task.run, run)
        lacks_memory = run.exit_code == CapacityError.exit_code and not result.summary.get("rounds")
        could_not_begin = run.status == "failed" and (not run.events or lacks_memory)
        if result.status == "interrupted":
            self._retry(task, "the process received a stop signal")
        elif not (could_not_begin and self._decline(task, run.error)):
            self._on_result(task.attempt.index, result)

    def _decline(self, task: _Task, cause: str) -> bool:
        """Leave a run to the driver if it has a Ray engine, whose hosts get the loaded data and share its state."""
        job = task.run.job
        if not isinstance(job.scenario.engine, RayEngine):
            return False
        if not self._declined:
            log.warning("a worker cannot begin a run alone, so such runs start from this machine in turn: %s", cause)
        self._declined[task.attempt.index] = job
        return True

    def _retry(self, task: _Task, cause: str) -> None:
        # Ray may learn of a shutdown only after the worker has died, so earlier losses are judged again.
        preempted = self._pool.list_preempted_machines()
        losses = tuple(machine for machine in (*task.attempt.losses, task.machine.id) if machine not in preempted)
        attempt = replace(_resume(task), losses=losses)
        if task.machine.id in preempted:
            self._report(f"moving a run, because the cluster's machine {task.machine.address} is shut down")
            self._waiting.appendleft(attempt)
        elif len(losses) < MAX_RUN_ATTEMPTS:
            self._report(f"restarting a run, because a process on the cluster was lost: {cause}")
            self._waiting.append(attempt)
        else:
            folder = attempt.job.folder
            text = f"the run's process on the cluster was lost {len(losses)} times: {cause}"
            self._on_result(
                attempt.index, RunResult(folder, "failed", read_summary_or_empty(folder), CRASH_EXIT_CODE, text)
            )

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
                    if (run := self._ray.get(call).run) is not None:
                        _store_last_report(task.run, run)


def _resume(task: _Task) -> _Attempt:
    """Return the next attempt, which continues from what the driver has stored."""
    return replace(task.attempt, job=task.run.job)


def _store_last_report(run: ReturnedRun, report: RunReport) -> RunResult:
    folder = run.job.folder
    try:
        with closing(run):
            run.store(report)
    except FedsimError as error:
        return RunResult(folder, "failed", read_summary_or_empty(folder), error.exit_code, str(error))
    return RunResult(folder, report.status, read_summary_or_empty(folder), report.exit_code, report.error)
