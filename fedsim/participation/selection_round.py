"""What a selector knows about a round, and what it can ask the available clients."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Protocol

import numpy as np
import numpy.typing as npt

from fedsim.core.contracts import Ids, Vector
from fedsim.core.rng import derive_rng_key, draw_uniforms


class ClientQueries(Protocol):
    """Reaches the clients of a running simulation. `SelectionRound` describes the methods."""

    @property
    def num_examples(self) -> Ids: ...

    def predict_durations(self) -> Vector | None: ...

    def ask_losses(self, clients: Ids, one_batch: bool) -> Vector: ...

    def ask_norms(self, clients: Ids) -> Vector: ...


@dataclass(frozen=True, eq=False)
class SelectionRound:
    """One round, as a selector sees it. Draws and ties depend only on the seed, the round and the client's ID.

    Attributes
    ----------
    number : the round number. The first round is 1.
    available : the ascending IDs of the available clients.
    size : the number of clients to select, m. `devices.invite` raises it above the selector's own `size`.

    Examples
    --------
    >>> round = SelectionRound(number=1, available=np.array([2, 5, 7]), size=2, seed=0)
    >>> round.take_highest(round.available, [0.1, 0.9, 0.5], round.size).tolist()
    [5, 7]
    """

    number: int
    available: Ids
    size: int
    seed: int
    queries: ClientQueries | None = field(default=None, repr=False)

    def draw_uniforms(self, clients: Ids, purpose: str = "") -> Vector:
        """Return one number in [0, 1) for each client. Different purposes give independent numbers."""
        return draw_uniforms(derive_rng_key(self.seed, f"participation.select {purpose}", self.number), clients)

    def take_highest(self, clients: Ids, scores: npt.ArrayLike, count: int) -> Ids:
        """Return the `count` clients with the highest scores, in ascending order of IDs. NaN is the lowest score."""
        order = np.lexsort((self.draw_uniforms(clients, "ties"), -np.asarray(scores, np.float64)))
        return np.sort(clients[order[:count]])

    def draw_weighted(self, clients: Ids, weights: npt.ArrayLike, count: int) -> Ids:
        """Draw `count` clients one after the other, without replacement and in proportion to their weights."""
        # Of independent exponential waiting times, each ends first with a probability in proportion to its rate.
        with np.errstate(divide="ignore", invalid="ignore"):
            waits = -np.log1p(-self.draw_uniforms(clients, "weights")) / np.asarray(weights, np.float64)
        return self.take_highest(clients, -waits, count)

    @property
    def num_examples(self) -> Ids:
        """(N,) the number of each client's training examples."""
        return self._get_queries().num_examples

    def predict_durations(self) -> Vector | None:
        """Return the seconds (N,) that each client needs for this round without jitter, or None without `devices`."""
        return self._get_queries().predict_durations()

    def ask_losses(self, clients: Ids, *, one_batch: bool = False) -> Vector:
        """Send the current model to some available clients, and return their mean losses. This costs bytes and time."""
        return self._get_queries().ask_losses(clients, one_batch)

    def ask_norms(self, clients: Ids) -> Vector:
        """Let some available clients train, and return the norm of each one's term in the rule's sum.

        A client that fails has NaN. The training costs bytes and time, but only selected clients keep its result.
        """
        return self._get_queries().ask_norms(clients)

    def _get_queries(self) -> ClientQueries:
        if self.queries is None:
            raise ValueError("a selector with is_adaptive = False runs before training, and cannot read the clients")
        return self.queries


@dataclass(frozen=True, eq=False)
class Feedback:
    """What became of a round's selection.

    Attributes
    ----------
    selected : the ascending IDs of the selected clients.
    replied : those whose updates arrived. A selector that is not adaptive sees all selected clients here.
    reports : one number per client of `replied`, for each name in the selector's `reports`.
    """

    selected: Ids
    replied: Ids
    reports: Mapping[str, Vector] = field(default_factory=dict)
