"""Tell a run that is training from one whose process has died. The status `lost` is derived, and never stored."""

from __future__ import annotations

import time
from collections.abc import Collection

from sqlalchemy import ColumnElement, Connection, case, exists, update

from fedsim.store import schema
from fedsim.store.rights import WRITE, may

LOST = "lost"
LOST_AFTER_S = 300.0
"""Ten heartbeats may be missed."""
LOST_WITHOUT_HEARTBEATS_AFTER_S = 86_400.0
_RUNS = schema.runs.c


def record_heartbeat(connection: Connection, run: str) -> None:
    """Note that a run's process is alive, by this machine's clock."""
    refresh = update(schema.runs).where(_RUNS.run == run, _RUNS.status == "running").values(updated=time.time())
    if connection.execute(refresh).rowcount and may(connection, WRITE, schema.heartbeats):
        insert = schema.get_insert_statement(connection.dialect.name, schema.heartbeats)
        connection.execute(insert.on_conflict_do_nothing(), {"run": run})


def derive_status(tables: Collection[str]) -> ColumnElement[str]:
    """Return the column `status` as it is now, for a database with these tables."""
    now = time.time()
    is_silent = _RUNS.updated < now - LOST_WITHOUT_HEARTBEATS_AFTER_S
    if schema.heartbeats.name in tables:
        has_heartbeats = exists().where(schema.heartbeats.c.run == _RUNS.run).correlate(schema.runs)
        is_silent |= (_RUNS.updated < now - LOST_AFTER_S) & has_heartbeats
    return case(((_RUNS.status == "running") & is_silent, LOST), else_=_RUNS.status).label("status")
