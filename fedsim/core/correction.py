"""A correction of clients' drift, a value that stands under any rule: `strategy: {correction: {name: ...}}`.

A rule says how the deltas of those who came become an update. A correction says what goes into every gradient before
there are deltas, what is remembered for it, and, where the method has a server's part, what the update becomes. Both
are pure, and neither knows the other.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar

from fedsim.core.client_hooks import NOTHING, ClientHalf, Order
from fedsim.core.sums import Asked, Sums, Vector

if TYPE_CHECKING:
    from fedsim.core.contracts import Cohort, Parameters, Population, Rule
    from fedsim.core.local_work import LocalWork


@dataclass(frozen=True)
class Setting:
    """The parts of a scenario that a correction can validate: its rule and three sections."""

    rule: Rule
    client: LocalWork
    participation: Any
    memory: Any


@dataclass(frozen=True, kw_only=True)
class Correction(ClientHalf, ABC):
    """Base class of client drift corrections, selected by `strategy: {correction: {name: ...}}`.

    A rule aggregates the clients' deltas. A correction modifies their gradients during local training, stores what it
    needs for that, and may adjust the rule's update. The two are independent, so any correction combines with any rule.

    The hooks `begin` and `remember` run on the clients. `start`, `order`, `ask` and `step` run on the server, next to
    the rule's methods of the same names, and are pure functions of an explicit state. A built-in correction has a field
    `name: Literal["<module>"]`.
    """

    linear: ClassVar[bool] = True
    """True if `step` returns the rule's update unchanged, so that the rule's coefficients remain valid."""

    off: ClassVar[str | None] = None
    """The option that disables the correction at 0, with results bitwise identical to the plain rule. None if absent.
    """

    everybody: ClassVar[str | None] = None
    """The reason why the model must be the mean over all clients after every round, or None if it need not be."""

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for invalid or conflicting options."""
        yield from ()

    def problems_in(self, setting: Setting) -> Iterator[tuple[str, str]]:
        """Yield (dotted scenario key, message) for each setting that this correction does not support."""
        yield from ()

    def memory_means(self, state: Any) -> Mapping[str, Vector]:
        """Return the state's running means sum_i a_i m_i (d,) by memory name. An audit recomputes them."""
        return {}

    def regrouped(self, state: Any, audit: Callable[[str, Vector], Vector]) -> Any:
        """Return the state after clients joined or left this model's cluster.

        Override this if the state depends on the set of clients beyond `memory_means`. `audit(name, weights)` returns
        sum_i weights_i m_i (d,) for the memory `name` and `weights` (N,).
        """
        return state

    def exact(self) -> bool:
        """Return whether quadratic problems reach their optimum under any participation. `fedsim check` tests this."""
        return False

    @abstractmethod
    def start(self, params: Parameters, population: Population) -> Any:
        """Return the state before round 1, given the initial parameters (d,) and all clients."""

    def order(self, state: Any, cohort: Cohort) -> Order:
        """Return the data to send to the clients along with the model."""
        return NOTHING

    def ask(self, state: Any, cohort: Cohort) -> Mapping[str, Asked]:
        """Request the sums that `step` needs, in addition to those of the rule. See `Rule.ask`."""
        return {}

    @abstractmethod
    def step(self, state: Any, cohort: Cohort, sums: Sums, update: Vector | None) -> tuple[Any, Vector | None]:
        """Update the state, and adjust the rule's update.

        Parameters
        ----------
        state : the correction's state before the round.
        cohort : the clients that replied. If it is empty, the sums over the cohort are zero.
        sums : the results of the requests, under the names that `ask` chose.
        update : (d,) the rule's update, or None if the rule leaves the model unchanged.

        Returns
        -------
        The next state and the (d,) update to apply, or None to leave the model unchanged.
        """
