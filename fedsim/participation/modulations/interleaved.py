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
    """Participation probabilities follow a sine wave and drop to 0 below `cutoff`, so clients are away for a while.

    This pattern is from Xiang et al. (FedAWE), NeurIPS 2024, section 7. Their code has period 20, amplitude 0.3 and
    cutoff 0.1, and counts rounds from 0.
    """

    kind: Literal["interleaved"] = "interleaved"
    amplitude: Annotated[float, Gt(0), Le(0.5)] = 0.3
    """The amplitude of the sine wave, as a fraction of each client's participation probability."""
    cutoff: Annotated[float, Gt(0), Lt(1)] = 0.1
    """A client is unavailable in the rounds in which its participation probability falls below this value."""

    def compute_probability_multiplier(self, round: int) -> float:
        """Return the sinusoidal factor that multiplies the participation probabilities in a round."""
        return Sine(period=self.period, amplitude=self.amplitude).compute_probability_multiplier(round)

    def compute_client_keep_probability(self, probabilities: Vector | None, round: int) -> Any:
        """Return the probability that each available client still takes part in a round.

        This probability follows a sine wave over the rounds, which scales down the client's participation probability.
        If the scaled probability would fall below the threshold `cutoff`, the result for that client is 0.
        """
        assert probabilities is not None, "checked when the process is built"
        factor = self.compute_probability_multiplier(round)
        return np.where(probabilities * factor < self.cutoff, 0.0, factor)

    @property
    def needs_probabilities(self) -> bool:
        """Always True: participation probabilities must be known, because this pattern sets small ones to 0."""
        return True

    def compute_mean_probabilities(self, probabilities: Vector) -> Vector:
        """Return each client's time-varying participation probability, averaged over one period of its sine wave.

        In rounds in which a client's probability is below the threshold `cutoff`, the probability counts as 0.
        """
        total = np.zeros(len(probabilities))
        for t in range(1, self.period + 1):
            total += probabilities * self.compute_client_keep_probability(probabilities, t)
        return np.asarray(total / self.period)
