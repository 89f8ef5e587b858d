"""Keep the store's runs in memory with their parsed settings, so that the dashboard regroups them quickly."""

from __future__ import annotations

import threading

from sqlalchemy import select

from fedsim.analysis.results.run_set import RecordedRun, RunSet
from fedsim.store.database import Store
from fedsim.store.queries import RUNS

IDS_PER_QUERY = 500


class RunIndex:
    """A store's runs. Each call reads only those that have changed."""

    def __init__(self, store: Store) -> None:
        self.store = store
        self._runs: dict[str, RecordedRun] = {}
        self._versions: dict[str, tuple[object, ...]] = {}
        self._lock = threading.Lock()

    def read(self) -> dict[str, RecordedRun]:
        """Return all runs by id, oldest first."""
        query = select(RUNS.run, RUNS.status, RUNS.round, RUNS.updated, RUNS.folder).order_by(RUNS.started, RUNS.run)
        with self._lock:
            with self.store.read_connection() as connection:
                versions = {row[0]: tuple(row) for row in connection.execute(query).cursor.fetchall()}
            rows = {name: run.row for name, run in self._runs.items() if self._versions[name] == versions.get(name)}
            changed = [name for name in versions if name not in rows]
            for start in range(0, len(changed), IDS_PER_QUERY):
                rows |= {row.run: row for row in self.store.runs(changed[start : start + IDS_PER_QUERY])}
            runs = {}
            # Plans are read again, because a study can change its labels without touching a run.
            for run in RunSet(self.store, [rows[name] for name in versions if name in rows]).runs:
                old = self._runs.get(run.row.run, run)
                is_same = old.row is run.row and (old.entry, old.position) == (run.entry, run.position)
                runs[run.row.run] = old if is_same else run
            self._runs, self._versions = runs, versions
            return runs
