"""Keep the folders of deleted runs out of selections."""

from __future__ import annotations

import logging
import math
import os
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from pathlib import Path

from sqlalchemy import select
from sqlalchemy.exc import SQLAlchemyError

from fedsim.core.config.input_files import resolve_path
from fedsim.core.errors import ScenarioError
from fedsim.metrics.output_paths import locate_database_from_summary
from fedsim.metrics.passwords import hide_passwords
from fedsim.run_folder.formats.summary import read_summary
from fedsim.run_folder.migrations.studies import predates_deletion_log
from fedsim.run_folder.state import has_undelivered_events
from fedsim.store import schema
from fedsim.store.database import RunRow, Store
from fedsim.store.deletion_log import read_deletions, read_log_start
from fedsim.store.run_folders import RunFolderReader, group_by_database, locate_own_database

log = logging.getLogger("fedsim")

MAX_NAMED_FOLDERS = 50


@dataclass(frozen=True)
class Absences:
    """The ids of runs that a database lacks: those that it has `deleted`, and those of which it cannot tell."""

    deleted: set[str] = field(default_factory=set)
    unexplained: set[str] = field(default_factory=set)

    def leave_out(self, rows: Sequence[RunRow]) -> list[RunRow]:
        """Return the other runs, and name the folders of the unexplained ones."""
        if folders := [row.folder for row in rows if row.run in self.unexplained]:
            names = ", ".join(folders[:MAX_NAMED_FOLDERS])
            if len(folders) > MAX_NAMED_FOLDERS:
                names += f" and {len(folders) - MAX_NAMED_FOLDERS} more"
            log.warning(
                "left out %s: the database lacks these runs, and cannot tell whether they were deleted; "
                "give a run's own folder to read it, or add it to the database with `fedsim resume FOLDER`",
                names,
            )
        return [row for row in rows if row.run not in self.deleted and row.run not in self.unexplained]


def explain_absences(store: Store, rows: Sequence[RunRow]) -> Absences:
    """Look up runs that were read from their folders. One that the database has merely lost is in neither set."""
    ids = {row.run for row in rows}
    recorded = schema.runs.c.run
    with store.read_connection() as connection:
        absent = ids - {*connection.scalars(select(recorded).where(schema.is_among(connection, recorded, ids)))}
        if not absent:
            return Absences()
        deleted = read_deletions(connection, absent)
        start = read_log_start(connection)
    others = absent - deleted
    return Absences(deleted, {row.run for row in rows if row.run in others and _may_be_deleted(row, start)})


def _may_be_deleted(row: RunRow, log_start: float | None) -> bool:
    if log_start == 0 or has_undelivered_events(row.folder):
        return False
    # Copying a folder can make it look younger than the log, so its release counts too.
    return predates_deletion_log(Path(row.folder)) or row.started < (log_start or -math.inf)


def ask_own_database(reader: RunFolderReader, rows: Sequence[RunRow]) -> Absences | None:
    """Return `explain_absences` for the database that these runs wrote to, or None if it cannot be read."""
    with suppress(SQLAlchemyError):
        if store := reader.open(locate_own_database(rows[0])):
            return explain_absences(store, rows)
    return None


def is_deleted(reader: RunFolderReader, folder: Path) -> bool:
    """Return whether the database that an ended run wrote to has deleted it."""
    with suppress(SQLAlchemyError, ScenarioError):
        summary = read_summary(folder)
        address = locate_database_from_summary(folder, summary)
        run = str(summary.get("run"))
        if address is not None and (store := reader.open(address)):
            with store.read_connection() as connection:
                is_recorded = connection.scalar(select(schema.runs.c.run).where(schema.runs.c.run == run)) is not None
                return not is_recorded and bool(read_deletions(connection, [run]))
    return False


def drop_deleted_runs(argument: str, rows: Sequence[RunRow], store: Store | None) -> list[RunRow]:
    """Return the runs below the folder `argument` that neither their own database nor `store` has deleted."""
    found = Absences(set() if store is None else explain_absences(store, rows).deleted)
    with closing(RunFolderReader()) as reader:
        for group in group_by_database(rows):
            if own := ask_own_database(reader, group):
                found.deleted.update(own.deleted)
                found.unexplained.update(own.unexplained)
            elif "://" in (address := locate_own_database(group[0])):
                log.warning("%s cannot be read, so %s may include deleted runs", hide_passwords(address), argument)
    study = os.path.abspath(resolve_path(argument))
    # A study that was copied beside another database must still open.
    if all(row.run in found.unexplained and os.path.dirname(row.folder) == study for row in rows):
        log.warning("%s: the database has none of these runs, so they may include deleted ones", argument)
        return [*rows]
    if all(row.run in found.deleted for row in rows):
        log.warning("%s: all runs in this folder were deleted; give a run's own folder to read it", argument)
    return found.leave_out(rows)
