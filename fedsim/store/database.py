"""Read and write runs, metrics, vectors and notices in SQLite or PostgreSQL.

Each batch of events is one transaction. Writing is idempotent: writing an event twice leaves the same rows. A call may
wait for a disk or a server, so a run writes from a separate thread (see `fedsim.store.sink`).
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy.typing as npt
from sqlalchemy import URL, Connection, Select, func, select
from sqlalchemy.engine import ExceptionContext
from sqlalchemy.event import listen

from fedsim.core.errors import ScenarioError
from fedsim.metrics.database_address import get_sqlite_file, hide_password, parse_store_address
from fedsim.metrics.event_json import array_from_bytes
from fedsim.metrics.events import Event, RunStarted
from fedsim.metrics.passwords import hide_event_passwords
from fedsim.store import schema
from fedsim.store.event_writer import write_events
from fedsim.store.liveness import derive_status
from fedsim.store.plan_writer import record_studies
from fedsim.store.rights import ALL, READ, Rights, read_rights
from fedsim.store.run_ownership import record_run_ownership
from fedsim.store.sqlalchemy_engines import create_store_engine
from fedsim.store.upgrade import add_missing_tables

LOCK_TIMEOUT_S = 1.0
"""Seconds that a writer waits for the lock of another writer."""


@dataclass(frozen=True)
class RunRow:
    """A run's settings, status and summary from the database.

    `round` is the last completed round; times are Unix time.
    """

    run: str
    name: str
    strategy: str
    seed: int
    num_clients: int
    rounds: int
    status: str
    round: int
    started: float
    updated: float
    ended: float | None
    folder: str
    scenario: str
    scenario_hash: str
    schedule_hash: str
    versions: dict[str, str]
    summary: dict[str, Any]


class Store:
    """A connection to the store, the database of runs and their metrics. Use as a context manager, or call `close`."""

    def __init__(self, address: str | Path | URL, *, create: bool = True, busy_s: float = LOCK_TIMEOUT_S) -> None:
        """Open a results database.

        Parameters
        ----------
        address : a file, `sqlite:///FILE` or `postgresql://...`.
        create : create the file, its folders and the tables if they are missing. If False, the store is opened
            read-only, which also works on a read-only file system.
        busy_s : seconds to wait for an SQLite lock.

        Raises
        ------
        ScenarioError : the address is invalid, or `create` is False and the file does not exist.
        StoreError : the database has a newer schema or does not belong to fedsim.
        sqlalchemy.exc.DBAPIError : the database is unreachable or locked, or the file is not a database.
        """
        self.url = address if isinstance(address, URL) else parse_store_address(address)
        self._create = create
        self._file = get_sqlite_file(self.url)
        if create and self._file is not None:
            self._file.parent.mkdir(parents=True, exist_ok=True)  # the engine's settings depend on this folder
        self._engine = create_store_engine(self.url, busy_s, create)
        self._writer = self._engine.execution_options(fedsim_writes=True)
        self.rights = Rights()
        if self._file is None:
            listen(self._engine, "handle_error", self._add_remedy)
        self.open()

    @property
    def tables(self) -> frozenset[str]:
        """The names of the tables that exist and may be read."""
        return frozenset(name for name, table in schema.metadata.tables.items() if self.rights.allow(READ, table))

    def open(self) -> Store:
        """Connect to the results database, and create or check its tables.

        This method may be called again after `close`. The SQL queries that were already compiled are then reused.
        """
        if self._file is not None:
            if self._create:
                self._file.parent.mkdir(parents=True, exist_ok=True)
            elif not self._file.is_file():
                raise ScenarioError(
                    f"{self._file}: there is no store (results database) at this path; `fedsim run` creates one"
                )
        try:
            if self._create:
                with self.write_transaction() as connection:
                    self.rights = read_rights(connection)
                    self.rights = add_missing_tables(connection, self.rights)
            else:
                self._check_tables()
        except BaseException:
            self.close()
            raise
        for engine in (self._engine, self._writer):
            engine.update_execution_options(fedsim_rights=self.rights)
        return self

    def __enter__(self) -> Store:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close all connections to the database."""
        self._engine.dispose()

    def __str__(self) -> str:
        return hide_password(self.url)

    def write(self, events: Sequence[Event], sender: str | None = None) -> None:
        """Write the events of one or more runs to the database, in order and in one transaction.

        For events that `fedsim serve` received over HTTP, `sender` is the hash of the access token that came with them.
        Raise RunOwnershipError if one of the runs was started with another token. A local process passes `sender=None`,
        and may write to any run.
        """
        with self.write_transaction() as connection:
            if sender is None:
                record_studies(connection, (event.folder for event in events if isinstance(event, RunStarted)))
            else:
                record_run_ownership(connection, {event.run for event in events}, sender)
            write_events(connection, map(hide_event_passwords, events))

    def select_runs(self, *names: str) -> Select[Any]:
        """Return a query for some or all columns of the runs, in which a run that has died has the status `lost`."""
        columns = schema.runs.c
        return select(
            *(derive_status(self.tables) if name == "status" else columns[name] for name in names or columns.keys())
        )

    def fetch(self, rows: Sequence[RunRow], metrics: Sequence[str] | None = None, *, vectors: bool = False) -> None:
        """Announce which results will be read. A `ServiceStore` downloads them, and a database has them already."""

    def runs(self, among: Sequence[str] | None = None) -> list[RunRow]:
        """Return all runs in the database, or those whose ids are in `among`, newest first."""
        table = schema.runs
        query = self.select_runs()
        with self._engine.connect() as connection:
            if among is not None:
                query = query.where(schema.is_among(connection, table.c.run, among))
            rows = connection.execute(query.order_by(table.c.started.desc(), table.c.run)).mappings().all()
        return [
            RunRow(
                **{
                    **row,
                    "seed": int(row["seed"]),
                    "versions": json.loads(row["versions"]),
                    "summary": json.loads(row["summary"]),
                }
            )
            for row in rows
        ]

    @contextmanager
    def read_connection(self) -> Iterator[Connection]:
        """Yield a connection for read queries on the results database. Writes through it are not committed."""
        with self._engine.connect() as connection:
            yield connection

    def values(
        self, runs: Sequence[str] | None = None, metrics: Sequence[str] | None = None, since: int = 0
    ) -> list[tuple[str, int, str, float]]:
        """Read metric values from the database as (run, round, metric, value) rows, from round `since` on.

        The rows are ordered by run, metric and round.
        """
        table = schema.metrics
        query = select(table.c.run, table.c.round, table.c.metric, table.c.value)
        if since > 0:
            query = query.where(table.c.round >= since)
        with self._engine.connect() as connection:
            if runs is not None:
                query = query.where(schema.is_among(connection, table.c.run, runs))
            if metrics is not None:
                query = query.where(schema.is_among(connection, table.c.metric, metrics))
            rows = connection.execute(query.order_by(table.c.run, table.c.metric, table.c.round)).cursor.fetchall()
        nan = float("nan")
        return [(*row[:3], nan) if row[3] is None else row for row in rows]

    def count_stored_rounds(self, run: str, last: int) -> dict[str, int]:
        """Return, for each metric of a run, how many of the rounds 1 to `last` have a value."""
        table = schema.metrics.c
        query = select(table.metric, func.count()).where(table.run == run, table.round.between(1, last))
        with self._engine.connect() as connection:
            return {row[0]: row[1] for row in connection.execute(query.group_by(table.metric))}

    def vectors(self, run: str, name: str, first: int = 0, last: int | None = None) -> dict[int, npt.NDArray[Any]]:
        """Read one kind of per-round array of a run, such as the participants' ids, and return {round: array}.

        `name` selects the array. The rounds `first` to `last` are included.
        """
        table = schema.blobs
        query = select(table.c.round, table.c.dtype, table.c.shape, table.c.data)
        query = query.where(table.c.run == run, table.c.name == name, table.c.round >= first).order_by(table.c.round)
        if last is not None:
            query = query.where(table.c.round <= last)
        with self._engine.connect() as connection:
            rows = connection.execute(query).all()
        return {round: array_from_bytes(dtype, json.loads(shape), data) for round, dtype, shape, data in rows}

    def notices(self, run: str) -> list[dict[str, Any]]:
        """Return a run's notices, which are reports of unexpected events such as crashes and retries, in order.

        A notice's `client` and `host` fields are None unless it is about a particular client or worker process.
        """
        table = schema.notices
        order = (table.c.round, table.c.wall_time, table.c.kind, table.c.client, table.c.host, table.c.attempt)
        with self._engine.connect() as connection:
            rows = connection.execute(select(table).where(table.c.run == run).order_by(*order)).mappings().all()
        return [
            {**row, "client": None if row["client"] < 0 else row["client"], "host": row["host"] or None} for row in rows
        ]

    @contextmanager
    def write_transaction(self) -> Iterator[Connection]:
        """Yield a connection for writing to the results database in one transaction.

        With SQLite, the transaction holds the write lock from its start.
        """
        with self._writer.begin() as connection:
            yield connection

    def _check_tables(self) -> None:
        with self._engine.connect() as connection:
            self.rights = read_rights(connection)
            if schema.version.name not in self.rights.granted:
                raise schema.StoreError(
                    f"{self}: this is not a fedsim results database, because it lacks fedsim's tables"
                )
            schema.check_schema_version(connection)

    def _add_remedy(self, context: ExceptionContext) -> None:
        """Add the statement that gives a missing right to PostgreSQL's error, which every message repeats."""
        from psycopg import errors

        error = context.original_exception
        if isinstance(error, errors.InsufficientPrivilege) and self.rights.granted:
            statement = self.rights.suggest_grant(ALL if self._create else READ)
        elif isinstance(error, errors.InsufficientPrivilege | errors.UndefinedTable):
            statement = self.rights.suggest_creation()
        else:
            return
        if statement:
            error.args = (f"{error.diag.message_primary}; ask the database's owner to run: {statement}",)
