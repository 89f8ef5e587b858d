"""Read from the results database which clients took part in each round of a run, and summarize that for plots."""

from __future__ import annotations

from dataclasses import dataclass
from hashlib import sha256
from typing import Any

import numpy as np
import numpy.typing as npt
from sqlalchemy import BigInteger, Select, cast, func, select

from fedsim.analysis.frames import read_rounds_csv
from fedsim.analysis.run_result import RunResult
from fedsim.store import schema
from fedsim.store.database import Store
from fedsim.store.run_folders import describe_run, read_records

PARTICIPANTS_VECTOR = "participants"
MAX_QUERY_BYTES = 32_000_000
MAX_QUERY_ROUNDS = 10_000
"""Limits for one query. A longer run is subsampled: only every k-th round is read."""


@dataclass(frozen=True)
class ParticipationRecord:
    """Which clients took part in which rounds, as a sparse list of (round, client) pairs.

    Attributes
    ----------
    rounds : (T,) the rounds that were read.
    stride : the distance between these rounds.
    round_indices, clients : for each participation, its index into `rounds` and the client id.
    """

    rounds: npt.NDArray[np.int64]
    stride: int
    round_indices: npt.NDArray[np.int64]
    clients: npt.NDArray[np.int64]


def read_participants(store: Store, run: str, num_clients: int, first: int, last: int) -> ParticipationRecord:
    """Read from the results database which clients took part in the rounds `first` to `last` of a run."""
    blobs = schema.blobs.c
    of_run = (blobs.run == run) & (blobs.name == PARTICIPANTS_VECTOR)
    within = of_run & blobs.round.between(first, last)
    sizes = select(func.count(), func.coalesce(func.sum(func.length(blobs.data)), 0)).where(of_run)
    query = select(blobs.round, blobs.dtype, blobs.data).where(of_run)
    with store.read_connection() as connection:
        begin = connection.execute(select(func.min(blobs.round)).where(within)).scalar() or 0
        end = connection.execute(select(func.max(blobs.round)).where(within)).scalar() or 0
        # If a long run has every round of a sample, that sample stands for it, which saves two scans.
        stride = -(-(end + 1 - begin) // MAX_QUERY_ROUNDS)
        sampled = blobs.round.in_(_select_range(begin, end, stride))
        count, size = connection.execute(sizes.where(sampled)).one() if stride > 1 else (0, 0)
        if count == len(range(begin, end + 1, stride)):
            stride = max(stride, -(-int(size) * stride // MAX_QUERY_BYTES))
            query = query.where(blobs.round.in_(_select_range(begin, end, stride)))
        else:
            count, size = connection.execute(sizes.where(within)).one()
            stride = max(1, -(-int(size) // MAX_QUERY_BYTES), -(-int(count) // MAX_QUERY_ROUNDS))
            query = query.where(within, (blobs.round - begin) % stride == 0)
        rows = connection.execute(query.order_by(blobs.round)).cursor.fetchall()
    cohorts = [np.frombuffer(data, dtype).astype(np.int64) for _, dtype, data in rows]
    rounds = np.array([row[0] for row in rows], np.int64)
    round_indices = np.repeat(np.arange(len(rows)), [len(ids) for ids in cohorts])
    clients = np.concatenate([np.zeros(0, np.int64), *cohorts])
    is_valid = (clients >= 0) & (clients < num_clients)
    return ParticipationRecord(rounds, stride, round_indices[is_valid], clients[is_valid])


def _select_range(first: int, last: int, step: int) -> Select[Any]:
    rounds = select(cast(first, BigInteger).label("round")).cte(recursive=True)
    return select(rounds.union_all(select(rounds.c.round + step).where(rounds.c.round + step <= last)))


def compute_participation_grid(
    store: Store, run: str, num_clients: int, *, first: int, last: int, rows: int, columns: int
) -> dict[str, Any]:
    """Return the data for a heat map of a run's client participation, with clients as rows and rounds as columns.

    Each cell covers a range of clients and a range of rounds. The result is a dict with these keys:

    - `share`: the participation rate in each cell.
    - `clients`: the client ids at the boundaries of the rows, including both outer boundaries.
    - `rounds`: the round numbers at the boundaries of the columns, including both outer boundaries.
    - `every`: 1 if all rounds were read from the database, or k if only every k-th round was read.
    """
    record = read_participants(store, run, num_clients, first, last)
    count = len(record.rounds)
    if count == 0 or num_clients == 0:
        return {"rounds": [], "clients": [], "share": [], "every": 1}
    num_rows = min(rows, num_clients)
    num_columns = min(columns, count)
    client_edges = np.array([num_clients * k // num_rows for k in range(num_rows + 1)], np.int64)
    round_edges = np.array([count * k // num_columns for k in range(num_columns + 1)], np.int64)
    row = np.searchsorted(client_edges, record.clients, side="right") - 1
    column = np.searchsorted(round_edges, record.round_indices, side="right") - 1
    hits = np.bincount(row * num_columns + column, minlength=num_rows * num_columns).reshape(num_rows, num_columns)
    cells = np.diff(client_edges)[:, None].astype(np.float64) * np.diff(round_edges)[None, :]
    ends = np.append(record.rounds, record.rounds[-1] + record.stride)
    return {
        "rounds": ends[round_edges].tolist(),
        "clients": client_edges.tolist(),
        "share": np.round(hits / cells, 4).tolist(),
        "every": record.stride,
    }


def summarize_client_participation(store: Store, run: str, num_clients: int, offset: int, limit: int) -> dict[str, Any]:
    """Return for each client of a run how often it took part, its last round, and how often it failed.

    The result is paginated: it covers at most `limit` clients, starting with the client whose id is `offset`.
    """
    record = read_participants(store, run, num_clients, 1, 2**53)
    page = range(offset, min(num_clients, offset + limit))
    in_page = (record.clients >= offset) & (record.clients < offset + len(page))
    which = record.clients[in_page] - offset
    when = record.rounds[record.round_indices[in_page]]
    counts = np.bincount(which, minlength=len(page))
    latest = np.zeros(len(page), np.int64)
    np.maximum.at(latest, which, when)
    notices = schema.notices.c
    failures = (
        select(notices.client, func.count()).where(notices.run == run, notices.client >= 0).group_by(notices.client)
    )
    with store.read_connection() as connection:
        failed = {int(row[0]): int(row[1]) for row in connection.execute(failures)}
    rounds = len(record.rounds)
    rows = [
        {
            "client": client,
            "rounds": int(counts[k]),
            "rate": round(int(counts[k]) / rounds, 6) if rounds else 0.0,
            "last": int(latest[k]) or None,
            "failures": failed.get(client, 0),
        }
        for k, client in enumerate(page)
    ]
    return {"total": num_clients, "rounds": rounds, "every": record.stride, "clients": rows}


def do_runs_differ_in_participants(first: RunResult, second: RunResult, *, all_replied: bool) -> bool:
    """Return whether two runs had different participants in the rounds that both completed.

    Pass `all_replied=True` if every selected client returned an update. This allows a faster check.
    """
    first_summary = first.summary
    second_summary = second.summary
    last = min(first_summary.get("rounds", 0), second_summary.get("rounds", 0))
    if not last:
        return False
    if first_summary["rounds"] == second_summary["rounds"]:
        if first_summary["schedule_hash"] != second_summary["schedule_hash"]:
            return True
        # If no client failed to reply, equal hashes of the selected clients imply equal participants.
        if all_replied:
            return False
    if first.curves is not None or second.curves is not None:  # A recorded run has no folder to look into.
        return False
    sizes = [read_rounds_csv(run.folder)["cohort_size"][:last].tolist() for run in (first, second)]
    hashes = [_hash_participants(run, last) for run in (first, second)]
    return sizes[0] != sizes[1] or ("" not in hashes and hashes[0] != hashes[1])


def _hash_participants(run: RunResult, last: int) -> str:
    """Return a hash of which clients took part in each round of a run, from round 1 to round `last`.

    The result is an empty string if neither the folder nor a database says.
    """
    digest = sha256()
    rows = [
        (round, vectors[PARTICIPANTS_VECTOR].tobytes())
        for record in read_records([describe_run(run.folder, run.summary)])
        for round, vectors in sorted(record.vectors.items())
        if round <= last and PARTICIPANTS_VECTOR in vectors
    ]
    for round, data in rows:
        digest.update(b"%d " % round + data)
    return digest.hexdigest() if rows else ""
