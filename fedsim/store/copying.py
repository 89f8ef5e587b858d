"""Find a finished run by its scenario hash, and copy its rows into another database."""

from __future__ import annotations

from sqlalchemy import select

from fedsim.store import schema
from fedsim.store.database import Store


def find_folders_by_scenario_hash(store: Store) -> dict[str, list[str]]:
    """Return the folders of the runs that finished or diverged by scenario hash, newest first."""
    runs = schema.runs.c
    has_ended = runs.status.in_(("completed", "stopped", "diverged"))
    query = select(runs.scenario_hash, runs.folder).where(has_ended, runs.folder != "")
    folders: dict[str, list[str]] = {}
    with store.read_connection() as connection:
        for hash, folder in connection.execute(query.order_by(runs.started.desc())):
            folders.setdefault(hash, []).append(folder)
    return folders


def copy_run_rows(source: Store, target: Store, run: str) -> None:
    """Copy a run with its metrics in one transaction."""
    with source.read_connection() as connection:
        rows = {
            table: connection.execute(select(table).where(table.c.run == run)).mappings().all()
            for table in (schema.runs, schema.metrics, schema.blobs, schema.notices)
        }
    with target.write_transaction() as connection:
        for table, found in rows.items():
            if found:
                connection.execute(table.insert(), [dict(row) for row in found])
