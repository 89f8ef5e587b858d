"""Keep the store's runs in memory with their parsed settings, so that the dashboard regroups them quickly."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator, Mapping
from dataclasses import fields
from functools import cached_property
from operator import attrgetter
from typing import Any

from pydantic_core import from_json
from sqlalchemy import Connection, Select

from fedsim.analysis.results.run_set import RecordedRun, RunSet
from fedsim.store.database import RunRow, Store
from fedsim.store.queries import RUNS
from fedsim.store.schema import split_parameters
from fedsim.store.search import find_trials

IDS_PER_QUERY = 500
_VERSIONS = ("run", "status", "round", "updated", "folder")
_get_place = attrgetter("entry", "position", "is_replaced")
_ROWS = [field.name for field in fields(RunRow) if field.name != "versions"]


class _LazySummary(Mapping[str, Any]):
    """A summary that is parsed on first use. Of most runs, the list only asks whether they have input files."""

    def __init__(self, text: str) -> None:
        self._text = text

    @cached_property
    def _sections(self) -> dict[str, Any]:
        try:
            parsed = from_json(self._text)
        except ValueError:  # The faster parser rejects lone surrogates and deep nesting.
            parsed = json.loads(self._text)
        return parsed if isinstance(parsed, dict) else {}

    def __getitem__(self, key: str) -> Any:
        return [] if key == "inputs" and '"key"' not in self._text else self._sections[key]

    def __iter__(self) -> Iterator[str]:
        return iter(self._sections)

    def __len__(self) -> int:
        return len(self._sections)

    def __bool__(self) -> bool:
        return self._text != "{}"


def _read_rows(connection: Connection, query: Select[Any]) -> Iterator[RunRow]:
    for row in connection.execute(query).cursor.fetchall():
        values: Any = (*row[:3], int(row[3]), *row[4:-1], {}, _LazySummary(row[-1]))
        yield RunRow(*values)


class RunIndex:
    """A store's runs, without their software versions. Each call reads only those that have changed.

    It has the trials of the study named `trials`, or else the runs that are not trials.
    """

    def __init__(self, store: Store, trials: str = "") -> None:
        self.store = store
        self.trials = trials
        self._runs: dict[str, RecordedRun] = {}
        self._lock = threading.Lock()

    def read(self) -> dict[str, RecordedRun]:
        """Return all runs by id, newest first."""
        with self._lock:
            trials = find_trials(self.store)
            with self.store.read_connection() as connection:
                rows = [*self._update_rows(connection, trials)]
            rows.sort(key=attrgetter("started", "run"))
            runs = {}
            # Plans are read again, because a study can change its labels without touching a run.
            for run in sorted(RunSet(self.store, rows).runs, key=attrgetter("row.started"), reverse=True):
                old = self._runs.get(run.row.run, run)
                is_same = old.row is run.row and _get_place(old) == _get_place(run)
                runs[run.row.run] = old if is_same else run
            self._runs = runs
            return runs

    def _update_rows(self, connection: Connection, trials: Mapping[str, str]) -> Iterator[RunRow]:
        get_version = attrgetter(*_VERSIONS)
        changed = []
        for version in connection.execute(self.store.select_runs(*_VERSIONS)).cursor.fetchall():
            if trials.get(version[0], "") != self.trials:
                continue
            if (old := self._runs.get(version[0])) and get_version(old.row) == version:
                yield old.row
            else:
                changed.append(version[0])
        for ids in split_parameters(changed):
            yield from _read_rows(connection, self.store.select_runs(*_ROWS).where(RUNS.run.in_(ids)))
