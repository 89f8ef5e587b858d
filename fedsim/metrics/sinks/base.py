"""The base class of sinks, which are destinations for a run's metrics and other events.

Each sink runs in its own thread, so it cannot slow down or stop a run.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Any

from fedsim.metrics.events import Event


class Sink(ABC):
    """A destination for metrics, which receives the events of a run in order. Subclasses implement `write`.

    If a method raises an exception, fedsim logs one warning and stops using the sink. A sink that must not lose events
    has to catch its errors and buffer the events itself.

    fedsim calls the methods from one thread. The only exception is `rescue`, which another thread calls to save the
    remaining events if `write` hangs.
    """

    interval_s: float = 0.25
    """Events are delivered in batches, at most this many seconds after they occur."""
    patience_s: float = 0.0
    """Seconds to wait for the sink at the end of a run, if the default of ten seconds is too short."""

    @property
    def display_name(self) -> str:
        """The name of the sink in log messages."""
        return type(self).__name__

    @abstractmethod
    def write(self, events: Sequence[Event]) -> None:
        """Write a batch of one or more events of the run to this sink's destination."""

    def tick(self) -> None:  # noqa: B027 - optional for subclasses
        """Let the sink do periodic work, such as retrying a failed write of metrics.

        fedsim calls this after each batch of events, and about once a second while no events arrive.
        """

    def close(self) -> None:  # noqa: B027
        """Release the sink's files and connections. fedsim calls this once, after the run's last event."""

    def rescue(self, events: Sequence[Event]) -> None:  # noqa: B027
        """Save the metric events that this sink (destination for metrics) has not delivered, because `write` hangs.

        fedsim calls this method at the end of the run, from another thread.
        """


class _CustomSinkAdapter(Sink):
    def __init__(self, target: Any) -> None:
        self.target = target
        self.interval_s = getattr(target, "interval_s", Sink.interval_s)
        self.patience_s = getattr(target, "patience_s", Sink.patience_s)
        for name in ("tick", "close", "rescue"):
            if hasattr(target, name):
                setattr(self, name, getattr(target, name))

    @property
    def display_name(self) -> str:
        return type(self.target).__name__

    def write(self, events: Sequence[Event]) -> None:
        self.target.write(events)


def wrap_as_sink(target: Any) -> Sink:
    """Wrap any object that has a method `write(events)` as a `Sink`, so that it can receive a run's events.

    >>> class Mine:
    ...     def write(self, events): ...
    >>> wrap_as_sink(Mine()).interval_s, wrap_as_sink(Mine()).close()
    (0.25, None)
    """
    return target if isinstance(target, Sink) else _CustomSinkAdapter(target)
