"""Clients that are held out of training (`evaluate.held_out`), to measure how well a model serves new clients."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from fedsim.core import Process, ScenarioError, rng
from fedsim.core.contracts import Ids, Vector
from fedsim.core.rng import Mask


def draw_held_out(fraction: float | None, num_clients: int, seed: int) -> Mask:
    """Return a mask (N,) of a seeded random `fraction` of the clients. None holds out no client.

    >>> int(draw_held_out(0.25, 8, seed=0).sum())
    2

    Raises
    ------
    ScenarioError : the fraction rounds to no client or to all clients.
    """
    held_out = np.zeros(num_clients, bool)
    if fraction is None:
        return held_out
    count = round(fraction * num_clients)
    if not 0 < count < num_clients:
        text = f"{fraction:g} of {num_clients} clients is {count}; hold out at least one client, and leave one to train"
        raise ScenarioError(f"evaluate.held_out: {text}")
    held_out[rng.stream(seed, "evaluate.held_out").permutation(num_clients)[:count]] = True
    return held_out


@dataclass(frozen=True)
class WithoutHeldOut:
    """A participation process from whose cohorts the held-out clients are removed. The others take part as before."""

    process: Process
    held_out: Mask

    @property
    def num_clients(self) -> int:
        """The number of clients, including the held-out ones."""
        return self.process.num_clients

    @property
    def probabilities(self) -> Vector | None:
        """The p_i of the process. A held-out client keeps its p_i, so that strategies can divide by it."""
        return self.process.probabilities

    def cohort(self, round: int) -> Ids:
        """Return the available clients that are not held out."""
        available = self.process.cohort(round)
        return available[~self.held_out[available]]
