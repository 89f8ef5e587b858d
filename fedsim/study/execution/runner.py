"""Execute the runs of a comparison, sweep, tuning grid or phase map, and reuse those that have finished."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Protocol

from fedsim.analysis.run_result import RunResult
from fedsim.metrics.limits import read_limits
from fedsim.scenario.sections import get_requested_device
from fedsim.store.service_sink import check_service_token
from fedsim.study.cards.progress import Kind
from fedsim.study.comparison.study_progress import StudyProgress
from fedsim.study.execution.copied_runs import copy_finished_runs
from fedsim.study.execution.forking import count_worker_processes
from fedsim.study.execution.run_execution import (
    ExecutableRun,
    JobsByIndex,
    PlannedRun,
    explain_why_runs_are_repeated,
    split_finished_and_pending_runs,
)
from fedsim.study.execution.run_sources import SourceCheck
from fedsim.study.execution.run_warnings import report_limits
from fedsim.study.execution.stored_runs import find_outdated_runs, note_replaced_runs
from fedsim.study.execution.workers import WorkerPool, run_study_jobs
from fedsim.system.signals import StopSignals


class Journal(Protocol):
    """Keeps the results of runs apart from their folders."""

    def recall(self, run: PlannedRun, job: ExecutableRun) -> RunResult | None:
        """Return a result to use instead of executing a job, or None."""

    def note(self, run: PlannedRun, result: RunResult) -> None:
        """Take note of a run that has ended in its folder, now or earlier."""


@dataclass(frozen=True)
class StudyRunner:
    """A study's folder and its execution options, which `compare` and `run_study_jobs` describe.

    With `copies`, a run that another study has finished is copied instead of trained. A `progress` replaces the
    messages about each batch of runs.
    """

    folder: Path
    parallel: int | None
    overwrite: bool
    signals: StopSignals
    on_progress: Callable[[str], None] | None
    copies: bool = False
    allow_in_process: bool = True
    preload: Sequence[str] = ()
    journal: Journal | None = None
    progress: StudyProgress | None = None
    pool: WorkerPool | None = None
    _outdated: dict[Path, dict[Path, str]] = field(default_factory=dict, repr=False)
    """The outdated runs in each folder, which its first batch looks up. The copies that `replace` makes share it."""
    _sources: SourceCheck = field(default_factory=SourceCheck, repr=False)

    def run(
        self,
        plan: Sequence[PlannedRun],
        on_start: Callable[[dict[int, RunResult], JobsByIndex], None],
        on_result: Callable[[int, RunResult], None],
    ) -> list[RunResult]:
        """Return the result of each planned run.

        `on_start` gets the finished and the pending runs by index, and `on_result` gets each pending run when it ends.
        """
        if self.folder not in self._outdated:
            self._outdated[self.folder] = find_outdated_runs(self.folder)
        outdated = self._outdated[self.folder]
        reasons = explain_why_runs_are_repeated(self.folder, plan, outdated, self._sources)
        results, jobs = split_finished_and_pending_runs(self.folder, plan, self._sources, overwrite=self.overwrite)
        if self.copies:
            results |= copy_finished_runs(plan, jobs, self._sources)
        if self.journal is not None:
            for index, run in enumerate(plan):
                if index in results:
                    self.journal.note(run, results[index])
                elif (recalled := self.journal.recall(run, jobs[index])) is not None:
                    results[index] = recalled
                    del jobs[index]
        for job in jobs.values():
            check_service_token(job.scenario.metrics.service, job.scenario.metrics.token_env)
        folders = {index: run.folder for index, run in results.items()} | {
            index: job.folder for index, job in jobs.items()
        }
        on_start(dict(results), jobs)
        # A study that `on_start` refuses replaces nothing.
        note_replaced_runs(self.folder, {folder: plan[index] for index, folder in folders.items()}, outdated.values())
        if self.progress is not None:
            for index in results:
                self.progress.skip(_classify(plan[index]))
            for index, job in jobs.items():
                method, rounds = _classify(plan[index])
                self.progress.add(job.folder, rounds, resumes=not job.overwrite, method=method)

        def record(index: int, outcome: RunResult) -> None:
            results[index] = replace(outcome, rerun_reason=reasons[index])
            if self.journal is not None:
                self.journal.note(plan[index], outcome)
            if self.progress is not None:
                self.progress.finish(outcome.folder)
            on_result(index, results[index])

        run_study_jobs(
            jobs,
            self.parallel,
            signals=self.signals,
            on_result=record,
            allow_in_process=self.allow_in_process,
            preload=self.preload,
            on_progress=self.on_progress if self.progress is None else None,
            # An idle worker must not hold a GPU or a Ray session.
            pool=self.pool if _are_serial_on_local_cpu(plan) else None,
        )
        for index, result in results.items():
            if plan[index].trial is None:
                report_limits(result.folder.name, read_limits(result.summary).values())
        return [results[index] for index in range(len(plan))]

    def expecting(self, runs: Sequence[PlannedRun]) -> StudyRunner:
        """Choose the number of processes for all of a study's runs, if they come in batches too small to tell."""
        if not _are_serial_on_local_cpu(runs):
            return self
        count = count_worker_processes(self.parallel, sum(run.scenario.rounds for run in runs), trains_in_process=True)
        return replace(self, parallel=count, allow_in_process=False) if count > 1 else self

    def announce(self, runs: Sequence[PlannedRun], phase: str = "") -> None:
        """Tell the progress which runs are still to come. With a `phase`, it counts them under that name."""
        if self.progress is not None:
            self.progress.expect(map(_classify, runs))
            if phase:
                self.progress.begin_runs(phase, len(runs))

    def report(self, text: str) -> None:
        """Send a progress message, unless the study is quiet."""
        if self.on_progress is not None:
            self.on_progress(text)


def _classify(run: PlannedRun) -> Kind:
    return Kind((run.setting, run.entry), run.scenario.rounds)


def _are_serial_on_local_cpu(runs: Sequence[PlannedRun]) -> bool:
    is_local = all(run.cluster_address is None and run.scenario.engine.kind == "serial" for run in runs)
    return is_local and all(get_requested_device(run.scenario.engine) == "cpu" for run in runs)
