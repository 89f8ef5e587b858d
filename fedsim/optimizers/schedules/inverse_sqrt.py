"""A learning rate schedule that decays with the inverse square root of the round."""

from __future__ import annotations

from dataclasses import dataclass
from math import sqrt
from typing import Annotated, Literal

from annotated_types import Ge

from fedsim.core.schedule import Schedule


@dataclass(frozen=True, kw_only=True)
class InverseSqrt(Schedule):
    """Inverse square root decay: lr * sqrt((1 + offset) / (r + offset)) in round r, or lr / sqrt(r) without offset.

    The rate starts at lr and reaches half of that in round 4 + 3 offset.

    >>> InverseSqrt(offset=2).get_lr(0.5, 1), InverseSqrt(offset=2).get_lr(0.5, 10)
    (0.5, 0.25)
    """

    kind: Literal["inverse_sqrt"] = "inverse_sqrt"
    offset: Annotated[float, Ge(0)] = 0.0
    """Added to the round number; a larger offset slows the decay."""

    def get_lr(self, initial_lr: float, count: int) -> float:
        """Return the initial learning rate times sqrt((1 + offset) / (count + offset)).

        `count` is the round number, which starts at 1. A larger `offset` option slows the decay.
        """
        return initial_lr * sqrt((1 + self.offset) / (count + self.offset))
