"""Read a stored run as the events that would store it again."""

from __future__ import annotations

import json
from collections.abc import Collection
from math import nan
from typing import Any, Literal

from sqlalchemy import func, select

from fedsim.metrics.event_json import array_from_bytes, hash_array
from fedsim.metrics.events import Evaluated
from fedsim.store import schema
from fedsim.store.database import RunRow, Store
from fedsim.store.queries import list_names

VectorForm = Literal["none", "hashes", "data"]


def read_rounds(
    store: Store, row: RunRow, rounds: range, form: VectorForm = "data", metrics: Collection[str] = ()
) -> list[Evaluated]:
    """Return an event for each of these rounds that has results. `metrics` selects some, and by default all."""
    results: dict[int, tuple[dict[str, float], dict[str, Any]]] = {}
    values = schema.metrics.c
    blobs = schema.blobs.c
    # With the names, a query reads only these rounds of the index.
    metric_names = [*metrics] or list_names(store, row.run, values.metric)
    vector_names = [] if form == "none" else list_names(store, row.run, blobs.name)
    decode = hash_array if form == "hashes" else array_from_bytes
    with store.read_connection() as connection:
        for names in schema.split_parameters(metric_names):
            wanted = values.run == row.run, values.metric.in_(names), values.round.between(rounds[0], rounds[-1])
            for _, metric, round, value in connection.execute(select(schema.metrics).where(*wanted)).cursor.fetchall():
                results.setdefault(round, ({}, {}))[0][metric] = nan if value is None else value
        for names in schema.split_parameters(vector_names):
            wanted = blobs.run == row.run, blobs.name.in_(names), blobs.round.between(rounds[0], rounds[-1])
            for blob in connection.execute(select(schema.blobs).where(*wanted)):
                vector = decode(blob.dtype, json.loads(blob.shape), blob.data)
                results.setdefault(blob.round, ({}, {}))[1][blob.name] = vector
    return [
        Evaluated(run=row.run, round=round, values=results[round][0], vectors=results[round][1], wall_time=row.updated)
        for round in sorted(results)
    ]


def find_next_round(store: Store, run: str, first: int) -> int | None:
    """Return the earliest round from `first` on that has results. This scans the run's index."""
    with store.read_connection() as connection:
        found = [
            connection.scalar(select(func.min(table.c.round)).where(table.c.run == run, table.c.round >= first))
            for table in (schema.metrics, schema.blobs)
        ]
    return min((int(round) for round in found if round is not None), default=None)
