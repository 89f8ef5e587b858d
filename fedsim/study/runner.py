"""Execute the runs of a comparison, sweep, tuning grid or phase map, and reuse those that have finished."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from fedsim.analysis.run_result import RunResult
from fedsim.study.copied_runs import copy_finished_runs
from fedsim.study.run_execution import (
    JobsByIndex,
    PlannedRun,
    explain_why_runs_are_repeated,
    split_finished_and_pending_runs,
)
from fedsim.study.workers import run_study_jobs
from fedsim.system.signals import StopSignals


@dataclass(frozen=True)
class StudyRunner:
    """A study's folder and its execution options, which `compare` and `run_study_jobs` describe.

    With `copies`, a run that another study has finished is copied instead of trained.
    """

    folder: Path
    parallel: int | None
    lanes: bool
    overwrite: bool
    signals: StopSignals
    on_progress: Callable[[str], None] | None
    copies: bool = False
    allow_in_process: bool = True
    preload: Sequence[str] = ()

    def run(
        self,
        plan: Sequence[PlannedRun],
        on_start: Callable[[dict[int, RunResult], JobsByIndex], None],
        on_result: Callable[[int, RunResult], None],
    ) -> list[RunResult]:
        """Return the result of each planned run.

        `on_start` gets the finished and the pending runs by index, and `on_result` gets each pending run when it ends.
        """
        reasons = explain_why_runs_are_repeated(self.folder, plan)
        results, jobs = split_finished_and_pending_runs(self.folder, plan, overwrite=self.overwrite)
        if self.copies:
            results |= copy_finished_runs(plan, jobs)
        on_start(dict(results), jobs)

        def record(index: int, outcome: RunResult) -> None:
            results[index] = replace(outcome, rerun_reason=reasons[index])
            on_result(index, results[index])

        run_study_jobs(
            jobs,
            self.parallel,
            lanes=self.lanes,
            signals=self.signals,
            on_result=record,
            allow_in_process=self.allow_in_process,
            preload=self.preload,
            on_progress=self.on_progress,
        )
        return [results[index] for index in range(len(plan))]

    def report(self, text: str) -> None:
        """Send a progress message, unless the study is quiet."""
        if self.on_progress is not None:
            self.on_progress(text)
