"""Execute the runs of a study in a pool of worker processes. A worker that dies does not affect the others.

Workers are forked from a clean fork server instead of this process, so each has its own Ray session and inherits no
threads. Ctrl-C reaches all processes in a terminal, but workers ignore it. The parent stops them with SIGTERM, and they
save their current runs as after any interrupt. A worker does the same if its parent is killed.
"""

from __future__ import annotations

import os
import signal
import sys
from collections import deque
from collections.abc import Callable, Sequence, Set
from contextlib import suppress
from functools import partial
from importlib import import_module
from multiprocessing.connection import Connection, wait
from typing import Any

from fedsim.analysis.run_result import RunResult
from fedsim.clients import mkl
from fedsim.core.config.input_files import HashedInputFile
from fedsim.scenario import from_dict, to_mapping
from fedsim.scenario.plugins import list_python_objects
from fedsim.scenario.sections import get_requested_device
from fedsim.study.execution.cluster.connection import disconnect_from_ray
from fedsim.study.execution.forking import (
    MIN_ROUNDS_FOR_WORKERS,
    MIN_SECONDS_FOR_WORKERS,
    WorkerProcess,
    count_worker_processes,
    start_fork_server,
)
from fedsim.study.execution.lanes import execute_runs_in_shared_batches, group_runs_for_batching, split_by_mkl_branch
from fedsim.study.execution.run_execution import (
    CRASH_EXIT_CODE,
    SHUTDOWN_TIMEOUT_S,
    ExecutableRun,
    JobsByIndex,
    PlannedRun,
    ResultCallback,
    SequentialScenarioRunner,
    estimate_max_worker_processes,
    read_summary_or_empty,
)
from fedsim.study.execution.run_warnings import (
    UNCOUNTED,
    RunWarning,
    attribute_warnings,
    divert_warnings,
    report_warning,
)
from fedsim.system.cuda_errors import is_sticky_cuda_error
from fedsim.system.garbage_collection import importing_libraries
from fedsim.system.process_resources import count_usable_cores
from fedsim.system.remote_checkpoint_folder import RemoteCheckpointFolder, is_url
from fedsim.system.signals import Stopped, StopSignals, get_stop_signals


class WorkerPool:
    """Worker processes that live until the end of a `with` block, so that a search starts them only once."""

    def __init__(self, mkl_branch: str | None = None) -> None:
        self._mkl_branch = mkl_branch
        self._workers: list[_StudyWorker] = []

    def __enter__(self) -> WorkerPool:
        return self

    def __exit__(self, *_: object) -> None:
        for worker in self._workers:  # Signal all workers before waiting for any, so that they save concurrently.
            worker.request_exit()
        for worker in self._workers:
            worker.stop()

    def get_workers(self, count: int, signals: StopSignals, hosts: int, gpus: Sequence[str]) -> list[_StudyWorker]:
        """Return `count` workers. The other arguments apply to those that are new."""
        for number in range(len(self._workers), count):
            gpu = gpus[number % len(gpus)] if gpus else None
            self._workers.append(_StudyWorker(signals, hosts, gpu, self._mkl_branch))
        return self._workers[:count]


def run_in_workers(
    groups: Sequence[JobsByIndex],
    parallel: int,
    signals: StopSignals,
    on_result: ResultCallback,
    preload: Sequence[str] = (),
    gpus: Sequence[str] = (),
    pool: WorkerPool | None = None,
) -> None:
    """Execute groups of training runs in worker processes.

    The runs of a group train together in one worker. If that worker dies, its unfinished runs are retried one by one,
    so that only the run that caused the crash fails. A lone trial is retried too, or one kill could change the tuning.

    Parameters
    ----------
    groups : the groups of runs. Each group maps a run's index to the run.
    parallel : the number of worker processes.
    signals : the handler for Ctrl-C and SIGTERM. After such a signal, all workers end and Stopped is raised.
    on_result : called with each run's index and result.
    preload : modules to import for later use while the workers start.
    gpus : values of CUDA_VISIBLE_DEVICES, which are assigned to the workers in turn.
    pool : the workers to use and to leave running. By default, they end with this call.
    """
    hosts = estimate_max_worker_processes([job.scenario for group in groups for job in group.values()])
    waiting = deque(groups)
    first_attempts = {index for group in groups for index, job in group.items() if job.is_trial}
    with WorkerPool() as own:
        workers = (pool or own).get_workers(min(parallel, len(groups)), signals, hosts, gpus)
        with signals.install_handlers():
            # The first worker must wait for the fork server's imports anyway.
            with signals.defer_signals():
                start_fork_server()
            _import_modules(preload, signals)
            for worker in workers:
                worker.send_jobs(waiting.popleft())
            while any(worker.is_busy for worker in workers):
                for worker in _wait_for_worker(workers):
                    with signals.defer_signals():  # An interrupt must not lose finished results.
                        results, lost = worker.collect_results(retry_alone=first_attempts)
                        for index, result in results:
                            on_result(index, result)
                        # Retry the lost jobs one by one, so that only the job that caused the crash fails.
                        first_attempts -= lost.keys()
                        waiting.extend({index: job} for index, job in lost.items())
                for worker in workers:
                    if not worker.is_busy and waiting:
                        worker.send_jobs(waiting.popleft())


def run_study_jobs(
    jobs: JobsByIndex,
    parallel: int | None,
    *,
    lanes: bool,
    signals: StopSignals,
    on_result: ResultCallback,
    allow_in_process: bool = False,
    preload: Sequence[str] = (),
    on_progress: Callable[[str], None] | None = None,
    pool: WorkerPool | None = None,
) -> None:
    """Execute the runs of a comparison or sweep in this process, in worker processes or on a Ray cluster.

    Parameters
    ----------
    jobs : the runs to execute, by index.
    parallel : the number of worker processes. None uses up to all cores.
    lanes : whether compatible runs may train their clients in shared batches.
    signals : the interrupt handler.
    on_result : called with each run's index and result.
    allow_in_process : whether to execute the runs in this process if one worker would be enough. A scenario that holds
        Python objects without a source file, such as a class defined in a notebook, always runs in this process.
    preload : modules that this process imports for later use while the workers run.
    on_progress : the callback for progress messages.
    pool : worker processes that outlive this call.
    """
    for engine in (job.scenario.engine for job in jobs.values() if get_requested_device(job.scenario.engine) == "cuda"):
        from fedsim.engine.run.gpu_hosts import require_cuda_if_requested  # This loads PyTorch.

        require_cuda_if_requested(engine)  # Raise one error for the study instead of one per run.
    paths = (job.scenario.checkpoint.path for job in jobs.values() if job.scenario.checkpoint)
    for url in filter(is_url, dict.fromkeys(filter(None, paths))):
        RemoteCheckpointFolder(
            url
        ).check_protocol().check_access()  # Raise one error for the study instead of one per run.
    for address in dict.fromkeys(job.cluster_address for job in jobs.values() if job.cluster_address is not None):
        from fedsim.study.execution.cluster.dispatch import run_on_cluster

        remote = {index: job for index, job in jobs.items() if job.cluster_address == address}
        declined = run_on_cluster(
            address, remote, parallel, lanes=lanes, signals=signals, on_result=on_result, on_progress=on_progress
        )
        jobs = {index: job for index, job in jobs.items() if index not in remote} | declined
    if not jobs:
        return
    disconnect_from_ray()
    jobs = _run_on_stored_branches(jobs, parallel, signals, on_result, lanes=lanes)
    if not jobs:
        return
    allow_in_process &= mkl.find_missed_default() is None
    indices = list(jobs)
    needs_this_process = any(list_python_objects(job.scenario) for job in jobs.values())
    runner = SequentialScenarioRunner(signals, estimate_max_worker_processes([job.scenario for job in jobs.values()]))
    gpus = _list_worker_gpus([*jobs.values()])
    if parallel is None and gpus:
        parallel = len(gpus)  # Each worker is a host that keeps its GPU, and the data on it, from run to run.
    if (
        parallel is None
        and not needs_this_process
        and _is_study_worth_parallelizing([*jobs.values()], runner, allow_in_process=allow_in_process)
    ):
        parallel = count_usable_cores()
    grouping = group_runs_for_batching(
        [job.scenario for job in jobs.values()], 1 if needs_this_process else parallel, lanes=lanes
    )
    groups = [{indices[number]: jobs[indices[number]] for number in group} for group in grouping.groups]
    if on_progress is not None and len(jobs) > 1:
        on_progress(str(grouping))
    if not needs_this_process and not (allow_in_process and grouping.num_processes == 1):
        del runner  # Free its data, because the workers load their own.
        run_in_workers(groups, grouping.num_processes, signals, on_result, preload, gpus, pool)
        return
    with signals.install_handlers(), runner:
        remaining = _run_in_this_process(groups, runner, on_result, can_move=not needs_this_process)
    if remaining:
        run_in_workers(remaining, 1, signals, on_result, preload, gpus)


def _run_on_stored_branches(
    jobs: JobsByIndex, parallel: int | None, signals: StopSignals, on_result: ResultCallback, *, lanes: bool
) -> JobsByIndex:
    """Continue the runs that began with another branch of MKL, in workers of their own. Return the other runs."""
    remaining = dict(jobs)
    for branch, stored in split_by_mkl_branch(jobs).items():
        if branch is None or not mkl.has_branch(branch) or mkl.is_default(branch):
            continue
        indices = [index for index, job in stored.items() if not list_python_objects(job.scenario)]
        if not indices:
            continue
        gpus = _list_worker_gpus([jobs[index] for index in indices])
        scenarios = [jobs[index].scenario for index in indices]
        grouping = group_runs_for_batching(scenarios, parallel or len(gpus) or None, lanes=lanes)
        groups = [{indices[number]: remaining.pop(indices[number]) for number in group} for group in grouping.groups]
        with WorkerPool(branch) as pool:
            run_in_workers(groups, grouping.num_processes, signals, on_result, gpus=gpus, pool=pool)
    return remaining


def _run_in_this_process(
    groups: Sequence[JobsByIndex], runner: SequentialScenarioRunner, on_result: ResultCallback, *, can_move: bool
) -> list[JobsByIndex]:
    """Execute groups of runs until one breaks this process's CUDA context. Return the groups that need a worker."""
    broken: dict[int, RunResult] = {}

    def record(index: int, result: RunResult) -> None:
        if can_move and is_sticky_cuda_error(result.error):
            broken[index] = result
        else:
            on_result(index, result)

    for number, group in enumerate(groups):
        execute_runs_in_shared_batches({index: runner.run_job(job) for index, job in group.items()}, record)
        if broken:
            # Any of these runs may be the cause, and so may an earlier use of this process.
            return [*({index: group[index]} for index in broken), *groups[number + 1 :]]
    return []


def validate_runs_in_worker(
    runs: Sequence[PlannedRun],
    jobs: JobsByIndex,
    parallel: int | None,
    signals: StopSignals,
    preload: Sequence[str] = (),
) -> bool:
    """Check in a worker process that the data and model of each planned run can be loaded.

    Returns True if they can. Returns False if loading failed, or if the check was skipped because the study uses no
    worker processes. No error is printed, so after False the caller should repeat the check in its own process.

    `preload` lists modules to import for later use while this process waits for the worker.
    """
    # Checking in a worker saves the main process from loading PyTorch and the data. Errors are left to the caller,
    # because only the caller can report line numbers in the scenario file.
    scenarios = [job.scenario for job in jobs.values()]
    is_serial = all(job.cluster_address is None and job.scenario.engine.kind == "serial" for job in jobs.values())
    count = min(
        len(jobs), count_worker_processes(parallel, sum(run.rounds for run in scenarios), trains_in_process=is_serial)
    )
    if not is_serial or count == 1 or any(list_python_objects(run.scenario) for run in runs):
        return False
    specs = [(to_mapping(run.scenario), run.scenario.folder, run.inputs) for run in runs]
    process = None
    try:
        with signals.install_handlers():
            start_fork_server()
            _import_modules(preload, signals)  # The fork server does its own imports meanwhile.
            with signals.defer_signals():
                process = WorkerProcess(
                    partial(_try_loading_data_and_models, specs), "fedsim-trial", SHUTDOWN_TIMEOUT_S
                )
            process.is_running(None)
    finally:
        code = CRASH_EXIT_CODE if process is None else process.stop()
    return code == 0


def _try_loading_data_and_models(
    specs: Sequence[tuple[Any, str, Sequence[HashedInputFile]]], connection: Connection
) -> int:
    """Load the data and model of each scenario without training. Return the exit code 0 if that succeeded."""
    from fedsim.engine.experiment import build_experiment

    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])  # There is nothing to save.
    runner = SequentialScenarioRunner(get_stop_signals())
    try:
        # The runs repeat these warnings.
        with divert_warnings(lambda _: None):
            for mapping, origin, inputs in specs:
                scenario = from_dict(mapping, folder=origin)
                build_experiment(scenario, runner.load_data(scenario, inputs), inputs)
    except Exception:
        return CRASH_EXIT_CODE
    return 0


def _list_worker_gpus(jobs: Sequence[ExecutableRun]) -> list[str]:
    """Return the ids of the GPUs to divide among a study's workers. Empty if the workers do not train on GPUs."""
    engines = [job.scenario.engine for job in jobs]
    if any(engine.kind != "serial" for engine in engines) or {*map(get_requested_device, engines)} == {"cpu"}:
        return []
    from fedsim.clients import gpu  # This loads PyTorch.

    return gpu.list_visible_gpus()


def _import_modules(modules: Sequence[str], signals: StopSignals) -> None:
    for name in (name for name in modules if name not in sys.modules):
        # An interrupt would leave a notebook with a partly loaded library.
        with signals.defer_signals(), importing_libraries():
            import_module(name)


@attribute_warnings(UNCOUNTED)
def _is_study_worth_parallelizing(
    jobs: Sequence[ExecutableRun], runner: SequentialScenarioRunner, *, allow_in_process: bool
) -> bool:
    """Return whether a study with few rounds takes long enough to benefit from worker processes on all cores."""
    is_serial = all(job.scenario.engine.kind == "serial" for job in jobs)
    if not is_serial or len(jobs) == 1 or sum(job.scenario.rounds for job in jobs) >= MIN_ROUNDS_FOR_WORKERS:
        return False
    if not allow_in_process and any(job.inputs for job in jobs):
        return True  # User files could crash this process, and a second worker costs little.
    from fedsim.engine.experiment import build_experiment
    from fedsim.engine.run.auto_engine import estimate_training_seconds

    # The training time is estimated from the first and the last run with the lowest seed. The data loaded for this
    # stays cached in `runner`, so the study's first run can reuse it.
    seed = min(job.scenario.seed for job in jobs)
    first, *others = (job for job in jobs if job.scenario.seed == seed)
    built = (
        build_experiment(job.scenario, runner.load_data(job.scenario, job.inputs), job.inputs)
        for job in (*others[-1:], first)
    )
    try:
        return any(len(jobs) * estimate_training_seconds(experiment) > MIN_SECONDS_FOR_WORKERS for experiment in built)
    except Exception:  # The run itself will hit this error and report it.
        return False


def _wait_for_worker(workers: Sequence[_StudyWorker]) -> list[_StudyWorker]:
    """Wait until at least one busy worker process has sent a result or died, and return those workers."""
    busy = [worker for worker in workers if worker.is_busy]
    answers = wait([worker.connection for worker in busy])
    return [worker for worker in busy if worker.connection in answers]


class _StudyWorker:
    """One worker process of a study and the runs that it is executing. The process is restarted if it dies."""

    def __init__(self, signals: StopSignals, hosts: int, gpu: str | None, mkl_branch: str | None) -> None:
        self._mkl_branch = mkl_branch
        self._signals = signals
        self._hosts = hosts
        self._gpu = gpu
        self._process: WorkerProcess | None = None
        self._jobs: JobsByIndex = {}
        self._has_several_jobs = False
        self.connection: Any = None

    @property
    def is_busy(self) -> bool:
        return bool(self._jobs)

    def send_jobs(self, jobs: JobsByIndex) -> None:
        """Send a group of runs to the worker process, and start the process if necessary."""
        self._jobs = dict(jobs)
        self._has_several_jobs = len(jobs) > 1
        if self._process is None or not self._process.is_running():
            self.stop()
            with self._signals.defer_signals():  # An interrupt here would leave an untracked process.
                self._start_process()
        sent = {
            index: (to_mapping(job.scenario), job.scenario.folder, job.folder, job.inputs, job.overwrite, job.passes)
            for index, job in jobs.items()
        }
        self.connection.send(sent)

    def _start_process(self) -> None:
        self._process = WorkerProcess(
            partial(_execute_jobs_from_parent, self._hosts, self._gpu, self._mkl_branch),
            "fedsim-worker",
            SHUTDOWN_TIMEOUT_S,
        )
        self.connection = self._process.connection

    def collect_results(self, retry_alone: Set[int]) -> tuple[list[tuple[int, RunResult]], JobsByIndex]:
        """Return the results that a worker process has sent, and the runs that must be retried because it died.

        If the process died while executing a single run that is not in `retry_alone`, that run is reported as failed,
        with the reason for the crash. So is a single run that broke the CUDA context, whose process is killed.
        """
        results: list[tuple[int, RunResult]] = []
        try:
            while self._jobs and self.connection.poll():
                message = self.connection.recv()
                if isinstance(message, RunWarning):
                    report_warning(message)
                    continue
                index, status, exit_code, error = message
                if is_sticky_cuda_error(error):
                    self.stop(grace_s=0)
                    if self._has_several_jobs:  # Any run of the batch may be the cause.
                        unfinished = self._jobs
                        self._jobs = {}
                        return results, unfinished
                folder = self._jobs.pop(index).folder
                results.append((index, RunResult(folder, status, read_summary_or_empty(folder), exit_code, error)))
        except (EOFError, ConnectionResetError):
            reason = self._describe_why_process_ended()
            unfinished = self._jobs
            self._jobs = {}
            if self._has_several_jobs or unfinished.keys() <= retry_alone:
                return results, unfinished
            for index, job in unfinished.items():
                results.append(
                    (index, RunResult(job.folder, "failed", read_summary_or_empty(job.folder), CRASH_EXIT_CODE, reason))
                )
        return results, {}

    def _describe_why_process_ended(self) -> str:
        assert self._process is not None, "a job has a process"
        code = self._process.stop(SHUTDOWN_TIMEOUT_S)
        self._process = None
        self.connection = None
        if code < 0:
            return f"the worker process was killed by {signal.Signals(-code).name}" + (
                ", possibly because it ran out of memory" if -code == signal.SIGKILL else ""
            )
        return f"the worker process ended with exit code {code}"

    def request_exit(self) -> None:
        """Ask the worker process to exit, without waiting. A busy worker first saves its runs."""
        if self._process is None:
            return
        if self.is_busy:
            self._process.terminate()
        self.connection.close()  # An idle worker exits when it reads EOF.

    def stop(self, grace_s: float = SHUTDOWN_TIMEOUT_S) -> None:
        """Wait for the worker process to exit, and kill it after `grace_s` seconds."""
        if self._process is not None:
            self._process.stop(grace_s)
        self._process = None


def _execute_jobs_from_parent(hosts: int, gpu: str | None, mkl_branch: str | None, connection: Connection) -> None:
    """Execute the runs that the parent process sends, and send back their results, until it closes the connection."""
    if gpu is not None:
        os.environ["CUDA_VISIBLE_DEVICES"] = gpu  # The fork server has not initialized CUDA, which reads this once.
    if mkl_branch is not None:
        mkl.fix_branch(mkl_branch)
    signals = get_stop_signals()  # A Ray session restores this handler.
    signals.ignores_second_signal = True

    def send_result(index: int, result: RunResult) -> None:
        connection.send((index, result.status, result.exit_code, result.error))

    def send_warning(warning: RunWarning) -> None:
        # A run must still save itself when the parent has gone.
        with signals.defer_signals(), suppress(OSError):
            connection.send(warning)

    try:
        with (
            signals.install_handlers(),
            divert_warnings(send_warning),
            SequentialScenarioRunner(signals, hosts) as runner,
        ):
            # SIGTERM was blocked until the handler was installed.
            signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
            while True:
                # The parent has shown the warnings about these scenarios.
                with divert_warnings(lambda _: None):
                    jobs = {
                        index: ExecutableRun(
                            from_dict(mapping, folder=origin), folder, inputs, overwrite, passes=passes
                        )
                        for index, (mapping, origin, folder, inputs, overwrite, passes) in connection.recv().items()
                    }
                execute_runs_in_shared_batches({index: runner.run_job(job) for index, job in jobs.items()}, send_result)
    except (EOFError, ConnectionError, Stopped):
        pass  # The parent has closed the connection or stopped this worker.
