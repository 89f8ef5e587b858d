"""The base class for the `participation:` section, which configures client availability and sampling."""

from __future__ import annotations

from abc import ABC
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace

from fedsim.core import ClientHooks, EnvironmentInfo, ParticipationProcess, ScenarioError
from fedsim.core.errors import raise_first_problem
from fedsim.core.rng import derive_rng_key
from fedsim.participation.client_selection import ClientSelection
from fedsim.participation.distributions import (
    Probabilities,
    ProbabilityDistribution,
    check_one_probability_per_client,
    check_probabilities,
)
from fedsim.participation.modulations import AnyModulation
from fedsim.participation.modulations.config import Modulation
from fedsim.participation.selector import Selection, get_adaptive_selector
from fedsim.participation.selectors import AnySelection
from fedsim.pipeline.reports import SendReports
from fedsim.plugins.hook_collection import collect_hooks


@dataclass(frozen=True, kw_only=True)
class Participation(ABC):
    """Base class for the options of a participation process, which decides which clients take part in each round.

    A subclass sets `kind` to its name in a scenario and implements `build_unmodified_process`. The method `process`
    builds that process and applies `modulate` and `select` to it.

    For example: `participation: {kind: bernoulli, probabilities: 0.1}`.
    """

    kind: str
    """The name that selects this participation process in a scenario."""

    modulate: AnyModulation | None = field(default=None, repr=False)
    """How the participation probabilities vary from round to round; null keeps them constant."""
    select: AnySelection | None = field(default=None, repr=False)
    """Select some of the available clients in each round, for example `{size: 10}` or `{how: oort, size: 10}`. With
    null, all available clients take part. See [the guide](how-to/client-selection.md)."""

    def process(self, world: EnvironmentInfo) -> ParticipationProcess:
        """Build the participation process, including time-varying probabilities and client sampling if they are set.

        Parameters
        ----------
        world : the seed, the number of clients and their labels.

        Returns
        -------
        A process whose `cohort(round)` gives the participants of a round. Under an adaptive selector, it gives the
        available clients.

        Raises
        ------
        ScenarioError : an option is invalid for this number of clients.

        Examples
        --------
        >>> from fedsim.participation.processes.uniform import Uniform
        >>> len(Uniform(size=3).process(EnvironmentInfo(seed=0, num_clients=10)).cohort(1))
        3
        """
        raise_first_problem("participation", self.validate_modulation_and_sampling(world))
        base = self.build_unmodified_process(world)
        if isinstance(self.modulate, Modulation):
            base = self.modulate.wrap_participation_process(
                base, world
            )  # This comes first: the server samples from the available clients
        return self.select.wrap_participation_process(base, world) if isinstance(self.select, Selection) else base

    def create_client_hooks(self) -> tuple[ClientHooks, ...]:
        """Return the hooks with which the clients measure and send what the selector needs."""
        selector = get_adaptive_selector(self)
        sending = (SendReports(tuple(selector.reports)),) if selector is not None and selector.reports else ()
        return *collect_hooks(self.select), *sending

    def build_unmodified_process(self, world: EnvironmentInfo) -> ParticipationProcess:
        """Build the participation process without time-varying probabilities (`modulate`) or sampling (`select`).

        Raise ScenarioError if an option is invalid.
        """
        raise NotImplementedError(f"{type(self).__name__} must implement the method build_unmodified_process(world)")

    @property
    def has_one_client_per_round(self) -> bool:
        """Whether only one client trains in each round, so that parallel workers cannot speed up the run."""
        return False

    @property
    def has_modulation_or_selection(self) -> bool:
        """Whether time-varying probabilities (`modulate`) or client sampling (`select`) are configured."""
        return isinstance(self.modulate, Modulation) or isinstance(self.select, Selection)

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, error message) for participation options that are invalid regardless of the client count.

        The keys of nested options are dotted.
        """
        yield from ()

    def find_problems_in(self, world: EnvironmentInfo) -> Iterator[tuple[str, str]]:
        """Yield (key, error message) for participation options that do not fit the client count, and for invalid files.

        The argument `world` holds the run's settings. A subclass may read the number of clients and the scenario's
        folder from it. It must not read the clients' labels, because this method runs before the data is loaded.
        """
        yield from ()

    def validate_modulation_and_sampling(self, world: EnvironmentInfo) -> Iterator[tuple[str, str]]:
        """Yield (key, error message) if the client sampling or the time-varying probabilities are invalid.

        `select` must not sample more clients than exist, and `modulate` must be applicable to their probabilities.
        """
        if isinstance(self.select, ClientSelection) and (self.select.size or 0) > world.num_clients:
            text = f"must not exceed the number of clients ({world.num_clients}), got {self.select.size}"
            yield "select.size", text
        if isinstance(self.modulate, Modulation) and self.modulate.needs_probabilities:
            yield from self._check_time_varying_pattern(self.modulate, world)

    def find_client_count_problems(self, world: EnvironmentInfo) -> Iterator[tuple[str, str]]:
        """Yield (key, error message) for options that do not fit the client count or participation probabilities.

        The checks include the time-varying pattern (`modulate`) and client sampling (`select`).
        """
        yield from self.find_problems_in(world)
        yield from self.validate_modulation_and_sampling(world)

    def _check_time_varying_pattern(self, modulation: Modulation, world: EnvironmentInfo) -> Iterator[tuple[str, str]]:
        """Yield (key, error message) if a pattern such as a sine wave cannot scale the clients' probabilities.

        Participation probabilities that are drawn from a distribution are checked later, when the run starts.
        """
        try:
            process = self.build_unmodified_process(world)
        except ScenarioError:  # Another check reports this error.
            return
        if process.probabilities is not None and isinstance(
            getattr(self, "probabilities", None), ProbabilityDistribution
        ):
            return
        yield from modulation.find_probability_problems(process.probabilities)

    def explain_no_participants(self, world: EnvironmentInfo, rounds: int) -> str | None:
        """Return a reason if no client can take part in any of the first `rounds` rounds, and None otherwise.

        fedsim calls this method only if the options are valid.
        """
        return None

    def raise_if_invalid(self, world: EnvironmentInfo) -> None:
        """Raise a ScenarioError that lists all invalid participation options, if there are any."""
        problems = [*self.find_problems(), *self.find_problems_in(world)]
        if problems:
            raise ScenarioError("\n".join(f"participation.{key}: {message}" for key, message in problems))


@dataclass(frozen=True, kw_only=True)
class ParticipationWithProbabilities(Participation):
    """Base class for participation processes that are configured with one probability per client."""

    probabilities: Probabilities

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, error message) for participation probabilities outside (0, 1]."""
        yield from check_probabilities(self.probabilities)

    def find_problems_in(self, world: EnvironmentInfo) -> Iterator[tuple[str, str]]:
        """Yield (key, error message) if a list of probabilities does not have one entry per client."""
        yield from check_one_probability_per_client(self.probabilities, world)


def prefix_error_keys_with_section(key: str, problems: Iterable[tuple[str, str]]) -> Iterator[tuple[str, str]]:
    """Prefix the key of each validation error with its parent section, for example `size` -> `select.size`.

    The errors are (key, error message) pairs, and `key` names the parent section.
    """
    return ((f"{key}.{inner}", message) for inner, message in problems)


def build_nested_process_environment(world: EnvironmentInfo, index: int) -> EnvironmentInfo:
    """Return the environment of the process at `index` inside another one. Its own seed makes it independent."""
    return replace(world, seed=derive_rng_key(world.seed, "participation.part", index))
