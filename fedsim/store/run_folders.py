"""Read a run from its folder, and from its local database what the folder lacks.

Tags are only in the database. So are round 0, the clients' vectors and the notices of release 0.7 and earlier.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

from sqlalchemy.exc import SQLAlchemyError

from fedsim.core.errors import ScenarioError
from fedsim.metrics.events import Event, Notice, RunStarted
from fedsim.metrics.output_paths import locate_database_from_summary, resolve_run_database_address
from fedsim.run_folder.formats.summary import read_summary
from fedsim.run_folder.reader import RunRecord, read_folder, read_run_id, read_settings
from fedsim.store import schema
from fedsim.store.database import Store
from fedsim.store.export import read_rounds
from fedsim.store.tags import read_tags

_DATABASE_ERRORS = (ScenarioError, SQLAlchemyError, schema.StoreError, OSError)
_MAX_OPEN_DATABASES = 8


def read_run_record(folder: str | Path, vector_round: int | None = None) -> RunRecord:
    """Return all results of the run in a folder of any release. Raise ScenarioError if there is no run."""
    with closing(RunFolderReader(vector_round)) as reader:
        return reader.read(Path(folder))


class RunFolderReader:
    """Reads many folders, and keeps their databases open until `close`. `RunRecord` describes `vector_round`."""

    def __init__(self, vector_round: int | None = None) -> None:
        self._vector_round = vector_round
        self._stores: dict[str, Store | None] = {}

    def read(self, folder: Path) -> RunRecord:
        """Return all results of the run in a folder."""
        run = read_run_id(folder) or ""
        for store in filter(None, map(self._open, _list_databases(folder))):
            with suppress(SQLAlchemyError):
                if store.runs([run]):
                    return self._read_with(folder, store)
        return read_folder(folder, vector_round=self._vector_round)

    def close(self) -> None:
        """Close the databases."""
        for store in filter(None, self._stores.values()):
            store.close()
        self._stores.clear()

    def _read_with(self, folder: Path, store: Store) -> RunRecord:
        record = read_folder(folder, lambda run: _read_events(store, run), self._vector_round)
        record.tags = read_tags(store, [record.started.run]).get(record.started.run, {})
        return record

    def _open(self, address: str) -> Store | None:
        if address not in self._stores:
            if len(self._stores) == _MAX_OPEN_DATABASES:
                self.close()
            self._stores[address] = None
            with suppress(*_DATABASE_ERRORS):
                self._stores[address] = Store(address, create=False, busy_s=10.0)
        return self._stores[address]


def _list_databases(folder: Path) -> Iterator[str]:
    with suppress(ScenarioError, AttributeError):
        recorded = locate_database_from_summary(folder, read_summary(folder))
        yield recorded or resolve_run_database_address(folder, read_settings(folder).get("metrics", {}).get("store"))
    yield from (str(parent / "fedsim.db") for parent in folder.absolute().parents[:2])


def _read_events(store: Store, run: str) -> Iterator[Event]:
    for row in store.runs([run]):
        names = ("run", "name", "strategy", "seed", "num_clients", "rounds", "scenario_hash", "versions")
        yield RunStarted(**{name: getattr(row, name) for name in names}, wall_time=row.started)
        yield from read_rounds(store, row, range(2**53))
        yield from (Notice(**notice) for notice in store.notices(run))
