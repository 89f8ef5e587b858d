"""The base class of the section `participation:`: a frozen config that builds a participation process."""

from __future__ import annotations

from abc import ABC
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace

import numpy as np

from fedsim.core import Process, ScenarioError, World
from fedsim.core.config.plain import LATER
from fedsim.core.rng import digest
from fedsim.participation.distributions import Law
from fedsim.participation.modulations import AnyModulation
from fedsim.participation.modulations.config import Modulation
from fedsim.participation.select import Select


@dataclass(frozen=True, kw_only=True)
class Participation(ABC):
    """The options of a participation process. Each subclass has a field `kind` with its name in the scenario.

    A subclass implements `bare`. `process` then applies `modulate` and `select`.
    """

    kind: str
    """The name of this process."""

    modulate: AnyModulation | None = field(default=None, metadata=LATER, repr=False)
    """How the participation probabilities vary from round to round; null keeps them constant."""
    select: Select | None = field(default=None, metadata=LATER, repr=False)
    """How many of the available clients the server samples; null takes all of them."""

    def process(self, world: World) -> Process:
        """Build the process, with modulation and client sampling applied.

        Parameters
        ----------
        world : the seed, the number of clients and their labels.

        Returns
        -------
        A process whose `cohort(round)` gives the participants of a round.

        Raises
        ------
        ScenarioError : the options do not fit these clients.

        Examples
        --------
        >>> from fedsim.participation.processes.uniform import Uniform
        >>> len(Uniform(size=3).process(World(seed=0, num_clients=10)).cohort(1))
        3
        """
        for key, message in self.modifier_problems_in(world):
            raise ScenarioError(f"participation.{key}: {message}")
        found = self.bare(world)
        if isinstance(self.modulate, Modulation):
            found = self.modulate.over(found, world)  # first, because the server samples from the available clients
        return self.select.over(found, world) if isinstance(self.select, Select) else found

    def bare(self, world: World) -> Process:
        """Build the process without `modulate` and `select`. Raise ScenarioError if the options do not fit."""
        raise NotImplementedError(f"{type(self).__name__} defines no bare(world)")

    @property
    def in_turn(self) -> bool:
        """Whether clients take part one at a time, so that a round cannot be split over hosts."""
        return False

    @property
    def modified(self) -> bool:
        """Whether `modulate` or `select` is set."""
        return isinstance(self.modulate, Modulation) or isinstance(self.select, Select)

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for options that are invalid for any population. Keys of nested options are dotted."""
        yield from ()

    def problems_in(self, world: World) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for options that do not fit the number of clients, and for unusable files.

        This method may use `world.num_clients` and `world.folder`, but not the labels, because no data is loaded yet.
        """
        yield from ()

    def modifier_problems_in(self, world: World) -> Iterator[tuple[str, str]]:
        """Yield (key, message) if `select` exceeds the number of clients, or `modulate` does not fit the p_i."""
        if isinstance(self.select, Select) and self.select.size > world.num_clients:
            text = f"must not exceed the number of clients ({world.num_clients}), got {self.select.size}"
            yield "select.size", text
        if isinstance(self.modulate, Modulation) and self.modulate.needs_probabilities:
            yield from self._check_modulation(self.modulate, world)

    def misfits(self, world: World) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for every option that does not fit the clients, including `modulate` and `select`."""
        yield from self.problems_in(world)
        yield from self.modifier_problems_in(world)

    def _check_modulation(self, modulation: Modulation, world: World) -> Iterator[tuple[str, str]]:
        """Yield (key, message) if the modulation does not fit the probabilities. Drawn ones are checked at run time."""
        try:
            found = self.bare(world)
        except ScenarioError:  # the process's own problems are reported elsewhere
            return
        if found.probabilities is not None and isinstance(getattr(self, "probabilities", None), Law):
            return
        yield from modulation.unfit(found.probabilities)

    def nobody_comes(self, world: World, rounds: int) -> str | None:
        """Return why no client can take part in rounds 1..`rounds`, or None if some can. Called after `check`."""
        return None

    def check(self, world: World) -> None:
        """Raise one ScenarioError that lists all invalid options, if there are any."""
        found = [*self.problems(), *self.problems_in(world)]
        if found:
            raise ScenarioError("\n".join(f"participation.{key}: {message}" for key, message in found))


def prefix_problems(key: str, problems: Iterable[tuple[str, str]]) -> Iterator[tuple[str, str]]:
    """Yield the problems of a nested section, with `key` prepended to their keys."""
    return ((f"{key}.{inner}", message) for inner, message in problems)


def build_part_world(world: World, place: int, first: int = 0, size: int | None = None) -> World:
    """Return the `World` for one part of a composite process: its own seed, and `size` clients from `first` on.

    The seed is a hash of the parent's seed and the part's position, so that the parts are independent.
    """
    size = world.num_clients if size is None else size
    counts = world.label_counts
    return replace(
        world,
        seed=digest(world.seed, "participation.part", place),
        num_clients=size,
        label_counts=None if counts is None else lambda: np.asarray(counts())[first : first + size],
    )
