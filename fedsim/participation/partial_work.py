"""`devices.late: partial`: a slow client takes the whole local steps that fit between its download and its upload."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from fedsim.core.contracts import Ids
from fedsim.participation.clock import VirtualClock


@dataclass(frozen=True, eq=False)
class PartialWork:
    """What local steps cost. The clock counts gradients, of which a method such as FedSAM needs several per step.

    Attributes
    ----------
    planned : (N,) the steps that each client takes if it has the time.
    gradients : (N,) the gradients of its whole training.
    gradients_per_step : (N,) the gradients that it saves by leaving out a step.
    """

    planned: Ids
    gradients: Ids
    gradients_per_step: Ids

    def count_gradients(self, clients: Ids, steps: Ids) -> Ids:
        """Return the work of clients that stop after `steps`. A client with time for none attempts one, and is late."""
        omitted: Ids = np.maximum(self.planned[clients] - np.maximum(steps, 1), 0)
        gradients: Ids = self.gradients[clients] - omitted * self.gradients_per_step[clients]
        return gradients

    def fit_steps(
        self, clock: VirtualClock, round: int, clients: Ids, down: Ids | int, up: Ids | int, factor: float = 1.0
    ) -> Ids:
        """Return the most steps with which each client meets the deadline, or 0. `factor` multiplies its time.

        >>> clock = VirtualClock(0, np.array([100.0, 5.0, 1.0]), np.ones(3), np.full(3, 10.0), deadline_s=1.0)
        >>> work = PartialWork(np.full(3, 8), np.full(3, 8), np.ones(3, np.int64))
        >>> work.fit_steps(clock, 1, np.arange(3), down=3, up=0).tolist()
        [8, 3, 0]
        """
        assert clock.deadline_s is not None
        # Bisection agrees with the clock to the last bit, and solving for the steps would not.
        low = np.zeros(len(clients), np.int64)
        high = self.planned[clients]
        while (low < high).any():
            middle = (low + high + 1) // 2
            seconds = clock.compute_completion_seconds(round, clients, self.count_gradients(clients, middle), down, up)
            fits = seconds * factor <= clock.deadline_s
            low = np.where(fits, middle, low)
            high = np.where(fits, high, middle - 1)
        return low
