"""The Ray actor that trains a study's runs on a machine of the cluster, in temporary folders."""

from __future__ import annotations

import logging
import os
import signal
import tempfile
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

from fedsim.analysis.run_result import RunResult
from fedsim.backends.ray.version_check import read_software_versions
from fedsim.clients import mkl
from fedsim.core.config.input_files import using_transferred_files
from fedsim.core.run_files import ERROR_LOG
from fedsim.run_folder.metadata import RunMetadata
from fedsim.run_folder.transfer import ReportReader, RunReport
from fedsim.scenario.plugins import record_in_memory_plugins
from fedsim.study.execution.cluster.file_transfer import SentInputs, download_inputs, open_temporary_work_folder
from fedsim.study.execution.run_execution import ExecutableRun, SequentialScenarioRunner
from fedsim.study.execution.run_warnings import RunWarning, read_warning
from fedsim.system.signals import Stopped, get_stop_signals

MAX_REPORTING_SHARE = 0.05
"""A run with large checkpoints reports less often, so that reporting takes at most this share of its time."""


@dataclass(frozen=True)
class WorkerSettings:
    """What all workers of a study have in common.

    Attributes
    ----------
    study : a name that no other study has.
    mailbox : the actor through which a busy worker and the driver reach each other.
    gpus : the GPUs that the worker has reserved.
    driver_home, driver_downloads : the driver's home folder, and its folder of downloaded datasets.
    report_every_s : the interval at which a run sends its progress.
    """

    study: str
    mailbox: Any
    gpus: float
    driver_home: str
    driver_downloads: str
    report_every_s: float


class Machine(NamedTuple):
    """Where a worker runs. `id` is Ray's id of the machine."""

    id: str
    address: str
    versions: Mapping[str, str]


@dataclass(frozen=True)
class RayTaskInput:
    """A run with its inputs, and with its files if it has begun."""

    number: int
    job: ExecutableRun
    partial_run_files: Mapping[str, bytes] | None
    inputs: SentInputs
    mkl_branch: str | None = None
    """The branch of MKL that the run began with, or the user's."""


@dataclass(frozen=True)
class TaskReport:
    """A worker's answer: the state of the task's run, or the input folders that it needs first.

    `needs_new_worker` says that earlier runs have fixed the worker to another branch of MKL.
    """

    number: int
    hardware: str
    warnings: Sequence[RunWarning]
    run: RunReport | None = None
    missing_folders: Sequence[str] = ()
    needs_new_worker: bool = False


class _WarningCollector(logging.Handler):
    """Keeps fedsim's warnings for the driver, because nobody reads a worker's log."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.found: list[RunWarning] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.found.append(read_warning(record))


class ClusterWorker:
    """Trains one run after another, and keeps PyTorch, its CUDA context and the last dataset between them."""

    def __init__(self, name: int, settings: WorkerSettings) -> None:
        self._settings = settings
        self._signals = get_stop_signals()
        # A scheduler's signal and the driver's request may both arrive.
        self._signals.ignores_second_signal = True
        self._stack = ExitStack()
        self._folder = self._stack.enter_context(open_temporary_work_folder(settings.study))
        self._runner = self._stack.enter_context(SequentialScenarioRunner(self._signals))
        self._is_training = threading.Event()
        self._is_used = False
        self._warnings = _WarningCollector()
        logging.getLogger("fedsim").addHandler(self._warnings)
        os.environ["FEDSIM_DATA"] = settings.driver_downloads
        threading.Thread(target=self._stop_on_request, args=(name,), daemon=True).start()

    def locate(self) -> Machine:
        """Describe this machine."""
        import ray

        api: Any = ray
        return Machine(
            api.get_runtime_context().get_node_id(), api.util.get_node_ip_address(), read_software_versions()
        )

    def train(self, task: RayTaskInput) -> TaskReport:
        """Train a run. If a signal interrupts it, it is saved and returned too.

        Raises
        ------
        CapacityError : the worker has reserved a GPU, but cannot use CUDA.
        DiskError : the machine has no room for the inputs.
        """
        import ray

        self._warnings.found.clear()
        report = TaskReport(task.number, _prepare_device(self._settings.gpus), self._warnings.found)
        if self._is_used and not _has_branch_of(task):
            return replace(report, needs_new_worker=True)
        self._is_used = True
        mkl.fix_branch(task.mkl_branch)
        if missing := task.inputs.list_missing_folders():
            return replace(report, missing_folders=missing)
        root = download_inputs(task.inputs, ray.get, self._settings.study)
        with (
            tempfile.TemporaryDirectory(dir=self._folder, ignore_cleanup_errors=True) as parent,
            using_transferred_files(root, self._settings.driver_home),
        ):
            job = _create_run_folder(task, Path(parent))
            result = self._execute(job, _ProgressReporter(self._settings, report, job.folder))
            run = ReportReader(job.folder).read()
        if result is not None:
            # Messages must name the run's final folder, not the temporary one.
            error = result.error.replace(str(job.folder), str(task.job.folder))
            run = replace(run, status=result.status, exit_code=result.exit_code, error=error)
        return replace(report, run=run)

    def close(self) -> None:
        """Remove the worker's files."""
        self._stack.close()

    def _execute(self, job: ExecutableRun, progress: _ProgressReporter) -> RunResult | None:
        result = None
        with suppress(Stopped), self._signals.install_handlers():
            try:
                self._is_training.set()
                result = self._runner.run_job(job, progress.send_if_due)
            finally:
                self._is_training.clear()
        return result

    def _stop_on_request(self, name: int) -> None:
        # Ray cannot interrupt an actor's call, and serves no other call meanwhile.
        import ray
        from ray.exceptions import RayError

        with suppress(RayError):
            ray.get(self._settings.mailbox.wait_for_stop.remote(name))
            self._is_training.wait()
            os.kill(os.getpid(), signal.SIGTERM)


def _has_branch_of(task: RayTaskInput) -> bool:
    """Return whether this process has the branch of MKL that a new one would take for the task."""
    if task.mkl_branch is not None and mkl.has_branch(task.mkl_branch):
        return mkl.uses_branch(task.mkl_branch)
    return mkl.find_missed_default() is None


def _prepare_device(gpus: float) -> str:
    """Load PyTorch, and describe what on this machine can change a run's rounding."""
    from fedsim.backends.host_checks import describe_build, describe_hardware
    from fedsim.backends.host_factory import PROCESS_GPU_SHARE
    from fedsim.clients.gpu import require_cuda

    if gpus:
        require_cuda()
        PROCESS_GPU_SHARE.set(min(1.0, gpus))
    hardware = describe_hardware("cuda" if gpus else "cpu")
    is_native = hardware.pop("library", None) is None and describe_build() is not None
    return " ".join(hardware.values()) + ("" if gpus or is_native else " without the native kernel")


def _create_run_folder(task: RayTaskInput, parent: Path) -> ExecutableRun:
    job = replace(task.job, folder=parent / "run", final_folder=task.job.folder)
    if task.partial_run_files:
        for name, content in task.partial_run_files.items():
            # The log may be the user's. If it came back from here, the driver would take it for the run's.
            if name == ERROR_LOG:
                continue
            (job.folder / name).parent.mkdir(parents=True, exist_ok=True)
            (job.folder / name).write_bytes(content)
        # The driver has checked that the run began with these objects.
        record_in_memory_plugins(RunMetadata.read(job.folder).run, job.scenario)
    return job


class _ProgressReporter:
    """Sends a run's metrics and checkpoints while it trains, so that they outlive the machine. It never waits."""

    def __init__(self, settings: WorkerSettings, report: TaskReport, folder: Path) -> None:
        self._settings = settings
        self._report = report
        self._reader = ReportReader(folder)
        self._due = time.monotonic() + settings.report_every_s
        self._unread: list[Any] = []

    def send_if_due(self, phase: str, round: int) -> None:
        import ray

        began = time.monotonic()
        if phase != "collect" or began < self._due:
            return
        with get_stop_signals().defer_signals():
            if not self._unread or ray.wait(self._unread, timeout=0)[0]:
                report = replace(self._report, run=replace(self._reader.read(), status="running"))
                # Inside a list, the reference passes through the mailbox without its content.
                self._unread = [self._settings.mailbox.post.remote([ray.put(report)])]
        self._due = began + max(self._settings.report_every_s, (time.monotonic() - began) / MAX_REPORTING_SHARE)
