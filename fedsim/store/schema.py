"""The tables of the results database (the store) and their schema version.

The primary keys make writes idempotent. A metric's key is (run, metric, round), in this order because metrics are read
as series. A later schema version must migrate older stores; fedsim rejects a store with a newer version.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator, Sequence
from typing import Any

from sqlalchemy import (
    ARRAY,
    BigInteger,
    Column,
    ColumnElement,
    Connection,
    Float,
    Integer,
    LargeBinary,
    MetaData,
    String,
    Table,
    Text,
    any_,
    func,
    literal,
    select,
)

VERSION = 1
MAX_LISTED_VALUES = 450

metadata = MetaData()

version = Table("fedsim_schema", metadata, Column("version", Integer, primary_key=True))

runs = Table(
    "runs",
    metadata,
    Column("run", String(64), primary_key=True),
    Column("name", Text, nullable=False),
    Column("strategy", Text, nullable=False),
    Column("seed", String(40), nullable=False),  # text: a seed may have more than 64 bits
    Column("num_clients", BigInteger, nullable=False),
    Column("rounds", BigInteger, nullable=False),
    Column("scenario", Text, nullable=False),
    Column("scenario_hash", Text, nullable=False),
    Column("schedule_hash", Text, nullable=False),
    Column("versions", Text, nullable=False),  # JSON
    Column("folder", Text, nullable=False),
    Column("status", String(20), nullable=False),  # "running", or the final status
    Column("round", BigInteger, nullable=False),  # the last completed round
    Column("started", Float(53), nullable=False),  # Unix seconds
    Column("updated", Float(53), nullable=False),
    Column("ended", Float(53)),
    Column("summary", Text, nullable=False),  # JSON
)

metrics = Table(
    "metrics",
    metadata,
    Column("run", String(64), primary_key=True),
    Column("metric", Text, primary_key=True),
    Column("round", BigInteger, primary_key=True, autoincrement=False),
    Column("value", Float(53)),  # NULL means NaN, which SQLite cannot store
    sqlite_with_rowid=False,
)

blobs = Table(
    "blobs",
    metadata,
    Column("run", String(64), primary_key=True),
    Column("name", Text, primary_key=True),
    Column("round", BigInteger, primary_key=True, autoincrement=False),
    Column("dtype", String(20), nullable=False),
    Column("shape", Text, nullable=False),  # JSON
    Column("data", LargeBinary, nullable=False),
)

notices = Table(
    "notices",
    metadata,
    Column("run", String(64), primary_key=True),
    Column("round", BigInteger, primary_key=True, autoincrement=False),
    Column("kind", String(64), primary_key=True),
    Column("client", BigInteger, primary_key=True, autoincrement=False),  # -1: no client
    Column("host", String(200), primary_key=True),  # '': no host
    Column("attempt", BigInteger, primary_key=True, autoincrement=False),
    Column("text", Text, nullable=False),
    Column("wall_time", Float(53), nullable=False),
)


senders = Table(
    "fedsim_senders",
    metadata,
    Column("run", String(64), primary_key=True),
    Column("sender", String(16), nullable=False),  # a hash of the token or its name; local runs have no row
)
"""The token that started each run on a service."""

tags = Table(
    "fedsim_tags",
    metadata,
    Column("run", String(64), primary_key=True),
    Column("tag", String(100), primary_key=True),
    Column("note", Text, nullable=False),  # '': none
    Column("time", Float(53), nullable=False),  # Unix seconds
)
"""The tags of runs."""

blocks = Table(
    "fedsim_blocks",
    metadata,
    Column("run", String(64), primary_key=True),
    Column("metric", Text, primary_key=True),
    Column("block", BigInteger, primary_key=True, autoincrement=False),
    Column("low", Float(53), nullable=False),
    Column("high", Float(53), nullable=False),
    Column("total", Float(53), nullable=False),
    Column("count", Integer, nullable=False),
    sqlite_with_rowid=False,
)
"""Statistics of `metrics`; see `fedsim.store.blocks`."""

heartbeats = Table("fedsim_heartbeats", metadata, Column("run", String(64), primary_key=True))
"""The runs that send heartbeats; see `fedsim.store.liveness`."""

deleted = Table("fedsim_deleted", metadata, Column("run", String(64), primary_key=True))
"""See `fedsim.store.deletion_log`."""

receipts = Table(
    "fedsim_receipts",
    metadata,
    Column("run", String(64), primary_key=True),
    Column("batches", BigInteger, nullable=False),
)

plans = Table(
    "fedsim_plans",
    metadata,
    Column("study", String(64), primary_key=True),  # the SHA-256 of the folder's path
    Column("sender", String(16), primary_key=True),
    Column("hash", String(16), nullable=False),
    Column("text", Text, nullable=False),  # JSON
)

ADDED_TABLES = (senders, tags, blocks, heartbeats, deleted, receipts, plans)
"""An older database may lack these, or a role its rights on them; see `fedsim.store.rights`."""


class StoreError(Exception):
    """A database cannot hold fedsim's results, because it has a newer schema or belongs to another program."""


def check_schema_version(connection: Connection) -> None:
    """Raise StoreError if the database's schema version differs from the one that this fedsim supports."""
    number = connection.execute(version.select()).scalar()
    if number != VERSION:
        raise StoreError(
            f"this database has schema version {number}, but this fedsim reads version {VERSION}; update fedsim"
        )


def split_parameters(values: Sequence[Any], size: int = MAX_LISTED_VALUES) -> Iterator[Sequence[Any]]:
    """Split values, or pairs of them, into parts that fit into one statement in every version of SQLite."""
    return (values[start : start + size] for start in range(0, len(values), size))


def is_among(connection: Connection, column: Column[str], values: Collection[str]) -> ColumnElement[bool]:
    """Return `column IN values`. Many values are passed as one parameter, because databases limit their number."""
    if len(values) <= MAX_LISTED_VALUES:
        return column.in_(values)
    if connection.dialect.name == "postgresql":
        return column == any_(literal([*values], ARRAY(Text)))
    return column.in_(select(func.json_each(json.dumps([*values])).table_valued("value")))


def get_insert_statement(dialect: str, table: Table) -> Any:
    """Return the PostgreSQL or SQLite INSERT statement for a table. Unlike the generic one, it supports ON CONFLICT."""
    if dialect == "postgresql":  # imported here because each dialect is slow to import
        from sqlalchemy.dialects import postgresql

        return postgresql.insert(table)
    from sqlalchemy.dialects import sqlite

    return sqlite.insert(table)
