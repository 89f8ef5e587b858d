"""Participation probabilities that alternate between a high and a low level."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

from annotated_types import Gt, Le

from fedsim.participation.modulations.config import Modulation


@dataclass(frozen=True, kw_only=True)
class Staircase(Modulation):
    """Participation probabilities are unchanged in the first half of each period, and lower in the second half.

    In the second half, they are multiplied by `low`. If the period is odd, its middle round belongs to the first half.
    This pattern is from Xiang et al. (FedAWE), NeurIPS 2024, section 7. Their code uses period 20 and low 0.4.

    >>> [Staircase(period=4, low=0.5).compute_probability_multiplier(t) for t in (1, 2, 3, 4, 5)]
    [1.0, 1.0, 0.5, 0.5, 1.0]
    """

    kind: Literal["staircase"] = "staircase"
    low: Annotated[float, Gt(0), Le(1)] = 0.4
    """The factor that multiplies the participation probabilities in the second half of each period."""

    def compute_probability_multiplier(self, round: int) -> float:
        """Return the factor that multiplies the clients' participation probabilities in a round.

        The factor is 1 in the first half of each period, and the option `low` in the second half.
        """
        return 1.0 if 2 * ((round - 1) % self.period) < self.period else self.low
