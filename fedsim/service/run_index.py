"""Keep the store's runs in memory with their parsed settings, so that the dashboard regroups them quickly."""

from __future__ import annotations

import json
import threading
from dataclasses import fields
from typing import Any

from pydantic_core import from_json
from sqlalchemy import select

from fedsim.analysis.results.run_set import RecordedRun, RunSet
from fedsim.store.database import RunRow, Store
from fedsim.store.queries import RUNS

IDS_PER_QUERY = 500
_UNUSED_SECTIONS = ("timing", "engine", "machine", "versions", "files", "client_sizes")
_ROWS = select(*(RUNS[field.name] for field in fields(RunRow) if field.name != "versions"))


def _build_row(values: Any) -> RunRow:
    """Return a run without what the list never shows, which would take most of its memory."""
    try:
        summary = from_json(values[-1])
    except ValueError:  # The faster parser rejects lone surrogates and deep nesting.
        summary = json.loads(values[-1])
    for section in _UNUSED_SECTIONS if isinstance(summary, dict) else ():
        if section in summary:
            summary[section] = None
    parsed: Any = (*values[:3], int(values[3]), *values[4:-1], {}, summary)
    return RunRow(*parsed)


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
                versions = {row[0]: row for row in connection.execute(query).cursor.fetchall()}
            rows = {name: run.row for name, run in self._runs.items() if self._versions[name] == versions.get(name)}
            changed = [name for name in versions if name not in rows]
            for start in range(0, len(changed), IDS_PER_QUERY):
                with self.store.read_connection() as connection:
                    found = connection.execute(_ROWS.where(RUNS.run.in_(changed[start : start + IDS_PER_QUERY])))
                    rows |= {values[0]: _build_row(values) for values in found.cursor.fetchall()}
            runs = {}
            # Plans are read again, because a study can change its labels without touching a run.
            for run in RunSet(self.store, [rows[name] for name in versions if name in rows]).runs:
                old = self._runs.get(run.row.run, run)
                is_same = old.row is run.row and (old.entry, old.position) == (run.entry, run.position)
                runs[run.row.run] = old if is_same else run
            self._runs, self._versions = runs, versions
            return runs
