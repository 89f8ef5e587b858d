"""Write a run's events to the database tables. Writing the same event twice leaves the same rows."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from itertools import chain
from typing import Any

from sqlalchemy import Connection, Table, bindparam, case, delete, update

from fedsim.metrics.event_json import array_to_bytes, to_json_types
from fedsim.metrics.events import Evaluated, Event, Notice, RolledBack, RoundDone, RunEnded, RunStarted
from fedsim.store import schema
from fedsim.store.blocks import delete_blocks, update_blocks

Row = tuple[Any, ...]
"""The values of a row, in the order of the columns."""
MAX_SQL_PARAMETERS = 999
"""The most parameters per statement that every version of SQLite accepts."""


@dataclass
class _PendingDatabaseRows:
    """Collects the metric values, arrays and notices of a batch of events, to write them to the database together.

    Rows are held by primary key, so a later row replaces an earlier row with the same key.
    """

    metrics: dict[tuple[str, str, int], Row] = field(default_factory=dict)
    blobs: dict[tuple[str, str, int], Row] = field(default_factory=dict)
    notices: dict[tuple[object, ...], Row] = field(default_factory=dict)
    progress: dict[str, tuple[int, float]] = field(default_factory=dict)

    def write(self, connection: Connection) -> None:
        written = [*self.metrics]
        for table, rows in (
            (schema.metrics, self.metrics),
            (schema.blobs, self.blobs),
            (schema.notices, self.notices),
        ):
            _upsert_rows(connection, table, list(rows.values()))
            rows.clear()
        if self.progress:
            connection.execute(
                _build_last_round_update_sql(),
                [{"of": run, "reached": round, "time": time} for run, (round, time) in self.progress.items()],
            )
            self.progress.clear()
            update_blocks(connection, written)


def write_events(connection: Connection, events: Iterable[Event]) -> None:
    """Write the events of one or more runs to the database tables in order, inside the caller's transaction."""
    batch = _PendingDatabaseRows()
    for event in events:
        match event:
            case RoundDone() | Evaluated():
                _add_metric_rows(batch, event)
            case Notice():
                row = _build_row_for_notice_event(event)
                batch.notices[row[:6]] = row  # the key is every column except text and time
            case RunStarted():
                batch.write(connection)  # earlier events must be written first
                _write_run_started_event(connection, event)
            case RolledBack():
                batch.write(connection)
                _delete_rolled_back_rounds(connection, event)
            case RunEnded():
                batch.write(connection)
                _write_run_ended_event(connection, event)
    batch.write(connection)


def build_upsert(connection: Connection, table: Table, keep: tuple[str, ...] = ()) -> Any:
    """Return an INSERT that overwrites an existing row with the same primary key, except for the `keep` columns."""
    return _build_upsert_for_sql_dialect(connection.dialect.name, table, keep)


# Cached, because building and compiling a statement takes longer than writing a round.
@cache
def _build_upsert_for_sql_dialect(dialect: str, table: Table, keep: tuple[str, ...]) -> Any:
    statement = schema.get_insert_statement(dialect, table)
    changed = {c.name: statement.excluded[c.name] for c in table.columns if not c.primary_key and c.name not in keep}
    return statement.on_conflict_do_update(index_elements=list(table.primary_key.columns), set_=changed)


def _upsert_rows(connection: Connection, table: Table, rows: Sequence[Row]) -> None:
    """Insert rows into a database table, many per SQL statement, and overwrite rows with the same primary key.

    The given rows must have distinct primary keys.
    """
    # This avoids `executemany`, which is slow during training: sqlite3 would wait for Python's GIL after every row, and
    # keep the database locked meanwhile. The SQL is written by hand, because SQLAlchemy would recompile it every time.
    names = table.columns.keys()
    key = table.primary_key.columns.keys()
    marks = ", ".join(["?" if connection.dialect.paramstyle == "qmark" else "%s"] * len(names))
    changed = ", ".join(f"{name} = excluded.{name}" for name in names if name not in key)
    rows_per_statement = MAX_SQL_PARAMETERS // len(names)
    for first in range(0, len(rows), rows_per_statement):
        chunk = rows[first : first + rows_per_statement]
        connection.exec_driver_sql(
            f"INSERT INTO {table.name} ({', '.join(names)}) VALUES {', '.join([f'({marks})'] * len(chunk))} "
            f"ON CONFLICT ({', '.join(key)}) DO UPDATE SET {changed}",
            tuple(chain.from_iterable(chunk)),
        )


@cache
def _build_last_round_update_sql() -> Any:
    done = schema.runs.c.round
    statement = update(schema.runs).where(schema.runs.c.run == bindparam("of"))
    # A repeated event must not lower the progress.
    reached = case((done < bindparam("reached"), bindparam("reached")), else_=done)
    # Nor may a sender whose clock is late undo a heartbeat.
    updated = schema.runs.c.updated
    return statement.values(
        round=reached, updated=case((updated < bindparam("time"), bindparam("time")), else_=updated)
    )


def sanitize_text(value: object, limit: int | None = None) -> str:
    """Return text that every database accepts: no NUL, no lone surrogate, at most `limit` characters."""
    return str(value).encode("utf-8", "replace").decode().replace("\0", "\ufffd")[:limit]


def _dump_json(value: Mapping[str, Any]) -> str:
    return sanitize_text(json.dumps(to_json_types(value), allow_nan=False))


def _add_metric_rows(batch: _PendingDatabaseRows, event: RoundDone | Evaluated) -> None:
    run = event.run
    round = event.round
    for name, value in event.values.items():
        number = float(value)
        batch.metrics[run, name, round] = run, name, round, None if number != number else number
    for name, vector in event.vectors.items():
        dtype, shape, data = array_to_bytes(vector)
        batch.blobs[run, name, round] = run, name, round, dtype, json.dumps(shape), data
    reached, time = batch.progress.get(run, (0, 0.0))
    done = round if isinstance(event, RoundDone) else 0
    batch.progress[run] = (max(reached, done), max(time, event.wall_time))


def _build_row_for_notice_event(event: Notice) -> Row:
    kind = sanitize_text(event.kind, 64)
    client = -1 if event.client is None else event.client
    host = sanitize_text(event.host or "", 200)
    return event.run, event.round, kind, client, host, event.attempt, sanitize_text(event.text), event.wall_time


def _write_run_started_event(connection: Connection, event: RunStarted) -> None:
    # A resumed run keeps its start time and its progress.
    connection.execute(
        build_upsert(connection, schema.runs, keep=("started", "round")),
        {
            "run": event.run,
            "name": sanitize_text(event.name),
            "strategy": sanitize_text(event.strategy),
            "seed": str(event.seed),
            "num_clients": event.num_clients,
            "rounds": event.rounds,
            "scenario": sanitize_text(event.scenario),
            "scenario_hash": sanitize_text(event.scenario_hash),
            "schedule_hash": sanitize_text(event.schedule_hash),
            "versions": _dump_json(event.versions),
            "folder": sanitize_text(event.folder),
            "status": "running",
            "round": 0,
            "started": event.wall_time,
            "updated": event.wall_time,
            "ended": None,
            "summary": "{}",
        },
    )


def _delete_rolled_back_rounds(connection: Connection, event: RolledBack) -> None:
    for table in (schema.metrics, schema.blobs):
        connection.execute(delete(table).where(table.c.run == event.run, table.c.round > event.round))
    delete_blocks(connection, event.run, event.round)
    columns = schema.notices.c
    undone = (columns.run == event.run) & (columns.round > event.round) & (columns.client >= 0)
    connection.execute(delete(schema.notices).where(undone))
    runs = schema.runs
    reached = case((runs.c.round > event.round, event.round), else_=runs.c.round)
    connection.execute(update(runs).where(runs.c.run == event.run).values(round=reached, updated=event.wall_time))


def _write_run_ended_event(connection: Connection, event: RunEnded) -> None:
    connection.execute(
        update(schema.runs)
        .where(schema.runs.c.run == event.run)
        .values(
            status=sanitize_text(event.status, 20),
            summary=_dump_json(event.summary),
            updated=event.wall_time,
            ended=event.wall_time,
        )
    )
