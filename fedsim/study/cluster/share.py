"""The Ray task that trains one group of a study's runs (a share) on a machine of the cluster."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import cache
from typing import Any

from fedsim.analysis.outcome import RunResult
from fedsim.backends.ray.version_check import VersionCheck, read_software_versions
from fedsim.core.config.inputs import using_transferred_files
from fedsim.study.batch import Numbered, SequentialRunner
from fedsim.study.cluster.file_transfer import Files, pack_folder, receive_inputs, unpack, working_folder
from fedsim.study.lanes import run_together
from fedsim.system.signals import Stopped, get_stop_signals


@dataclass(frozen=True)
class MachineShare:
    """Runs that train together on one machine.

    Attributes
    ----------
    jobs : the runs, by their number in the study. Their folders are the final ones on the driver's machine.
    begun : the existing files of runs that were interrupted.
    files : the input files of the runs, as returned by `SharedInputs.get_references`.
    home : the driver's home folder, which `~` in the scenarios refers to.
    versions : the software versions that the machine must have.
    """

    jobs: Numbered
    begun: Mapping[int, Files]
    files: Mapping[str, tuple[str, Any]]
    home: str
    versions: VersionCheck


@dataclass(frozen=True)
class FinishedRun:
    """The outcome of a run and the files of its folder. A run stopped by a signal has the status "interrupted"."""

    status: str
    exit_code: int
    error: str
    files: Files


_software = cache(read_software_versions)
"""Cached, because this process keeps running the code that it loaded even if the files change."""


def run_share(share: MachineShare) -> dict[int, FinishedRun]:
    """Train a share and return its runs by number. Runs that a signal interrupts are saved and returned too.

    Raises
    ------
    ClusterLostError : this machine has other software versions.
    """
    import ray

    address: Callable[[], str] = ray.util.get_node_ip_address
    share.versions.check(ray.get_runtime_context().get_node_id(), address(), _software())
    signals, found = get_stop_signals(), dict[int, FinishedRun]()
    with working_folder() as place:
        receive_inputs(share.files, ray.get, place / "files")
        jobs = {
            number: replace(job, folder=place / "runs" / str(number), bound_for=job.folder)
            for number, job in share.jobs.items()
        }
        for number, files in share.begun.items():
            unpack(files, jobs[number].folder)

        def done(number: int, result: RunResult) -> None:
            folder = jobs[number].folder
            # Messages must name the run's final folder, not the temporary one.
            error = result.error.replace(str(folder), str(share.jobs[number].folder))
            found[number] = FinishedRun(result.status, result.exit_code, error, pack_folder(folder))

        try:
            with (
                using_transferred_files(place / "files", share.home),
                signals.handling(),
                SequentialRunner(signals) as batch,
            ):
                run_together({number: batch.run_job(job) for number, job in jobs.items()}, done)
        except Stopped:
            for number in jobs.keys() - found.keys():
                found[number] = FinishedRun("interrupted", 0, "", pack_folder(jobs[number].folder))
    return found
