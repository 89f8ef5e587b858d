"""The base class of sinks that must not lose events. They buffer undelivered events in a file (the spool) and retry.

Order is preserved: while the spool holds events, new events are appended to it. The receiver writes idempotently, so
each event takes effect exactly once, across retries, crashes and resumes.
"""

from __future__ import annotations

import logging
import time
from abc import abstractmethod
from collections.abc import Callable, Sequence
from pathlib import Path

from fedsim.metrics.events import Event, RunEnded, RunStarted
from fedsim.metrics.passwords import describe_error
from fedsim.metrics.sinks.base import Sink
from fedsim.metrics.spool import UndeliveredEventFile

log = logging.getLogger(__name__)

FIRST_RETRY_S = 0.5
MAX_RETRY_S = 30.0
BUSY_RETRY_S = 0.05
HEARTBEAT_S = 30.0


class SenderRejectedError(Exception):
    """The `fedsim serve` service permanently rejects a run's events, for example because of a wrong access token."""


class ReceiverBusyError(Exception):
    """Another writer is using the database. The sink tries again without a warning, for as long as this is raised."""


class SpoolingSink(Sink):
    """A sink that saves a run's events in a local file while the database or service is unavailable, and retries later.

    A failed delivery causes one warning and no exception. `address` is the address of the database or service. It is
    saved in the file too, so that another process can deliver the events if the run is killed.
    """

    def __init__(self, spool: str | Path, address: str) -> None:
        self._spool = UndeliveredEventFile(spool, address)
        self._address = address
        self._pending: list[Event] = []
        self._retry_at = 0.0
        self._wait_s = FIRST_RETRY_S
        self._warned = False
        self._is_rejected = False
        self._is_busy = False
        self._running: set[str] = set()
        self._beat_at = 0.0

    @abstractmethod
    def _deliver_events(self, events: Sequence[Event]) -> None:
        """Write a run's events durably to the database or service. Raise an exception unless all of them are stored."""

    @abstractmethod
    def _send_heartbeat(self, run: str) -> None:
        """Tell the database or service that a run is alive, however long its round takes."""

    @abstractmethod
    def _close_connection(self) -> None:
        """Close the connection to the database or service that receives the events. A later delivery reopens it."""

    @abstractmethod
    def __str__(self) -> str:
        """Return the name of the database or service, for warnings."""

    def write(self, events: Sequence[Event]) -> None:
        """Send a run's metric events to the database or service.

        If sending fails, the events are saved in a local buffer file. If saving fails too, they stay in memory.
        """
        for event in events:
            if isinstance(event, RunStarted):
                self._running.add(event.run)
            elif isinstance(event, RunEnded):
                self._running.discard(event.run)
        self._pending.extend(events)
        if self._spool.has_undelivered_events or not self._try_delivering_events():
            self._save_pending_events_to_file()

    def tick(self) -> None:
        """Retry sending a run's buffered events, with exponential backoff, or send a heartbeat if one is due."""
        if self._spool.has_undelivered_events or self._pending:
            if time.monotonic() >= self._retry_at:
                self._deliver_buffered_events()
        elif self._running and time.monotonic() >= self._beat_at:
            self._beat_at = time.monotonic() + HEARTBEAT_S
            try:
                for run in self._running:
                    self._send_heartbeat(run)
            except Exception as error:  # The next event reports a problem that lasts.
                log.debug("%s missed a heartbeat: %s", self, error)

    def close(self) -> None:
        """Try once more to deliver a run's buffered events to the database or service, and warn if that fails."""
        while self._spool.has_undelivered_events or self._pending:
            self._retry_at = 0.0  # ignore the backoff for the last attempt
            self._deliver_buffered_events()
            if not self._is_busy:
                break
            time.sleep(BUSY_RETRY_S)
        if self._pending:
            log.warning("%d events could not be written to %s or to %s", len(self._pending), self, self._spool.path)
        elif self._spool.has_undelivered_events and not self._is_rejected:
            log.warning(
                "%s holds events that %s did not receive; the next run will deliver them", self._spool.path, self
            )
        self._spool.close()
        self._close_connection()

    def rescue(self, events: Sequence[Event]) -> None:
        """Save a run's events in the local buffer file when the write to the database or service hangs."""
        self._spool.append(events)

    def _try_delivering_events(self) -> bool:
        if time.monotonic() < self._retry_at:
            return False
        try:
            self._deliver_events(self._pending)
        except Exception as error:  # no database or network error may stop the run
            self._handle_delivery_failure(error)
            return False
        self._pending.clear()
        self._reset_retry_delay()
        return True

    def _save_pending_events_to_file(self) -> None:
        if not self._pending:
            return
        try:
            self._spool.append(self._pending)
        except OSError as error:
            log.debug("%s: %s", self._spool.path, error)  # still in memory; the next write or tick tries again
        else:
            self._pending.clear()

    def _deliver_buffered_events(self) -> None:
        if not self._spool.has_undelivered_events:
            if not self._try_delivering_events():
                self._save_pending_events_to_file()
            return
        self._save_pending_events_to_file()
        try:
            self._spool.deliver_buffered_events(self._deliver_events)
        except Exception as error:
            self._handle_delivery_failure(error)
        else:
            self._reset_retry_delay()

    def _deliver_other_runs_buffered_events(
        self, write: Callable[[Sequence[Event]], None], receiver: Path | None = None
    ) -> None:
        """Send the undelivered events that other runs left in their buffer files for the same database or service.

        The method looks for other runs' folders in the parent of this run's folder, up to two levels deep. `receiver`
        is an optional second folder to search in the same way.
        """
        own = self._spool.path.absolute()
        folders = {own.parent.parent, receiver or own.parent.parent}
        spools = {path for folder in folders for runs in ("*", "*/*") for path in folder.glob(f"{runs}/{own.name}")}
        for path in sorted(spools - {own}):
            other = UndeliveredEventFile(path)
            try:
                if self._is_own_address(other.read_target_address()):
                    other.deliver_buffered_events(write)
            except Exception as error:  # the spool belongs to a running process, or is not readable
                log.debug("%s: %s", path, error)
            finally:
                other.close()

    def _is_own_address(self, address: str) -> bool:
        return address == self._address

    def _handle_delivery_failure(self, error: Exception) -> None:
        self._is_busy = isinstance(error, ReceiverBusyError)
        if self._is_busy:
            return
        self._close_connection()
        is_new = not self._warned or (isinstance(error, SenderRejectedError) and not self._is_rejected)
        self._is_rejected = self._is_rejected or isinstance(error, SenderRejectedError)
        self._retry_at = time.monotonic() + self._wait_s
        self._wait_s = min(2 * self._wait_s, MAX_RETRY_S)
        log.log(
            logging.WARNING if is_new else logging.DEBUG,
            "%s cannot be written (%s); the run continues and saves its events in %s",
            self,
            describe_error(error),
            self._spool.path,
        )
        self._warned = True

    def _reset_retry_delay(self) -> None:
        self._is_busy = False
        self._wait_s = FIRST_RETRY_S
        self._retry_at = 0.0
