"""Client sampling (`select:`): the server picks some of the available clients."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Annotated, Literal

import numpy as np
from annotated_types import Gt, Le

from fedsim.core import EnvironmentInfo, ParticipationProcess
from fedsim.core.contracts import Ids, Vector
from fedsim.core.rng import derive_rng_key, draw_uniforms
from fedsim.participation import periodicity
from fedsim.participation.sampling_design import (
    SamplingDesign,
    get_design_of_part,
)
from fedsim.participation.selector import Selection


@dataclass(frozen=True, kw_only=True)
class ClientSelection(Selection):
    """Client sampling: in each round, the server picks a fixed number or share of the available clients.

    Combined with `cyclic` availability, this is the cyclic client participation of Cho et al., "On the convergence of
    federated averaging with cyclic client participation", ICML 2023.

    fedsim knows the resulting participation probabilities only if the number of available clients is not random. That
    holds for the participation kinds `full`, `uniform` and `cyclic`.
    """

    privacy_kinds = ("dp_sgd", "local", "central")
    fraction: Annotated[float, Gt(0), Le(1)] | None = None
    """The share of the available clients to select, instead of `size`. As in Flower's FedAvg, it is rounded down, but
    to no fewer than two."""
    how: Literal["uniform"] = "uniform"
    """The sampling method. With `uniform`, every subset of the available clients is equally likely."""

    def find_problems(self) -> Iterator[tuple[str, str]]:
        if self.size is None and self.fraction is None:
            yield "size", "is missing; give a number of clients, or their share as `fraction`"
        if self.size is not None and self.fraction is not None:
            yield "fraction", "`size` also says how many clients train; remove one of them"

    def count_places(self, available: int) -> int:
        return self.size or count_fraction(self.fraction or 1.0, available)

    def wrap_participation_process(
        self, process: ParticipationProcess, world: EnvironmentInfo
    ) -> ClientSamplingProcess:
        """Wrap a participation process so that the server samples among its available clients in each round."""
        return ClientSamplingProcess(world.seed, process, self)


def count_fraction(fraction: float, available: int) -> int:
    """Return the number of clients that Flower's FedAvg wants."""
    return max(2, int(available * fraction))


def sample_clients(available: Ids, size: int, seed: int, purpose: str, round: int) -> Ids:
    """Sample `size` of the available clients uniformly, with a seed, and return their sorted IDs.

    If at most `size` clients are available, all of them are returned.
    """
    if len(available) <= size:
        return available
    numbers = draw_uniforms(derive_rng_key(seed, purpose, round), available)
    return np.sort(available[np.argsort(numbers, kind="stable")[:size]])


@dataclass(frozen=True, eq=False)
class ClientSamplingProcess:
    """Samples clients in each round uniformly from those that another participation process makes available.

    With the same seed, a larger `size` selects the same clients plus some more.
    """

    seed: int
    inner: ParticipationProcess
    selection: ClientSelection

    @property
    def num_clients(self) -> int:
        """The total number of clients."""
        return self.inner.num_clients

    @cached_property
    def sampling_design(self) -> SamplingDesign | None:
        """A uniform design if the available clients are one, or else a limit where its approximation holds."""
        design = get_design_of_part(self.inner)
        count = self.num_clients
        # If groups join or leave, the chance of being sampled changes during the run.
        if design is None or design.probabilities is None or self.inner.probabilities is None:
            return None
        p = design.probabilities
        available = count if design.common_stratum is None else design.common_stratum.size
        size = self.selection.count_places(available)
        if (p == available / count).all():
            uniform = SamplingDesign.uniform(min(size, available), count)
            return uniform if self.probabilities is None else replace(uniform, probabilities=self.probabilities)
        # A share of a random number of clients is no limit.
        if self.selection.size is None:
            return None
        # The estimate takes the rates from the earlier rounds, which overstates those of clients that stay for a while.
        # It also approximates the chances of pairs. Both errors are small if few of the available clients are sampled.
        share = size / max(size, float(p.sum()))
        is_mild = p.min() == p.max() or p.max() * share <= 1 / 2
        if design.strata or not (share <= 1 / 4 or (is_mild and getattr(self.inner, "is_memoryless", False))):
            return None
        return replace(design, probabilities=self.probabilities, limit=size)

    def cohort(self, round: int) -> Ids:
        """Return a uniform sample of the available clients."""
        available = self.inner.cohort(round)
        return sample_clients(
            available, self.selection.count_places(len(available)), self.seed, "participation.select", round
        )

    @property
    def _fixed_available_client_count(self) -> int | None:
        """The number of available clients, or None unless they are a uniform random sample of fixed size."""
        count: int | None = getattr(self.inner, "fixed_size", None)
        return count

    @property
    def period(self) -> int | None:
        """The number of rounds after which the participation probabilities repeat, or None if it is unknown."""
        return periodicity.get_participation_period(self.inner)

    def expected(self, round: int) -> Vector | None:
        """Return each client's participation probability in one round, or None if it has no closed form."""
        if self._fixed_available_client_count is not None:
            return self.probabilities
        available = periodicity.get_round_probabilities(self.inner, round)
        if available is None or not ((available == 0) | (available == 1)).all():
            return None
        count = int(available.sum())
        sampled: Vector = available * min(1.0, self.selection.count_places(count) / max(count, 1))
        return sampled

    @cached_property
    def probabilities(self) -> Vector | None:
        """The fraction of rounds in which each client takes part, or None if it has no closed form."""
        base = self.inner.probabilities
        if base is not None and (count := self._fixed_available_client_count) is not None:
            return np.asarray(base * (min(self.selection.count_places(count), count) / count), np.float64)
        return None if base is None else periodicity.compute_mean_probabilities(self)
