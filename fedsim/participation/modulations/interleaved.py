"""Sinusoidal participation probabilities that drop to zero below a cutoff."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Any, Literal

import numpy as np
from annotated_types import Gt, Le, Lt

from fedsim.core.contracts import Vector
from fedsim.participation.modulations.config import Modulation
from fedsim.participation.modulations.sine import Sine


@dataclass(frozen=True, kw_only=True)
class Interleaved(Modulation):
    """Like `sine`, but a probability below `cutoff` becomes 0, so that clients are away for several rounds in a row.

    Xiang et al. (FedAWE), NeurIPS 2024, section 7; their code has period 20, amplitude 0.3, cutoff 0.1, and t from 0.
    """

    kind: Literal["interleaved"] = "interleaved"
    amplitude: Annotated[float, Gt(0), Le(0.5)] = 0.3
    """The amplitude of the sine, as a fraction of p_i."""
    cutoff: Annotated[float, Gt(0), Lt(1)] = 0.1
    """The probability below which p_i(t) is set to 0."""

    def factor(self, round: int) -> float:
        """Return amplitude sin(2 pi t / period) + 1 - amplitude."""
        return Sine(period=self.period, amplitude=self.amplitude).factor(round)

    def kept(self, probabilities: Vector | None, round: int) -> Any:
        """Return the probability p_i(t) / p_i of keeping each client in a round (N,)."""
        assert probabilities is not None, "checked when the process is built"
        factor = self.factor(round)
        return np.where(probabilities * factor < self.cutoff, 0.0, factor)

    @property
    def needs_probabilities(self) -> bool:
        """True, because p_i(t) is compared with the cutoff."""
        return True

    def known(self, probabilities: Vector) -> Vector:
        """Return each client's mean participation probability over one period (N,)."""
        total = np.zeros(len(probabilities))
        for t in range(1, self.period + 1):
            total += probabilities * self.kept(probabilities, t)
        return np.asarray(total / self.period)
