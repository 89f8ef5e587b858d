"""A learning rate schedule with linear decay."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

from annotated_types import Ge

from fedsim.core.schedule import Schedule


@dataclass(frozen=True, kw_only=True)
class Linear(Schedule):
    """Decay the learning rate linearly to `min` over `rounds` rounds.

    The rate in round r is lr + (min - lr) (r - 1) / rounds, and then stays at `min`. It equals PyTorch's LinearLR with
    start_factor = 1, end_factor = min / lr and total_iters = rounds.

    >>> [Linear(rounds=2, min=0.25).get_lr(0.75, count) for count in (1, 2, 3, 4)]
    [0.75, 0.5, 0.25, 0.25]
    """

    kind: Literal["linear"] = "linear"
    rounds: Annotated[int, Ge(1)]
    """The number of rounds until the rate reaches `min`."""
    min: Annotated[float, Ge(0)] = 0.0
    """The final learning rate, as an absolute value."""

    def get_lr(self, initial_lr: float, count: int) -> float:
        """Return the linearly decayed learning rate of round `count`, or `min` once the decay has ended."""
        if count > self.rounds:  # the line would continue past `min`
            return self.min
        return initial_lr + (self.min - initial_lr) * ((count - 1) / self.rounds)
