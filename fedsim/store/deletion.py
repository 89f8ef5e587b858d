"""Decide which records and folders `fedsim delete` removes."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence

from fedsim.core.config.input_files import resolve_path
from fedsim.core.errors import ScenarioError
from fedsim.metrics.service_client import is_service_url
from fedsim.run_folder.discovery import TUNING_FOLDER, get_tuned_folder, is_run_folder, is_study, locate_runs
from fedsim.store.database import RunRow, Store
from fedsim.store.folder_scope import has_other_database, list_runs_in_scope, locate_own_folder
from fedsim.store.run_folders import is_in_its_folder
from fedsim.store.search import find_database_folder, find_trials
from fedsim.store.selection import RunFinder, list_vanished_runs


def plan_deletion(
    store: Store, arguments: Sequence[str], place: str | None = None
) -> tuple[list[RunRow], dict[str, str], dict[str, str]]:
    """Return the records to delete, the run in each selected folder, and where each run that keeps its records lives.

    An id or a name selects a run among those of `--store PLACE`. A path selects only the folders below it, and only
    the records of runs that have no other folder. A folder that reports to another database does not count.

    Raises
    ------
    ScenarioError : an argument matches no run, or is a copy of the folder that the database has recorded.
    """
    recorded = store.runs()
    finder = RunFinder(recorded, match_moved_folders=False)
    in_scope = RunFinder(list_runs_in_scope(store, place), match_moved_folders=False)
    named: dict[str, RunRow] = {}
    by_path: dict[str, RunRow] = {}
    folders: dict[str, str] = {}
    for argument in arguments:
        path = os.path.abspath(resolve_path(argument))
        held = locate_runs([path], 1) if argument.strip() else {}
        rows = finder.get_rows(held)
        if not held:
            rows = in_scope.find(argument)
            if argument == rows[0].name or rows[0].run.startswith(argument):
                named |= {row.run: locate_own_folder(store, row) for row in rows}
                continue
        if not is_run_folder(path):
            # On a service, the same path may be another user's.
            rows += [] if is_service_url(str(store)) else list_vanished_runs(store, path, held)
            trials = locate_runs([os.path.join(path, TUNING_FOLDER)], 1) if is_study(path) else {}
            ids = trials.keys() or _find_recorded_trials(store, recorded, rows, path)
            rows += finder.get_rows(ids)
            held |= {row.run: trials[row.run] for row in rows if row.run in trials}
        by_path |= {row.run: locate_own_folder(store, row) for row in rows}
        folders |= {folder: run for run, paths in held.items() for folder in paths if not os.path.islink(folder)}
    folders |= {row.folder: row.run for row in named.values() if is_in_its_folder(row)}
    kept = _find_other_folders(store, [row for row in by_path.values() if row.run not in named], folders)
    return [row for row in (by_path | named).values() if row.run not in kept], folders, kept


def _find_recorded_trials(store: Store, recorded: Sequence[RunRow], own: Sequence[RunRow], study: str) -> set[str]:
    if not any(os.path.dirname(row.folder) == study for row in own):
        return set()
    return {row.run for row in recorded if get_tuned_folder(row.folder) == study} & find_trials(store).keys()


def _find_other_folders(store: Store, rows: Sequence[RunRow], selected: Mapping[str, str]) -> dict[str, str]:
    chosen = {*map(os.path.realpath, selected)}
    for row in rows:
        if is_in_its_folder(row) and os.path.realpath(row.folder) not in chosen:
            raise ScenarioError(
                f"{store} has the run {row.run} in {row.folder}, and you named another folder of it, so nothing was "
                "deleted; give that id to delete the run there, or remove the other folder yourself"
            )
    parents = map(os.path.dirname, [*selected, *(row.folder for row in rows)])
    places = locate_runs([os.getcwd(), find_database_folder(store), *parents], 3) if rows else {}
    others = ((row.run, path) for row in rows for path in places.get(row.run, ()))
    return {
        run: path
        for run, path in others
        if os.path.realpath(path) not in chosen and not has_other_database(store, path)
    }
