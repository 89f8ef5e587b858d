"""Write a run's events to the results database. While that fails, the events wait in a local file (the spool)."""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from math import inf
from pathlib import Path

from sqlalchemy import URL

from fedsim.metrics.database_address import get_sqlite_file, hide_password, identify_database, parse_store_address
from fedsim.metrics.events import Event, RunStarted
from fedsim.metrics.sinks.base import Sink
from fedsim.metrics.sinks.spooled import ReceiverBusyError, SpoolingSink
from fedsim.metrics.sinks.tracker_helpers import check_tracker_before_training
from fedsim.metrics.spool import UndeliveredEventFile
from fedsim.store.database import Store
from fedsim.store.liveness import record_heartbeat
from fedsim.store.sqlalchemy_engines import check_database_setup, is_locked

log = logging.getLogger(__name__)

# Events are batched for this many seconds per further run of the process, and for at most this long. A transaction
# costs as much as several rounds of a small run.
BATCH_S_PER_RUN = 0.5
MAX_BATCH_S = 5.0
LOCK_WAITS = 15
"""A lock causes a warning once it has lasted this many times `busy_s`. Each wait is short, so no checkpoint is late."""
HUNG_AFTER_S = 25.0
"""No run waits longer than this for one write."""


class DatabaseSink(SpoolingSink):
    """Writes a run's events to the results database, or to a local buffer file while the database is unavailable.

    The constructor raises ScenarioError if the address is invalid or the Python package for the database is missing.
    Other problems cause one warning and no exception: the database may be unreachable, locked, full, read-only,
    damaged, or written by a newer fedsim.
    """

    patience_s = HUNG_AFTER_S

    def __init__(self, address: str | Path, spool: str | Path, *, busy_s: float = 1.0) -> None:
        url = parse_store_address(address)
        check_tracker_before_training(lambda: check_database_setup(url), Path(spool).parent)
        super().__init__(spool, hide_password(url))
        self._name = f"the store {hide_password(url)}"
        self._shared = _get_shared_database_connection(url, busy_s)
        self._runs: set[str] = set()

    def write(self, events: Sequence[Event]) -> None:
        """Write events to the database, or to the local buffer file if the database is unavailable."""
        starts = {event.run: event for event in events if isinstance(event, RunStarted)}
        self._runs.update(starts)
        self._shared.starts |= starts
        super().write(events)
        others = len(self._shared.starts) - 1
        self.interval_s = max(Sink.interval_s, min(MAX_BATCH_S, BATCH_S_PER_RUN * others))

    def close(self) -> None:
        """Try once more to write the buffered events to the database, and warn if any remain."""
        for run in self._runs:
            self._shared.starts.pop(run, None)
        super().close()

    def __str__(self) -> str:
        return self._name

    def _is_own_address(self, address: str) -> bool:
        return identify_database(address) == identify_database(self._address)

    def _deliver_events(self, events: Sequence[Event]) -> None:
        with self._shared.take_turn(), self._shared.noting_failure():
            store, new = self._shared.open_store()
            if new:
                file = get_sqlite_file(store.url)
                self._deliver_other_runs_buffered_events(store.write, None if file is None else file.absolute().parent)
            store.write(events)

    def _send_heartbeat(self, run: str) -> None:
        with self._shared.take_turn(), self._shared.open_store()[0].write_transaction() as connection:
            record_heartbeat(connection, run)

    def _close_connection(self) -> None:
        if not self._shared.starts:  # no other run of this process uses the connection
            with suppress(TimeoutError), self._shared.take_turn():
                self._shared.close()


class _SharedDatabaseConnection:
    """A connection to the results database that all runs in this process share."""

    def __init__(self, url: URL, busy_s: float) -> None:
        self._lock = threading.Lock()
        self._in_use_since = inf
        self._locked_since = inf
        # The start events of the active runs. They are written again if the database is reopened.
        self.starts: dict[str, RunStarted] = {}
        self._url = url
        self._busy_s = busy_s
        self._store: Store | None = None
        self._identity: tuple[int, ...] | None = None

    @contextmanager
    def take_turn(self) -> Iterator[None]:
        """Exclude the other runs of this process. Raise TimeoutError if the write of one of them hangs."""
        while not self._lock.acquire(timeout=0.2):
            if time.monotonic() - self._in_use_since > HUNG_AFTER_S:
                raise TimeoutError("the database does not answer")
        self._in_use_since = time.monotonic()
        try:
            yield
        finally:
            self._in_use_since = inf
            self._lock.release()

    @contextmanager
    def noting_failure(self) -> Iterator[None]:
        """Close the connection after an error. Raise ReceiverBusyError for a lock that is still worth waiting for."""
        began = time.monotonic()
        try:
            yield
        except BaseException as error:
            self.close()
            if is_locked(error):
                self._locked_since = min(self._locked_since, began)
                if time.monotonic() - self._locked_since < LOCK_WAITS * self._busy_s:
                    raise ReceiverBusyError from error
            raise
        self._locked_since = inf

    def open_store(self) -> tuple[Store, bool]:
        """Open the results database if necessary. Return the database, and whether this call opened it.

        If the database file was replaced on disk, the new file is opened, and the runs in progress are added to it.
        """
        if self._store is not None and _read_database_inodes(self._url) != self._identity:
            log.warning("the store %s was removed or replaced during the run; reopening it", hide_password(self._url))
            self.close()
        if self._store is not None:
            return self._store, False
        self._store = Store(self._url, busy_s=self._busy_s)
        self._identity = _read_database_inodes(self._url)
        if self.starts:
            self._store.write(list(self.starts.values()))
        return self._store, True

    def close(self) -> None:
        """Close the shared connection to the results database. The next write reopens it."""
        if self._store is not None:
            self._store.close()
            self._store = None


@cache
def _get_shared_database_connection(url: URL, busy_s: float) -> _SharedDatabaseConnection:
    return _SharedDatabaseConnection(url, busy_s)


class LocalBufferFileSink(Sink):
    """Saves a run's metric events in a local file instead of writing them to the results database.

    Use it for a run whose folder will be moved to the machine that has the database. The events are written to the
    database after that move.
    """

    def __init__(self, address: str | Path, spool: str | Path) -> None:
        self._spool = UndeliveredEventFile(spool, hide_password(parse_store_address(address)))

    def write(self, events: Sequence[Event]) -> None:
        """Append a run's metric events to the local buffer file for later delivery, and flush the file to disk."""
        self._spool.append(events)

    def close(self) -> None:
        """Close the local file that buffers a run's metric events. The events stay in the file for later delivery."""
        self._spool.close()


def write_spool_file_to_database(spool: str | Path, store: Store | str | Path) -> int:
    """Write a file of undelivered events (a spool) to a database, remove the file, and return the number of events.

    Raises BlockingIOError if the run that owns the spool is still running. Errors of the store are passed on.
    """
    buffered = UndeliveredEventFile(spool)
    if not buffered.has_undelivered_events:
        return 0
    opened = store if isinstance(store, Store) else Store(store)
    try:
        return buffered.deliver_buffered_events(opened.write)
    finally:
        buffered.close()
        if opened is not store:
            opened.close()


def write_spool_file_to_its_database(spool: str | Path) -> None:
    """Write a file of undelivered events to the SQLite database named in its header. On any error, keep the file."""
    try:
        url = parse_store_address(UndeliveredEventFile(spool).read_target_address())
        if get_sqlite_file(url) is not None:
            write_spool_file_to_database(spool, str(get_sqlite_file(url)))
    except Exception as error:  # for example, a running process has the spool open
        log.debug("%s: %s", spool, error)


def _read_database_inodes(url: URL) -> tuple[int, ...] | None:
    """Return the device and inode numbers of an SQLite database file and of its write-ahead log.

    Compare the results of two calls to detect that a file was replaced. Return None if the database file no longer
    exists. Return an empty tuple for a database server, which has no local files.
    """
    file = get_sqlite_file(url)
    if file is None:
        return ()
    try:
        database = os.stat(file)
    except OSError:
        return None
    try:
        return (database.st_dev, database.st_ino, os.stat(f"{file}-wal").st_ino)
    except OSError:  # with a rollback journal there is no such log
        return (database.st_dev, database.st_ino)
