"""Checks on the sums that a rule requests: nodes can compute them separately, and they explain the update."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from itertools import product
from typing import Any

import numpy as np

from fedsim.conformance.play import Moment, Problem, Verdict, not_applicable, play
from fedsim.core import Cohort, Rule
from fedsim.core.coefficients import compute_coefficients, replace_array
from fedsim.core.contracts import Ids
from fedsim.core.sums import DELTA, Asked, ClientDots, ClientRows, Vector

COHORTS = [[0, 1, 4], [], [2], [0, 3, 4], [1, 2], [0, 1, 2, 3, 4]]
CHANCES = (1.0, 0.3, 0.5, 0.9, 0.2)
NEAR = 1e-9


def build_five_client_problem() -> Problem:
    """Return a problem with five different clients in three dimensions."""
    drawn = np.random.default_rng(11)
    centers, curvature = drawn.normal(size=(5, 3)), drawn.uniform(0.5, 2.0, size=5)
    return Problem(centers, curvature, probabilities=np.array(CHANCES))


def _pair_states_with_cohorts(rule: Rule) -> list[tuple[Moment, Any]]:
    """Return the states of a simulation, each with the cohort of the next round."""
    moments = list(play(rule, build_five_client_problem(), COHORTS))
    return [(now, np.array(clients, np.int64)) for now, clients in zip(moments, COHORTS, strict=False)]


def check_sums_across_nodes(rule: Rule) -> Verdict:
    """*adds up*: every requested sum has the same value however the clients are split over nodes."""
    worst, count = 0.0, 0
    for now, clients in _pair_states_with_cohorts(rule):
        sums: Mapping[str, Any] = rule.ask(now.rule, Cohort(now.round + 1, clients))
        names = {*now.memories, *(one.of for one in sums.values() if isinstance(one, Asked))}
        made = {name: np.ones_like(now.memories[DELTA])[clients] * (clients[:, None] + 0.3) for name in names}
        for name, one in sums.items():
            if not isinstance(one, Asked):
                seen = f"{name!r} is a {type(one).__name__}; use LinearSum, Dot, ClientRows or ClientDots"
                return Verdict("adds up", holds=False, seen=seen)
            if not all(np.isfinite(part).all() for part in one.coefficients):
                return Verdict("adds up", holds=False, seen=f"{name!r} has coefficients that are not finite")
            if isinstance(one, ClientRows | ClientDots):
                continue  # nothing is added: each client has its own row
            if one.over != "cohort":
                continue  # a sum over all stored updates: each node sums the ones it holds
            count += 1
            whole = one.compute(clients, made, now.memories)
            split = sum(_compute_node_sum(one, clients, made, now, node) for node in range(3))
            worst = max(worst, float(np.abs(whole - split).max()))
    if not count:
        return not_applicable("adds up", "the rule requests no sum over the participants")
    return Verdict(
        "adds up", worst < NEAR, f"splitting {count} sums over three nodes changes them by at most {worst:.1e}"
    )


def _compute_node_sum(one: Any, clients: Ids, made: dict[str, Vector], now: Moment, node: int) -> Vector:
    here = np.flatnonzero(clients % 3 == node)
    cut = {name: None if (v := getattr(one, name, None)) is None else v[here] for name in ("fresh", "stale", "weights")}
    some = replace(one, **{name: value for name, value in cut.items() if value is not None})
    part: Vector = some.compute(clients[here], {name: rows[here] for name, rows in made.items()}, now.memories)
    return part


def check_coefficients_independent(rule: Rule) -> Verdict:
    """*who replies*: a client's coefficient does not depend on which other clients are selected or reply."""
    compared = 0
    for now, clients in _pair_states_with_cohorts(rule):
        round = now.round + 1
        for left_out in clients.tolist():
            rest = np.flatnonzero(clients != left_out)
            whole, fewer = (rule.ask(now.rule, Cohort(round, some)) for some in (clients, clients[rest]))
            for name, one in whole.items():
                full, less = _get_coefficient_vectors(one), _get_coefficient_vectors(fewer.get(name))
                for part, values in full.items():
                    expected = values[rest] if len(values) == len(clients) and _sums_over_cohort(one) else values
                    compared += 1
                    if part not in less or not np.array_equal(expected, less[part]):
                        seen = (
                            f"round {round}, {name!r}: {_format_values(expected)} among {clients.tolist()}, "
                            f"{_format_values(less.get(part))} without {left_out}"
                        )
                        return Verdict("who replies", holds=False, seen=seen)
    if not compared:
        return not_applicable("who replies", "the rule's requests have no coefficients")
    return Verdict("who replies", holds=True, seen=f"removing a client changed none of {compared} coefficient vectors")


def _get_coefficient_vectors(one: Any) -> dict[str, Vector]:
    found = {name: getattr(one, name, None) for name in ("fresh", "stale", "weights", "selected")}
    return {name: value for name, value in found.items() if value is not None}


def _sums_over_cohort(one: Asked) -> bool:
    return one.over == "cohort"


def _format_values(values: Vector | None) -> str:
    return "nothing" if values is None else str([float(f"{value:.4g}") for value in values])


def check_update_is_linear(rule: Rule) -> Verdict:
    """*linear*: the update equals the combination of fresh and stored updates that the rule's coefficients give."""
    if not rule.linear:
        return not_applicable("linear", "not claimed (`linear`)")
    if rule.corrected_by() is not None:
        return not_applicable("linear", "checked only for a rule without a correction")
    problem, worst = build_five_client_problem(), 0.0
    weights, moments = problem.population.weights, list(play(rule, problem, COHORTS))
    for now, after, clients in zip(moments, moments[1:], COHORTS, strict=False):
        cohort = Cohort(after.round, np.array(clients, np.int64))
        used = compute_coefficients(rule, now.rule, cohort, weights)
        expected = used.fresh @ after.memories[DELTA][cohort.clients]
        if used.stale is not None:
            expected = expected + used.stale @ now.memories[DELTA]
        moved = after.params - now.params
        worst = max(worst, float(np.abs(moved - rule.server_rate(after.round) * expected).max()))
    return Verdict("linear", worst < NEAR, f"updates match their coefficients to {worst:.1e} in {len(COHORTS)} rounds")


def is_unbiased(rule: Rule) -> Verdict:
    """*unbiased*: the expected update over all possible cohorts equals the update under full participation."""
    if not rule.unbiased():
        return not_applicable("unbiased", "not claimed (`unbiased`)")
    if not rule.linear:
        return not_applicable("unbiased", "checked only for linear rules")
    people, drawn = build_five_client_problem().population, np.random.default_rng(5)
    deltas, memories = drawn.normal(size=(2, 5, 3))
    state = rule.start(np.zeros(3, np.float32), people)
    held = rule.memory_mean(state)
    if held is not None:
        state = replace_array(state, held, people.weights @ memories)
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
            mean += float(np.prod(np.where(present, CHANCES, 1 - np.array(CHANCES)))) * update
    off = float(np.abs(mean - people.weights @ deltas).max())
    return Verdict("unbiased", off < NEAR, f"the expected update over all 32 cohorts has a bias of {off:.1e}")
