"""Keep a command that changes runs to the folders and the database that it was given.

A database and a run's summary record absolute paths. In a copy of either, those paths still lead to the original.
"""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path

from fedsim.core.config.input_files import resolve_path
from fedsim.core.errors import ScenarioError
from fedsim.metrics.output_paths import find_folder_of_original
from fedsim.run_folder.discovery import locate_runs
from fedsim.run_folder.state import read_ending
from fedsim.store.database import RunRow, Store
from fedsim.store.run_folders import is_in_its_folder, locate_own_database, read_row
from fedsim.store.search import find_database_folder
from fedsim.store.selection import find_copy_beside_database


def list_runs_in_scope(store: Store, place: str | None) -> list[RunRow]:
    """Return the runs that an id or a name can mean under `--store PLACE`. A study's folder has only its own."""
    folder = _find_runs_folder(place)
    if folder is None:
        return store.runs()
    reject_copy(store, folder)
    held = locate_runs([folder], 2)
    rows = []
    for row in store.runs():
        if row.run in held:
            rows.append(replace(row, folder=held[row.run][0]))
        elif Path(row.folder).is_relative_to(folder):
            rows.append(row)
    return rows


def reject_copy(store: Store, place: str) -> None:
    """Raise ScenarioError if `place` holds a copy of a run whose original has its records in this database."""
    folder = _find_runs_folder(place)
    for paths in locate_runs([folder] if folder else [], 2).values():
        original = find_folder_of_original(Path(paths[0]), read_ending(paths[0]))
        if original and str(original) not in paths and not has_other_database(store, str(original)):
            raise ScenarioError(
                f"{place}: holds a copy of {original}, whose records are in {store}, so nothing was changed; "
                "remove the copy yourself, or give that database with --store to change the original"
            )


def has_other_database(store: Store, folder: str) -> bool:
    """Return whether the run in a folder reports to another database than this SQLite file."""
    if not find_database_folder(store):
        return False
    own = locate_own_database(read_row(folder))
    return "://" in own or (os.path.isfile(own) and not os.path.samefile(own, str(store.url.database)))


def locate_own_folder(store: Store, row: RunRow) -> RunRow:
    """Return a row with the folder that belongs to this database. A database that was copied alone has none."""
    is_present = is_in_its_folder(row)
    if is_present and not has_other_database(store, row.folder):
        return row
    if copy := find_copy_beside_database(row, find_database_folder(store)):
        return replace(row, folder=copy)
    return replace(row, folder="") if is_present else row


def locate_shown_folder(store: Store, row: RunRow) -> str:
    """Return the folder that a view names: the copy beside a copied database, or else the recorded one."""
    return find_copy_beside_database(row, find_database_folder(store)) or row.folder


def _find_runs_folder(place: str | None) -> str | None:
    if not place or "://" in place:
        return None
    folder = os.path.abspath(resolve_path(place))
    return folder if os.path.isdir(folder) and not os.path.exists(f"{folder}/fedsim.db") else None
