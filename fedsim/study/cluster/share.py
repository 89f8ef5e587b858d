"""What a machine of the cluster does with its share of a study: run it as a process of one machine would."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import cache
from typing import Any

from fedsim.analysis.outcome import RunResult
from fedsim.backends.ray.cluster import refuse_difference, software
from fedsim.core.config.inputs import sent_along
from fedsim.study.batch import Batch, Numbered
from fedsim.study.cluster.file_transfer import Files, packed, received, unpacked, workplace
from fedsim.study.lanes import run_together
from fedsim.system.signals import Stopped, listener


@dataclass(frozen=True)
class Share:
    """Runs that advance together on one machine.

    Attributes
    ----------
    jobs : by their places in the study; their folders are where they will lie in the end.
    begun : what lies there already of those that were interrupted.
    files : all that they read, as `parcels.Sent` says. home : what `~` means in their scenarios.
    software : the versions of the machine that deals them out.
    """

    jobs: Numbered
    begun: Mapping[int, Files]
    files: Mapping[str, tuple[str, Any]]
    home: str
    software: Mapping[str, str]


@dataclass(frozen=True)
class Ended:
    """How a run ended, and its folder. One that was stopped has status "interrupted"."""

    status: str
    exit_code: int
    error: str
    files: Files


_software = cache(software)
"""What this process has loaded, whatever lies on the disk by now."""


def run_share(share: Share) -> dict[int, Ended]:
    """Run a share, and return each of its runs; those that are stopped meanwhile are saved and returned, too.

    Raises
    ------
    ClusterLostError : this machine has other software.
    """
    import ray

    address: Callable[[], str] = ray.util.get_node_ip_address
    refuse_difference(address(), share.software, _software())
    signals, found = listener(), dict[int, Ended]()
    with workplace() as place:
        received(share.files, ray.get, place / "files")
        jobs = {
            number: replace(job, folder=place / "runs" / str(number), bound_for=job.folder)
            for number, job in share.jobs.items()
        }
        for number, files in share.begun.items():
            unpacked(files, jobs[number].folder)

        def done(number: int, result: RunResult) -> None:
            folder = jobs[number].folder
            # people look for the run where it is going to lie
            error = result.error.replace(str(folder), str(share.jobs[number].folder))
            found[number] = Ended(result.status, result.exit_code, error, packed(folder))

        try:
            with sent_along(place / "files", share.home), signals.caught(), Batch(signals) as batch:
                run_together({number: batch.job(job) for number, job in jobs.items()}, done)
        except Stopped:
            for number in jobs.keys() - found.keys():
                found[number] = Ended("interrupted", 0, "", packed(jobs[number].folder))
    return found
