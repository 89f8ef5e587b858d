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
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from importlib import import_module
from multiprocessing.connection import Connection, wait
from pathlib import Path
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
from fedsim.study.execution.scheduling import count_processes, describe_schedule, read_mkl_branch, sort_by_seed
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
    jobs: JobsByIndex,
    parallel: int,
    signals: StopSignals,
    on_result: ResultCallback,
    preload: Sequence[str] = (),
    gpus: Sequence[str] = (),
    pool: WorkerPool | None = None,
) -> None:
    """Execute runs in worker processes, in order.

    A run whose worker dies has failed. A trial gets a second attempt, or one kill could change the tuning.

    Parameters
    ----------
    jobs : the runs, by index.
    parallel : the number of worker processes.
    signals : the handler for Ctrl-C and SIGTERM. After such a signal, all workers end and Stopped is raised.
    on_result : called with each run's index and result.
    preload : modules to import for later use while the workers start.
    gpus : values of CUDA_VISIBLE_DEVICES, which are assigned to the workers in turn.
    pool : the workers to use and to leave running. By default, they end with this call.
    """
    hosts = estimate_max_worker_processes([job.scenario for job in jobs.values()])
    waiting = deque(jobs.items())
    first_attempts = {index for index, job in jobs.items() if job.is_trial}
    with WorkerPool() as own:
        workers = (pool or own).get_workers(min(parallel, len(jobs)), signals, hosts, gpus)
        with signals.install_handlers():
            # The first worker must wait for the fork server's imports anyway.
            with signals.defer_signals():
                start_fork_server()
            _import_modules(preload, signals)
            for worker in workers:
                worker.send_job(*waiting.popleft())
            while any(worker.is_busy for worker in workers):
                for worker in _wait_for_worker(workers):
                    with signals.defer_signals():  # An interrupt must not lose finished results.
                        index = worker.index
                        result, has_died = worker.collect_result()
                        if has_died and index in first_attempts:
                            first_attempts.remove(index)
                            waiting.append((index, jobs[index]))
                        elif result is not None:
                            on_result(index, result)
                for worker in workers:
                    if not worker.is_busy and waiting:
                        worker.send_job(*waiting.popleft())


def run_study_jobs(
    jobs: JobsByIndex,
    parallel: int | None,
    *,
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
            address, remote, parallel, signals=signals, on_result=on_result, on_progress=on_progress
        )
        jobs = {index: job for index, job in jobs.items() if index not in remote} | declined
    if not jobs:
        return
    disconnect_from_ray()
    jobs = _run_on_stored_branches(sort_by_seed(jobs), parallel, signals, on_result)
    if not jobs:
        return
    allow_in_process &= mkl.find_missed_default() is None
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
    processes = count_processes(jobs, 1 if needs_this_process else parallel)
    if on_progress is not None and len(jobs) > 1:
        on_progress(describe_schedule(len(jobs), processes))
    if not needs_this_process and not (allow_in_process and processes == 1):
        del runner  # Free its data, because the workers load their own.
        run_in_workers(jobs, processes, signals, on_result, preload, gpus, pool)
        return
    with signals.install_handlers(), runner:
        remaining = _run_in_this_process(jobs, runner, on_result, can_move=not needs_this_process)
    if remaining:
        run_in_workers(remaining, 1, signals, on_result, preload, gpus)


def _run_on_stored_branches(
    jobs: JobsByIndex, parallel: int | None, signals: StopSignals, on_result: ResultCallback
) -> JobsByIndex:
    """Continue the runs that began with another branch of MKL, in workers of their own. Return the other runs."""
    remaining = dict(jobs)
    branches = {index: read_mkl_branch(job) for index, job in jobs.items()}
    for branch in dict.fromkeys(branches.values()):
        if branch is None or not mkl.has_branch(branch) or mkl.is_default(branch):
            continue
        indices = [index for index in jobs if branches[index] == branch]
        stored = {index: remaining.pop(index) for index in indices if not list_python_objects(jobs[index].scenario)}
        if not stored:
            continue
        gpus = _list_worker_gpus([*stored.values()])
        processes = count_processes(stored, parallel or len(gpus) or None)
        with WorkerPool(branch) as pool:
            run_in_workers(stored, processes, signals, on_result, gpus=gpus, pool=pool)
    return remaining


def _run_in_this_process(
    jobs: JobsByIndex, runner: SequentialScenarioRunner, on_result: ResultCallback, *, can_move: bool
) -> JobsByIndex:
    """Execute runs until one breaks this process's CUDA context. Return the runs that need a worker."""
    remaining = dict(jobs)
    for index, job in jobs.items():
        result = runner.run_job(job)
        # An earlier use of this process may be the cause, so the run is repeated.
        if can_move and is_sticky_cuda_error(result.error):
            break
        del remaining[index]
        on_result(index, result)
    return remaining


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
    """One worker process of a study and the run that it is executing. The process is restarted if it dies."""

    def __init__(self, signals: StopSignals, hosts: int, gpu: str | None, mkl_branch: str | None) -> None:
        self._mkl_branch = mkl_branch
        self._signals = signals
        self._hosts = hosts
        self._gpu = gpu
        self._process: WorkerProcess | None = None
        self._folder: Path | None = None
        self.index = 0
        self.connection: Any = None

    @property
    def is_busy(self) -> bool:
        return self._folder is not None

    def send_job(self, index: int, job: ExecutableRun) -> None:
        """Send a run to the worker process, and start the process if necessary."""
        self.index = index
        self._folder = job.folder
        if self._process is None or not self._process.is_running():
            self.stop()
            with self._signals.defer_signals():  # An interrupt here would leave an untracked process.
                self._start_process()
        scenario = job.scenario
        self.connection.send((to_mapping(scenario), scenario.folder, job.folder, job.inputs, job.overwrite, job.passes))

    def _start_process(self) -> None:
        self._process = WorkerProcess(
            partial(_execute_jobs_from_parent, self._hosts, self._gpu, self._mkl_branch),
            "fedsim-worker",
            SHUTDOWN_TIMEOUT_S,
        )
        self.connection = self._process.connection

    def collect_result(self) -> tuple[RunResult | None, bool]:
        """Return the run's result if it has ended, and whether that is because the process has died.

        A process whose CUDA context is broken is killed.
        """
        folder = self._folder
        assert folder is not None
        try:
            while self.connection.poll():
                message = self.connection.recv()
                if isinstance(message, RunWarning):
                    report_warning(message)
                    continue
                status, exit_code, error = message
                if is_sticky_cuda_error(error):
                    self.stop(grace_s=0)
                self._folder = None
                return RunResult(folder, status, read_summary_or_empty(folder), exit_code, error), False
        except (EOFError, ConnectionResetError):
            reason = self._describe_why_process_ended()
            self._folder = None
            return RunResult(folder, "failed", read_summary_or_empty(folder), CRASH_EXIT_CODE, reason), True
        return None, False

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
        """Ask the worker process to exit, without waiting. A busy worker first saves its run."""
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
                mapping, origin, folder, inputs, overwrite, passes = connection.recv()
                # The parent has shown the warnings about the scenario.
                with divert_warnings(lambda _: None):
                    scenario = from_dict(mapping, folder=origin)
                result = runner.run_job(ExecutableRun(scenario, folder, inputs, overwrite, passes=passes))
                connection.send((result.status, result.exit_code, result.error))
    except (EOFError, ConnectionError, Stopped):
        pass  # The parent has closed the connection or stopped this worker.
