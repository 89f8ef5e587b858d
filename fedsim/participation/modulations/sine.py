"""Participation probabilities that vary over the rounds like a sine wave."""

from __future__ import annotations

from dataclasses import dataclass
from math import pi, sin
from typing import Annotated, Literal

from annotated_types import Gt, Le

from fedsim.core.contracts import Vector
from fedsim.participation.modulations.config import Modulation


@dataclass(frozen=True, kw_only=True)
class Sine(Modulation):
    """Each client's participation probability p_i varies over the rounds like a sine wave.

    In round t = 1, 2, ..., the probability is p_i(t) = p_i (amplitude sin(2 pi t / period) + 1 - amplitude). It varies
    between p_i and p_i (1 - 2 amplitude), and its mean over a period is p_i (1 - amplitude).

    This pattern is from Xiang et al., "Efficient federated learning against heterogeneous and non-stationary client
    unavailability", NeurIPS 2024 (FedAWE), section 7. The paper counts rounds from 0.

    >>> [round(Sine(period=4, amplitude=0.25).compute_probability_multiplier(t), 12) for t in (1, 2, 3, 4)]
    [1.0, 0.75, 0.5, 0.75]
    """

    kind: Literal["sine"] = "sine"
    amplitude: Annotated[float, Gt(0), Le(0.5)] = 0.3
    """The amplitude of the sine wave, as a fraction of each client's participation probability."""

    def compute_probability_multiplier(self, round: int) -> float:
        """Return the sinusoidal factor that multiplies the participation probabilities in a round."""
        # Take the modulus first, so that every period gives bitwise identical factors.
        return 1.0 - self.amplitude * (1.0 - sin(2 * pi * (round % self.period) / self.period))

    def compute_mean_probabilities(self, probabilities: Vector) -> Vector:
        """Return each client's sinusoidal participation probability, averaged over one period of the sine wave.

        The average is (1 - amplitude) times the client's peak probability.
        """
        return probabilities * (1.0 - self.amplitude)
