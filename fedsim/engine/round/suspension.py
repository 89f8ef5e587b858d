"""Runs as generators that pause while their clients train.

A run yields a `PendingRound` and continues when it is sent the replies. `run_to_end` drives a single run. A study can
drive many runs at once, and train all their clients in one batch.
"""

from __future__ import annotations

from collections.abc import Generator
from dataclasses import dataclass
from typing import TYPE_CHECKING, TypeVar

if TYPE_CHECKING:  # A process that only dispatches runs need not import Flower.
    from fedsim.backends.grid import CollectedReplies, NodeGrid, SentWork

T = TypeVar("T")


@dataclass(frozen=True, eq=False)
class PendingRound:
    """A round that waits for the replies to the work it sent over its grid."""

    grid: NodeGrid
    sent: SentWork


Suspendable = Generator[PendingRound, "CollectedReplies", T]
"""A run, or a part of one, as a generator: it yields pending rounds, receives their replies, and returns a result."""


def run_to_end(play: Suspendable[T]) -> T:
    """Drive one run to its end and return its result. An error while collecting replies is raised inside the run."""
    try:
        wanted = next(play)
        while True:
            try:
                collected = wanted.grid.collect(wanted.sent)
            except BaseException as error:  # The run saves its state and cleans up.
                wanted = play.throw(error)
            else:
                wanted = play.send(collected)
    except StopIteration as end:
        found: T = end.value
        return found
    except KeyboardInterrupt as stop:
        # The interrupt may have arrived while the run was paused. A run that has already ended re-raises it unchanged.
        play.throw(stop)
        raise
