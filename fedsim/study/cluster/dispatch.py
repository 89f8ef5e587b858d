"""Dispatch the runs of a study to a Ray cluster, one group of runs per core, and retry the groups that are lost.

Such a group is called a share. One Ray task trains its runs together, in a temporary folder on its machine. When the
task ends, the driver stores the run folders and writes their metrics to the study's database. A finished run is
therefore never lost, whichever process is killed afterward.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedsim.analysis.outcome import RunResult
from fedsim.core import ClusterLostError, FedsimError
from fedsim.core.config.inputs import place_of
from fedsim.engine.run.folder import SCENARIO
from fedsim.metrics.spool import SPOOL
from fedsim.scenario import Ray, Scenario
from fedsim.scenario.plugins import collect_plugin_sources
from fedsim.store.sink import deliver_spool
from fedsim.study.batch import CRASHED, STORE, Done, Numbered, RunJob, clean_up_study, summary_in, use_shared_store
from fedsim.study.cluster.connection import connected_to_cluster
from fedsim.study.cluster.file_transfer import SharedInputs, install, pack_folder
from fedsim.study.cluster.share import FinishedRun, MachineShare, run_share
from fedsim.study.lanes import MOST, StreamAssignment, group_into_streams
from fedsim.system.signals import StopSignals

if TYPE_CHECKING:
    from fedsim.backends.ray.version_check import VersionCheck

log = logging.getLogger(__name__)

SHARES, FEWEST = 3, 8
"""Aim for `SHARES` shares per core, so that fast machines take more and a lost share loses little work. A group is not
split into fewer than `FEWEST` runs for that purpose."""
TOGETHER, ALONE = 2, 3
"""After `TOGETHER` losses of a share, its runs are tried separately. A single run fails after `ALONE` losses."""
SAVING_S = 30.0
"""Time limit for the machines to save their runs after a signal."""
Say = Callable[[str], None]


def run_there(
    address: str,
    jobs: Numbered,
    parallel: int | None,
    *,
    lanes: bool,
    signals: StopSignals,
    done: Done,
    say: Say | None = None,
) -> None:
    """Run jobs on a cluster, at most `parallel` shares at a time. With None, run one share per core.

    An autoscaler is asked for one core per job, or for `parallel` cores.

    Raises
    ------
    ClusterLostError : the cluster is unreachable, has other software versions, or is lost.
    CapacityError : the cluster has no core, and none joins in time.
    Stopped : a signal arrived. The machines have saved their runs.
    """
    report = say or log.info
    with signals.handling(), connected_to_cluster(address):
        from fedsim.backends.ray.version_check import check_versions

        signals.reinstall_handlers()  # Ray has replaced the signal handlers
        cores = _count_cores(min(len(jobs), parallel or len(jobs)), report, grow=True)
        dispatcher = _Dispatcher(check_versions(), parallel, signals, done, report)
        found = group_into_shares([job.scenario for job in jobs.values()], cores, lanes=lanes)
        places = list(jobs)
        report(f"{found}{' of' if found.parallel > 1 else ', on'} the cluster at {address}")
        dispatcher.run([{places[number]: jobs[places[number]] for number in group} for group in found.groups], cores)


def _count_cores(wanted: int, report: Say, *, grow: bool) -> int:
    """Return the cluster's number of cores, up to `wanted`. Wait for the first, and with `grow` for the autoscaler."""
    from fedsim.backends.ray.cluster import count_hosts

    def notice(text: str, **_: Any) -> None:
        report(text)

    return count_hosts("auto", wanted, 0.0, {}, capacity_s=Ray.capacity_timeout_s, notice=notice, grow=grow)


def group_into_shares(scenarios: list[Scenario], cores: int, *, lanes: bool) -> StreamAssignment:
    """Group runs into shares for a cluster with `cores` cores.

    >>> from fedsim.scenario import from_dict
    >>> digits, linear = {"dataset": "digits", "clients": 5}, {"name": "linear"}
    >>> one = from_dict({"name": "a", "rounds": 9, "data": digits, "model": linear, "engine": {"kind": "serial"}})
    >>> [len(group) for group in group_into_shares([one] * 60, 2, lanes=True).groups]
    [10, 10, 10, 10, 10, 10]
    """
    most = min(MOST, max(FEWEST, -(-len(scenarios) // (SHARES * cores))))
    return group_into_streams(scenarios, cores, lanes=lanes, most=most)


@dataclass(frozen=True)
class _DispatchGroup:
    """Runs that are dispatched together, and how often they have been lost."""

    jobs: Numbered
    lost: int = 0


class _Dispatcher:
    """Sends groups of runs to the machines of a cluster and stores the results."""

    def __init__(
        self, versions: VersionCheck, parallel: int | None, signals: StopSignals, done: Done, report: Say
    ) -> None:
        import ray

        from fedsim.backends.ray.cluster import ClusterLossDetector

        self._versions, self._parallel, self._signals = versions, parallel, signals
        self._done, self._report = done, report
        # Ray's retries are off, because this class counts the losses of each run.
        self._task: Any = ray.remote(num_cpus=1, max_retries=0, scheduling_strategy="SPREAD")(run_share)
        self._watch = ClusterLossDetector("run the same command again to continue with the remaining runs")
        self._inputs = SharedInputs(ray.put)
        self._running: dict[Any, _DispatchGroup] = {}
        self._store_failed = False

    def run(self, groups: list[Numbered], cores: int) -> None:
        """Run the groups until every job has ended. `cores` is the number of cores at the start."""
        import ray

        for folder in {job.folder.parent for jobs in groups for job in jobs.values()}:
            clean_up_study(folder)
        waiting = deque(map(_DispatchGroup, groups))
        try:
            while waiting or self._running:
                left = len(waiting) + len(self._running)
                # Machines that join are used. If machines leave, the surplus tasks wait in Ray's queue, which makes
                # an autoscaler replace the machines.
                cores = max(cores, _count_cores(min(left, self._parallel or left), self._report, grow=False))
                while waiting and len(self._running) < cores:
                    self._send(waiting.popleft())
                ready, _ = ray.wait(list(self._running), num_returns=1, timeout=1.0)
                self._watch.check()
                for task in ready:
                    with self._signals.deferring():  # a finished run is stored even if a signal arrives
                        waiting.extend(self._receive_results(task))
        except ClusterLostError:  # the machines cannot be asked to save
            raise
        except BaseException:
            with self._signals.deferring():
                self._interrupt_machines()
            raise

    def _send(self, group: _DispatchGroup) -> None:
        jobs = {place: replace(job, scenario=_attach_study_store(job)) for place, job in group.jobs.items()}
        paths = {one.path for job in jobs.values() for one in job.inputs if one.is_copied}
        paths |= {str(path) for job in jobs.values() for path in collect_plugin_sources(job.scenario).values()}
        begun = {
            place: pack_folder(job.folder)
            for place, job in jobs.items()
            if not job.anew and (job.folder / SCENARIO).is_file()
        }
        share = MachineShare(jobs, begun, self._inputs.get_references(sorted(paths)), str(Path.home()), self._versions)
        self._running[self._task.remote(share)] = group

    def _receive_results(self, task: Any) -> Iterator[_DispatchGroup]:
        """Store a task's results, and yield the groups that must be dispatched again."""
        import ray
        from ray.exceptions import RayError, RayTaskError

        group = self._running.pop(task)
        try:
            ended: Mapping[int, FinishedRun] = ray.get(task)
        except RayTaskError as error:
            if isinstance(error.cause, FedsimError):
                raise error.cause from error
            yield from self._retry_lost_runs(group, f"{type(error.cause).__name__}: {error.cause}")
        except RayError as error:
            self._watch.check(thoroughly=True)
            yield from self._retry_lost_runs(group, f"{type(error).__name__}: {' '.join(str(error).split())[:160]}")
        else:
            stopped = {}
            for place, one in ended.items():
                result = self._store_run(group.jobs[place], one)
                if one.status == "interrupted":
                    stopped[place] = group.jobs[place]
                else:
                    self._done(place, result)
            if stopped:
                yield from self._retry_lost_runs(replace(group, jobs=stopped), "it received a signal on its machine")

    def _retry_lost_runs(self, group: _DispatchGroup, why: str) -> Iterator[_DispatchGroup]:
        """Yield the retries of a lost share: first as a group, then run by run, so that only the faulty run fails."""
        lost, count = group.lost + 1, len(group.jobs)
        if lost < (TOGETHER if count > 1 else ALONE):
            self._report(f"{count} runs lost their process on the cluster and are restarted: {why}")
            yield replace(group, lost=lost)
        elif count > 1:
            self._report(f"{count} runs lost their process on the cluster again and are restarted separately: {why}")
            yield from (_DispatchGroup({place: job}) for place, job in group.jobs.items())
        else:
            for place, job in group.jobs.items():
                text = f"its process on the cluster was lost {lost} times: {why}"
                self._done(place, RunResult(job.folder, "failed", summary_in(job.folder), CRASHED, text))

    def _store_run(self, job: RunJob, ended: FinishedRun) -> RunResult:
        """Write a run's folder to its final place and its metrics to the database."""
        try:
            if ended.files:
                install(ended.files, job.folder)
                self._write_metrics(job)
        except FedsimError as error:
            return RunResult(job.folder, "failed", summary_in(job.folder), error.exit_code, str(error))
        return RunResult(job.folder, ended.status, summary_in(job.folder), ended.exit_code, ended.error)

    def _write_metrics(self, job: RunJob) -> None:
        """Write a run's buffered metrics to the database. If that fails, the next study or run there writes them."""
        store = _attach_study_store(job).metrics.store or job.folder.absolute().parent / STORE
        try:
            deliver_spool(job.folder / SPOOL, store)
        except Exception as error:  # any database error; the run's folder is complete regardless
            if not self._store_failed:
                reason = " ".join(str(getattr(error, "orig", None) or error).split())
                log.warning("%s cannot be written (%s); the metrics stay buffered in the run folders", store, reason)
            self._store_failed = True

    def _interrupt_machines(self) -> None:
        """Make all machines save their runs, and store those runs so that they can be resumed."""
        import ray
        from ray.exceptions import RayError

        for task in self._running:
            ray.cancel(task, force=False)  # acts like Ctrl-C, so the task saves its runs
        ready, _ = (
            ray.wait(list(self._running), num_returns=len(self._running), timeout=SAVING_S)
            if self._running
            else ([], [])
        )
        for task in ready:
            with suppress(RayError, FedsimError):
                for place, one in ray.get(task).items():
                    self._store_run(self._running[task].jobs[place], one)


def _attach_study_store(job: RunJob) -> Scenario:
    """Return a job's scenario with the study's database, as an absolute path or a URL."""
    scenario = use_shared_store(job.scenario, job.folder)
    store = scenario.metrics.store
    if store is None or "://" in store:
        return scenario
    return replace(scenario, metrics=replace(scenario.metrics, store=str(place_of(store).absolute())))
