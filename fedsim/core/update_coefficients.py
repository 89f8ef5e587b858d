"""Derive the coefficient of each client's new and stored update in the server's update of a round.

A linear aggregation rule does not inspect the vectors that it aggregates. If it is given unit vectors in place of the
updates, its `step` therefore returns the vector of coefficients. This way a rule states its formula only once, in `ask`
and `step`. The effective client weights and the estimates of bias and variance use these coefficients.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, fields, is_dataclass, replace
from typing import Any, TypeVar

import numpy as np

from fedsim.core.aggregation_requests import DELTA, MODEL_LAG, ClientDots, ClientRows, Dot, SumRequest, Vector
from fedsim.core.contracts import Cohort, ConstantDuringRun, Parameters, Population, Rule

T = TypeVar("T")


@dataclass(frozen=True)
class ClientUpdateCoefficients:
    """The server's update of a round, written as a linear combination of the clients' new and stored updates.

    The update is sum_i fresh_i delta_i over the participants, plus sum_i stale_i h_i over all N clients. delta_i is
    client i's new update, and h_i is the update that it had stored before the round.

    Attributes
    ----------
    fresh : one coefficient per participant.
    stale : one coefficient per client, or None if the rule stores no updates.
    """

    fresh: Vector
    stale: Vector | None = None

    def rescale_stored_updates(self, factors: Vector | None) -> ClientUpdateCoefficients:
        """Return a copy in which the aggregation weight of each client's stored update is multiplied by a factor.

        `factors` (N,) holds one factor per client. None leaves the weights unchanged.
        """
        return self if self.stale is None or factors is None else replace(self, stale=self.stale * factors)


def start_without_updates(rule: Rule, params: Parameters, population: Population) -> Any:
    """Return the initial state of a linear rule that only supplies coefficients. Its `step` gets sums of length 0."""
    state = rule.start(params, population)
    mean = rule.get_stored_update_mean(state)
    return state if mean is None or not mean.size else replace_array_in_state(state, mean, mean[:0].copy())


def compute_client_update_coefficients(
    rule: Rule, state: Any, cohort: Cohort, weights: Vector
) -> ClientUpdateCoefficients:
    """Return the weight of each client's new and stored update in a round, before the server optimizer.

    Memory use grows with the number of participants, or with the number N of clients if the rule stores updates.

    Parameters
    ----------
    rule : an aggregation rule with `linear = True`.
    state : the rule's state before the round. The values and lengths of its model-sized vectors are ignored.
    cohort : the round's participants.
    weights : (N,) the clients' weights in the rule's running mean of the stored updates.
    """
    assert rule.linear, f"{type(rule).__name__} is not linear: its update has no coefficients"
    num_participants = len(cohort)
    width = num_participants + (len(weights) if rule.stores_updates else 0)
    mean = rule.get_stored_update_mean(state)
    if mean is not None:
        # Write the running mean of the stored updates as coefficients.
        state = replace_array_in_state(state, mean, np.concatenate([np.zeros(num_participants), weights]))
    sums = {
        name: _compute_request_coefficients(request, cohort, width) for name, request in rule.ask(state, cohort).items()
    }
    _, update = rule.step(state, cohort, sums)
    coefficients = np.zeros(width) if update is None else update
    return ClientUpdateCoefficients(
        coefficients[:num_participants], coefficients[num_participants:] if rule.stores_updates else None
    )


def _compute_request_coefficients(request: SumRequest, cohort: Cohort, width: int) -> Vector:
    """Return the coefficient of each client's update in one weighted sum that a strategy requested.

    The result lists the participants' new updates first, and then the stored updates of all clients.
    """
    if isinstance(request, Dot):
        return np.zeros(1)  # in a linear rule, a dot product affects only the next state
    if isinstance(request, ClientDots):
        return np.zeros((len(cohort), 1))
    assert not isinstance(request, ClientRows), "a rule that requests individual rows must set linear = False"
    if request.of == MODEL_LAG:
        return np.zeros(width)  # Old model versions are neither deltas nor stored updates.
    assert request.of == DELTA, "a rule that requests sums of other arrays than deltas must set linear = False"
    coefficients = np.zeros(width)
    num_participants = len(cohort)
    if request.over == "cohort" and request.stale is None:
        coefficients[:num_participants] = request.fresh
        return coefficients
    # If a client is in a buffer again, its stored update is by then the delta at the previous position.
    repeats = (cohort.clients[1:] == cohort.clients[:-1]).nonzero()[0] + 1
    if request.over == "cohort":
        coefficients[:num_participants] = request.fresh
        stale = np.asarray(request.stale)
        if not len(repeats):
            coefficients[num_participants:][cohort.clients] = stale
            return coefficients
        coefficients[num_participants + np.delete(cohort.clients, repeats)] = np.delete(stale, repeats)
        coefficients[repeats - 1] += stale[repeats]
        return coefficients
    coefficients[:num_participants] = request.fresh[cohort.clients]
    coefficients[repeats - 1] = 0.0  # Only a client's last delta counts.
    if request.stale is not None:
        coefficients[num_participants:] = request.stale
        coefficients[num_participants + cohort.clients] = (
            0.0  # a participant contributes its delta instead of its stored update
        )
    return coefficients


def replace_array_in_state(state: T, old: Vector, new: Vector) -> T:
    """Return a copy of `state` in which the array `old`, matched by identity, is replaced by `new`.

    >>> mean = np.zeros(2)
    >>> replace_array_in_state({"count": 1, "inner": ((), mean)}, mean, np.ones(3))
    {'count': 1, 'inner': ((), array([1., 1., 1.]))}
    """
    result: T | None = _replace_array_in_nested_value(state, old, new)
    assert result is not None, "the array to replace is not in the state"
    return result


def _replace_array_in_nested_value(value: Any, old: Vector, new: Vector) -> Any:
    """Return a copy of a nested value with the array `old` replaced by `new`, or None if it does not contain `old`."""
    if value is old:
        return new
    if isinstance(value, ConstantDuringRun):
        return None  # a state may refer to constants, but they are not part of it
    if is_dataclass(value):
        for field in fields(value):
            replaced = _replace_array_in_nested_value(getattr(value, field.name), old, new)
            if replaced is not None:
                return replace(value, **{field.name: replaced})  # type: ignore[type-var]  # an object, not a class
    items: Iterable[tuple[Any, object]] = ()
    if isinstance(value, Mapping):
        items = value.items()
    elif isinstance(value, tuple):
        items = enumerate(value)
    for key, item in items:
        replaced = _replace_array_in_nested_value(item, old, new)
        if replaced is not None:
            return (
                {**value, key: replaced} if isinstance(value, Mapping) else (*value[:key], replaced, *value[key + 1 :])
            )
    return None
