"""Add, remove and list the tags of runs, and delete runs from the results database.

`service_store.py` registers how a service makes these changes.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable
from functools import singledispatch

from sqlalchemy import delete, select

from fedsim.core.errors import ScenarioError
from fedsim.store import schema
from fedsim.store.database import Store
from fedsim.store.deletion_log import log_deletions
from fedsim.store.event_writer import build_upsert, sanitize_text
from fedsim.store.plans import delete_unused_plans
from fedsim.store.rights import DELETE, READ, may

MAX_TAG_LENGTH = 100


def check_tag(tag: str) -> str:
    """Return `tag` if it is one printable word of at most 100 characters. Otherwise raise ScenarioError.

    >>> check_tag("best")
    'best'
    """
    if not tag or len(tag) > MAX_TAG_LENGTH or not tag.isprintable() or any(letter.isspace() for letter in tag):
        raise ScenarioError(f"a tag must be one word of at most {MAX_TAG_LENGTH} characters, got {tag!r}")
    return tag


@singledispatch
def add_tag(store: Store, runs: Iterable[str], tag: str, note: str | None = None) -> None:
    """Label the given runs with a tag, such as `best`, in the results database.

    `note` is a free-text comment on the tag. If it is None, an existing comment is kept.
    """
    rows = [{"run": run, "tag": check_tag(tag), "note": sanitize_text(note or ""), "time": time.time()} for run in runs]
    with store.write_transaction() as connection:
        connection.execute(build_upsert(connection, schema.tags, keep=("note",) if note is None else ()), rows)


@singledispatch
def remove_tag(store: Store, runs: Collection[str], tag: str) -> int:
    """Remove a tag from runs and return how many runs had it."""
    tags = schema.tags.c
    with store.write_transaction() as connection:
        is_selected = schema.is_among(connection, tags.run, runs)
        return connection.execute(delete(schema.tags).where(is_selected, tags.tag == tag)).rowcount


def read_tags(store: Store, among: Collection[str] | None = None) -> dict[str, dict[str, str]]:
    """Return the users' tags and their notes for all tagged runs or those `among` some, as {run id: {tag: note}}.

    The result is empty for an old database that has no table of tags.
    """
    tags_by_run: dict[str, dict[str, str]] = {}
    table = schema.tags
    query = select(table)
    with store.read_connection() as connection:
        if among is not None:
            query = query.where(schema.is_among(connection, table.c.run, among))
        if may(connection, READ, table):
            for row in connection.execute(query.order_by(table.c.time, table.c.tag)).mappings():
                tags_by_run.setdefault(row["run"], {})[row["tag"]] = row["note"]
    return tags_by_run


@singledispatch
def delete_run_rows(store: Store, runs: Collection[str]) -> None:
    """Delete the given runs from the database with their metrics, notices and tags, in one transaction."""
    with store.write_transaction() as connection:
        recorded = schema.runs.c
        query = select(recorded.run, recorded.folder).where(schema.is_among(connection, recorded.run, runs))
        folders = {run: folder for run, folder in connection.execute(query) if folder}
        for table in schema.metadata.tables.values():
            if "run" in table.c and (table not in schema.ADDED_TABLES or may(connection, DELETE, table)):
                connection.execute(delete(table).where(schema.is_among(connection, table.c.run, runs)))
        delete_unused_plans(connection, [*folders.values()])
        log_deletions(connection, folders)
