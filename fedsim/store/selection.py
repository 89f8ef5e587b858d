"""Turn ids, names and paths into runs.

A path means the runs that it holds now. The path that a database has recorded counts only where there is no run.
"""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from sqlalchemy import select

from fedsim.core.config.input_files import resolve_path
from fedsim.core.errors import ScenarioError
from fedsim.metrics.output_paths import locate_database_from_summary
from fedsim.metrics.passwords import hide_address_password
from fedsim.metrics.service_client import is_service_url
from fedsim.run_folder.discovery import (
    EMPTY_PLAN,
    get_replaced_runs,
    is_run_folder,
    is_study,
    list_runs,
    locate_runs,
    read_replaced_runs,
)
from fedsim.run_folder.formats.summary import CHECKSUM_KEY
from fedsim.run_folder.state import MISSING, read_ending, read_run_id
from fedsim.store import schema
from fedsim.store.database import RunRow, Store
from fedsim.store.deleted_runs import explain_absences
from fedsim.store.plans import find_plan_hashes, read_plan_text
from fedsim.store.run_folders import is_in_its_folder, is_up_to_date, read_row, read_run_record
from fedsim.store.search import find_database_folder, find_trials

log = logging.getLogger("fedsim")


def read_folder_rows(argument: str) -> list[RunRow]:
    """Return the runs in the folder that an argument names, if it names one."""
    rows = map(read_row, list_runs(resolve_path(argument))) if argument.strip() else ()
    return [row for row in rows if row.status != MISSING]


def list_vanished_runs(store: Store, study: str, present: Collection[str]) -> list[RunRow]:
    """Return the runs whose folders were removed from a study that still holds the ids `present`."""
    runs = schema.runs.c
    query = select(runs.run, runs.folder).where(runs.folder.startswith(study + os.sep, autoescape=True))
    with store.read_connection() as connection:
        recorded = dict(connection.execute(query).cursor.fetchall())
    gone = [run for run, folder in recorded.items() if run not in present and not is_run_folder(folder)]
    # A study that has none of the recorded runs has taken the path of another one.
    if not gone or recorded.keys().isdisjoint(present):
        return []
    return _check_against_folders(store, _list_runs_in_folder(store.runs(gone), study))[1]


def list_all_runs(store: Store, folder: Path | None = None) -> list[RunRow]:
    """Return a database's runs, and those in its `folder` that it has lost. A service's trials are left out."""
    if is_service_url(str(store)):
        trials = find_trials(store)
        return [row for row in store.runs() if row.run not in trials]
    rows, gone = _check_against_folders(store, store.runs())
    if folder is None:
        return [*rows, *gone]
    rows += list_lost_runs(store, folder, rows)
    # What a study has overwritten would be counted beside its replacement.
    return rows + [row for row in gone if not (is_run_folder(row.folder) and is_study(os.path.dirname(row.folder)))]


def list_lost_runs(store: Store, folder: Path, known: Sequence[RunRow]) -> list[RunRow]:
    """Return the runs in a folder that belong in a database, but are not in the folders of its `known` runs."""
    rows: list[RunRow] = []
    for path in sorted({*list_runs(folder)} - {row.folder for row in known}):
        with _warning_of_damage():
            row = read_row(path)
            own = locate_database_from_summary(Path(path), row.summary)
            if row.status != MISSING and own in (None, os.path.abspath(str(store.url.database))):
                rows.append(row)
    return explain_absences(store, rows).leave_out(rows)


def select_runs(store: Store, arguments: Sequence[str], folder: Path | None) -> dict[str, list[RunRow]]:
    """Return each argument's runs, among those of a database and those in its `folder` that it has lost.

    An outdated row is replaced by what the run's folder says. A service is read as it is.
    """
    recorded = store.runs()
    if folder is not None:
        ids = {row.run for row in recorded}
        recorded += [row for row in list_lost_runs(store, folder, recorded) if row.run not in ids]
    finder = RunFinder(recorded)
    found = {argument: finder.find(argument) for argument in arguments}
    if is_service_url(str(store)):
        return found
    current, _ = _check_against_folders(store, [row for rows in found.values() for row in rows])
    fresh = {row.run: row for row in current}
    return {argument: [fresh.get(row.run, row) for row in rows] for argument, rows in found.items()}


def _check_against_folders(store: Store, rows: Sequence[RunRow]) -> tuple[list[RunRow], list[RunRow]]:
    """Return the runs that have a folder, as it describes them, and the runs that have none."""
    found: dict[str, RunRow] = {}
    home = find_database_folder(store)
    for row in (row for row in rows if row.folder and isinstance(row.summary, dict)):
        found[row.run] = row
        with _warning_of_damage():
            if copy := find_copy_beside_database(row, home):
                found[row.run] = read_row(copy)
            elif not is_up_to_date(row.folder, read_ending(row.folder), str(row.summary.get(CHECKSUM_KEY))):
                if is_in_its_folder(row):
                    found[row.run] = read_row(row.folder)
                else:
                    del found[row.run]
    if moved := [row for row in rows if row.folder and row.run not in found]:
        places = locate_runs((os.path.dirname(row.folder) for row in moved), 1)
        places |= locate_runs([home], 2)
        for run in places.keys() & {row.run for row in moved}:
            with _warning_of_damage():
                found[run] = max(map(read_row, places[run]), key=_count_rounds)
    return [*found.values()], [row for row in rows if row.run not in found]


def find_copy_beside_database(row: RunRow, home: str) -> str | None:
    """Return a run's folder if it was copied to `home` along with its database, which still names the original."""
    if not home or row.folder.startswith(home + os.sep):
        return None
    parts = row.folder.split(os.sep)
    paths = (os.path.abspath(os.path.join(home, *parts[-depth:])) for depth in (1, 2, 3))
    others = (path for path in paths if path != row.folder and os.path.isdir(path))
    return next((path for path in others if read_run_id(Path(path)) == row.run), None)


@contextmanager
def _warning_of_damage() -> Iterator[None]:
    try:
        yield
    except ScenarioError as error:
        log.warning("%s", error)


def _count_rounds(row: RunRow) -> int:
    return row.round if row.summary or not is_in_its_folder(row) else read_run_record(row.folder, 0).last_round


def count_each_once(store: Store | None, rows: Sequence[RunRow], arguments: Sequence[str]) -> list[RunRow]:
    """Keep the longest of the folders with one id, and drop replaced runs unless they are named."""
    replaced = {
        run for study in {row.folder.rpartition(os.sep)[0] for row in rows} for run in read_replaced_runs(study)
    }
    if store is not None:
        for hash in {*find_plan_hashes(store, rows).values()}:
            replaced |= get_replaced_runs(json.loads(read_plan_text(store, hash) or EMPTY_PLAN))
    paths = {os.path.abspath(resolve_path(argument)) for argument in arguments} if replaced else set()
    kept: dict[str, RunRow] = {}
    for row in rows:
        if row.run not in replaced or row.folder in paths or row.run.startswith(tuple(arguments)):
            kept[row.run] = max(kept[row.run], row, key=_count_rounds) if row.run in kept else row
    return [*kept.values()]


class RunFinder:
    """Looks up runs among `rows`. With `match_moved_folders`, the end of a recorded folder's path matches too."""

    def __init__(self, rows: Sequence[RunRow], *, match_moved_folders: bool = True) -> None:
        self._rows = rows
        self._match_moved_folders = match_moved_folders
        self._by_id: dict[str, list[int]] = {}
        self._by_id_or_name: dict[str, list[RunRow]] = {}
        for position, row in enumerate(rows):
            self._by_id.setdefault(row.run, []).append(position)
            for key in {row.run, row.name}:
                self._by_id_or_name.setdefault(key, []).append(row)

    def get_rows(self, ids: Iterable[str]) -> list[RunRow]:
        """Return the runs that have one of these ids, in the order of `rows`."""
        positions = sorted(position for run in ids for position in self._by_id.get(run, ()))
        return [self._rows[position] for position in positions]

    def find(self, argument: str) -> list[RunRow]:
        """Return the runs with an id, a unique id prefix or a name, or those in the folder of a run or study.

        Raises
        ------
        ScenarioError : the argument matches no run, or is an ambiguous id prefix.
        """
        if not argument.strip():  # Usually an unset shell variable. It would be a prefix of every id.
            raise ScenarioError("the run argument is empty; give an id, a name or a folder")
        path = os.path.abspath(resolve_path(argument))
        if held := locate_runs([path], 1):
            if exact := self.get_rows(held):
                return exact
            remedy = "give its own with --store, or send it to a service with `fedsim sync`"
            raise ScenarioError(f"{argument}: holds the run {min(held)}, which this database lacks; {remedy}")
        if exact := self._by_id_or_name.get(argument) or _list_runs_in_folder(self._rows, path):
            return [*exact]
        hits = [row for row in self._rows if row.run.startswith(argument)]
        if len(hits) > 1:
            raise ScenarioError(
                f"{argument}: several run ids start with this prefix: {', '.join(row.run for row in hits[:5])}; "
                "give more characters"
            )
        if not hits and self._match_moved_folders:
            hits = _list_runs_in_distant_folder(self._rows, argument)
        if not hits:
            latest = ", ".join(f"{row.run} ({row.name})" for row in self._rows[:5]) or "none"
            shown = hide_address_password(argument)
            raise ScenarioError(f"{shown}: no run has this id, name or folder; the latest runs are: {latest}")
        return hits


def _list_runs_in_folder(rows: Sequence[RunRow], folder: str) -> list[RunRow]:
    """Return the results database's records of the runs saved in a folder, newest first.

    A run is left out if a later run overwrote its files.
    """
    latest: dict[str, RunRow] = {}
    for row in rows:
        if folder in _get_run_folder_and_parent(row):
            latest.setdefault(os.path.abspath(row.folder), row)
    return list(latest.values())


def _list_runs_in_distant_folder(rows: Sequence[RunRow], ending: str) -> list[RunRow]:
    """Return the runs of the folder whose path ends like this. It may be on another machine."""
    folders = {folder for row in rows for folder in _get_run_folder_and_parent(row)}
    matches = sorted(folder for folder in folders if folder.endswith(os.sep + os.path.normpath(ending)))
    if len(matches) > 1:
        raise ScenarioError(f"{ending}: several folders end like this: {', '.join(matches[:5])}; give more of the path")
    return _list_runs_in_folder(rows, matches[0]) if matches else []


def _get_run_folder_and_parent(row: RunRow) -> tuple[str, ...]:
    """Return the absolute paths of a run's folder and of its parent, which may be a comparison or sweep."""
    if not row.folder:
        return ()
    folder = Path(os.path.abspath(row.folder))
    return (str(folder), str(folder.parent))
