"""The base class of sinks. Each sink runs in its own thread, so it cannot slow down or stop a run."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Any

from fedsim.metrics.events import Event


class Sink(ABC):
    """Receives the events of a run in order. All methods except `rescue` are called from the same thread.

    If a method raises, fedsim logs one warning and stops using the sink. A sink that must not lose events has to catch
    its errors and buffer the events itself.
    """

    interval_s: float = 0.25
    """Events are delivered in batches, at most this many seconds after they occur."""
    patience_s: float = 0.0
    """Seconds to wait for the sink at the end of a run, if the default of ten seconds is too short."""

    @property
    def called(self) -> str:
        """The name of the sink in log messages."""
        return type(self).__name__

    @abstractmethod
    def write(self, events: Sequence[Event]) -> None:
        """Process a batch of one or more events."""

    def tick(self) -> None:  # noqa: B027 - optional for subclasses
        """Do deferred work, such as retries. Called after each batch, and about once a second when idle."""

    def close(self) -> None:  # noqa: B027
        """Release resources. No events follow."""

    def rescue(self, events: Sequence[Event]) -> None:  # noqa: B027
        """Save the events that are undelivered because `write` hangs. Called at the end, from another thread."""


class _SinkAdapter(Sink):
    def __init__(self, part: Any) -> None:
        self.part = part
        self.interval_s = getattr(part, "interval_s", Sink.interval_s)
        self.patience_s = getattr(part, "patience_s", Sink.patience_s)
        for name in ("tick", "close", "rescue"):
            if hasattr(part, name):
                setattr(self, name, getattr(part, name))

    @property
    def called(self) -> str:
        return type(self.part).__name__

    def write(self, events: Sequence[Event]) -> None:
        self.part.write(events)


def wrap_as_sink(part: Any) -> Sink:
    """Wrap any object with a `write` method as a sink.

    >>> class Mine:
    ...     def write(self, events): ...
    >>> wrap_as_sink(Mine()).interval_s, wrap_as_sink(Mine()).close()
    (0.25, None)
    """
    return part if isinstance(part, Sink) else _SinkAdapter(part)
