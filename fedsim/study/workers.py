"""Run a study's jobs in a pool of worker processes. A worker that dies does not affect the others.

Workers are forked from a clean fork server instead of this process, so each has its own Ray session and inherits no
threads. Ctrl-C reaches all processes in a terminal, but workers ignore it. The parent stops them with SIGTERM, and they
save their current runs as after any interrupt. A worker does the same if its parent is killed.
"""

from __future__ import annotations

import os
import signal
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from importlib import import_module
from multiprocessing.connection import Connection, wait
from typing import Any

from fedsim.analysis.outcome import RunResult
from fedsim.core.config.inputs import HashedInput
from fedsim.scenario import from_dict, to_mapping
from fedsim.scenario.plugins import list_python_objects
from fedsim.scenario.sections import requested_device
from fedsim.study.batch import (
    CRASHED,
    GRACE_S,
    Done,
    Numbered,
    PlannedRun,
    RunJob,
    SequentialRunner,
    estimate_max_hosts,
    summary_in,
)
from fedsim.study.cluster.connection import disconnect
from fedsim.study.forking import WORTH, WORTH_S, WorkerProcess, count_worker_processes, start
from fedsim.study.lanes import group_into_streams, run_together
from fedsim.system.portable import count_usable_cores
from fedsim.system.remote_folder import CheckpointURL, is_url
from fedsim.system.signals import Stopped, StopSignals, get_stop_signals


def run_jobs(
    groups: Sequence[Numbered],
    parallel: int,
    signals: StopSignals,
    done: Done,
    load: Sequence[str] = (),
    gpus: Sequence[str] = (),
) -> None:
    """Run groups of jobs in order, `parallel` at a time, and call `done` with each job's number and result.

    The jobs of a group advance together in one worker. If the worker dies, its unfinished jobs run again one by one,
    so that only the job that caused it fails. While the workers run, this process imports the modules in `load`.
    `gpus` are values of CUDA_VISIBLE_DEVICES, which are assigned to the workers in turn.

    Raises Stopped after a signal, when all workers have ended.
    """
    hosts = estimate_max_hosts([job.scenario for group in groups for job in group.values()])
    count = min(parallel, len(groups))
    workers = [_Worker(signals, hosts, gpus[number % len(gpus)] if gpus else None) for number in range(count)]
    waiting = deque(groups)
    try:
        with signals.handling():
            for worker in workers:
                worker.send_jobs(waiting.popleft())
            _load(load, signals)
            while any(worker.is_busy for worker in workers):
                for worker in _wait_for_worker(workers):
                    with signals.deferring():  # do not lose finished results to an interrupt
                        ended, lost = worker.collect_results()
                        for place, result in ended:
                            done(place, result)
                        # Retry the lost jobs one by one, so that only the job that caused the crash fails.
                        waiting.extend({place: job} for place, job in lost.items())
                for worker in workers:
                    if not worker.is_busy and waiting:
                        worker.send_jobs(waiting.popleft())
    finally:
        for worker in workers:  # signal all workers before waiting for any, so that they save concurrently
            worker.ask_to_end()
        for worker in workers:
            worker.stop()


def run_all(
    jobs: Numbered,
    parallel: int | None,
    *,
    lanes: bool,
    signals: StopSignals,
    done: Done,
    here: bool = False,
    load: Sequence[str] = (),
    say: Callable[[str], None] | None = None,
) -> None:
    """Group jobs for batched training (see `group_into_streams`) and run them, locally or on their cluster.

    Parameters
    ----------
    jobs : the jobs by index.
    parallel : the number of worker processes. None uses up to all cores.
    lanes : whether compatible runs may train their clients in shared batches.
    signals : the interrupt handler.
    done : called with each job's index and result.
    here : whether to use this process if only one is needed. Runs with Python objects that have no source file always
        run in this process.
    load : modules that this process imports for later use while the workers run.
    say : the callback for progress messages.
    """
    for engine in (job.scenario.engine for job in jobs.values() if requested_device(job.scenario.engine) == "cuda"):
        from fedsim.engine.run.gpu_hosts import require_device  # loads torch

        require_device(engine)  # one error for the study, and not one for each run
    paths = (job.scenario.checkpoint.path for job in jobs.values() if job.scenario.checkpoint)
    for url in filter(is_url, dict.fromkeys(filter(None, paths))):
        CheckpointURL(url).check().check_access()  # one error for the study instead of one per run
    for address in dict.fromkeys(job.cluster for job in jobs.values() if job.cluster is not None):
        from fedsim.study.cluster.dispatch import run_there  # loads torch, like the code that runs on the cluster

        there = {place: job for place, job in jobs.items() if job.cluster == address}
        run_there(address, there, parallel, lanes=lanes, signals=signals, done=done, say=say)
        jobs = {place: job for place, job in jobs.items() if place not in there}
    if not jobs:
        return
    disconnect()
    places = list(jobs)
    bound = any(list_python_objects(job.scenario) for job in jobs.values())
    batch = SequentialRunner(signals, estimate_max_hosts([job.scenario for job in jobs.values()]))
    gpus = _list_worker_gpus([*jobs.values()])
    if parallel is None and gpus:
        parallel = len(gpus)  # Each worker is a host that keeps its GPU, and the data on it, from run to run.
    if parallel is None and not bound and _has_expensive_rounds([*jobs.values()], batch, here=here):
        parallel = count_usable_cores()
    found = group_into_streams([job.scenario for job in jobs.values()], 1 if bound else parallel, lanes=lanes)
    groups = [{places[number]: jobs[places[number]] for number in group} for group in found.groups]
    if say is not None and len(jobs) > 1:
        say(str(found))
    if not bound and not (here and found.parallel == 1):
        del batch  # free its data; the workers load their own
        run_jobs(groups, found.parallel, signals, done, load, gpus)
        return
    with signals.handling(), batch:
        for group in groups:
            run_together({place: batch.run_job(job) for place, job in group.items()}, done)


def build_in_worker(
    tried: Sequence[PlannedRun], jobs: Numbered, parallel: int | None, signals: StopSignals, load: Sequence[str] = ()
) -> bool:
    """Build the runs in `tried` in a worker process, and return whether that succeeded.

    This process then needs neither torch nor the data, and imports the modules in `load` meanwhile. Returns False
    without trying if the jobs will not run in workers. Errors are not reported: the caller builds the runs again,
    because it knows the scenario file's line numbers.
    """
    scenarios = [job.scenario for job in jobs.values()]
    own = all(job.cluster is None and job.scenario.engine.kind == "serial" for job in jobs.values())
    count = min(len(jobs), count_worker_processes(parallel, sum(one.rounds for one in scenarios), own=own))
    if not own or count == 1 or any(list_python_objects(one.scenario) for one in tried):
        return False
    sent = [(to_mapping(one.scenario), one.scenario.folder, one.inputs) for one in tried]
    process = None
    try:
        with signals.handling():
            start()
            _load(load, signals)  # while the fork server does its imports
            with signals.deferring():
                process = WorkerProcess(partial(_build_runs, sent), "fedsim-trial", GRACE_S)
            process.is_running(None)
    finally:
        code = CRASHED if process is None else process.stop()
    return code == 0


def _build_runs(sent: Sequence[tuple[Any, str, Sequence[HashedInput]]], connection: Connection) -> int:
    """Build the runs without training them. Return 0 if all could be built."""
    from fedsim.engine.experiment import build

    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])  # there is nothing to save
    batch = SequentialRunner(get_stop_signals())
    try:
        for mapping, origin, inputs in sent:
            scenario = from_dict(mapping, folder=origin)
            build(scenario, batch.load_data(scenario, inputs), inputs)
    except Exception:
        return CRASHED
    return 0


def _list_worker_gpus(jobs: Sequence[RunJob]) -> list[str]:
    """Return this machine's GPUs if the workers train the jobs directly, without starting host processes."""
    engines = [job.scenario.engine for job in jobs]
    if any(engine.kind != "serial" for engine in engines) or {*map(requested_device, engines)} == {"cpu"}:
        return []
    from fedsim.clients import gpu  # This loads PyTorch.

    return gpu.list_visible_gpus()


def _load(modules: Sequence[str], signals: StopSignals) -> None:
    for name in modules:
        with signals.deferring():  # an interrupted import would leave a notebook with a half-loaded library
            import_module(name)


def _has_expensive_rounds(jobs: Sequence[RunJob], batch: SequentialRunner, *, here: bool) -> bool:
    """Return whether runs with few rounds are expensive enough to use all cores.

    The estimate uses the first and last run of the lowest seed. `batch` caches the data that the study starts with.
    """
    own = all(job.scenario.engine.kind == "serial" for job in jobs)
    if not own or len(jobs) == 1 or sum(job.scenario.rounds for job in jobs) >= WORTH:
        return False
    if not here and any(job.inputs for job in jobs):
        return True  # user files could crash this process, and a second worker adds little cost
    from fedsim.engine.experiment import build
    from fedsim.engine.run.auto_engine import estimate_training_seconds

    seed = min(job.scenario.seed for job in jobs)
    first, *others = (job for job in jobs if job.scenario.seed == seed)
    built = (
        build(job.scenario, batch.load_data(job.scenario, job.inputs), job.inputs) for job in (*others[-1:], first)
    )
    try:
        return any(len(jobs) * estimate_training_seconds(one) > WORTH_S for one in built)
    except Exception:  # the run itself will hit this error and report it
        return False


def _wait_for_worker(workers: Sequence[_Worker]) -> list[_Worker]:
    """Wait until a busy worker has answered or died."""
    busy = [worker for worker in workers if worker.is_busy]
    answers = wait([worker.connection for worker in busy])
    return [worker for worker in busy if worker.connection in answers]


class _Worker:
    """One worker process and its current jobs. The process is restarted if it dies."""

    def __init__(self, signals: StopSignals, hosts: int, gpu: str | None = None) -> None:
        self._signals = signals
        self._hosts, self._gpu = hosts, gpu
        self._process: WorkerProcess | None = None
        self._jobs: Numbered = {}
        self._many = False
        self.connection: Any = None

    @property
    def is_busy(self) -> bool:
        return bool(self._jobs)

    def send_jobs(self, jobs: Numbered) -> None:
        """Send jobs to the process, starting it if necessary."""
        self._jobs, self._many = dict(jobs), len(jobs) > 1
        if self._process is None or not self._process.is_running():
            self.stop()
            with self._signals.deferring():  # an interrupt here would leave an untracked process
                self._start()
        sent = {
            place: (to_mapping(job.scenario), job.scenario.folder, job.folder, job.inputs, job.anew)
            for place, job in jobs.items()
        }
        self.connection.send(sent)

    def _start(self) -> None:
        self._process = WorkerProcess(partial(_serve_jobs, self._hosts, self._gpu), "fedsim-worker", GRACE_S)
        self.connection = self._process.connection

    def collect_results(self) -> tuple[list[tuple[int, RunResult]], Numbered]:
        """Return the finished jobs' results, and the jobs to retry one by one because the process died.

        If the process died while it had a single job, that job fails with the cause of death as its error.
        """
        ended: list[tuple[int, RunResult]] = []
        try:
            # wait for one result, then take all that are ready
            while self._jobs and (not ended or self.connection.poll()):
                place, status, exit_code, error = self.connection.recv()
                folder = self._jobs.pop(place).folder
                ended.append((place, RunResult(folder, status, summary_in(folder), exit_code, error)))
        except (EOFError, ConnectionResetError):
            reason, left, self._jobs = self._describe_exit(), self._jobs, {}
            if self._many:
                return ended, left
            for place, job in left.items():
                ended.append((place, RunResult(job.folder, "failed", summary_in(job.folder), CRASHED, reason)))
        return ended, {}

    def _describe_exit(self) -> str:
        assert self._process is not None, "a job has a process"
        code = self._process.stop(GRACE_S)
        self._process, self.connection = None, None
        if code < 0:
            return f"its process was killed by {signal.Signals(-code).name}" + (
                ", possibly because it ran out of memory" if -code == signal.SIGKILL else ""
            )
        return f"its process ended with exit code {code}"

    def ask_to_end(self) -> None:
        """Let an idle process end, and ask a busy one to save its run and end."""
        if self._process is None:
            return
        if self.is_busy:
            self._process.terminate()
        self.connection.close()  # an idle worker exits when it reads EOF

    def stop(self) -> None:
        """Wait for the process to exit, and kill it after the grace period."""
        if self._process is not None:
            self._process.stop(GRACE_S)
        self._process = None


def _serve_jobs(hosts: int, gpu: str | None, connection: Connection) -> None:
    """Run the jobs that arrive on the connection until the study closes it."""
    if gpu is not None:
        os.environ["CUDA_VISIBLE_DEVICES"] = gpu  # The fork server has not initialized CUDA, which reads this once.
    signals = get_stop_signals()  # the handler that a Ray session restores
    signals.led = True

    def done(place: int, found: RunResult) -> None:
        connection.send((place, found.status, found.exit_code, found.error))

    try:
        with signals.handling(), SequentialRunner(signals, hosts) as batch:
            # it was blocked until the handler was installed
            signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
            while True:
                jobs = {
                    place: RunJob(from_dict(mapping, folder=origin), folder, inputs, anew)
                    for place, (mapping, origin, folder, inputs, anew) in connection.recv().items()
                }
                run_together({place: batch.run_job(job) for place, job in jobs.items()}, done)
    except (EOFError, ConnectionError, Stopped):
        pass  # the parent has closed the connection or stopped this worker
