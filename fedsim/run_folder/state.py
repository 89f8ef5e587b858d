"""Which run a folder holds, and what state it is in. No other module decides this.

A run has *ended* if its latest session has written the summary. Otherwise it is *unfinished*: it is training, or was
killed. That includes an extension, during which the folder still has the summary of the earlier result. Only the lock
tells a killed run from one that trains, and a reader does not take it, because a writer would then be turned away.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from fedsim.core.errors import ScenarioError
from fedsim.core.run_files import (
    BACKUP_FOLDER,
    BRANCH_FILE,
    DEPLOYMENT_FILE,
    EVENT_LOG,
    HIDDEN_EVENT_LOG,
    LOCK_FILE,
    METADATA_FILE,
    SCENARIO_FILE,
    SPOOL_FILE,
    SUMMARY_FILE,
)
from fedsim.metrics.event_json import event_from_json
from fedsim.metrics.summary_types import Summary
from fedsim.run_folder.formats.summary import read_summary
from fedsim.system.files import is_temporary_name
from fedsim.system.files import read_json as read_json

FINISHED_STATUSES = ("completed", "stopped", "diverged")
"""The statuses of a run that has nothing left to resume."""
UNFINISHED = "unfinished"
MISSING = "missing"
"""The status of a planned run that has no folder."""


def read_run_id(folder: Path) -> str | None:
    """Return the id of the run in a folder, or None if there is none."""
    for name in (METADATA_FILE, DEPLOYMENT_FILE, SUMMARY_FILE):
        if isinstance(run := read_json(folder / name).get("run"), str):
            return run
    # A Flower app that was killed has no other record of its id.
    with suppress(OSError, ValueError), open(folder / EVENT_LOG, "rb") as file:
        return event_from_json(file.readline()).run
    return None


def read_ending(folder: str | Path) -> Summary:
    """Return the summary if the run has ended, and otherwise {}. Raise ScenarioError if it is damaged."""
    summary = read_summary(folder)
    if summary.get("folder") is None and has_lock_file(folder):
        # Release 0.1 wrote neither this key nor a backup.
        return {}
    backup = f"{folder}/{BACKUP_FOLDER}"
    return {} if os.access(backup, os.F_OK) and summary == read_json(Path(backup, SUMMARY_FILE)) else summary


def has_lock_file(folder: str | Path) -> bool:
    """Return whether a process is writing to a folder, or was killed while it did."""
    return os.path.exists(f"{folder}/{LOCK_FILE}")


def has_scenario(folder: Path) -> bool:
    """Return whether a run was set up far enough to be resumed."""
    return os.path.isfile(folder / SCENARIO_FILE)


def is_branch(folder: Path) -> bool:
    """Return whether a folder's run began from the state of another."""
    return (folder / BRANCH_FILE).exists()


def was_cut_off_at_start(folder: Path) -> bool:
    """Return whether a folder has only the first files of a run, which cannot be resumed but may be overwritten."""
    if has_scenario(folder) or not os.path.isdir(folder):
        return False
    names = {name for name in os.listdir(folder) if not is_temporary_name(name)}
    has_metadata = METADATA_FILE in names and read_run_id(folder) is not None
    return has_metadata or names - {HIDDEN_EVENT_LOG} == {LOCK_FILE}


def require_scenario(folder: Path) -> None:
    """Raise ScenarioError unless a run can continue from a folder."""
    if was_cut_off_at_start(folder):
        remedy = "if the run was killed as it began, repeat `fedsim run` or `fedsim branch` with --overwrite"
        raise ScenarioError(f"{folder}: {SCENARIO_FILE} is missing; {remedy}")
    if not has_scenario(folder):
        raise ScenarioError(f"{folder}: is not a run folder ({SCENARIO_FILE} is missing)")


def has_undelivered_events(folder: str | Path) -> bool:
    """Return whether some of a run's results have yet to reach its database."""
    return os.access(f"{folder}/{SPOOL_FILE}", os.F_OK)
