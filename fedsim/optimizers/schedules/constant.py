"""A learning rate schedule that keeps the rate constant."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from fedsim.core.schedule import Schedule


@dataclass(frozen=True, kw_only=True)
class Constant(Schedule):
    """Keep the learning rate constant.

    >>> Constant().get_lr(0.5, 10)
    0.5
    """

    kind: Literal["constant"] = "constant"

    def get_lr(self, initial_lr: float, count: int) -> float:
        """Return the initial learning rate in every round."""
        return initial_lr
