"""Which runs a database has deleted. Without this log, their folders would look like runs that it has lost.

Release 0.8 and earlier kept no log. One row of the table therefore holds the time at which the log began, which is 0
if the database has always had it. Release 0.9 wrote the log without that row.
"""

from __future__ import annotations

import math
import time
from collections.abc import Collection

from sqlalchemy import Connection, select

from fedsim.store import schema
from fedsim.store.rights import READ, WRITE, may

_START = "since "
_NOTICE = {"round": 0, "kind": "deleted", "client": -1, "host": "", "attempt": 0, "text": "the run was deleted"}


def begin_log(connection: Connection, start: float) -> None:
    """Record that no deletion after this Unix time is missing."""
    connection.execute(schema.deleted.insert().values(run=f"{_START}{start}"))


def read_log_start(connection: Connection) -> float | None:
    """Return when the log began: infinity if there is none to read, and None if release 0.9 began it."""
    if not may(connection, READ, schema.deleted):
        return math.inf
    row = connection.scalar(select(schema.deleted).where(schema.deleted.c.run.startswith(_START)))
    return None if row is None else float(row.removeprefix(_START))


def log_deletions(connection: Connection, runs: Collection[str]) -> None:
    """Note that these runs were deleted. A role that cannot write to the log leaves a notice of each run instead."""
    table = schema.deleted
    fields: dict[str, object] = {}
    if not may(connection, WRITE, table):
        table = schema.notices
        fields = _NOTICE | {"wall_time": time.time()}
    if runs:
        insert = schema.get_insert_statement(connection.dialect.name, table).on_conflict_do_nothing()
        connection.execute(insert, [{"run": run, **fields} for run in runs])


def read_deletions(connection: Connection, among: Collection[str]) -> set[str]:
    """Return those of these runs that were ever deleted. A resume may have brought them back since."""
    notices = schema.notices.c
    query = select(notices.run).where(notices.kind == _NOTICE["kind"], schema.is_among(connection, notices.run, among))
    deleted = {*connection.scalars(query)}
    if may(connection, READ, schema.deleted):
        logged = schema.deleted.c.run
        deleted.update(connection.scalars(select(logged).where(schema.is_among(connection, logged, among))))
    return deleted
