"""Client sampling (`select:`): the server picks some of the available clients."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import Annotated, Literal

import numpy as np
from annotated_types import Ge

from fedsim.core import Process, World
from fedsim.core.contracts import Ids, Vector
from fedsim.core.rng import digest, uniforms
from fedsim.participation import rhythm


@dataclass(frozen=True, kw_only=True)
class Select:
    """The server samples from the available clients, for example {size: 10, how: uniform}.

    With `cyclic`, this is the cyclic client participation of Cho et al., "On the convergence of federated averaging
    with cyclic client participation", ICML 2023. The p_i are known exactly if the number of available clients is not
    random (`full`, `uniform`, `cyclic`). For other processes, `select` makes the p_i unknown.
    """

    size: Annotated[int, Ge(1)]
    """The number of clients per round. If fewer are available, all of them are taken."""
    how: Literal["uniform"] = "uniform"
    """The sampling method; `uniform` makes every subset equally likely."""

    def over(self, process: Process, world: World) -> SelectedProcess:
        """Return the process that samples from `process`."""
        return SelectedProcess(world.seed, process, self.size)


@dataclass(frozen=True, eq=False)
class SelectedProcess:
    """Selects the `size` available clients with the smallest keyed uniform numbers.

    Cohorts are nested: with the same seed, a larger size selects the same clients and more.
    """

    seed: int
    inner: Process
    size: int

    @property
    def num_clients(self) -> int:
        """The number of clients."""
        return self.inner.num_clients

    def cohort(self, round: int) -> Ids:
        """Return a uniform sample of `size` available clients, or all of them if there are fewer."""
        there = self.inner.cohort(round)
        if len(there) <= self.size:
            return there
        numbers = uniforms(digest(self.seed, "participation.select", round), there)
        return np.sort(there[np.argsort(numbers, kind="stable")[: self.size]])

    @property
    def _inner_cohort_size(self) -> int | None:
        """The cohort size of the inner process, if it is constant and the clients are exchangeable."""
        found: int | None = getattr(self.inner, "fixed_size", None)
        return found

    @property
    def period(self) -> int | None:
        """The number of rounds after which the process repeats, or None if it is unknown."""
        return rhythm.get_period(self.inner)

    def expected(self, round: int) -> Vector | None:
        """Return each client's probability in a round (N,), or None if the set of available clients is random."""
        if self._inner_cohort_size is not None:
            return self.probabilities
        there = rhythm.get_round_probabilities(self.inner, round)
        if there is None or not ((there == 0) | (there == 1)).all():
            return None
        taken: Vector = there * min(1.0, self.size / max(there.sum(), 1))  # the probability of being sampled
        return taken

    @cached_property
    def probabilities(self) -> Vector | None:
        """The share of rounds in which each client takes part (N,), or None if it has no closed form."""
        own = self.inner.probabilities
        if own is not None and self._inner_cohort_size is not None:
            return np.asarray(own * (min(self.size, self._inner_cohort_size) / self._inner_cohort_size), np.float64)
        return None if own is None else rhythm.compute_mean_probabilities(self)
