"""A learning rate schedule that multiplies the rate by a factor at fixed intervals."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

from annotated_types import Ge, Gt

from fedsim.core.schedule import Schedule


@dataclass(frozen=True, kw_only=True)
class Step(Schedule):
    """Step decay: lr * factor**floor((r - 1) / every) in round r, like PyTorch's StepLR.

    >>> [Step(every=2, factor=0.5).get_lr(0.8, round) for round in (1, 2, 3, 4, 5)]
    [0.8, 0.8, 0.4, 0.4, 0.2]
    """

    kind: Literal["step"] = "step"
    every: Annotated[int, Ge(1)]
    """The number of rounds between two changes of the rate."""
    factor: Annotated[float, Gt(0)] = 0.1
    """The factor by which the rate is multiplied at each change."""

    def get_lr(self, initial_lr: float, count: int) -> float:
        """Return the learning rate of round `count`. It is multiplied by `factor` at intervals of `every` rounds."""
        return initial_lr * self.factor ** ((count - 1) // self.every)
