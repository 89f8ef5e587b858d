"""Make clients absent once they have trained as often as they may."""

from __future__ import annotations

from dataclasses import dataclass, field

import numpy as np

from fedsim.core import ParticipationProcess
from fedsim.core.contracts import Ids, Vector
from fedsim.core.rng import Mask


@dataclass(eq=False)
class ProcessWithTrainingLimits:
    """Keeps client i in only the first `limits[i]` of its cohorts.

    >>> from fedsim.participation.processes.full import FullParticipationProcess
    >>> process = ProcessWithTrainingLimits(FullParticipationProcess(3), np.array([2, 0, 1]))
    >>> [process.cohort(round).tolist() for round in (3, 1, 2)]
    [[], [0, 2], [0]]
    """

    process: ParticipationProcess
    limits: Ids
    _known_rounds: int = field(default=0, init=False)

    def __post_init__(self) -> None:
        self._left = self.limits.copy()
        self.last_rounds = np.where(self.limits > 0, np.iinfo(np.int64).max, 0)

    @property
    def num_clients(self) -> int:
        """The number of clients."""
        return self.process.num_clients

    @property
    def probabilities(self) -> Vector | None:
        """The probabilities of clients that have trainings left."""
        return self.process.probabilities

    def find_spent(self, round: int) -> Mask:
        """Return the clients that have no trainings left when a round begins."""
        while self._known_rounds < round - 1:
            self.cohort(self._known_rounds + 1)
        return self.last_rounds < round

    def cohort(self, round: int) -> Ids:
        """Return the available clients that have trainings left."""
        spent = self.find_spent(round)
        available = self.process.cohort(round)
        cohort = available[~spent[available]]
        if round > self._known_rounds:
            self._known_rounds = round
            self._left[cohort] -= 1
            self.last_rounds[cohort[self._left[cohort] == 0]] = round
        return cohort
