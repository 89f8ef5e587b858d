"""The interface for learning rate schedules."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import Annotated, Literal

from fedsim.core.config.catalog import create_lazy_catalog
from fedsim.core.config.tagged_unions import OneOf


@dataclass(frozen=True, kw_only=True)
class Schedule(ABC):
    """Base class of learning rate schedules. The field `kind` is the name that selects a subclass in a scenario.

    Examples
    --------
        client: {lr: 0.1, schedule: {kind: cosine, rounds: 100}}
    """

    kind: str
    """The name of the schedule."""
    by: Literal["round", "step"] = "round"
    """Advance the schedule by `round`, or by local `step`. Steps are counted from 1 again in every round."""

    @abstractmethod
    def get_lr(self, initial_lr: float, count: int) -> float:
        """Return the scheduled learning rate, given the initial learning rate.

        The argument `count` is the current round, or the current step if the rate changes at every step. Rounds and
        steps are numbered from 1.
        """
        raise NotImplementedError


AnySchedule = Annotated[Schedule, OneOf("kind", create_lazy_catalog("fedsim.optimizers.schedules", "kind"))]
"""The type of a key that accepts any learning rate schedule, selected by `kind`."""
