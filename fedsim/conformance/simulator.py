"""A small reference simulator for the conformance checks: quadratics with a known optimum, in float64.

Client i minimizes f_i(w) = k_i / 2 ||w - c_i||^2 by gradient descent, with curvature k_i and center c_i. With client
weights a_i, the optimum of sum_i a_i f_i is sum_i a_i k_i c_i / sum_i a_i k_i. The hooks, the sums and the order of
storing are those of a run (`fedsim.pipeline`).
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, TypeVar, cast

import numpy as np
import numpy.typing as npt

from fedsim.conformance.quadratic_clients import DenseStore, QuadraticClients
from fedsim.core import ClientHookInputs, ClientInstructions, ClientSetup, Cohort, Layout, Population, Rule, Task
from fedsim.core.aggregation_requests import (
    CORRECTION_PREFIX,
    DELTA,
    MODEL_LAG,
    SumRequest,
    Sums,
    Vector,
    combine_node_replies,
)
from fedsim.core.contracts import Ids
from fedsim.pipeline import run_clients
from fedsim.pipeline.hook_list import HookList
from fedsim.pipeline.runner import ClientHookRunner
from fedsim.pipeline.sums import RunningSums
from fedsim.plugins.hook_collection import collect_hooks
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
    hooks = _declare_hooks(rule, problem)
    current = initial_state
    if current is None:
        correction = rule.get_correction()
        population = replace(problem.population, layout=hooks.setup.layout)
        params = np.full(problem.centers.shape[1], problem.start)
        count = population.num_clients
        start: Any = params.astype(np.float32)
        stored = {name: np.zeros(problem.centers.shape) for name in (DELTA, *hooks.stored_vectors)}
        stored |= {name: np.stack([initial] * count) for name, initial in hooks.state.items()}
        correction_state = None if correction is None else correction.start(start, population)
        current = SimulationState(
            0, params, rule.start(start, population), correction_state, stored, np.zeros(count, bool)
        )
        yield current
    for clients in cohorts:
        current = _simulate_round(rule, hooks, current, np.array(clients, np.int64))
        yield current


def _declare_hooks(rule: Rule, problem: QuadraticProblem) -> HookList:
    clients: Any = QuadraticClients(problem.centers, problem.curvature, problem.steps, problem.lr)
    size = problem.centers.shape[1]
    setup = ClientSetup(Layout(("w",), ((size,),)), 0, clients, lambda: np.full(size, problem.start, np.float32))
    return HookList((hook for hook in collect_hooks(rule) if not hook.has_no_hooks), setup)


def _build_instructions(rule: Rule, current: SimulationState, cohort: Cohort) -> ClientInstructions:
    order = rule.build_instructions(current.rule_state, cohort)
    correction = rule.get_correction()
    return order if correction is None else order.merge(correction.build_instructions(current.correction_state, cohort))


def build_hook_inputs(
    rule: Rule, problem: QuadraticProblem, current: SimulationState, clients: Ids
) -> tuple[ClientInstructions, ClientHookInputs]:
    """Return the instructions of the next round, and the inputs of the rule's last hook in it."""
    order = _build_instructions(rule, current, Cohort(current.round + 1, clients))
    params: Any = current.params
    task = Task(current.round + 1, params, clients, {}, instructions=order)
    hooks = _declare_hooks(rule, problem)
    hooks = hooks if hooks.entries else HookList([rule], hooks.setup)
    store = DenseStore(dict(current.memories), current.has_participated)
    inputs = ClientHookRunner(hooks, task, cast(QuadraticClients, hooks.setup.data), store).build_inputs(clients)[-1]
    return order, replace(inputs, stored=dict(inputs.stored))


def _simulate_round(rule: Rule, hooks: HookList, current: SimulationState, clients: Ids) -> SimulationState:
    cohort = Cohort(current.round + 1, clients)
    correction = rule.get_correction()
    asked = dict(rule.ask(current.rule_state, cohort))
    corrected = {} if correction is None else correction.ask(current.correction_state, cohort)
    requests = asked | {CORRECTION_PREFIX + name: request for name, request in corrected.items()}
    store = DenseStore(dict(current.memories), current.has_participated)
    sums = _run_node(rule, hooks, store, current, cohort, requests)
    steps = len(clients) * cast(QuadraticClients, hooks.setup.data).steps
    replied = replace(cohort, statistics={"clients": float(len(clients)), "steps": float(steps)})
    state, update = rule.step(current.rule_state, replied, {name: sums[name] for name in asked})
    correction_state = current.correction_state
    if correction is not None:
        own_sums = {name: sums[CORRECTION_PREFIX + name] for name in corrected}
        correction_state, update = correction.step(correction_state, replied, own_sums, update)
    params = current.params if update is None else current.params + rule.get_server_lr(cohort.round) * update
    return SimulationState(cohort.round, params, state, correction_state, store.arrays, store.seen)


def _run_node(
    rule: Rule,
    hooks: HookList,
    store: DenseStore,
    current: SimulationState,
    cohort: Cohort,
    requests: Mapping[str, SumRequest],
) -> Sums:
    """Train a round's clients as one node, and return the sums."""
    trainer = cast(QuadraticClients, hooks.setup.data)
    size = hooks.setup.layout.size
    everyone = np.arange(trainer.num_clients)
    # All clients start from one model, so their lag is zero.
    sent = {name: request.to_float64() for name, request in requests.items() if request.of != MODEL_LAG}
    task = Task(
        cohort.round,
        cast(Any, current.params),
        cohort.clients,
        sent,
        store_updates=True,
        instructions=_build_instructions(rule, current, cohort),
        all_clients=everyone if any(request.over != "cohort" for request in sent.values()) else None,
        receivers=rule.select_model_receivers(current.rule_state, cohort.round) if rule.has_client_models else None,
    )

    def train(run: ClientHookRunner, deliver: Callable[..., None]) -> None:
        clients = run.task.clients
        lanes = [trainer.train(current.params, clients, run.build_adjustments(clients))] if len(clients) else []
        run_clients(lanes, run, deliver)

    run = ClientHookRunner(hooks, task, trainer, store)
    run.receive_model()
    sums = RunningSums(run)
    train(run, sums.add)
    totals = combine_node_replies([sums.finish()[1]], sent, size, shapes=hooks.uploads)
    if rule.trains_offline:
        offline = task.for_absent_clients(np.setdiff1d(everyone, cohort.clients))
        train(ClientHookRunner(hooks, offline, trainer, store, hooks.select_for_absent_clients()), lambda *_: None)
    return {name: totals[name] if name in totals else np.zeros(size) for name in requests}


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
