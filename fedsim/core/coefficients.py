"""Derive the coefficient of each client's delta and stored update in a round's update.

A linear rule does not inspect the vectors that it aggregates. If it is given unit vectors in place of delta_i and h_i,
its `step` therefore returns the vector of coefficients. This way a rule states its formula only once, in `ask` and
`step`. The effective client weights and the variance probe use these coefficients.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, fields, is_dataclass, replace
from typing import Any, TypeVar

import numpy as np

from fedsim.core.contracts import Cohort, Constant, Rule
from fedsim.core.sums import DELTA, LAG, Asked, ClientDots, ClientRows, Dot, Vector

T = TypeVar("T")


@dataclass(frozen=True)
class Coefficients:
    """A round's update, written as a linear combination of the fresh and the stored client updates.

    The update is v = sum_{i in S} fresh_i delta_i + sum_{i=1..N} stale_i h_i, with h_i from before the round.

    Attributes
    ----------
    fresh : (|S|,) coefficients of the participants' deltas.
    stale : (N,) coefficients of all clients' stored updates, or None if the rule stores none.
    """

    fresh: Vector
    stale: Vector | None = None

    def rescaled(self, factors: Vector | None) -> Coefficients:
        """Return a copy with `stale` multiplied by `factors` (N,). None leaves the coefficients unchanged."""
        return self if self.stale is None or factors is None else replace(self, stale=self.stale * factors)


def compute_coefficients(rule: Rule, state: Any, cohort: Cohort, weights: Vector) -> Coefficients:
    """Return the coefficients of this round's update, before the server optimizer.

    This takes O(|S|) memory, or O(|S| + N) if the rule stores updates.

    Parameters
    ----------
    rule : a rule with `linear = True`.
    state : the rule's state before the round. The values and lengths of its model-sized vectors are ignored.
    cohort : the round's participants.
    weights : (N,) the a_i of the running mean H = sum_i a_i h_i.
    """
    assert rule.linear, f"{type(rule).__name__} is not linear: its update has no coefficients"
    present = len(cohort)
    width = present + (len(weights) if rule.remembers else 0)
    mean = rule.memory_mean(state)
    if mean is not None:
        # H = sum_i a_i h_i, as coefficients
        state = replace_array(state, mean, np.concatenate([np.zeros(present), weights]))
    sums = {name: _sum_unit_vectors(asked, cohort, width) for name, asked in rule.ask(state, cohort).items()}
    _, update = rule.step(state, cohort, sums)
    found = np.zeros(width) if update is None else update
    return Coefficients(found[:present], found[present:] if rule.remembers else None)


def _sum_unit_vectors(asked: Asked, cohort: Cohort, width: int) -> Vector:
    """Evaluate a requested sum on unit vectors: first the participants' deltas, then all clients' stored updates."""
    if isinstance(asked, Dot):
        return np.zeros(1)  # in a linear rule, a dot product affects only the next state
    if isinstance(asked, ClientDots):
        return np.zeros((len(cohort), 1))
    assert not isinstance(asked, ClientRows), "a rule that requests individual rows must set linear = False"
    if asked.of == LAG:
        return np.zeros(width)  # Old model versions are neither deltas nor stored updates.
    assert asked.of == DELTA, "a linear rule may only request sums of deltas"
    found, present = np.zeros(width), len(cohort)
    # If a client is in a buffer again, its stored update is by then the delta at the previous position.
    again = np.flatnonzero(cohort.clients[1:] == cohort.clients[:-1]) + 1
    if asked.over == "cohort":
        found[:present] = asked.fresh
        if asked.stale is not None:
            stale = np.asarray(asked.stale)
            found[present + np.delete(cohort.clients, again)] = np.delete(stale, again)
            found[again - 1] += stale[again]
        return found
    found[:present] = asked.fresh[cohort.clients]
    found[again - 1] = 0.0  # Only a client's last delta counts.
    if asked.stale is not None:
        found[present:] = asked.stale
        found[present + cohort.clients] = 0.0  # a participant contributes its delta instead of its stored update
    return found


def replace_array(state: T, old: Vector, new: Vector) -> T:
    """Return a copy of `state` in which the array `old`, matched by identity, is replaced by `new`.

    >>> mean = np.zeros(2)
    >>> replace_array({"count": 1, "inner": ((), mean)}, mean, np.ones(3))
    {'count': 1, 'inner': ((), array([1., 1., 1.]))}
    """
    found: T | None = _replace_array(state, old, new)
    assert found is not None, "the array to replace is not in the state"
    return found


def _replace_array(value: Any, old: Vector, new: Vector) -> Any:
    """Return `value` with the array replaced, or None if it does not contain the array."""
    if value is old:
        return new
    if isinstance(value, Constant):
        return None  # a state may refer to constants, but they are not part of it
    if is_dataclass(value):
        for field in fields(value):
            moved = _replace_array(getattr(value, field.name), old, new)
            if moved is not None:
                return replace(value, **{field.name: moved})  # type: ignore[type-var]  # an object, not a class
    items = value.items() if isinstance(value, Mapping) else enumerate(value) if isinstance(value, tuple) else ()
    for key, item in items:
        moved = _replace_array(item, old, new)
        if moved is not None:
            return {**value, key: moved} if isinstance(value, Mapping) else (*value[:key], moved, *value[key + 1 :])
    return None
