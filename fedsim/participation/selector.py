"""The interface of selectors (`participation.select`), which choose among the available clients."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass, field, is_dataclass
from typing import Annotated, Any, ClassVar

import numpy as np
from annotated_types import Ge

from fedsim.core import ClientHooks, EnvironmentInfo, ParticipationProcess, ScenarioError
from fedsim.core.contracts import Ids, Vector
from fedsim.core.draw import Draw
from fedsim.participation.selection_round import Feedback, SelectionRound
from fedsim.plugins.errors import PluginError
from fedsim.plugins.extension_point import PluginConfig, copy_value_if_passed_to_plugin, is_users
from fedsim.plugins.randomness import seeding_global_generators


@dataclass(frozen=True, kw_only=True)
class Selection(ABC):
    """Base class of the choices under `participation.select`. A new one derives from `Selector`."""

    size: Annotated[int, Ge(1)] | None = None
    """The number of clients to select in each round. If fewer are available, all of them take part."""

    @abstractmethod
    def count_places(self, available: int) -> int:
        """Return how many clients are selected at most, if this many are available."""

    @abstractmethod
    def wrap_participation_process(self, process: ParticipationProcess, world: EnvironmentInfo) -> ParticipationProcess:
        """Return the cohorts as far as they are known before training, given the process of the availability."""

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, error message) for options that contradict each other."""
        yield from ()


@dataclass(frozen=True, kw_only=True)
class Selector(Selection):
    """A way to choose among the available clients. Like a rule, it is a pure function of explicit state.

    A subclass is a frozen dataclass whose fields are its options. The state is checkpointed, and may hold numbers and
    arrays in dicts, tuples and dataclasses.

    Examples
    --------
    >>> @dataclass(frozen=True, kw_only=True)
    ... class Largest(Selector):
    ...     def select(self, state, round):
    ...         return round.take_highest(round.available, round.num_examples[round.available], round.size)
    >>> Largest(size=10).is_adaptive
    True
    """

    size: Annotated[int, Ge(1)] = field()
    """The number of clients to select in each round. If fewer are available, all of them take part."""

    is_adaptive: ClassVar[bool] = True
    """Whether the choice depends on the clients' data or training. If not, the cohorts exist before training."""
    knows_chances: ClassVar[bool] = False
    """Whether `select` returns a `Draw`, by whose chances the rule divides."""
    selects_every_round: ClassVar[bool] = False
    """Whether `select` is called even if all available clients have a place, so that it can hold some back."""

    def count_places(self, available: int) -> int:
        return self.size

    @property
    def reports(self) -> tuple[str, ...]:
        """The numbers that clients report with their updates: `loss`, and names that hooks pass to `step.report`."""
        return ()

    @property
    def needs(self) -> tuple[str, ...]:
        """What the selector requires of a run; see `fedsim.core.needs`."""
        if not self.is_adaptive:
            return ()
        if self.reports:
            return "server_model", "rounds", "updates"
        # Devices can hold back without a server.
        return ("rounds",) if self.selects_every_round and not self.knows_chances else ("server_model", "rounds")

    lacks = {"random_cohorts": "chooses from what happened in earlier rounds"}  # noqa: RUF012 - it is a declaration

    def create_client_hooks(self) -> tuple[ClientHooks, ...]:
        """Return the hooks that measure the `reports` on the clients."""
        return ()

    def start(self, num_clients: int) -> Any:
        """Return the state before round 1."""
        return None

    @abstractmethod
    def select(self, state: Any, round: SelectionRound) -> Ids | Draw:
        """Return the chosen clients, which may be fewer than `round.size`, or none.

        Unless `selects_every_round` is set, it is called only if more than `round.size` clients are available.
        """

    def observe(self, state: Any, round: SelectionRound, feedback: Feedback) -> Any:
        """Return the state after a round. It is called after every round."""
        return state

    def wrap_participation_process(self, process: ParticipationProcess, world: EnvironmentInfo) -> ParticipationProcess:
        """Return the selected clients or, if the selector is adaptive, the available ones."""
        if not self.is_adaptive:
            return SelectedAhead(process, self, world.seed)
        return process if self.knows_chances else ProcessWithoutProbabilities(process)


def is_asked(selector: Selector, available: Ids, size: int) -> bool:
    """Return whether `select` is called in a round with these available clients and this many places."""
    return selector.selects_every_round or len(available) > size


def run_select(selector: Selector, state: Any, round: SelectionRound) -> tuple[Ids, Draw | None]:
    """Return a round's chosen clients, and the draw if there was one. Raise PluginError if they are invalid."""
    if not is_asked(selector, round.available, round.size):
        return round.available, None
    if isinstance(selector, PluginConfig):
        with seeding_global_generators(round.seed, round.number):
            result = selector.select(copy_value_if_passed_to_plugin(selector, state), round)
        if problem := _explain_invalid_choice(selector, result, round):
            raise PluginError(f"{selector.plugin_ref.text}: {selector.plugin_ref.location}: select {problem}")
    else:
        result = selector.select(state, round)
    return (result.clients, result) if isinstance(result, Draw) else (np.sort(np.asarray(result, np.int64)), None)


def run_observe(selector: Selector, state: Any, round: SelectionRound, feedback: Feedback) -> Any:
    """Return a selector's state after a round."""
    if not isinstance(selector, PluginConfig):
        return selector.observe(state, round, feedback)
    state, feedback = copy_value_if_passed_to_plugin(selector, (state, feedback))
    with seeding_global_generators(round.seed, round.number):
        return selector.observe(state, round, feedback)


def _explain_invalid_choice(selector: Selector, result: Any, round: SelectionRound) -> str | None:
    if isinstance(result, Draw) != selector.knows_chances:
        return "must return a Draw if the class sets knows_chances = True, and client IDs otherwise"
    clients = np.asarray(result.clients if isinstance(result, Draw) else result)
    if clients.ndim != 1 or (clients.size and clients.dtype.kind not in "iu"):
        return f"must return a list of client IDs, got {result!r}"
    if len(absent := np.setdiff1d(clients, round.available)):
        return f"chose client {absent[0]} in round {round.number}, but it is not available"
    if len(np.unique(clients)) < len(clients):
        return f"chose a client twice in round {round.number}"
    if not isinstance(result, Draw):
        return f"chose {len(clients)} clients, but `size` is {round.size}" if len(clients) > round.size else None
    chances = np.asarray(result.chances)
    if chances.shape != clients.shape or not ((chances > 0) & (chances <= 1)).all() or (np.diff(clients) < 0).any():
        return "must return ascending clients, each with a chance above 0 and at most 1"
    return None


@dataclass(eq=False)
class SelectedAhead:
    """The cohorts of a selector that is not adaptive. Each depends on the earlier ones, so they are kept."""

    inner: ParticipationProcess
    selector: Selector
    seed: int
    probabilities: Vector | None = None
    was_asked: bool = field(default=False, init=False)
    _cohorts: list[Ids] = field(default_factory=list, init=False)

    def __post_init__(self) -> None:
        self._state = self.selector.start(self.num_clients)

    @property
    def num_clients(self) -> int:
        """The number of clients, N."""
        return self.inner.num_clients

    def cohort(self, round: int) -> Ids:
        """Return the selected clients."""
        for number in range(len(self._cohorts) + 1, round + 1):
            view = SelectionRound(number, self.inner.cohort(number).copy(), self.selector.size, self.seed)
            self.was_asked |= is_asked(self.selector, view.available, view.size)
            chosen, _ = run_select(self.selector, self._state, view)
            self._state = run_observe(self.selector, self._state, view, Feedback(chosen, chosen))
            self._cohorts.append(chosen)
        return self._cohorts[round - 1].copy()


@dataclass(frozen=True, eq=False)
class ProcessWithoutProbabilities:
    """The available clients, of which an unknown part will be selected."""

    inner: ParticipationProcess
    probabilities: Vector | None = None

    @property
    def num_clients(self) -> int:
        """The number of clients, N."""
        return self.inner.num_clients

    def cohort(self, round: int) -> Ids:
        """Return the available clients."""
        return self.inner.cohort(round)


def find_unasked_selectors(process: object) -> Iterator[Selector]:
    """Yield the selectors in a process, or in those that it wraps, that have not been asked in any round so far."""
    if isinstance(process, SelectedAhead) and not process.was_asked:
        yield process.selector
    if is_dataclass(process) and not is_users(process):
        for part in (
            getattr(process, "inner", None),
            getattr(process, "process", None),
            *getattr(process, "parts", ()),
        ):
            yield from find_unasked_selectors(part)


def get_adaptive_selector(participation: Any) -> Selector | None:
    """Return the selector of a `participation` section if its cohorts depend on training."""
    selector = participation.select
    return selector if isinstance(selector, Selector) and selector.is_adaptive else None


def reject_adaptive_selector(participation: Any) -> None:
    """Raise ScenarioError if the selector needs fedsim's round loop, which a Flower app does not run."""
    if get_adaptive_selector(participation) is not None:
        text = "an adaptive selector needs fedsim's own round loop; use `fedsim run`, or how: uniform or oldest"
        raise ScenarioError(f"participation.select.how: {text}")
