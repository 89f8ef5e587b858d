"""Read a run's participation from the store: a downsampled clients x rounds matrix, and per-client counts."""

from __future__ import annotations

from dataclasses import dataclass
from hashlib import sha256
from typing import Any

import numpy as np
import numpy.typing as npt
from sqlalchemy import func, select

from fedsim.analysis.frames import find_complete_store, open_for_reading, read_rounds_csv
from fedsim.analysis.outcome import RunResult
from fedsim.core import ScenarioError
from fedsim.store import schema
from fedsim.store.database import Store

VECTOR = "participants"
MOST_BYTES = 32_000_000
MOST_ROUNDS = 10_000
"""Limits for one query. Beyond them only every k-th round is read, and the result reports k as `every`."""


@dataclass(frozen=True)
class AttendanceRecord:
    """Which clients took part in which rounds, as a sparse list of (round, client) pairs.

    Attributes
    ----------
    rounds : (T,) the rounds that were read.
    stride : the distance between these rounds.
    places, clients : for each participation, its index into `rounds` and the client id.
    """

    rounds: npt.NDArray[np.int64]
    stride: int
    places: npt.NDArray[np.int64]
    clients: npt.NDArray[np.int64]


def read_participants(store: Store, run: str, num_clients: int, first: int, last: int) -> AttendanceRecord:
    """Read from the store which clients took part in the rounds `first` to `last` of a run."""
    about = schema.blobs.c
    within = (about.run == run) & (about.name == VECTOR) & (about.round >= first) & (about.round <= last)
    sizes = select(func.count(), func.coalesce(func.sum(func.length(about.data)), 0), func.min(about.round))
    query = select(about.round, about.dtype, about.data).where(within)
    with store.reading() as connection:
        count, size, begin = connection.execute(sizes.where(within)).one()
        stride = max(1, -(-int(size) // MOST_BYTES), -(-int(count) // MOST_ROUNDS))
        if stride > 1:
            query = query.where((about.round - begin) % stride == 0)
        rows = connection.execute(query.order_by(about.round)).cursor.fetchall()
    found = [np.frombuffer(data, dtype).astype(np.int64) for _, dtype, data in rows]
    rounds = np.array([row[0] for row in rows], np.int64)
    places = np.repeat(np.arange(len(rows)), [len(ids) for ids in found])
    clients = np.concatenate([np.zeros(0, np.int64), *found])
    there = (clients >= 0) & (clients < num_clients)
    return AttendanceRecord(rounds, stride, places[there], clients[there])


def compute_block_rates(
    store: Store, run: str, num_clients: int, *, first: int, last: int, rows: int, columns: int
) -> dict[str, Any]:
    """Return the participation rate in blocks of clients (rows) by rounds (columns).

    `clients` and `rounds` in the result are the block edges, so they have one more entry than there are blocks.
    """
    found = read_participants(store, run, num_clients, first, last)
    count = len(found.rounds)
    if count == 0 or num_clients == 0:
        return {"rounds": [], "clients": [], "share": [], "every": 1}
    high, wide = min(rows, num_clients), min(columns, count)
    client_edges = np.array([num_clients * k // high for k in range(high + 1)], np.int64)
    round_edges = np.array([count * k // wide for k in range(wide + 1)], np.int64)
    row = np.searchsorted(client_edges, found.clients, side="right") - 1
    column = np.searchsorted(round_edges, found.places, side="right") - 1
    hits = np.bincount(row * wide + column, minlength=high * wide).reshape(high, wide)
    cells = np.diff(client_edges)[:, None].astype(np.float64) * np.diff(round_edges)[None, :]
    ends = np.append(found.rounds, found.rounds[-1] + found.stride)
    return {
        "rounds": ends[round_edges].tolist(),
        "clients": client_edges.tolist(),
        "share": np.round(hits / cells, 4).tolist(),
        "every": found.stride,
    }


def clients(store: Store, run: str, num_clients: int, offset: int, limit: int) -> dict[str, Any]:
    """Return the participation count, last round and failure count of `limit` clients, starting at id `offset`."""
    found = read_participants(store, run, num_clients, 1, 2**53)
    chosen = range(offset, min(num_clients, offset + limit))
    mine = (found.clients >= offset) & (found.clients < offset + len(chosen))
    which, when = found.clients[mine] - offset, found.rounds[found.places[mine]]
    taken = np.bincount(which, minlength=len(chosen))
    latest = np.zeros(len(chosen), np.int64)
    np.maximum.at(latest, which, when)
    about = schema.notices.c
    failures = select(about.client, func.count()).where(about.run == run, about.client >= 0).group_by(about.client)
    with store.reading() as connection:
        failed = {int(row[0]): int(row[1]) for row in connection.execute(failures)}
    rounds = len(found.rounds)
    rows = [
        {
            "client": client,
            "rounds": int(taken[k]),
            "rate": round(int(taken[k]) / rounds, 6) if rounds else 0.0,
            "last": int(latest[k]) or None,
            "failures": failed.get(client, 0),
        }
        for k, client in enumerate(chosen)
    ]
    return {"total": num_clients, "rounds": rounds, "every": found.stride, "clients": rows}


def participants_differ(ours: RunResult, theirs: RunResult, *, all_replied: bool) -> bool:
    """Return whether two runs had different participants in the rounds that both completed.

    Pass `all_replied=True` if every invited client replied. Equal schedule hashes then prove equal participants.
    """
    one, other = ours.summary, theirs.summary
    last = min(one.get("rounds", 0), other.get("rounds", 0))
    if not last:
        return False
    if one["rounds"] == other["rounds"]:
        if one["schedule_hash"] != other["schedule_hash"]:
            return True
        if all_replied:
            return False
    sizes = [read_rounds_csv(run.folder)["cohort_size"][:last].tolist() for run in (ours, theirs)]
    hashes = [_hash_participants(run, last) for run in (ours, theirs)]
    return sizes[0] != sizes[1] or ("" not in hashes and hashes[0] != hashes[1])


def _hash_participants(run: RunResult, last: int) -> str:
    """Return a hash of the participants of rounds 1..last, or an empty string if the store is unavailable."""
    about, found = schema.blobs.c, sha256()
    query = select(about.round, about.data).where(
        about.run == run.summary["run"], about.name == VECTOR, about.round <= last
    )
    place = find_complete_store(run.folder, run.summary)
    if place is None:
        return ""
    try:
        with open_for_reading(place) as store, store.reading() as connection:
            rows = connection.execute(query.order_by(about.round)).cursor.fetchall()
    except ScenarioError:
        return ""
    for round, data in rows:
        found.update(b"%d " % round + data)
    return found.hexdigest() if rows else ""
