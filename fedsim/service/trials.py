"""The tuning trials of studies, which are kept out of the list of runs.

Those of a study beside the database have a database of their own in `STUDY/tuning`. Those that were sent to the service
are in its database.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import lru_cache
from glob import glob
from pathlib import Path

from fedsim.core import ScenarioError
from fedsim.metrics.database_address import get_sqlite_file
from fedsim.service.run_index import RunIndex
from fedsim.store.database import Store
from fedsim.store.queries import Unreachable
from fedsim.store.schema import StoreError
from fedsim.store.search import find_trials

DATABASE_FILE = "fedsim.db"
_PLACE = f"tuning/{DATABASE_FILE}"


class Trials:
    """Opens the databases of trials for reading. It finds them on disk, never by a path from a run or a request."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._index_stored = lru_cache(maxsize=4)(lambda study: RunIndex(store, study))
        file = get_sqlite_file(store.url)
        # A scenario that names another database records its trials there too.
        self._home = file.absolute().parent if file is not None and file.name == DATABASE_FILE else None
        self._indexes: dict[str, RunIndex] = {}

    def list_studies(self) -> list[str]:
        """Return the folder names of the studies that have trials."""
        return sorted({*self._list_on_disk(), *self.list_stored()})

    def list_folders(self) -> list[Path]:
        """Return the folders of the studies beside the database that have trials."""
        return [self._home / study for study in self._list_on_disk()] if self._home else []

    def list_stored(self) -> set[str]:
        """Return the folder names of the studies whose trials are in the service's own database."""
        return {*find_trials(self._store).values()}

    def _list_on_disk(self) -> list[str]:
        paths = glob(f"*/{_PLACE}", root_dir=self._home) if self._home else []
        return sorted(Path(path).parts[0] for path in paths if path.isprintable())

    def find_study(self, study: str) -> RunIndex | None:
        """Return a study's trials, or None if they are missing or unreadable."""
        if study in self._list_on_disk():
            return self._open(study)
        return self._index_stored(study) if study in self.list_stored() else None

    def find_store(self, runs: Sequence[str]) -> Store | None:
        """Return the database that has one of these runs."""
        for index in filter(None, map(self._open, self._list_on_disk())):
            if index.store.runs(runs):
                return index.store
            index.store.close()
        return None

    def _open(self, study: str) -> RunIndex | None:
        assert self._home is not None
        with suppress(ScenarioError, StoreError, Unreachable):
            if study not in self._indexes:
                self._indexes[study] = RunIndex(Store(self._home / study / _PLACE, create=False))
            # Connect again, because a study that was deleted and repeated has a new file.
            self._indexes[study].store.close()
            self._indexes[study].store.open()
            return self._indexes[study]
        return None
