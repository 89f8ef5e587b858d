"""What a strategy declares beyond the members of `Strategy`. `fedsim.core.traits` explains the mechanism."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from types import MappingProxyType
from typing import TYPE_CHECKING, NamedTuple

from fedsim.core.traits import ABSENT, Absent, collect_traits

if TYPE_CHECKING:
    from fedsim.core.contracts import EnvironmentInfo, Strategy

    EnvironmentCheck = Callable[[EnvironmentInfo], Iterable[tuple[str, str]]]


class StrategyTraits(NamedTuple):
    """A strategy's declarations, and those of its options that matter outside its own module."""

    name: str = ""
    """The value of `strategy.name`. A user's class gets it when a scenario loads the class."""
    has_one_client_per_node: bool = False
    needs_fisher: bool = False
    needs_f: bool = True
    """False for a robust rule that ignores the number of attackers."""
    num_initial_models: int = 1
    num_server_examples: int | None = None
    sampled_sums: tuple[str, ...] = ()
    """The requests whose coefficients are divided by a selector's probabilities."""
    preset_values: Mapping[str, object] = MappingProxyType({})
    find_problems_in: EnvironmentCheck | None = None

    beta: float | str | None = None
    cutoff: int | Absent | None = ABSENT
    dp_delta: float | None = None
    flower: str | None = None
    init: str | None = None
    keep: int | None = None
    normalise: str | Absent = ABSENT
    on_empty: str | None = None
    probabilities: str | float | tuple[float, ...] | Absent = ABSENT
    proximal_mu: float | None = None
    server_noise: float = 0.0
    tracking: bool = False
    sends_one_gradient: bool = False
    """True if an update is one step long, however many steps its client has taken."""

    @property
    def divides_by_participants(self) -> bool:
        """Whether an average is taken over the participants, as it is without the option `normalise`."""
        return self.normalise in (ABSENT, "participants")

    @property
    def may_divide_by_probabilities(self) -> bool:
        """False if `normalise` selects another divisor."""
        return self.normalise in (ABSENT, "inverse_probability")

    @property
    def may_estimate_probabilities(self) -> bool:
        """False if `probabilities` selects another source."""
        return self.probabilities in (ABSENT, "estimated")


# To ignore an error in one of these would change what a run computes, or what it says about privacy.
_DECLARATIONS = frozenset(
    {
        "has_one_client_per_node",
        "needs_fisher",
        "num_initial_models",
        "num_server_examples",
        "sampled_sums",
        "proximal_mu",
        "server_noise",
        "dp_delta",
    }
)


def read_traits(strategy: Strategy | None) -> StrategyTraits:
    """Return a strategy's own traits. For those of the rule that it may wrap, pass `strategy.rule`, even if None.

    >>> from fedsim.strategies.fedstale import FedStale
    >>> read_traits(FedStale(beta=0.3)).beta, read_traits(None).beta
    (0.3, None)
    """
    return collect_traits(StrategyTraits, strategy, _DECLARATIONS)
