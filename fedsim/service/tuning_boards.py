"""The maps of the studies' tuning, from their plans, with the trials that are running now."""

from __future__ import annotations

import json
import os
import threading
import time
from collections.abc import Callable, Hashable, Iterator
from dataclasses import asdict, dataclass
from functools import partial
from hashlib import sha256
from math import isfinite
from typing import Any

from pydantic import TypeAdapter
from sqlalchemy import select

from fedsim.analysis.results.search_maps import TUNING_KEY, TuningBoard
from fedsim.analysis.results.study_plan import PLAN_ERRORS
from fedsim.run_folder.discovery import PLAN_FILE, get_tuned_folder
from fedsim.service.trials import Trials
from fedsim.store import schema
from fedsim.store.database import Store
from fedsim.store.liveness import LOST_AFTER_S
from fedsim.store.plan_writer import identify_study
from fedsim.store.plans import read_plan_text
from fedsim.store.rights import READ

_BOARD = TypeAdapter(TuningBoard)


@dataclass(frozen=True)
class _Source:
    """A plan, and what changes with it. `key` identifies its study's folder, unless that is beside the database."""

    id: str
    version: Hashable
    read: Callable[[], str | bytes]
    name: str = ""
    key: str = ""


class TuningBoards:
    """Parses each plan once."""

    def __init__(self, store: Store, trials: Trials) -> None:
        self._store = store
        self._trials = trials
        self._parsed: dict[Hashable, TuningBoard | None] = {}
        self._lock = threading.Lock()

    def list_studies(self) -> list[dict[str, Any]]:
        """Describe the studies that have trials, the latest first. Those of earlier releases have no map and no id."""
        names = {*self._trials.list_studies()}
        found = sorted(self._read_all(names), key=lambda pair: pair[1].updated, reverse=True)
        studies = []
        for source, board in found:
            is_recent = time.time() - board.updated < LOST_AFTER_S
            has_trial = board.state == "running" and not is_recent and bool(self._find_running(source))
            studies.append(_describe(source, board, has_trial))
        without_map = sorted(names - {study["study"] for study in studies})
        return [*studies, *({"id": None, "study": name, "state": "unknown"} for name in without_map)]

    def read_maps(self, id: str) -> dict[str, Any] | None:
        """Return a study's description with its `searches`, in which each cell has the id of a `running` trial."""
        for source, board in self._read_all({*self._trials.list_studies()}):
            if source.id == id:
                running = self._find_running(source) if board.state == "running" else {}
                searches = [asdict(search) for search in board.searches]
                for cell in (cell for search in searches for cell in search["cells"]):
                    pending = cell.pop("pending")
                    cell["is_pending"] = bool(pending)
                    cell["running"] = next((running[name] for name in pending if name in running), None)
                return _describe(source, board, bool(running)) | {"searches": searches}
        return None

    def _read_all(self, names: set[str]) -> list[tuple[_Source, TuningBoard]]:
        sources = [*self._list_sources()] if names else []
        with self._lock:
            known = self._parsed
            self._parsed = {s.version: known[s.version] if s.version in known else _parse(s) for s in sources}
            boards = [(source, self._parsed[source.version]) for source in sources]
        on_disk = {source.name for source in sources}
        # A database also has a copy of the plan of each study beside it.
        elsewhere = self._trials.list_stored() if on_disk - {""} else names
        return [(source, board) for source, board in boards if board and (source.name or board.study in elsewhere)]

    def _list_sources(self) -> Iterator[_Source]:
        keys = set()
        for folder in self._trials.list_folders():
            path = folder / PLAN_FILE
            try:
                status = path.stat()
            except OSError:
                continue
            keys.add(identify_study(str(folder)))
            version = (path, status.st_ino, status.st_mtime_ns, status.st_size)
            yield _Source(_make_id(folder.name), version, path.read_bytes, name=folder.name)
        if not self._store.rights.allow(READ, schema.plans):
            return
        plans = schema.plans.c
        with self._store.read_connection() as connection:
            rows = connection.execute(select(plans.study, plans.sender, plans.hash)).all()
        for key, sender, hash in rows:
            if key not in keys:
                yield _Source(_make_id(key + sender), hash, partial(read_plan_text, self._store, hash), key=key)

    def _find_running(self, source: _Source) -> dict[str, str]:
        """Return the ids of a study's running trials by the names of their folders."""
        store = self._store
        if source.name and (index := self._trials.find_study(source.name)):
            store = index.store
        query = store.select_runs("run", "folder", "status").where(schema.runs.c.status == "running")
        with store.read_connection() as connection:
            rows = connection.execute(query).all()
        return {
            os.path.basename(folder): run
            for run, folder, status in rows
            if status == "running" and (source.name or identify_study(get_tuned_folder(folder)) == source.key)
        }


def _make_id(text: str) -> str:
    return sha256(text.encode(errors="replace")).hexdigest()[:16]


def _parse(source: _Source) -> TuningBoard | None:
    """Return None for a plan without maps. One that is damaged must not take the others' from the page."""
    try:
        board = _BOARD.validate_python(json.loads(source.read())[TUNING_KEY])
    except PLAN_ERRORS:
        return None
    numbers = (board.updated, *(cell.strength for search in board.searches for cell in search.cells))
    return board if all(map(isfinite, numbers)) else None


def _describe(source: _Source, board: TuningBoard, has_running_trial: bool) -> dict[str, Any]:
    is_silent = time.time() - board.updated >= LOST_AFTER_S and not has_running_trial
    return {
        "id": source.id,
        "study": source.name or board.study,
        "state": "lost" if board.state == "running" and is_silent else board.state,
        "done": sum(search.done for search in board.searches),
        "budget": sum(search.budget for search in board.searches),
    }
