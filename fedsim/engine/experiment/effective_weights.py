"""Predict how much each client contributes to an asynchronous run, from its schedule and without training."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np

from fedsim.core import ClientDots, Cohort, Dot, Population, Rule
from fedsim.core.aggregation_requests import Vector, create_sums_for_empty_round
from fedsim.core.contracts import Parameters
from fedsim.core.strategy_traits import read_traits
from fedsim.core.update_coefficients import compute_client_update_coefficients, start_without_updates
from fedsim.server.influence import add_influence, measure_work, store_work
from fedsim.server.lr_rescaling import record_training_rounds
from fedsim.strategies.lr_rescaling import Rates, compute_rescaling_factors


def predict_effective_weights(
    rule: Rule,
    population: Population,
    cohorts: Iterable[Cohort],
    rates: Rates | None = None,
    params: Parameters | None = None,
) -> Vector | None:
    """Predict, without training, the share that each client will contribute to all model updates of a run.

    This share is the client's `effective_weight` metric.

    Parameters
    ----------
    rule : the aggregation rule.
    population : the N clients, with their objective weights and participation probabilities.
    cohorts : for each server step, the clients whose updates are aggregated.
    rates : the learning rate of each step. It is needed only if stored updates are rescaled when that rate changes.
    params : the initial parameters, if the rule's `start` needs them.

    Returns
    -------
    The shares (N,), or None if the rule's aggregation weights depend on the values of the updates.
    """
    correction = rule.get_correction()
    if not rule.linear or (correction is not None and not correction.linear):
        return None
    state = start_without_updates(rule, np.zeros(0, np.float32) if params is None else params, population)
    total = np.zeros(population.num_clients)
    last_seen = np.zeros(population.num_clients, np.int64)
    stored_work = None
    counts_work = read_traits(rule).sends_one_gradient is not True
    for cohort in cohorts:
        requests = rule.ask(state, cohort)
        if any(isinstance(request, Dot | ClientDots) for request in requests.values()):
            return None
        coefficients = compute_client_update_coefficients(rule, state, cohort, population.weights)
        coefficients = (
            coefficients
            if rates is None
            else coefficients.rescale_stored_updates(compute_rescaling_factors(rates, last_seen, cohort.round))
        )
        work = measure_work(population, cohort) if counts_work else None
        total = add_influence(total, coefficients, cohort.clients, work, last_seen, stored_work)
        stored_work = store_work(stored_work, cohort.clients, work, population.num_clients)
        last_seen = record_training_rounds(last_seen, cohort)
        state, _ = rule.step(state, cohort, create_sums_for_empty_round(requests, 0))
    return total / total.sum() if total.sum() > 0 else total
