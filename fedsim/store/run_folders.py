"""Read runs from their folders, and use a database where it is known to hold the same or fills a gap.

Tags are only in the database. So are round 0, the clients' vectors and the notices of release 0.7 and earlier.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

from sqlalchemy import select
from sqlalchemy.exc import SQLAlchemyError

from fedsim.core.errors import ScenarioError
from fedsim.metrics.events import Event, Notice, RunStarted
from fedsim.metrics.output_paths import locate_database_from_summary, resolve_run_database_address
from fedsim.metrics.summary_types import Summary
from fedsim.run_folder.checksums import was_log_altered
from fedsim.run_folder.formats.summary import CHECKSUM_KEY, read_summary
from fedsim.run_folder.reader import (
    RunRecord,
    describe_start,
    has_short_log,
    read_folder,
    read_scenario_text,
    read_settings,
)
from fedsim.run_folder.state import MISSING, UNFINISHED, has_undelivered_events, read_ending, read_run_id
from fedsim.store import schema
from fedsim.store.copying import copy_run_rows
from fedsim.store.database import RunRow, Store
from fedsim.store.export import read_rounds
from fedsim.store.tags import read_tags

log = logging.getLogger("fedsim")

_DATABASE_ERRORS = (ScenarioError, SQLAlchemyError, schema.StoreError, OSError)
_MAX_OPEN_DATABASES = 8


class FolderRow(RunRow):
    """A run as its folder describes it. A database has to prove that it is up to date before it is read instead."""


def describe_run(folder: str | Path, summary: Summary, text: str = "", started: float = 0.0) -> FolderRow:
    """Describe a run as a database would, from its summary and its scenario's text."""
    seed = str(summary.get("seed"))
    return FolderRow(
        run=str(summary.get("run", folder)),
        name=str(summary.get("name", "")),
        strategy=str(summary.get("strategy", "")),
        seed=int(seed) if seed.isdecimal() else 0,
        num_clients=summary.get("clients", 0),
        rounds=summary.get("rounds", 0),
        status=summary.get("status", UNFINISHED if started else MISSING),
        round=summary.get("rounds", 0),
        started=started,
        updated=started,
        ended=None,
        folder=str(folder),
        scenario=text,
        scenario_hash=summary.get("scenario_hash", ""),
        schedule_hash=summary.get("schedule_hash") or "",
        versions=summary.get("versions", {}),
        summary=dict(summary),
    )


def read_row(folder: str) -> FolderRow:
    """Describe the run in a folder without reading its rounds. If there is no folder, its status is `missing`."""
    row = describe_run(folder, read_ending(folder), *read_scenario_text(folder))
    if (row.summary and row.scenario) or (run := read_run_id(Path(folder))) is None:
        return row
    start = describe_start(Path(folder), run, row.summary)
    row = describe_run(folder, row.summary, start.scenario, start.wall_time)
    return replace(row, run=run, name=start.name, strategy=start.strategy, seed=start.seed)


def is_up_to_date(folder: str, summary: Summary, indexed: str) -> bool:
    """Return whether a database that has `indexed` in its summary holds all of a run, whose folder shows no damage."""
    seal = summary.get(CHECKSUM_KEY)
    has_ended_there = isinstance(seal, str) and seal in indexed
    return has_ended_there and not has_undelivered_events(folder) and not was_log_altered(folder, summary)


def open_indexes(store: Store | None, rows: Sequence[RunRow]) -> Iterator[tuple[Store | None, list[RunRow]]]:
    """Yield each database with the runs to read from it, and None with those that `read_records` must read."""
    if store is not None and (own := [row for row in rows if not isinstance(row, FolderRow)]):
        yield store, own
        rows = [row for row in rows if isinstance(row, FolderRow)]
    elif len(rows) == 1 and has_short_log(rows[0].folder) and is_in_its_folder(rows[0]):
        yield None, [*rows]
        return
    with closing(RunFolderReader()) as reader:
        for group in group_by_database(rows):
            index, indexed = reader.find_index(group)
            if indexed:
                yield index, [row for row in group if row.run in indexed]
            if others := [row for row in group if row.run not in indexed]:
                yield None, others


def group_by_database(rows: Iterable[RunRow]) -> list[list[RunRow]]:
    """Group the runs that were written side by side, and still are, because they have the same database."""
    groups: dict[tuple[str, ...], list[RunRow]] = {}
    for row in rows:
        parents = (str(path).rpartition(os.sep)[0] for path in (row.folder, row.summary.get("folder")))
        groups.setdefault((str(row.summary.get("store") or row.folder), *parents), []).append(row)
    return [*groups.values()]


def locate_own_database(row: RunRow) -> str:
    """Return the address of the database that a run wrote to. It may no longer exist."""
    return next(_list_databases(Path(row.folder)), "")


def is_in_its_folder(row: RunRow) -> bool:
    """Return whether the folder that a row names holds that run."""
    return bool(row.folder) and read_run_id(Path(row.folder)) == row.run


def read_records(rows: Iterable[RunRow], vector_round: int | None = 0) -> Iterator[RunRecord]:
    """Read those runs that have a folder, and warn of what is damaged or missing."""
    with closing(RunFolderReader(vector_round)) as reader:
        for row in filter(is_in_its_folder, rows):
            record = reader.read(Path(row.folder))
            if record.problems:
                log.warning("%s: %s", row.folder, record.problems)
            yield record


@contextmanager
def gather_runs(store: Store | None, rows: Sequence[RunRow]) -> Iterator[Store]:
    """Yield one database with all of these runs. It is a temporary one unless another is up to date."""
    with ExitStack() as stack:
        copy = None
        for index, group in open_indexes(store, rows):
            if index is not None and len(group) == len(rows):
                yield index
                return
            if copy is None:
                folder = stack.enter_context(TemporaryDirectory(prefix="fedsim-"))
                copy = stack.enter_context(Store(Path(folder, "copy.db")))
            if index is None:
                for record in read_records(group, None):
                    copy.write(record.list_events())
            else:
                for row in group:
                    copy_run_rows(index, copy, row.run)
        if copy is None:
            raise ScenarioError("no run was selected")
        yield copy


def read_run_record(folder: str | Path, vector_round: int | None = None, *, tags: bool = False) -> RunRecord:
    """Return all results of the run in a folder of any release. Raise ScenarioError if there is no run."""
    with closing(RunFolderReader(vector_round)) as reader:
        return reader.read(Path(folder), tags=tags)


class RunFolderReader:
    """Reads many folders, and keeps their databases open until `close`. `RunRecord` describes `vector_round`."""

    def __init__(self, vector_round: int | None = None) -> None:
        self._vector_round = vector_round
        self._stores: dict[str, Store | None] = {}

    def read(self, folder: Path, *, tags: bool = False) -> RunRecord:
        """Return all results of the run in a folder. Its database is opened only for `tags`, or to fill a gap."""
        try:
            record = read_folder(folder, lambda run: _read_events(self._find(folder, run), run), self._vector_round)
        except OSError as error:
            raise ScenarioError(f"{error.filename}: cannot be read ({error.strerror})") from error
        run = record.started.run
        with suppress(SQLAlchemyError):
            if tags and (store := self._find(folder, run)):
                record.tags = read_tags(store, [run]).get(run, {})
        return record

    def find_index(self, rows: Sequence[RunRow]) -> tuple[Store | None, set[str]]:
        """Return the database that some runs share, and the ids of those that it has up to date or has alone."""
        with suppress(*_DATABASE_ERRORS):
            address = locate_database_from_summary(Path(rows[0].folder), rows[0].summary)
            if address and (store := self.open(address)):
                runs = schema.runs.c
                with store.read_connection() as connection:
                    is_wanted = schema.is_among(connection, runs.run, [row.run for row in rows])
                    query = select(runs.run, runs.summary).where(is_wanted)
                    summaries = dict(connection.execute(query).cursor.fetchall())
                return store, {
                    row.run
                    for row in rows
                    if row.run in summaries
                    and (is_up_to_date(row.folder, row.summary, summaries[row.run]) or not is_in_its_folder(row))
                }
        return None, set()

    def close(self) -> None:
        """Close the databases."""
        for store in filter(None, self._stores.values()):
            store.close()
        self._stores.clear()

    def _find(self, folder: Path, run: str) -> Store | None:
        for store in filter(None, map(self.open, _list_databases(folder))):
            with suppress(SQLAlchemyError):
                if store.runs([run]):
                    return store
        return None

    def open(self, address: str) -> Store | None:
        """Return a database, or None if it cannot be read."""
        if address not in self._stores:
            if len(self._stores) == _MAX_OPEN_DATABASES:
                self.close()
            self._stores[address] = None
            with suppress(*_DATABASE_ERRORS):
                self._stores[address] = Store(address, create=False, busy_s=10.0)
        return self._stores[address]


def _list_databases(folder: Path) -> Iterator[str]:
    with suppress(ScenarioError, AttributeError):
        recorded = locate_database_from_summary(folder, read_summary(folder))
        yield recorded or resolve_run_database_address(folder, read_settings(folder).get("metrics", {}).get("store"))
    yield from (str(parent / "fedsim.db") for parent in folder.absolute().parents[:2])
    # A copy may read what only its original's database has.
    with suppress(ScenarioError):
        if original := read_summary(folder).get("store"):
            yield str(original)


def _read_events(store: Store | None, run: str) -> Iterator[Event]:
    if store is None:
        return
    with suppress(SQLAlchemyError):
        for row in store.runs([run]):
            names = ("run", "name", "strategy", "seed", "num_clients", "rounds", "scenario_hash", "versions")
            yield RunStarted(**{name: getattr(row, name) for name in names}, wall_time=row.started)
            yield from read_rounds(store, row, range(2**53))
            yield from (Notice(**notice) for notice in store.notices(run))
