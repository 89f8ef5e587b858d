"""A learning rate schedule that decays as a power of the round number."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

from annotated_types import Ge

from fedsim.core.schedule import Schedule


@dataclass(frozen=True, kw_only=True)
class Power(Schedule):
    """Power-law decay: lr * r**(-exponent) in round r. An exponent of 1 gives the Robbins-Monro rate lr / r.

    >>> [Power(exponent=2.0).get_lr(0.5, count) for count in (1, 2, 4)]
    [0.5, 0.125, 0.03125]
    """

    kind: Literal["power"] = "power"
    exponent: Annotated[float, Ge(0)] = 1.0
    """The decay exponent; 0 keeps the rate constant."""

    def get_lr(self, initial_lr: float, count: int) -> float:
        """Return the initial learning rate times count**(-exponent) for round `count`."""
        return float(initial_lr * count**-self.exponent)
