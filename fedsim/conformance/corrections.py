"""Checks for drift corrections: convergence, the means of control variates, and behavior in the first round."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from fedsim.conformance.play import (
    Moment,
    Problem,
    Verdict,
    build_hook_inputs,
    draw_bernoulli_cohorts,
    draw_single_client_cohorts,
    not_applicable,
    play,
)
from fedsim.core import Rule
from fedsim.core.client_hooks import Trained

ROUNDS, NEAR = 1500, 1e-9


def reaches_the_optimum(rule: Rule, problem: Problem | None = None) -> Verdict:
    """*exactness*: heterogeneous quadratics converge to their optimum, with several local steps and absent clients.

    The check runs 1,500 rounds with Bernoulli participation (p = 0.5), and 1,500 with one random client per round.
    FedAvg fails it even with full participation: it converges to 2.9142857 instead of 3.
    """
    problem, seen, holds = problem or Problem(), [], True
    worlds = {
        "Bernoulli 0.5": draw_bernoulli_cohorts(ROUNDS, 2, 0.5, 7),
        "one random client": draw_single_client_cohorts(ROUNDS, 2, 7),
    }
    for name, cohorts in worlds.items():
        last = _simulate_to_end(rule, problem, cohorts)
        with np.errstate(invalid="ignore", over="ignore"):
            off = float(np.abs(last.params - problem.optimum).max())
        holds &= bool(off < NEAR)
        seen.append(f"{name}: {float(last.params[0]):.10g}, {off:.1e} from the optimum {float(problem.optimum[0]):g}")
    return Verdict("exactness", holds, "; ".join(seen))


def check_exact_convergence(rule: Rule) -> Verdict:
    """*exactness*: heterogeneous quadratics converge to their optimum, if the correction claims that they do."""
    correction = rule.corrected_by()
    if correction is None or not correction.exact():
        return not_applicable("exactness", "there is no correction" if correction is None else "not claimed (`exact`)")
    return reaches_the_optimum(rule)


def check_zero_strength(rule: Rule) -> Verdict:
    """*off*: with its strength set to zero, a correction leaves the rule's results bitwise identical."""
    correction = rule.corrected_by()
    if correction is None or correction.off is None:
        return not_applicable(
            "off",
            "there is no correction"
            if correction is None
            else "the correction names no option that turns it off (`off`)",
        )
    if rule.correction is None:
        return not_applicable("off", "the correction is built into the rule")
    cohorts = [*draw_bernoulli_cohorts(12, 2, 0.5, 3), [], [0, 1]]
    without = replace(rule, correction=None)
    turned = replace(rule, correction=replace(correction, **{correction.off: 0.0}))
    ends = [[now.params for now in play(one, Problem(), cohorts)] for one in (without, turned)]
    away = max(float(np.abs(one - other).max()) for one, other in zip(*ends, strict=True))
    same = [one.tobytes() for one in ends[0]] == [one.tobytes() for one in ends[1]]
    return Verdict("off", same, f"{correction.off}: 0 moves the model by at most {away:g} in {len(cohorts)} rounds")


def check_state_while_absent(rule: Rule) -> Verdict:
    """*delay*: a client's stored state is unchanged after 50 rounds of absence, and the model stays finite."""
    correction = rule.corrected_by()
    if correction is None or not correction.memories:
        return not_applicable(
            "delay", "there is no correction" if correction is None else "the correction stores nothing on the clients"
        )
    moments = list(play(rule, Problem(), [[0], *[[1], []] * 25, [0], [0, 1]]))
    kept = {name: {now.memories[name][0].tobytes() for now in moments[1:51]} for name in correction.memories}
    finite = bool(np.isfinite(moments[-1].params).all())
    seen = f"compared {', '.join(kept)} of client 0 over 50 rounds; the model ended at {moments[-1].params.tolist()}"
    return Verdict("delay", finite and all(len(found) == 1 for found in kept.values()), seen)


def check_clients_independent(rule: Rule) -> Verdict:
    """*rows*: a client's gradient shift, initial model and stored state do not depend on other clients in its batch."""
    problem, correction, everybody = Problem(), rule.corrected_by(), np.arange(2)
    if correction is None or correction.idle:
        return not_applicable(
            "rows", "there is no correction" if correction is None else "the correction has no client-side hooks"
        )
    *_, now = play(rule, problem, [[0], [1], [0, 1]])
    _, lane = build_hook_inputs(rule, problem, now, everybody)
    delta = np.array([[0.25], [-1.5]])
    steps = np.full(2, problem.steps)
    made = correction.remember(lane, Trained(delta, steps, steps * lane.rate))
    given, off = correction.begin(lane), 0.0
    for client in range(2):
        own = slice(client, client + 1)
        alone = replace(
            lane,
            own={name: rows[own] for name, rows in lane.own.items()},
            seen=lane.seen[own],
            numbers={name: values[own] for name, values in lane.numbers.items()},
            gradient=None if lane.gradient is None else lane.gradient[own],
        )
        kept = correction.remember(alone, Trained(delta[own], steps[own], steps[own] * lane.rate))
        one = correction.begin(alone)
        pairs = [(rows[own], kept[name]) for name, rows in made.items()]
        for both, single in ((given.shift, one.shift), (given.start, one.start)):
            pairs += [] if both is None or single is None else [(both[own], single)]
        off = max([off, *(float(np.abs(a - b).max()) for a, b in pairs)])
    return Verdict("rows", off == 0.0, f"batched and separate clients differ by at most {off:.1e}")


def _simulate_to_end(rule: Rule, problem: Problem, cohorts: list[list[int]]) -> Moment:
    with np.errstate(invalid="ignore", over="ignore"):  # a wrong correction may diverge
        *_, last = play(rule, problem, cohorts)
    return last


def controls_are_means(rule: Rule) -> Verdict:
    """*means*: after every round, the correction's running mean equals the weighted mean of the stored vectors."""
    correction, problem, worst = rule.corrected_by(), Problem(), 0.0
    cohorts = [*draw_bernoulli_cohorts(60, 2, 0.5, 3), *draw_single_client_cohorts(60, 2, 3)]
    weights, reported = problem.population.weights, False
    for now in play(rule, problem, cohorts):
        means = {} if correction is None else correction.memory_means(now.correction)
        for name, mean in means.items():
            reported = True
            with np.errstate(invalid="ignore", over="ignore"):
                worst = max(worst, float(np.abs(mean - weights @ now.memories[name]).max()))
    if not reported:
        return not_applicable("means", "the correction keeps no running mean")
    return Verdict("means", bool(worst < NEAR), f"the running mean's error is at most {worst:.1e} in 120 rounds")


def first_round_is_the_rules(rule: Rule) -> Verdict:
    """*first round*: before anything is stored, gradients are not shifted and clients start at the global model."""
    problem, correction, everybody = Problem(), rule.corrected_by(), np.arange(2)
    if correction is None:
        return not_applicable("first round", "there is no correction")
    _, lane = build_hook_inputs(rule, problem, next(iter(play(rule, problem, []))), everybody)
    given = correction.begin(lane)
    shift = 0.0 if given.shift is None else float(np.abs(given.shift).max())
    away = 0.0 if given.start is None else float(np.abs(given.start - problem.start).max())
    return Verdict("first round", shift == away == 0.0, f"gradients shifted by {shift:g}, initial models by {away:g}")
