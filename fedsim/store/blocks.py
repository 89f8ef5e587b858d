"""Outlines of curves that are too long to read whole.

Block k of a curve holds the extremes, the sum and the number of its finite values in the `BLOCK` rounds from
k * `BLOCK`. The writer stores a block when the run has passed it. A reader computes the blocks that are missing, which
are all of them for a run of release 0.6 or earlier.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from itertools import chain
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
from sqlalchemy import Connection, bindparam, delete, select, text

from fedsim.store import schema
from fedsim.store.rights import ALL, DELETE, READ, may

BLOCK = 500

# The limit leaves out infinities, and keeps a block's sum from overflowing, which is an error in PostgreSQL.
_IS_FINITE = "m.value BETWEEN -1e305 AND 1e305"
_STATISTICS = "min(m.value), max(m.value), sum(m.value), count(m.value)"
_STORE = text(f"""
    INSERT INTO fedsim_blocks SELECT m.run, m.metric, :block, {_STATISTICS} FROM metrics m
    WHERE m.run = :run AND m.metric IN :names AND m.round >= :first AND m.round < :end AND {_IS_FINITE}
    GROUP BY m.run, m.metric
""").bindparams(bindparam("names", expanding=True))
_CURVE = "run = :run AND metric = :metric"
_READ = text(f"SELECT block, low, high, total, count FROM fedsim_blocks WHERE {_CURVE} ORDER BY block")
# SQLite would sort all values to group them by `round / BLOCK`. Grouping by each block's first row follows the index.
_COMPUTE = f"""
    WITH RECURSIVE starts(first) AS (
        SELECT min(round) FROM metrics WHERE {_CURVE} AND round >= :first
        UNION ALL
        SELECT (SELECT min(round) FROM metrics WHERE {_CURVE} AND round >= (first / {BLOCK} + 1) * {BLOCK})
        FROM starts WHERE first < :end
    )
    SELECT s.round / {BLOCK}, {{statistics}} FROM metrics s LEFT JOIN metrics m
    ON m.run = :run AND m.metric = :metric AND m.round >= s.round AND m.round < (s.round / {BLOCK} + 1) * {BLOCK}
        AND {{condition}}
    WHERE s.run = :run AND s.metric = :metric AND s.round IN (SELECT first FROM starts WHERE first < :end)
    GROUP BY s.round
"""
_COMPUTE_ALL = text(_COMPUTE.format(statistics=_STATISTICS, condition=_IS_FINITE))
_COMPUTE_EXTREMES = text(_COMPUTE.format(statistics="min(m.value), max(m.value), NULL, count(*)", condition="1 = 1"))


class Blocks(NamedTuple):
    """A curve's blocks in order. One without a finite value has the size 0, and NaN for its statistics."""

    number: npt.NDArray[np.float64]
    low: npt.NDArray[np.float64]
    high: npt.NDArray[np.float64]
    total: npt.NDArray[np.float64]
    size: npt.NDArray[np.float64]


def update_blocks(connection: Connection, written: Collection[tuple[str, str, int]]) -> None:
    """Store the blocks of the (run, metric, round) that were just written, if their runs have passed them."""
    if not may(connection, ALL, schema.blocks):
        return
    runs = schema.runs.c
    stored = schema.blocks.c
    query = select(runs.run, runs.round).where(runs.run.in_({run for run, _, _ in written}), runs.round >= BLOCK - 1)
    passed = {run: (round + 1) // BLOCK for run, round in connection.execute(query)}
    touched: dict[tuple[str, int], set[str]] = {}
    if passed:
        for run, metric, round in written:
            if round // BLOCK < passed.get(run, 0):
                touched.setdefault((run, round // BLOCK), set()).add(metric)
    for (run, block), metrics in touched.items():
        place = {"run": run, "block": block, "first": block * BLOCK, "end": (block + 1) * BLOCK}
        for names in schema.split_parameters([*metrics]):
            outdated = stored.run == run, stored.metric.in_(names), stored.block == block
            connection.execute(delete(schema.blocks).where(*outdated))
            connection.execute(_STORE, place | {"names": names})


def delete_blocks(connection: Connection, run: str, round: int) -> None:
    """Delete the blocks that reach beyond a round."""
    stored = schema.blocks.c
    if may(connection, DELETE, schema.blocks):
        connection.execute(delete(schema.blocks).where(stored.run == run, stored.block >= (round + 1) // BLOCK))


def has_blocks(connection: Connection, run: str) -> bool:
    """Return whether any of a run's blocks are stored."""
    query = select(schema.blocks).where(schema.blocks.c.run == run).limit(1)
    return may(connection, READ, schema.blocks) and bool(connection.execute(query).first())


def read_blocks(connection: Connection, run: str, metric: str, *, with_sums: bool) -> Blocks:
    """Return a curve's blocks. Without sums, missing ones take half the time, and their sizes include NaN values."""
    curve = {"run": run, "metric": metric}
    stored = connection.execute(_READ, curve).cursor.fetchall() if has_blocks(connection, run) else ()
    rows = {row[0]: row for row in stored}
    end = max(rows, default=-1) + 1
    ranges = [(end, 2**53)]
    if len(rows) < end:
        # One query covers all gaps. A curve with many of them has few values.
        first = next(k for k in range(end) if k not in rows)
        ranges.append((first, 1 + next(k for k in reversed(range(end)) if k not in rows)))
    for first, end in ranges:
        place = curve | {"first": first * BLOCK, "end": end * BLOCK}
        computed = connection.execute(_COMPUTE_ALL if with_sums else _COMPUTE_EXTREMES, place)
        rows |= {row[0]: row for row in computed.cursor.fetchall()}
    table = np.array(sorted(rows.values()), np.float64).reshape(-1, 5)
    if not with_sums and np.isinf(table).any():
        return read_blocks(connection, run, metric, with_sums=True)
    return Blocks(*table.T)


def find_extreme_rounds(connection: Connection, run: str, metric: str, blocks: Blocks, bins: int) -> set[int]:
    """Return a curve's first and last rounds, and those of its minimum and maximum in each of `bins` stretches.

    A stretch without a finite value gives its first round, so that the drawn curve has a gap there.
    """
    stretch = np.arange(len(blocks.number)) * bins // len(blocks.number)
    starts = np.unique(stretch, return_index=True)[1]
    wanted = set()
    for values, sign in ((blocks.low, 1), (blocks.high, -1)):
        best = np.lexsort((sign * values, stretch))[starts]
        for number, value in zip(blocks.number[best].tolist(), values[best].tolist(), strict=True):
            wanted.add((int(number) * BLOCK, None if value != value else value))
    mark = "?" if connection.dialect.paramstyle == "qmark" else "%s"
    rounds = f"SELECT round FROM metrics WHERE run = {mark} AND metric = {mark}"

    def fetch(sql: str, parameters: Iterable[object] = ()) -> set[int]:
        rows = connection.exec_driver_sql(sql, (run, metric, *parameters)).cursor.fetchall()
        return {round for (round,) in rows if round is not None}

    found = fetch(f"{rounds} ORDER BY round LIMIT 1") | fetch(f"{rounds} ORDER BY round DESC LIMIT 1")
    first_match = f"{rounds} AND round >= column1 AND (value = column2 OR column2 IS NULL) ORDER BY round LIMIT 1"
    for pairs in schema.split_parameters([*wanted]):
        listed = ", ".join([f"({mark}, CAST({mark} AS DOUBLE PRECISION))"] * len(pairs))
        found |= fetch(f"SELECT ({first_match}) FROM (VALUES {listed}) AS wanted", chain.from_iterable(pairs))
    return found
