"""Let tables, figures and the dashboard show a card's recorded runs beside a method that was added to it."""

from __future__ import annotations

import logging
import os
from collections.abc import Collection, Sequence
from dataclasses import replace
from hashlib import sha256
from pathlib import Path

from sqlalchemy.exc import SQLAlchemyError

from fedsim.analysis.frames import resolve_database_location
from fedsim.analysis.results.recorded import RecordedRow, read_recorded_runs, write_recorded_runs
from fedsim.analysis.results.study_plan import read_plan, write_plan
from fedsim.analysis.run_result import RunResult
from fedsim.core import ScenarioError
from fedsim.metrics.passwords import hide_passwords
from fedsim.metrics.summary_types import Summary
from fedsim.run_folder.discovery import list_runs
from fedsim.store.database import Store
from fedsim.store.schema import StoreError
from fedsim.store.tags import delete_run_rows
from fedsim.study.execution.run_execution import PlannedRun

log = logging.getLogger(__name__)


def keep_recorded_runs(study: Path, runs: Sequence[tuple[PlannedRun, RunResult]]) -> None:
    """Replace the recorded runs in a study's folder, its plan and its database."""
    earlier = {row.run for row in read_recorded_runs(study).values()}
    rows = [_describe_run(run, result) for run, result in runs]
    if not rows and not earlier:
        return
    # Only a run that was trained here says which database the study uses.
    if list_runs(study, 1):
        _replace_in_database(study, rows, earlier)
    write_recorded_runs(study, rows)
    plan = {name: entry for name, entry in read_plan(study).items() if entry.is_current}
    for _, result in runs:
        plan[result.folder.name] = replace(plan[result.folder.name], is_recorded=True)
    write_plan(study, plan)


def note_earlier_tuning(study: Path, card: str, methods: Collection[str]) -> None:
    """Say in a study's plan that another card has tuned these methods."""
    plan = {name: entry for name, entry in read_plan(study).items() if entry.is_current}
    plan |= {name: replace(entry, tuned_in=card) for name, entry in plan.items() if entry.method in methods}
    write_plan(study, plan)


def _describe_run(run: PlannedRun, result: RunResult) -> RecordedRow:
    original = result.summary["run"]
    # The database may hold the original run, or the same record for another study.
    own = sha256(original.encode() + os.fsencode(result.folder.absolute())).hexdigest()[: len(original)]
    summary: Summary = {
        **result.summary,
        "run": own,
        "name": f"{run.scenario.name} (recorded)",
        "inputs": [{"key": ".".join(file.key), "sha256": file.sha256} for file in run.inputs],
    }
    return RecordedRow.create(result.folder, summary, result.recorded_scenario, result.curves or {})


def _replace_in_database(study: Path, rows: Sequence[RecordedRow], earlier: set[str]) -> None:
    ids = {row.run for row in rows}
    try:
        with Store(resolve_database_location(study), busy_s=10.0) as store:
            stored = {row.run: Path(row.folder).parent for row in store.runs([*ids, *earlier])}
            # A copy of a study lists the runs of its original, which must keep them.
            delete_run_rows(store, [run for run in earlier - ids if stored.get(run) == study.absolute()])
            store.write([event for row in rows if row.run not in stored for event in row.list_events()])
    except (SQLAlchemyError, StoreError, ScenarioError, OSError) as error:
        log.warning(
            "the dashboard will lack the recorded runs; repeat the command once its database can be written: %s",
            hide_passwords(str(error)),
        )
