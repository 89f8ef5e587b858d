"""Choose the clients that train in a round of a deployment. A connected client is what a simulation calls online."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import replace

import numpy as np
import numpy.typing as npt

from fedsim.core import EnvironmentInfo
from fedsim.core.contracts import Ids, Vector
from fedsim.participation.client_selection import count_fraction, sample_clients
from fedsim.participation.config import Participation
from fedsim.participation.selection_round import Feedback, SelectionRound
from fedsim.participation.selector import Selection, Selector, run_observe, run_select
from fedsim.participation.simulator import pack_cohort_bits


class Sampler:
    """The process draws among all clients. `select` or `fraction` then chooses among those of them that are connected.

    Attributes
    ----------
    probabilities : each client's chance to train if all are connected, or None if it is unknown.
    history : if it `selects`, the clients among which it chose, as a row of bits for each finished round.
    """

    def __init__(self, participation: Participation, world: EnvironmentInfo, fraction: float) -> None:
        self.fraction = fraction
        self.selects = participation.select is not None or fraction < 1
        self.probabilities: Vector | None = participation.process(world).probabilities
        if self.probabilities is not None and fraction < 1:
            count = world.num_clients
            self.probabilities = self.probabilities * min(count, count_fraction(fraction, count)) / count
        self.has_drawn_absent_client = False
        self._process = replace(participation, select=None).process(world)
        self._selection = participation.select
        self._world = world
        self.restore([])

    def restore(self, history: Iterable[npt.NDArray[np.uint8]]) -> None:
        """Start again, and repeat the choices of the finished rounds."""
        self.history: list[npt.NDArray[np.uint8]] = []
        if isinstance(self._selection, Selector):
            self._state = self._selection.start(self._world.num_clients)
        for round, bits in enumerate(history, start=1):
            self._select(round, np.flatnonzero(np.unpackbits(bits)))
            self.end_round()

    def choose(self, round: int, connected: Collection[int]) -> Ids:
        """Return the clients that should train. Only the last choice before `end_round` counts."""
        drawn = self._process.cohort(round)
        if not self.selects:
            return drawn
        available = drawn[np.isin(drawn, list(connected))]
        self.has_drawn_absent_client = len(available) < len(drawn)
        return self._select(round, available)

    def leaves_out_clients(self, round: int) -> bool:
        """Return whether a connected client may not train in this round."""
        return self.selects or len(self._process.cohort(round)) < self._world.num_clients

    def count_places(self, available: int) -> int:
        """Return how many clients train at most, if this many are available."""
        if isinstance(self._selection, Selection):
            return self._selection.count_places(available)
        return count_fraction(self.fraction, available)

    def _select(self, round: int, available: Ids) -> Ids:
        size = self.count_places(len(available))
        self._round = SelectionRound(round, available, size, self._world.seed)
        if isinstance(self._selection, Selector):
            self._chosen, _ = run_select(self._selection, self._state, self._round)
        else:
            self._chosen = sample_clients(available, size, self._world.seed, "participation.select", round)
        return self._chosen

    def end_round(self) -> None:
        """Let the selector remember its choice."""
        if not self.selects:
            return
        self.history.append(pack_cohort_bits(self._round.available, self._world.num_clients))
        if isinstance(self._selection, Selector):
            self._state = run_observe(self._selection, self._state, self._round, Feedback(self._chosen, self._chosen))
