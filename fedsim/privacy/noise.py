"""Gaussian noise that the server adds to the sum of clipped updates, before the rule computes its update.

With s = `strategy.server_noise`, C = `client.clip_update` and c_i the coefficient of delta_i in the sum, the standard
deviation is s C max_i c_i (McMahan et al., "Learning differentially private recurrent language models", ICLR 2018,
Algorithm 1).
"""

from __future__ import annotations

from dataclasses import dataclass

from fedsim.core import rng
from fedsim.core.aggregation_requests import Sums, Vector

# The noise multipliers that the accountant supports.
MIN_NOISE = 0.1
MAX_NOISE = 1e6


def draw_server_noise(seed: int, round: int, size: int) -> Vector:
    """Return a round's standard normal vector."""
    return rng.create_generator(seed, "server noise", round).standard_normal(size)


@dataclass(frozen=True)
class GaussianSumNoise:
    """Adds Gaussian noise to the sum of a round's client updates. The noise depends only on the seed and the round.

    >>> import numpy as np
    >>> once, again = (GaussianSumNoise(1, 2.0).add_noise({"update": np.zeros(3)}, 5)["update"] for _ in range(2))
    >>> bool((once == again).all() and (once != 0).all())
    True
    """

    seed: int
    deviation: float
    """The standard deviation of the noise that is added to each entry of the weighted sum of updates."""

    def add_noise(self, sums: Sums, round: int) -> Sums:
        """Return the sum of the clients' updates with this round's Gaussian noise added, in float64."""
        ((name, total),) = sums.items()  # only FedAvg supports noise, and it requests one sum
        return {name: total + self.deviation * draw_server_noise(self.seed, round, len(total))}
