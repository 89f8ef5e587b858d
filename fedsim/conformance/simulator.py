"""A small reference simulator for the conformance checks: quadratics with a known optimum, in float64.

Client i minimizes f_i(w) = k_i / 2 ||w - c_i||^2 by gradient descent, with curvature k_i and center c_i. With client
weights a_i, the optimum of sum_i a_i f_i is sum_i a_i k_i c_i / sum_i a_i k_i. The module does in a few lines what the
engine does for a rule and its correction: it calls the client hooks, stores their vectors, and computes the sums.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, TypeVar

import numpy as np
import numpy.typing as npt

from fedsim.core import ClientHooks, Cohort, Correction, Population, Rule
from fedsim.core.aggregation_requests import DELTA, Vector
from fedsim.core.client_hooks import (
    OWN_MODEL,
    OWN_MODEL_OFFSET,
    ClientHookInputs,
    ClientInstructions,
    TrainedClients,
    TrainingAdjustments,
)
from fedsim.core.contracts import Ids
from fedsim.plugins.extension_point import copy_value_if_passed_to_plugin
from fedsim.plugins.randomness import get_random_generator_states


@dataclass(frozen=True)
class QuadraticProblem:
    """A small federated problem for testing strategies, in which each of N clients has a quadratic objective.

    Attributes
    ----------
    centers : (N, d) the minimizer of each client's objective.
    curvature : (N,) the second derivative of each client's objective.
    steps, lr : the number of local gradient steps per round, and their learning rate.
    start : the initial value of every parameter.
    probabilities : (N,) the participation probabilities that the strategy is given, or None if they are unknown.

    Examples
    --------
    >>> QuadraticProblem(centers=np.array([[0.0], [4.0]]), curvature=np.array([1.0, 3.0])).optimum.tolist()
    [3.0]
    """

    centers: Vector = field(default_factory=lambda: np.array([[0.0], [4.0]]))
    curvature: Vector = field(default_factory=lambda: np.array([1.0, 3.0]))
    steps: int = 2
    lr: float = 0.1
    start: float = 1.0
    probabilities: Vector | None = field(default_factory=lambda: np.full(2, 0.5))

    @property
    def population(self) -> Population:
        """The problem's clients as a `Population`, with equal weights and one example each."""
        count = len(self.centers)
        ones = np.ones(count, np.int64)
        return Population(ones, np.full(count, 1 / count), self.probabilities, ones * self.steps)

    @property
    def optimum(self) -> Vector:
        """The minimizer (d,) of the weighted sum of the clients' objectives."""
        minimizer: Vector = self.curvature @ self.centers / self.curvature.sum()
        return minimizer


@dataclass(frozen=True)
class Verdict:
    """The result of one conformance check: whether a property holds, and what was observed.

    Attributes
    ----------
    name : the name of the check.
    holds : whether the property holds. True if the check does not apply.
    observed : what was observed, or why the check does not apply.
    applies : whether the check applies.

    Examples
    --------
    >>> Verdict("repeatable", False, "two runs differ in round 3").holds
    False
    """

    name: str
    holds: bool
    observed: str
    applies: bool = True


RuleCheck = Callable[[Rule], Verdict]
"""A conformance check for an aggregation rule."""
CheckT = TypeVar("CheckT", bound=Callable[..., Verdict])


def set_check_name(name: str) -> Callable[[CheckT], CheckT]:
    """Return a decorator that sets the short name under which `fedsim check` reports a conformance check."""

    def set_name(check: CheckT) -> CheckT:
        vars(check)["check_name"] = name
        return check

    return set_name


def describe_check(check: Callable[..., Verdict]) -> tuple[str, str]:
    """Return a conformance check's short name, and the property that the first line of its docstring states.

    >>> from fedsim.conformance import check_empty_rounds
    >>> describe_check(check_empty_rounds)
    ('empty rounds', 'the model stays finite through 20 rounds without participants')
    """
    summary = (inspect.getdoc(check) or "").partition("\n")[0]
    if "check_name" not in vars(check):  # Release 0.2 wrote the name into the docstring, as `*name*: property`.
        name, _, text = summary.partition(": ")
        return name.strip("*"), text.rstrip(".")
    return vars(check)["check_name"], summary.removeprefix("Check that ").rstrip(".")


def build_not_applicable_verdict(name: str, reason: str) -> Verdict:
    """Return the result of a conformance check that does not apply to the component, with the reason."""
    return Verdict(name, holds=True, observed=reason, applies=False)


@dataclass(frozen=True)
class SimulationState:
    """The global model, the strategy's state and the clients' stored vectors after one round of `simulate`.

    Attributes
    ----------
    round : the round, or 0 before the first.
    params : (d,) the global model.
    rule_state, correction_state : the states of the aggregation rule and of its drift correction.
    memories : the stored vectors (N, d) of all clients, by name.
    has_participated : (N,) whether each client has taken part so far.

    Examples
    --------
    >>> from fedsim.strategies.fedavg import FedAvg
    >>> *_, last = simulate(FedAvg(), QuadraticProblem(), [[0]])
    >>> last.round, last.params.round(2).tolist()
    (1, [0.81])
    """

    round: int
    params: Vector
    rule_state: Any
    correction_state: Any
    memories: Mapping[str, Vector]
    has_participated: npt.NDArray[np.bool_]


def simulate(
    rule: Rule,
    problem: QuadraticProblem,
    cohorts: Sequence[Sequence[int]],
    initial_state: SimulationState | None = None,
) -> Iterator[SimulationState]:
    """Simulate federated training with an aggregation rule on a quadratic problem, without a server optimizer.

    Parameters
    ----------
    rule : the aggregation rule, with its correction if it has one.
    problem : the clients' objectives.
    cohorts : the ids of the participants in each round.
    initial_state : a state to continue from. By default the simulation starts at round 0, and yields that state first.

    Yields
    ------
    The state after each round.

    Examples
    --------
    >>> from fedsim.strategies.fedavg import FedAvg
    >>> [moment.round for moment in simulate(FedAvg(), QuadraticProblem(), [[0], [0, 1]])]
    [0, 1, 2]
    """
    correction, population = rule.get_correction(), problem.population
    hooks: list[ClientHooks] = [hook for hook in (rule, correction) if hook is not None and not hook.has_no_hooks]
    current = initial_state
    if current is None:
        params = np.full(problem.centers.shape[1], problem.start)
        start: Any = params.astype(np.float32)
        correction_state = None if correction is None else correction.start(start, population)
        names = (DELTA, *(name for hook in hooks for name in hook.stored_vectors))
        empty = {name: np.zeros(problem.centers.shape) for name in names}
        current = SimulationState(
            0, params, rule.start(start, population), correction_state, empty, np.zeros(population.num_clients, bool)
        )
        yield current
    for clients in cohorts:
        current = _simulate_round(rule, correction, hooks, problem, current, np.array(clients, np.int64))
        yield current


def build_hook_inputs(
    rule: Rule, problem: QuadraticProblem, current: SimulationState, clients: Ids
) -> tuple[ClientInstructions, ClientHookInputs]:
    """Build the argument of a strategy's `before_training` and `after_training` hooks for a simulated round.

    It holds the data that the server sends and the vectors that the clients have stored.
    """
    cohort, correction = Cohort(current.round + 1, clients), rule.get_correction()
    order = rule.build_instructions(current.rule_state, cohort)
    if correction is not None:
        order = order.merge(correction.build_instructions(current.correction_state, cohort))
    return order, ClientHookInputs(
        round=cohort.round,
        params=current.params,
        stored={name: rows[clients] for name, rows in current.memories.items() if name != DELTA},
        has_stored=current.has_participated[clients],
        shared=order.shared,
        per_client=order.per_client,
        lr=problem.lr * order.lr_factor,
        gradient=problem.curvature[clients, None] * (current.params - problem.centers[clients]),
    )


def _simulate_round(
    rule: Rule,
    correction: Correction | None,
    hooks: list[ClientHooks],
    problem: QuadraticProblem,
    current: SimulationState,
    clients: Ids,
) -> SimulationState:
    cohort = Cohort(current.round + 1, clients)
    if rule.has_client_models:
        models = current.memories[OWN_MODEL].copy()
        models[rule.select_model_receivers(current.rule_state, cohort.round)] = (
            current.params + rule.build_instructions(current.rule_state, cohort).shared.get(OWN_MODEL_OFFSET, 0.0)
        )
        current = replace(current, memories={**current.memories, OWN_MODEL: models})
    order, lane = build_hook_inputs(rule, problem, current, clients)
    vectors = _train_simulated_clients(hooks, problem, clients, lane, order)
    statistics = {"clients": float(len(clients)), "steps": float(len(clients) * problem.steps)}
    replied = replace(cohort, statistics=statistics)
    sums = {
        name: asked.compute(clients, vectors, current.memories)
        for name, asked in rule.ask(current.rule_state, cohort).items()
    }
    state, update = rule.step(current.rule_state, replied, sums)
    correction_state = current.correction_state
    if correction is not None:
        asked = correction.ask(correction_state, cohort)
        correction_state, update = correction.step(
            correction_state,
            replied,
            {name: request.compute(clients, vectors, current.memories) for name, request in asked.items()},
            update,
        )
    memories, seen = {name: rows.copy() for name, rows in current.memories.items()}, current.has_participated.copy()
    for name in memories:
        memories[name][clients] = vectors[name]
    seen[clients] = True
    if rule.trains_offline:
        absent = np.setdiff1d(np.arange(len(seen)), clients)
        lane = build_hook_inputs(rule, problem, current, absent)[1]
        for name, rows in _train_simulated_clients(hooks, problem, absent, lane, ClientInstructions()).items():
            if name in memories and name != DELTA:
                memories[name][absent] = rows
        seen[absent] = True
    params = current.params if update is None else current.params + rule.get_server_lr(cohort.round) * update
    return SimulationState(cohort.round, params, state, correction_state, memories, seen)


def _train_simulated_clients(
    hooks: list[ClientHooks], problem: QuadraticProblem, clients: Ids, lane: ClientHookInputs, order: ClientInstructions
) -> dict[str, Vector]:
    """Run the client hooks and local training. Return the clients' updates and other vectors (C, d) by name."""
    adjustments = [hook.before_training(copy_value_if_passed_to_plugin(hook, lane)) for hook in hooks]
    delta = _run_local_steps(
        problem, lane.params, clients, adjustments, order.proximal_mu, problem.lr * order.lr_factor
    )
    steps = np.full(len(clients), problem.steps)
    fisher = np.broadcast_to(problem.curvature[clients, None], delta.shape)
    trained = TrainedClients(delta, steps, steps * problem.lr * order.lr_factor, fisher=fisher)
    return {DELTA: delta} | {
        name: rows
        for hook in hooks
        for name, rows in hook.after_training(*copy_value_if_passed_to_plugin(hook, (lane, trained))).items()
    }


def _run_local_steps(
    problem: QuadraticProblem,
    params: Vector,
    clients: Ids,
    adjustments: list[TrainingAdjustments],
    pull: float,
    lr: float,
) -> Vector:
    """Run local gradient descent, and return one update per client, with shape (clients, d)."""
    centers, curvature = problem.centers[clients], problem.curvature[clients, None]
    starts = [adjustment.start for adjustment in adjustments if adjustment.start is not None]
    start = np.broadcast_to(starts[0] if starts else params, centers.shape)
    shift = sum(
        (adjustment.shift for adjustment in adjustments if adjustment.shift is not None), np.zeros(centers.shape)
    )
    local = np.array(start)
    for _ in range(problem.steps):
        local -= lr * (curvature * (local - centers) + pull * (local - start) + shift)
    deltas: Vector = local - (start if any(adjustment.delta_from_start for adjustment in adjustments) else params)
    return deltas


def get_global_rng_states() -> dict[str, Any]:
    """Return the states of Python's and NumPy's global random generators, to detect code that draws from them."""
    python_state, *numpy_state, _ = get_random_generator_states()
    return {"random": python_state, "numpy": numpy_state}


def draw_bernoulli_cohorts(rounds: int, clients: int, p: float, seed: int) -> list[list[int]]:
    """Return the participants of each round, where every client takes part independently with probability p."""
    drawn = np.random.default_rng(seed).random((rounds, clients)) < p
    return [np.flatnonzero(row).tolist() for row in drawn]


def draw_single_client_cohorts(rounds: int, clients: int, seed: int) -> list[list[int]]:
    """Return the participants of each round, where exactly one uniformly random client takes part."""
    return [[int(client)] for client in np.random.default_rng(seed).integers(clients, size=rounds)]
