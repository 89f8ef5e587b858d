"""Add, remove and list the tags of runs, and delete runs from the store."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable

from sqlalchemy import delete, select

from fedsim.core.errors import ScenarioError
from fedsim.store import schema
from fedsim.store.database import Store
from fedsim.store.rows import sanitize_text, upsert

LONGEST = 100


def check_tag(word: str) -> str:
    """Return `word` if it is a valid tag: one printable word that is not too long. Otherwise raise ScenarioError.

    >>> check_tag("best")
    'best'
    """
    if not word or len(word) > LONGEST or not word.isprintable() or any(letter.isspace() for letter in word):
        raise ScenarioError(f"a tag must be one word of at most {LONGEST} characters, got {word!r}")
    return word


def add(store: Store, runs: Iterable[str], word: str, note: str | None = None) -> None:
    """Add a tag to runs. `note` replaces the tag's note; None keeps the existing note."""
    rows = [
        {"run": run, "tag": check_tag(word), "note": sanitize_text(note or ""), "time": time.time()} for run in runs
    ]
    with store.writing() as connection:
        connection.execute(upsert(connection, schema.tags, keep=("note",) if note is None else ()), rows)


def remove(store: Store, runs: Collection[str], word: str) -> int:
    """Remove a tag from runs and return how many runs had it."""
    tags = schema.tags.c
    with store.writing() as connection:
        return connection.execute(delete(schema.tags).where(tags.run.in_(runs), tags.tag == word)).rowcount


def read_tags(store: Store) -> dict[str, dict[str, str]]:
    """Return {run: {tag: note}} for all tagged runs. An old store without the table of tags has none."""
    found: dict[str, dict[str, str]] = {}
    table = schema.tags
    with store.reading() as connection:
        if connection.dialect.has_table(connection, table.name):
            for row in connection.execute(select(table).order_by(table.c.time, table.c.tag)).mappings():
                found.setdefault(row["run"], {})[row["tag"]] = row["note"]
    return found


def delete_run_rows(store: Store, runs: Collection[str]) -> None:
    """Delete all rows of these runs, in one transaction."""
    with store.writing() as connection:
        for table in (schema.metrics, schema.blobs, schema.notices, schema.senders, schema.tags, schema.runs):
            connection.execute(delete(table).where(table.c.run.in_(runs)))
