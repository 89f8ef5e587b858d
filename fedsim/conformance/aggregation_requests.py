"""Checks that an aggregation rule's sums can be split across workers, and that its update is linear and unbiased."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import product
from typing import Any

import numpy as np

from fedsim.conformance.simulator import (
    QuadraticProblem,
    SimulationState,
    Verdict,
    build_not_applicable_verdict,
    set_check_name,
    simulate,
)
from fedsim.core import Cohort, Rule
from fedsim.core.aggregation_requests import DELTA, ClientDots, ClientRows, SumRequest, Vector
from fedsim.core.contracts import Ids
from fedsim.core.update_coefficients import compute_client_update_coefficients, replace_array_in_state

COHORTS = [[0, 1, 4], [], [2], [0, 3, 4], [1, 2], [0, 1, 2, 3, 4]]
PROBABILITIES = (1.0, 0.3, 0.5, 0.9, 0.2)
TOLERANCE = 1e-9


def build_five_client_problem() -> QuadraticProblem:
    """Return a quadratic test problem with three parameters and five clients that differ in data and availability."""
    drawn = np.random.default_rng(11)
    centers = drawn.normal(size=(5, 3))
    curvature = drawn.uniform(0.5, 2.0, size=5)
    return QuadraticProblem(centers, curvature, probabilities=np.array(PROBABILITIES))


def _simulate_states_and_participants(rule: Rule) -> list[tuple[SimulationState, Any]]:
    """Simulate an aggregation rule. For each round, return the state before the round and the round's participants."""
    states = list(simulate(rule, build_five_client_problem(), COHORTS))
    return [(current, np.array(clients, np.int64)) for current, clients in zip(states, COHORTS, strict=False)]


@set_check_name("adds up")
def check_sums_independent_of_node_split(rule: Rule) -> Verdict:
    """Check that each sum that a rule requests is the same however the clients are split over workers."""
    worst = 0.0
    count = 0
    for current, clients in _simulate_states_and_participants(rule):
        sums: Mapping[str, Any] = rule.ask(current.rule_state, Cohort(current.round + 1, clients))
        names = {*current.memories, *(request.of for request in sums.values() if isinstance(request, SumRequest))}
        vectors = {name: np.ones_like(current.memories[DELTA])[clients] * (clients[:, None] + 0.3) for name in names}
        for name, request in sums.items():
            if not isinstance(request, SumRequest):
                observed = f"{name!r} is a {type(request).__name__}; use LinearSum, Dot, ClientRows or ClientDots"
                return Verdict("adds up", holds=False, observed=observed)
            if not all(np.isfinite(part).all() for part in request.coefficients):
                return Verdict("adds up", holds=False, observed=f"{name!r} has coefficients that are not finite")
            if isinstance(request, ClientRows | ClientDots):
                continue  # nothing is added: each client has its own row
            if request.over != "cohort":
                continue  # a sum over all stored updates: each node sums the ones it holds
            count += 1
            total = request.compute(clients, vectors, current.memories)
            split = sum(_compute_one_node_partial_sum(request, clients, vectors, current, node) for node in range(3))
            worst = max(worst, float(np.abs(total - split).max()))
    if not count:
        return build_not_applicable_verdict("adds up", "the rule requests no sum over the participants")
    return Verdict(
        "adds up", worst < TOLERANCE, f"splitting {count} sums over three nodes changes them by at most {worst:.1e}"
    )


def _compute_one_node_partial_sum(
    request: SumRequest, clients: Ids, vectors: dict[str, Vector], current: SimulationState, node: int
) -> Vector:
    positions = np.flatnonzero(clients % 3 == node)
    rows = {name: values[positions] for name, values in vectors.items()}
    return request.to_float64().select_clients(positions).compute(clients[positions], rows, current.memories)


@set_check_name("who replies")
def check_weights_independent_of_cohort(rule: Rule) -> Verdict:
    """Check that a client's coefficient in a requested sum does not depend on which other clients take part.

    The coefficient is the weight of the client's update in a sum that an aggregation rule requests in `ask`.
    """
    compared = 0
    for current, clients in _simulate_states_and_participants(rule):
        round = current.round + 1
        for left_out in clients.tolist():
            rest = np.flatnonzero(clients != left_out)
            requests, fewer = (rule.ask(current.rule_state, Cohort(round, some)) for some in (clients, clients[rest]))
            for name, request in requests.items():
                full = _get_request_client_weights(request)
                less = _get_request_client_weights(fewer.get(name))
                for part, values in full.items():
                    expected = values[rest] if len(values) == len(clients) and request.over == "cohort" else values
                    compared += 1
                    if part not in less or not np.array_equal(expected, less[part]):
                        observed = (
                            f"in round {round}, {name!r} has the coefficients {_format_vector(expected)} with clients "
                            f"{clients.tolist()}, but {_format_vector(less.get(part))} without client {left_out}"
                        )
                        return Verdict("who replies", holds=False, observed=observed)
    if not compared:
        return build_not_applicable_verdict("who replies", "the rule's requests have no coefficients")
    return Verdict(
        "who replies", holds=True, observed=f"removing a client changed none of {compared} coefficient vectors"
    )


def _get_request_client_weights(request: Any) -> dict[str, Vector]:
    arrays = {name: getattr(request, name, None) for name in ("fresh", "stale", "weights", "selected")}
    return {name: value for name, value in arrays.items() if value is not None}


def _format_vector(values: Vector | None) -> str:
    return "nothing" if values is None else str([float(f"{value:.4g}") for value in values])


@set_check_name("linear")
def check_update_is_linear(rule: Rule) -> Verdict:
    """Check that a rule that claims to be linear returns a fixed linear combination of the clients' updates."""
    if not rule.linear:
        return build_not_applicable_verdict("linear", "the rule does not claim to be linear")
    if rule.get_correction() is not None:
        return build_not_applicable_verdict("linear", "checked only for a rule without a correction")
    problem = build_five_client_problem()
    worst = 0.0
    weights = problem.population.weights
    states = list(simulate(rule, problem, COHORTS))
    for current, after, clients in zip(states, states[1:], COHORTS, strict=False):
        cohort = Cohort(after.round, np.array(clients, np.int64))
        used = compute_client_update_coefficients(rule, current.rule_state, cohort, weights)
        expected = used.fresh @ after.memories[DELTA][cohort.clients]
        if used.stale is not None:
            expected = expected + used.stale @ current.memories[DELTA]
        moved = after.params - current.params
        worst = max(worst, float(np.abs(moved - rule.get_server_lr(after.round) * expected).max()))
    return Verdict(
        "linear", worst < TOLERANCE, f"updates match their coefficients to {worst:.1e} in {len(COHORTS)} rounds"
    )


@set_check_name("unbiased")
def check_unbiased(rule: Rule) -> Verdict:
    """Check that a rule's expected update over all sets of participants equals its full-participation update."""
    if not rule.is_unbiased():
        return build_not_applicable_verdict("unbiased", "the rule does not claim to be unbiased")
    if not rule.linear:
        return build_not_applicable_verdict("unbiased", "checked only for linear rules")
    population = build_five_client_problem().population
    drawn = np.random.default_rng(5)
    deltas, memories = drawn.normal(size=(2, 5, 3))
    state = rule.start(np.zeros(3, np.float32), population)
    running_mean = rule.get_stored_update_mean(state)
    if running_mean is not None:
        state = replace_array_in_state(state, running_mean, population.weights @ memories)
    mean = np.zeros(3)
    for present in product([0, 1], repeat=5):
        clients = np.flatnonzero(present)
        cohort = Cohort(3, clients)
        sums = {
            name: asked.compute(clients, {DELTA: deltas[clients]}, {DELTA: memories})
            for name, asked in rule.ask(state, cohort).items()
        }
        _, update = rule.step(state, cohort, sums)
        if update is not None:
            mean += float(np.prod(np.where(present, PROBABILITIES, 1 - np.array(PROBABILITIES)))) * update
    bias = float(np.abs(mean - population.weights @ deltas).max())
    return Verdict("unbiased", bias < TOLERANCE, f"the expected update over all 32 cohorts has a bias of {bias:.1e}")
