"""The protocol with which a rule lets fedsim free old stored updates."""

from __future__ import annotations

from numbers import Integral
from typing import Protocol, runtime_checkable

from fedsim.core.contracts import Ids, Strategy
from fedsim.core.errors import ScenarioError
from fedsim.core.rng import Mask


@runtime_checkable
class ForgetsUpdates(Protocol):
    """A rule that reads a stored update only for some rounds. fedsim then frees it, and leaves it out of checkpoints.

    Define the method on a `Rule`; deriving from this class is not needed. The rule must give older updates the
    coefficient 0 itself, because they stay while the probe or another feature reads them.

    Examples
    --------
    >>> from fedsim.strategies.fedstale_recent import FedStaleRecent
    >>> isinstance(FedStaleRecent(), ForgetsUpdates)
    True
    """

    def get_max_update_age(self) -> int | None:
        """Return A if round t reads only the updates of the rounds t - A to t - 1, or None to keep all."""


def read_max_update_age(strategy: Strategy) -> int | None:
    """Return the age up to which a strategy reads stored updates, or None if it reads all or none."""
    rule: object = strategy.rule
    if not isinstance(rule, ForgetsUpdates) or not strategy.stores_updates:
        return None
    if not callable(rule.get_max_update_age):
        raise ScenarioError("strategy: get_max_update_age must be a method; define it with `def`, without @property")
    age: object = rule.get_max_update_age()
    if age is None:
        return None
    if not isinstance(age, Integral) or int(age) < 1:
        raise ScenarioError(f"strategy: get_max_update_age() gave {age!r}; return an integer of at least 1, or None")
    return int(age)


def mark_recent(last_round: Ids, round: int, max_age: int) -> Mask:
    """Mark the clients whose stored update may be read in `round`. A `last_round` of 0 means that there is none."""
    return last_round >= max(1, round - max_age)


def compute_update_ages(last_round: Ids, round: int, max_age: int | None) -> Ids:
    """Return the ages of the updates that a rule keeps after `round`. That round's own updates have the age 0."""
    ages = round - last_round[last_round > 0]
    return ages if max_age is None else ages[ages < max_age]
