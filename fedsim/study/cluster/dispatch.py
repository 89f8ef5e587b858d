"""Send the runs of a comparison or sweep to a Ray cluster in groups, and retry the groups whose process dies.

One Ray task uses one core. It trains a group of runs together, in a temporary folder on its machine. When the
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

from fedsim.analysis.run_result import RunResult
from fedsim.core import ClusterLostError, FedsimError
from fedsim.core.config.input_files import resolve_path
from fedsim.engine.run.folder import SCENARIO_FILE
from fedsim.metrics.spool import SPOOL_FILE
from fedsim.scenario import RayEngine, Scenario
from fedsim.scenario.plugins import collect_plugin_sources
from fedsim.store.sink import write_spool_file_to_database
from fedsim.study.cluster.connection import connected_to_cluster
from fedsim.study.cluster.file_transfer import InputFileUploader, read_run_files_for_transfer, replace_run_folder_files
from fedsim.study.cluster.remote_task import RayTaskInput, RemoteRunResult, run_remote_task
from fedsim.study.lanes import MAX_RUNS_PER_GROUP, RunBatchingPlan, group_runs_for_batching
from fedsim.study.run_execution import (
    CRASH_EXIT_CODE,
    DATABASE_FILE,
    ExecutableRun,
    JobsByIndex,
    ResultCallback,
    clean_up_after_killed_study,
    read_summary_or_empty,
    with_shared_results_database,
)
from fedsim.system.signals import StopSignals

if TYPE_CHECKING:
    from fedsim.backends.ray.version_check import VersionCheck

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
) -> None:
    """Execute a study's runs on a Ray cluster, with at most `parallel` tasks at a time (None: one task per core).

    If the cluster has an autoscaler, fedsim asks it for `parallel` cores, or by default for one core per run.

    Raises
    ------
    ClusterLostError : the cluster is unreachable, has other software versions, or is lost.
    CapacityError : the cluster has no core, and none joins in time.
    Stopped : the user interrupted the study. The machines have saved their runs.
    """
    report = on_progress or log.info
    with signals.install_handlers(), connected_to_cluster(address):
        from fedsim.backends.ray.version_check import check_versions

        signals.reinstall_handlers()  # Ray has replaced the signal handlers.
        cores = _count_cluster_cores(min(len(jobs), parallel or len(jobs)), report, grow=True)
        dispatcher = _ClusterRunDispatcher(check_versions(), parallel, signals, on_result, report)
        grouping = group_runs_into_tasks([job.scenario for job in jobs.values()], cores, lanes=lanes)
        indices = list(jobs)
        report(f"{grouping}{' of' if grouping.num_processes > 1 else ', on'} the cluster at {address}")
        dispatcher.run(
            [{indices[number]: jobs[indices[number]] for number in group} for group in grouping.groups], cores
        )


def _count_cluster_cores(wanted: int, report: ProgressCallback, *, grow: bool) -> int:
    """Return the number of CPU cores in the Ray cluster, or `wanted` if the cluster has more cores than that.

    The function waits until the cluster has at least one core. If `grow` is True, it also asks Ray's autoscaler for
    more cores and waits for them.
    """
    from fedsim.backends.ray.cluster import choose_number_of_hosts

    def notice(text: str, **_: Any) -> None:
        report(text)

    return choose_number_of_hosts(
        "auto", wanted, 0.0, {}, capacity_timeout_s=RayEngine.capacity_timeout_s, notice=notice, grow=grow
    )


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
class _RunsInOneRayTask:
    """Runs that are sent to the cluster as one Ray task, and the number of times that their process has died."""

    jobs: JobsByIndex
    lost: int = 0


class _ClusterRunDispatcher:
    """Sends the training runs of a comparison or sweep to a Ray cluster, and saves their results on this machine."""

    def __init__(
        self,
        versions: VersionCheck,
        parallel: int | None,
        signals: StopSignals,
        on_result: ResultCallback,
        report: ProgressCallback,
    ) -> None:
        import ray

        from fedsim.backends.ray.cluster import ClusterFailureDetector

        self._versions, self._parallel, self._signals = versions, parallel, signals
        self._on_result, self._report = on_result, report
        # Ray's retries are off, because this class counts the losses of each run.
        self._task: Any = ray.remote(num_cpus=1, max_retries=0, scheduling_strategy="SPREAD")(run_remote_task)
        self._loss_detector = ClusterFailureDetector("run the same command again to continue with the remaining runs")
        self._inputs = InputFileUploader(ray.put)
        self._running: dict[Any, _RunsInOneRayTask] = {}
        self._store_failed = False

    def run(self, groups: list[JobsByIndex], cores: int) -> None:
        """Send groups of training runs to the Ray cluster, and wait until all runs have ended.

        `cores` is the number of CPU cores that the cluster has at the start.
        """
        import ray

        for folder in {job.folder.parent for jobs in groups for job in jobs.values()}:
            clean_up_after_killed_study(folder)
        waiting = deque(map(_RunsInOneRayTask, groups))
        try:
            while waiting or self._running:
                remaining = len(waiting) + len(self._running)
                # Machines that join are used. If machines leave, the surplus tasks wait in Ray's queue, which makes
                # an autoscaler replace the machines.
                cores = max(
                    cores, _count_cluster_cores(min(remaining, self._parallel or remaining), self._report, grow=False)
                )
                while waiting and len(self._running) < cores:
                    self._submit_run_group_to_ray(waiting.popleft())
                ready, _ = ray.wait(list(self._running), num_returns=1, timeout=1.0)
                self._loss_detector.check()
                for task in ready:
                    with self._signals.defer_signals():  # Store finished runs even if a signal arrives.
                        waiting.extend(self._receive_results(task))
        except ClusterLostError:  # The machines cannot be asked to save.
            raise
        except BaseException:
            with self._signals.defer_signals():
                self._interrupt_ray_tasks()
            raise

    def _submit_run_group_to_ray(self, group: _RunsInOneRayTask) -> None:
        jobs = {
            index: replace(job, scenario=_point_scenario_to_study_database(job)) for index, job in group.jobs.items()
        }
        paths = {file.path for job in jobs.values() for file in job.inputs if file.is_copied_to_other_machines}
        paths |= {str(path) for job in jobs.values() for path in collect_plugin_sources(job.scenario).values()}
        partial_runs = {
            index: read_run_files_for_transfer(job.folder)
            for index, job in jobs.items()
            if not job.overwrite and (job.folder / SCENARIO_FILE).is_file()
        }
        task = RayTaskInput(
            jobs,
            partial_runs,
            self._inputs.upload_and_get_ray_references(sorted(paths)),
            str(Path.home()),
            self._versions,
        )
        self._running[self._task.remote(task)] = group

    def _receive_results(self, task: Any) -> Iterator[_RunsInOneRayTask]:
        """Save the results that a Ray worker returned for a group of runs, and yield any runs that must be retried."""
        import ray
        from ray.exceptions import RayError, RayTaskError

        group = self._running.pop(task)
        try:
            runs: Mapping[int, RemoteRunResult] = ray.get(task)
        except RayTaskError as error:
            if isinstance(error.cause, FedsimError):
                raise error.cause from error
            yield from self._retry_runs_after_worker_crash(group, f"{type(error.cause).__name__}: {error.cause}")
        except RayError as error:
            self._loss_detector.check(thoroughly=True)
            yield from self._retry_runs_after_worker_crash(
                group, f"{type(error).__name__}: {' '.join(str(error).split())[:160]}"
            )
        else:
            stopped = {}
            for index, run in runs.items():
                result = self._save_finished_run(group.jobs[index], run)
                if run.status == "interrupted":
                    stopped[index] = group.jobs[index]
                else:
                    self._on_result(index, result)
            if stopped:
                yield from self._retry_runs_after_worker_crash(
                    replace(group, jobs=stopped), "the process received a stop signal"
                )

    def _retry_runs_after_worker_crash(self, group: _RunsInOneRayTask, cause: str) -> Iterator[_RunsInOneRayTask]:
        """Yield the groups of runs to send to the cluster again after their process died.

        The runs are first retried together and then one by one, so that only the run that causes the crash fails.
        """
        lost, count = group.lost + 1, len(group.jobs)
        if lost < (MAX_GROUP_ATTEMPTS if count > 1 else MAX_RUN_ATTEMPTS):
            self._report(f"restarting {count} runs, because their process on the cluster was lost: {cause}")
            yield replace(group, lost=lost)
        elif count > 1:
            self._report(f"restarting {count} runs separately, because their process was lost again: {cause}")
            yield from (_RunsInOneRayTask({index: job}) for index, job in group.jobs.items())
        else:
            for index, job in group.jobs.items():
                text = f"the run's process on the cluster was lost {lost} times: {cause}"
                self._on_result(
                    index, RunResult(job.folder, "failed", read_summary_or_empty(job.folder), CRASH_EXIT_CODE, text)
                )

    def _save_finished_run(self, job: ExecutableRun, run: RemoteRunResult) -> RunResult:
        """Write the files of a run that finished on the cluster to its folder, and its metrics to the database."""
        try:
            if run.files:
                replace_run_folder_files(run.files, job.folder)
                self._write_run_metrics_to_database(job)
        except FedsimError as error:
            return RunResult(job.folder, "failed", read_summary_or_empty(job.folder), error.exit_code, str(error))
        return RunResult(job.folder, run.status, read_summary_or_empty(job.folder), run.exit_code, run.error)

    def _write_run_metrics_to_database(self, job: ExecutableRun) -> None:
        """Write a run's buffered metrics to the results database.

        If writing fails, the metrics stay buffered on disk, and a later run or study writes them.
        """
        store = _point_scenario_to_study_database(job).metrics.store or job.folder.absolute().parent / DATABASE_FILE
        try:
            write_spool_file_to_database(job.folder / SPOOL_FILE, store)
        except Exception as error:  # The run's folder is complete, whatever the database error.
            if not self._store_failed:
                reason = " ".join(str(getattr(error, "orig", None) or error).split())
                log.warning("%s cannot be written (%s); the metrics stay buffered in the run folders", store, reason)
            self._store_failed = True

    def _interrupt_ray_tasks(self) -> None:
        """Interrupt all Ray tasks, and store the checkpoints that they return so that the runs can be resumed."""
        import ray
        from ray.exceptions import RayError

        if not self._running:
            return
        for task in self._running:
            ray.cancel(task, force=False)  # This acts like Ctrl-C, so the task saves its runs.
        ready, _ = ray.wait(list(self._running), num_returns=len(self._running), timeout=SAVE_TIMEOUT_S)
        for task in ready:
            with suppress(RayError, FedsimError):
                for index, run in ray.get(task).items():
                    self._save_finished_run(self._running[task].jobs[index], run)


def _point_scenario_to_study_database(job: ExecutableRun) -> Scenario:
    """Return a run's scenario with `metrics.store` set to the study's database, as an absolute path or a URL."""
    scenario = with_shared_results_database(job.scenario, job.folder)
    store = scenario.metrics.store
    if store is None or "://" in store:
        return scenario
    return replace(scenario, metrics=replace(scenario.metrics, store=str(resolve_path(store).absolute())))
