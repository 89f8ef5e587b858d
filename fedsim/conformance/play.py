"""A small reference simulator for the checks: quadratics with a known optimum, in float64 and without messages.

Client i minimizes f_i(w) = k_i / 2 ||w - c_i||^2 with K steps of gradient descent. The optimum of sum_i a_i f_i is
sum_i a_i k_i c_i / sum_i a_i k_i. The module does in a few lines what nodes do for a rule and its correction: it calls
the client-side hooks, stores their vectors by name, and computes the requested sums and dot products.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from fedsim.core import ClientHalf, Cohort, Correction, Population, Rule
from fedsim.core.client_hooks import AHEAD, OWN_MODEL, Before, Given, Order, Trained
from fedsim.core.contracts import Ids
from fedsim.core.sums import DELTA, Vector
from fedsim.plugins.extension_point import copy_for_plugin


@dataclass(frozen=True)
class Problem:
    """N quadratic objectives, and their local training: `steps` gradient steps at rate `lr`, starting from `start`."""

    centers: Vector = field(default_factory=lambda: np.array([[0.0], [4.0]]))
    curvature: Vector = field(default_factory=lambda: np.array([1.0, 3.0]))
    steps: int = 2
    lr: float = 0.1
    start: float = 1.0
    probabilities: Vector | None = field(default_factory=lambda: np.full(2, 0.5))

    @property
    def population(self) -> Population:
        """The clients, with equal weights and one example each."""
        count = len(self.centers)
        ones = np.ones(count, np.int64)
        return Population(ones, np.full(count, 1 / count), self.probabilities, ones * self.steps)

    @property
    def optimum(self) -> Vector:
        """The minimizer (d,) of the weighted sum of the clients' objectives."""
        found: Vector = self.curvature @ self.centers / self.curvature.sum()
        return found


@dataclass(frozen=True)
class Verdict:
    """The result of one check.

    Attributes
    ----------
    law : the name of the check.
    holds : whether the property holds. True if the check does not apply.
    seen : what was observed, or why the check does not apply.
    applies : whether the check applies.
    """

    law: str
    holds: bool
    seen: str
    applies: bool = True


Law = Callable[[Rule], Verdict]


def not_applicable(law: str, why: str) -> Verdict:
    """Return the verdict of a check that does not apply, with the reason."""
    return Verdict(law, holds=True, seen=why, applies=False)


@dataclass(frozen=True)
class Moment:
    """The state of a simulation after a round.

    Attributes
    ----------
    round : the round, or 0 before the first.
    params : (d,) the global model.
    rule, correction : the states of the rule and of its correction.
    memories : the clients' stored vectors (N, d), by name.
    seen : (N,) whether each client has taken part.
    """

    round: int
    params: Vector
    rule: Any
    correction: Any
    memories: Mapping[str, Vector]
    seen: Any


def play(
    rule: Rule, problem: Problem, cohorts: Sequence[Sequence[int]], begin: Moment | None = None
) -> Iterator[Moment]:
    """Simulate a rule on a problem, without its server optimizer.

    Parameters
    ----------
    rule : the aggregation rule, with its correction if it has one.
    problem : the clients' objectives.
    cohorts : the ids of the participants in each round.
    begin : a state to continue from. By default the simulation starts at round 0, and yields that state first.

    Yields
    ------
    The state after each round.

    Examples
    --------
    >>> from fedsim.strategies.fedavg import FedAvg
    >>> [moment.round for moment in play(FedAvg(), Problem(), [[0], [0, 1]])]
    [0, 1, 2]
    """
    correction, people = rule.corrected_by(), problem.population
    halves: list[ClientHalf] = [half for half in (rule, correction) if half is not None and not half.idle]
    now = begin
    if now is None:
        params = np.full(problem.centers.shape[1], problem.start)
        start: Any = params.astype(np.float32)
        own = None if correction is None else correction.start(start, people)
        names = (DELTA, *(name for half in halves for name in half.memories))
        empty = {name: np.zeros(problem.centers.shape) for name in names}
        now = Moment(0, params, rule.start(start, people), own, empty, np.zeros(people.num_clients, bool))
        yield now
    for clients in cohorts:
        now = _simulate_round(rule, correction, halves, problem, now, np.array(clients, np.int64))
        yield now


def build_hook_inputs(rule: Rule, problem: Problem, now: Moment, clients: Ids) -> tuple[Order, Before]:
    """Return the inputs of the client-side hooks for the next round: the server's message and the clients' state."""
    cohort, correction = Cohort(now.round + 1, clients), rule.corrected_by()
    order = rule.order(now.rule, cohort)
    if correction is not None:
        order = order.beside(correction.order(now.correction, cohort))
    return order, Before(
        round=cohort.round,
        params=now.params,
        own={name: rows[clients] for name, rows in now.memories.items() if name != DELTA},
        seen=now.seen[clients],
        shared=order.shared,
        numbers=order.numbers,
        rate=problem.lr * order.rate,
        gradient=problem.curvature[clients, None] * (now.params - problem.centers[clients]),
    )


def _simulate_round(
    rule: Rule, correction: Correction | None, halves: list[ClientHalf], problem: Problem, now: Moment, clients: Ids
) -> Moment:
    cohort = Cohort(now.round + 1, clients)
    if rule.keeps_models:
        models = now.memories[OWN_MODEL].copy()
        models[rule.receivers(now.rule, cohort.round)] = now.params + rule.order(now.rule, cohort).shared.get(
            AHEAD, 0.0
        )
        now = replace(now, memories={**now.memories, OWN_MODEL: models})
    order, lane = build_hook_inputs(rule, problem, now, clients)
    made = _run_clients(halves, problem, clients, lane, order)
    statistics = {"clients": float(len(clients)), "steps": float(len(clients) * problem.steps)}
    who = replace(cohort, statistics=statistics)
    sums = {name: asked.compute(clients, made, now.memories) for name, asked in rule.ask(now.rule, cohort).items()}
    state, update = rule.step(now.rule, who, sums)
    own = now.correction
    if correction is not None:
        asked = correction.ask(own, cohort)
        own, update = correction.step(
            own, who, {name: one.compute(clients, made, now.memories) for name, one in asked.items()}, update
        )
    memories, seen = {name: rows.copy() for name, rows in now.memories.items()}, now.seen.copy()
    for name in memories:
        memories[name][clients] = made[name]
    seen[clients] = True
    if rule.trains_offline:
        absent = np.setdiff1d(np.arange(len(seen)), clients)
        lane = build_hook_inputs(rule, problem, now, absent)[1]
        for name, rows in _run_clients(halves, problem, absent, lane, Order()).items():
            if name in memories and name != DELTA:
                memories[name][absent] = rows
        seen[absent] = True
    params = now.params if update is None else now.params + rule.server_rate(cohort.round) * update
    return Moment(cohort.round, params, state, own, memories, seen)


def _run_clients(
    halves: list[ClientHalf], problem: Problem, clients: Ids, lane: Before, order: Order
) -> dict[str, Vector]:
    """Run the clients' hooks and training. Return their updates, and the vectors (clients, d) to store by name."""
    given = [half.begin(copy_for_plugin(half, lane)) for half in halves]
    delta = _train(problem, lane.params, clients, given, order.pull, problem.lr * order.rate)
    steps = np.full(len(clients), problem.steps)
    fisher = np.broadcast_to(problem.curvature[clients, None], delta.shape)
    trained = Trained(delta, steps, steps * problem.lr * order.rate, fisher=fisher)
    return {DELTA: delta} | {
        name: rows for half in halves for name, rows in half.remember(*copy_for_plugin(half, (lane, trained))).items()
    }


def _train(problem: Problem, params: Vector, clients: Ids, given: list[Given], pull: float, lr: float) -> Vector:
    """Run local gradient descent, and return one update per client, with shape (clients, d)."""
    centers, curvature = problem.centers[clients], problem.curvature[clients, None]
    starts = [one.start for one in given if one.start is not None]
    start = np.broadcast_to(starts[0] if starts else params, centers.shape)
    shift = sum((one.shift for one in given if one.shift is not None), np.zeros(centers.shape))
    local = np.array(start)
    for _ in range(problem.steps):
        local -= lr * (curvature * (local - centers) + pull * (local - start) + shift)
    deltas: Vector = local - (start if any(one.relative for one in given) else params)
    return deltas


def draw_bernoulli_cohorts(rounds: int, clients: int, p: float, seed: int) -> list[list[int]]:
    """Return cohorts in which each client takes part with probability p."""
    drawn = np.random.default_rng(seed).random((rounds, clients)) < p
    return [np.flatnonzero(row).tolist() for row in drawn]


def draw_single_client_cohorts(rounds: int, clients: int, seed: int) -> list[list[int]]:
    """Return cohorts of one client each, drawn uniformly."""
    return [[int(client)] for client in np.random.default_rng(seed).integers(clients, size=rounds)]
