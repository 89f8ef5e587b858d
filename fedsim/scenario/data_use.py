"""Tell the readers of data what a scenario's `task` and `evaluate` sections mean for them."""

from __future__ import annotations

from contextlib import AbstractContextManager, suppress
from typing import TYPE_CHECKING

from fedsim.core import ScenarioError
from fedsim.core.rng import Mask
from fedsim.data.intended_use import IntendedUse, reading_for
from fedsim.participation.held_out_clients import draw_held_out_clients

if TYPE_CHECKING:
    from fedsim.task import LearningTask


def reading_data_for(
    task: LearningTask | None, held_out: float | None = None, seed: int = 0
) -> AbstractContextManager[None]:
    """Read data for a task, and for a run that holds out this fraction of its clients."""

    def mark_held_out(num_clients: int) -> Mask:
        # The run refuses a fraction that does not fit its clients, which a custom dataset may still regroup.
        with suppress(ScenarioError):
            return draw_held_out_clients(held_out, num_clients, seed)
        return draw_held_out_clients(None, num_clients, seed)

    ignores_targets = task is not None and task.ignore_index is not None
    positive = None if task is None else task.positive
    return reading_for(IntendedUse(ignores_targets, None if held_out is None else mark_held_out, positive))
