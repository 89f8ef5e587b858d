"""A run as something that can wait: it says what it needs from its nodes, and goes on once that is there.

Who drives a single run collects the replies and hands them in. Who drives many at once may have all of their clients
trained together before each goes on with its own.
"""

from __future__ import annotations

from collections.abc import Generator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:  # who only deals out runs need not load Flower
    from fedsim.backends.grid import Collected, NodeGrid

T = TypeVar("T")


@dataclass(frozen=True, eq=False)
class Wanted:
    """What a run waits for: the replies to what was delivered over its grid."""

    grid: NodeGrid
    sent: Any


Play = Generator[Wanted, "Collected", T]
"""A run, or a part of one: it yields what it waits for, is sent what came, and returns what it comes to."""


def alone(play: Play[T]) -> T:
    """Drive a run by itself, to its end; what collecting raises, it raises inside the run."""
    try:
        wanted = next(play)
        while True:
            try:
                collected = wanted.grid.collect(wanted.sent)
            except BaseException as error:  # the run itself saves and closes
                wanted = play.throw(error)
            else:
                wanted = play.send(collected)
    except StopIteration as end:
        found: T = end.value
        return found
    except KeyboardInterrupt as stop:
        # it may have come between two steps, where the run has not heard of it; one that has ended raises it as it is
        play.throw(stop)
        raise
