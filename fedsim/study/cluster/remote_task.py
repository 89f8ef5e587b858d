"""The Ray task that trains one group of a study's runs on a machine of the cluster."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import cache
from typing import Any

from fedsim.analysis.run_result import RunResult
from fedsim.backends.ray.version_check import VersionCheck, read_software_versions
from fedsim.core.config.input_files import using_transferred_files
from fedsim.study.cluster.file_transfer import (
    FileContents,
    download_input_files,
    open_temporary_work_folder,
    read_run_files_for_transfer,
    write_transferred_files,
)
from fedsim.study.lanes import execute_runs_in_shared_batches
from fedsim.study.run_execution import JobsByIndex, SequentialScenarioRunner
from fedsim.system.signals import Stopped, get_stop_signals


@dataclass(frozen=True)
class RayTaskInput:
    """The input of one Ray task: a group of runs that train together on one machine, and the files that they need.

    Attributes
    ----------
    jobs : the runs, by their index in the study. Each names the folder on the driver's machine that gets its results.
    partial_run_files : the existing files of runs that were interrupted.
    input_files : the SHA-256 digest and the Ray object reference of each input file, by path.
    driver_home : the driver's home folder, which `~` in the scenarios refers to.
    versions : the software versions that the machine must have.
    """

    jobs: JobsByIndex
    partial_run_files: Mapping[int, FileContents]
    input_files: Mapping[str, tuple[str, Any]]
    driver_home: str
    versions: VersionCheck


@dataclass(frozen=True)
class RemoteRunResult:
    """The result that a machine in a Ray cluster sends back for one training run: the run's status and output files.

    If a signal such as SIGTERM stopped the run, the status is "interrupted".
    """

    status: str
    exit_code: int
    error: str
    files: FileContents


_software = cache(read_software_versions)
"""Cached, because this process keeps running the code that it loaded even if the files change."""


def run_remote_task(task: RayTaskInput) -> dict[int, RemoteRunResult]:
    """Train a group of runs on this cluster machine, and return each run's status and files by its index.

    Runs that a signal interrupts are saved and returned too.

    Raises
    ------
    ClusterLostError : this machine's software versions differ from the driver's.
    """
    import ray

    address: Callable[[], str] = ray.util.get_node_ip_address
    task.versions.check(ray.get_runtime_context().get_node_id(), address(), _software())
    signals, finished = get_stop_signals(), dict[int, RemoteRunResult]()
    with open_temporary_work_folder() as workspace:
        download_input_files(task.input_files, ray.get, workspace / "files")
        jobs = {
            number: replace(job, folder=workspace / "runs" / str(number), final_folder=job.folder)
            for number, job in task.jobs.items()
        }
        for number, files in task.partial_run_files.items():
            write_transferred_files(files, jobs[number].folder)

        def on_result(number: int, result: RunResult) -> None:
            folder = jobs[number].folder
            # Messages must name the run's final folder, not the temporary one.
            error = result.error.replace(str(folder), str(task.jobs[number].folder))
            finished[number] = RemoteRunResult(
                result.status, result.exit_code, error, read_run_files_for_transfer(folder)
            )

        try:
            with (
                using_transferred_files(workspace / "files", task.driver_home),
                signals.install_handlers(),
                SequentialScenarioRunner(signals) as runner,
            ):
                execute_runs_in_shared_batches({number: runner.run_job(job) for number, job in jobs.items()}, on_result)
        except Stopped:
            for number in jobs.keys() - finished.keys():
                finished[number] = RemoteRunResult(
                    "interrupted", 0, "", read_run_files_for_transfer(jobs[number].folder)
                )
    return finished
