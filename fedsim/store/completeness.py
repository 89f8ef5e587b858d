"""Whether the store holds all that rounds.csv knows; what it lacks can be told again from there.

A store's file, or the log beside it, may be removed, damaged or replaced while a run goes on or between two of its
sessions. The rows in the run's folder are enough to fill in every metric of every round; the evaluation before round 1
and the vectors per client are in the store alone.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import lru_cache
from pathlib import Path
from threading import get_ident

from sqlalchemy import URL
from sqlalchemy.exc import DBAPIError, OperationalError

from fedsim.core.errors import ScenarioError
from fedsim.metrics.events import RoundDone
from fedsim.metrics.registry import metric_of
from fedsim.metrics.rounds_csv import read_rows
from fedsim.store.database import Store
from fedsim.store.schema import StoreError


def rounds_of(run: str, path: Path) -> list[RoundDone]:
    """Return the rounds in a rounds.csv as events."""
    rows = read_rows(path)
    names = [name for name in (rows[0] if rows else ()) if name != "round" and metric_of(name)]
    return [
        RoundDone(run=run, round=int(row["round"]), values={name: float(row[name]) for name in names if row[name]})
        for row in rows
    ]


def lacking(address: str | Path | URL, run: str, rounds: Sequence[RoundDone]) -> list[RoundDone] | None:
    """Return the rounds of which the store lacks something; None when it cannot be asked now.

    A file that is gone, or no store of fedsim's any more, lacks all of them.
    """
    try:
        with _reader(address, get_ident()).open() as store:
            known = bool(store.runs([run]))
            wanted = Counter(name for event in rounds for name in event.values)
            # a store holds nothing that was not told, so that as many are the same
            if known and wanted.items() <= store.counts(run, len(rounds)).items():
                return []
            told = {(metric, round) for _, round, metric, _ in store.values([run])}
    except OperationalError:  # locked, or a server that is away: what it did not take waits in the spool
        return None
    except (DBAPIError, StoreError, ScenarioError, ValueError):
        return list(rounds)
    return [event for event in rounds if not known or any((name, event.round) not in told for name in event.values)]


@lru_cache(maxsize=1)
def _reader(address: str | Path | URL, thread: int) -> Store:
    """Return the store that a thread asked last, closed: the runs of a study ask the same one after the other."""
    with Store(address, create=False) as store:
        return store
