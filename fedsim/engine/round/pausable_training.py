"""Run a simulation as a generator that pauses while its clients train, so that several runs can train together.

A run yields a `PendingRound` and continues when it is sent the replies. `drive_run_to_completion` drives a single run.
A study can drive many runs at once, and train all their clients in one batch.
"""

from __future__ import annotations

from collections.abc import Generator
from dataclasses import dataclass
from typing import TYPE_CHECKING, TypeVar

if TYPE_CHECKING:  # A process that only dispatches runs need not import Flower.
    from fedsim.backends.grid import CollectedReplies, NodeGrid, PendingTrainingTasks

T = TypeVar("T")


@dataclass(frozen=True, eq=False)
class PendingRound:
    """A round that has sent its training tasks to a back end (`grid`), and is waiting for the clients' replies."""

    grid: NodeGrid
    sent: PendingTrainingTasks


Suspendable = Generator[PendingRound, "CollectedReplies", T]
"""A run, or a part of one, as a generator: it yields pending rounds, receives their replies, and returns a result."""


def drive_run_to_completion(run: Suspendable[T]) -> T:
    """Execute a training run that is written as a generator, and return the run's result.

    The generator pauses in each round. This function then collects the clients' replies and sends them to the
    generator. If collecting fails, the error is raised inside the generator, so that the run can save its state.
    """
    try:
        pending = next(run)
        while True:
            try:
                collected = pending.grid.collect(pending.sent)
            except BaseException as error:  # The run saves its state and cleans up.
                pending = run.throw(error)
            else:
                pending = run.send(collected)
                del collected
    except StopIteration as end:
        result: T = end.value
        return result
    except KeyboardInterrupt as stop:
        # The interrupt may have arrived while the run was paused. A run that has already ended re-raises it unchanged.
        run.throw(stop)
        raise
