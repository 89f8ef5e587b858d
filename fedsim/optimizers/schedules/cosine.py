"""A learning rate schedule with cosine decay."""

from __future__ import annotations

from dataclasses import dataclass
from math import cos, pi
from typing import Annotated, Literal

from annotated_types import Ge

from fedsim.core.schedule import Schedule


@dataclass(frozen=True, kw_only=True)
class Cosine(Schedule):
    """Decay the learning rate to `min` along half a cosine wave, over `rounds` rounds.

    The rate in round r is min + (lr - min) (1 + cos(pi (r - 1) / rounds)) / 2.

    Loshchilov and Hutter, "SGDR: stochastic gradient descent with warm restarts", ICLR 2017, eq. 5, without restarts.
    It equals PyTorch's CosineAnnealingLR with T_max = rounds and eta_min = min, but stays constant after T_max.

    >>> [round(Cosine(rounds=2, min=0.25).get_lr(0.75, count), 12) for count in (1, 2, 3, 4)]
    [0.75, 0.5, 0.25, 0.25]
    """

    kind: Literal["cosine"] = "cosine"
    rounds: Annotated[int, Ge(1)]
    """The number of rounds until the rate reaches `min`."""
    min: Annotated[float, Ge(0)] = 0.0
    """The final learning rate, as an absolute value."""

    def get_lr(self, initial_lr: float, count: int) -> float:
        """Return the cosine-decayed learning rate of round `count`, or `min` once the decay has ended."""
        if count > self.rounds:  # the cosine would rise again
            return self.min
        return self.min + (initial_lr - self.min) * (1 + cos(pi * (count - 1) / self.rounds)) / 2
