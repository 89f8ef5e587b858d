"""Deliver a run's events to its sinks: the database, the console and experiment trackers.

Each sink has its own thread, so that it cannot slow down or stop a run. `emit` checks the metric names, appends the
event to the run's log, and puts it into one queue per sink. Batching, database writes, printing and retries happen in
the sinks' threads.
"""

from __future__ import annotations

import logging
import queue
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

from fedsim.metrics.catalog import MetricCatalog
from fedsim.metrics.events import Evaluated, Event, Notice, RolledBack, RoundDone
from fedsim.metrics.passwords import hide_event_passwords
from fedsim.metrics.sinks.base import Sink
from fedsim.plugins.errors import locate_error_in_user_code

log = logging.getLogger(__name__)

MAX_BATCH_EVENTS = 2000
"""A batch is written early when it reaches this many events."""


class Log(Protocol):
    """Gets each event before any sink does."""

    def append(self, event: Event) -> None: ...

    def flush_to_disk(self) -> None: ...

    def close(self) -> None: ...


class RunEventRecorder:
    """Delivers a run's events to its sinks, such as the database. Use it as a context manager, or call `close`."""

    def __init__(self, sinks: Sequence[Sink], log: Log | None = None, catalog: MetricCatalog | None = None) -> None:
        self._catalog = catalog or MetricCatalog()
        self._log = log
        self._threads = [_SinkThread(sink) for sink in sinks]
        self._known: set[str] = set()

    def __enter__(self) -> RunEventRecorder:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def emit(self, event: Event) -> None:
        """Queue a run's event for every sink (destination for metrics), without waiting for the sinks.

        Raise AssertionError if the event contains a metric that is not registered.
        """
        # Every round reports the same names, so each name is checked only once.
        if isinstance(event, RoundDone | Evaluated) and not event.values.keys() <= self._known:
            for name in event.values.keys() - self._known:
                self._catalog.require(name)
            self._known.update(event.values)
        if isinstance(event, Notice):
            event = hide_event_passwords(event)
        if self._log is not None:
            self._log.append(event)
        self._forward(event)

    def inherit(self, events: Iterable[Event], *, skipped: type[Sink]) -> None:
        """Record the events that a branch takes over from its parent, except in the sinks of the type `skipped`."""
        threads = [thread for thread in self._threads if not thread.serves(skipped)]
        for event in events:
            if self._log is not None:
                self._log.append(event)
            for thread in threads:
                thread.put(event)

    def _forward(self, event: Event) -> None:
        for thread in self._threads:
            thread.put(event)

    def discard_rounds_after(self, run: str, round: int) -> None:
        """Notify all sinks (destinations for metrics) that the run has returned to the checkpoint of round `round`.

        The sinks receive a `RolledBack` event after all earlier events, and discard the later rounds.
        """
        self.emit(RolledBack(run=run, round=round))

    def flush(self, timeout_s: float = 5.0) -> bool:
        """Wait until every sink (destination for metrics) has processed all events that the run has emitted so far.

        The database has then stored the events durably. Call this before committing a checkpoint, because a resumed run
        does not emit the earlier events again. Return False if a sink did not finish in time. Its time counts from
        the first call that it has not answered, so a sink that hangs delays only one checkpoint.
        """
        barriers = [thread.add_flush_marker() for thread in self._threads]
        if self._log is not None:
            self._log.flush_to_disk()
        return all(barrier.wait(max(0.0, since + timeout_s - time.monotonic())) for barrier, since in barriers)

    def close(self, timeout_s: float = 10.0) -> bool:
        """Deliver a run's remaining metric events to the sinks (destinations for metrics), and close the sinks.

        Return False if a sink did not finish within `timeout_s` seconds. A sink can ask for more time by setting its
        attribute `patience_s`. It is safe to call this method twice.
        """
        began = time.monotonic()
        if self._log is not None:
            self._log.close()
        for thread in self._threads:
            thread.stop()
        # Build the list first, so that all sinks are joined even if one hangs.
        return all([*(thread.join(began + max(timeout_s, thread.patience_s)) for thread in self._threads)])


class RemoteEventRecorder(RunEventRecorder):
    """Delivers the events of a run in another process, which has registered and checked their metrics."""

    def emit(self, event: Event) -> None:
        """Queue an event for every sink."""
        self._forward(event)


class _EndOfEventQueue:
    """A queue item that signals the background thread of a metrics sink to stop, because no events follow."""


class _SinkThread:
    """A background thread that takes events from a queue and writes them to one sink in batches."""

    def __init__(self, sink: Sink) -> None:
        self._sink = sink
        self.patience_s = sink.patience_s
        self._queue: queue.SimpleQueue[Event | threading.Event | _EndOfEventQueue] = queue.SimpleQueue()
        self._wake_up = threading.Event()
        self._batch: list[Event] = []
        self._disabled = False
        self._stopped = False
        self._is_abandoned = False
        self._oldest_marker: tuple[threading.Event, float] | None = None
        name = type(sink).__name__
        # a sink that hangs must not keep the process alive
        self._thread = threading.Thread(target=self._run, name=f"fedsim-{name}", daemon=True)
        self._thread.start()

    def serves(self, kind: type[Sink]) -> bool:
        return isinstance(self._sink, kind)

    def put(self, event: Event) -> None:
        self._queue.put(event)
        if self._queue.qsize() >= MAX_BATCH_EVENTS:
            self._wake_up.set()

    def add_flush_marker(self) -> tuple[threading.Event, float]:
        """Return the marker, and since when the sink has been waited for."""
        passed = threading.Event()
        if self._oldest_marker is None or self._oldest_marker[0].is_set():
            self._oldest_marker = (passed, time.monotonic())
        if self._stopped:
            passed.set()
        else:
            self._queue.put(passed)
            self._wake_up.set()
        return passed, self._oldest_marker[1]

    def stop(self) -> None:
        if not self._stopped:
            self._stopped = True
            self._queue.put(_EndOfEventQueue())
            self._wake_up.set()

    def join(self, deadline: float) -> bool:
        if self._is_abandoned:
            return False
        self._thread.join(max(0.0, deadline - time.monotonic()))
        if not self._thread.is_alive():
            return True
        self._is_abandoned = True
        # The sink may have written its current batch already. Repeating it is safe, because events are idempotent.
        undelivered = [
            *self._batch,
            *(item for item in _drain_queue(self._queue) if not isinstance(item, threading.Event | _EndOfEventQueue)),
        ]
        log.warning(
            "%s did not finish in time; %d events were not delivered to it", self._sink.display_name, len(undelivered)
        )
        if undelivered:
            self._call_or_disable_sink(lambda: self._sink.rescue(undelivered))
        return False

    def _run(self) -> None:
        while True:
            items = self._wait_for_event_batch()
            # Stored on `self`, so that `join` can rescue the batch if the sink hangs.
            self._batch = [item for item in items if not isinstance(item, threading.Event | _EndOfEventQueue)]
            if self._batch:
                self._call_or_disable_sink(lambda: self._sink.write(self._batch))
                self._batch = []
            for item in items:
                if isinstance(item, threading.Event):  # Release barriers only after the write; `flush` relies on this.
                    item.set()
            if any(isinstance(item, _EndOfEventQueue) for item in items):
                break
            self._call_or_disable_sink(self._sink.tick)
        self._call_or_disable_sink(self._sink.close)

    def _wait_for_event_batch(self) -> list[Event | threading.Event | _EndOfEventQueue]:
        """Wait for the next metric event in the queue, wait briefly for more, and return them as one batch.

        Batching lets the sink's thread wake up less often.
        """
        try:
            first = self._queue.get(timeout=1.0)
        except queue.Empty:
            return []
        if not isinstance(first, threading.Event | _EndOfEventQueue):  # Do not delay a caller of `flush` or `close`.
            self._wake_up.wait(self._sink.interval_s)
        self._wake_up.clear()
        return [first, *_drain_queue(self._queue)]

    def _call_or_disable_sink(self, call: Callable[[], None]) -> None:
        if self._disabled:
            return
        try:
            call()
        except SystemExit:  # rich raises this when the output pipe is closed, as with `| head`.
            self._disabled = True
        except Exception as error:  # a sink must never stop a run
            self._disabled = True
            location = locate_error_in_user_code(error)  # the file and line in a custom sink
            sink_name = f"{self._sink.display_name} ({location})" if location else self._sink.display_name
            log.warning("%s failed and is disabled for the rest of the run: %s", sink_name, error)
            log.debug("traceback of the failed sink", exc_info=error)


def _drain_queue(
    source: queue.SimpleQueue[Event | threading.Event | _EndOfEventQueue],
) -> list[Event | threading.Event | _EndOfEventQueue]:
    items = []
    while True:
        try:
            items.append(source.get_nowait())
        except queue.Empty:
            return items
