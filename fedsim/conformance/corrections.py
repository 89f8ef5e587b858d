"""Checks for drift corrections: convergence, the means of control variates, and behavior in the first round."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from fedsim.conformance.simulator import (
    QuadraticProblem,
    SimulationState,
    Verdict,
    build_hook_inputs,
    build_not_applicable_verdict,
    draw_bernoulli_cohorts,
    draw_single_client_cohorts,
    set_check_name,
    simulate,
)
from fedsim.core import Rule
from fedsim.core.client_hooks import TrainedClients

ROUNDS = 1500
TOLERANCE = 1e-9
NO_CORRECTION = "the strategy has no drift correction"


@set_check_name("exactness")
def check_reaches_optimum(rule: Rule, problem: QuadraticProblem | None = None) -> Verdict:
    """Check that a strategy converges to the optimum of heterogeneous quadratics despite client drift and absences.

    The check runs 1,500 rounds with Bernoulli participation (p = 0.5), and 1,500 with one random client per round.
    FedAvg fails it even with full participation: it converges to 2.9142857 instead of 3.

    Parameters
    ----------
    rule : the aggregation rule, with its drift correction.
    problem : a problem with two clients. By default it has one parameter, and its optimum is 3.

    Returns
    -------
    A `Verdict` with the final distances from the optimum.

    Examples
    --------
    >>> from fedsim.strategies.fedavg import FedAvg
    >>> check_reaches_optimum(FedAvg()).holds
    False
    """
    problem = problem or QuadraticProblem()
    observed = []
    holds = True
    schedules = {
        "Bernoulli 0.5": draw_bernoulli_cohorts(ROUNDS, 2, 0.5, 7),
        "one random client": draw_single_client_cohorts(ROUNDS, 2, 7),
    }
    for name, cohorts in schedules.items():
        last = _simulate_all_rounds(rule, problem, cohorts)
        with np.errstate(invalid="ignore", over="ignore"):
            error = float(np.abs(last.params - problem.optimum).max())
        holds &= bool(error < TOLERANCE)
        observed.append(
            f"{name}: {float(last.params[0]):.10g}, {error:.1e} from the optimum {float(problem.optimum[0]):g}"
        )
    return Verdict("exactness", holds, "; ".join(observed))


@set_check_name("exactness")
def check_claimed_convergence(rule: Rule) -> Verdict:
    """Check that a drift correction converges to the exact optimum of heterogeneous quadratics, if it claims to."""
    correction = rule.get_correction()
    if correction is None or not correction.converges_to_optimum():
        return build_not_applicable_verdict(
            "exactness", NO_CORRECTION if correction is None else "the correction does not claim this"
        )
    return check_reaches_optimum(rule)


@set_check_name("off")
def check_zero_strength_has_no_effect(rule: Rule) -> Verdict:
    """Check that a drift correction with its strength set to zero leaves the results bitwise identical."""
    correction = rule.get_correction()
    if correction is None or correction.strength_option is None:
        return build_not_applicable_verdict(
            "off", NO_CORRECTION if correction is None else "the correction names no option that turns it off"
        )
    if rule.correction is None:
        return build_not_applicable_verdict("off", "the correction is built into the rule")
    cohorts = [*draw_bernoulli_cohorts(12, 2, 0.5, 3), [], [0, 1]]
    without = replace(rule, correction=None)
    disabled = replace(rule, correction=replace(correction, **{correction.strength_option: 0.0}))
    trajectories = [
        [state.params for state in simulate(one, QuadraticProblem(), cohorts)] for one in (without, disabled)
    ]
    distance = max(float(np.abs(one - other).max()) for one, other in zip(*trajectories, strict=True))
    same = [one.tobytes() for one in trajectories[0]] == [one.tobytes() for one in trajectories[1]]
    return Verdict(
        "off", same, f"{correction.strength_option}: 0 moves the model by at most {distance:g} in {len(cohorts)} rounds"
    )


@set_check_name("delay")
def check_absent_client_state_unchanged(rule: Rule) -> Verdict:
    """Check that a client's stored vectors do not change in 50 rounds of absence, and the model stays finite.

    The stored vectors are the client's state of a drift correction, such as its control variate in SCAFFOLD.
    """
    correction = rule.get_correction()
    if correction is None or not correction.stored_vectors:
        return build_not_applicable_verdict(
            "delay", NO_CORRECTION if correction is None else "the correction stores nothing on the clients"
        )
    states = list(simulate(rule, QuadraticProblem(), [[0], *[[1], []] * 25, [0], [0, 1]]))
    versions = {
        name: {state.memories[name][0].tobytes() for state in states[1:51]} for name in correction.stored_vectors
    }
    finite = bool(np.isfinite(states[-1].params).all())
    observed = (
        f"compared {', '.join(versions)} of client 0 over 50 rounds; the model ended at {states[-1].params.tolist()}"
    )
    return Verdict("delay", finite and all(len(values) == 1 for values in versions.values()), observed)


@set_check_name("rows")
def check_client_batching_invariance(rule: Rule) -> Verdict:
    """Check that a drift correction treats a client the same way alone and in a batch with other clients."""
    problem = QuadraticProblem()
    correction = rule.get_correction()
    clients = np.arange(2)
    if correction is None or correction.has_no_hooks:
        return build_not_applicable_verdict(
            "rows", NO_CORRECTION if correction is None else "the correction has no client-side hooks"
        )
    *_, state = simulate(rule, problem, [[0], [1], [0, 1]])
    _, lane = build_hook_inputs(rule, problem, state, clients)
    delta = np.array([[0.25], [-1.5]])
    steps = np.full(2, problem.steps)
    stored_together = correction.after_training(lane, TrainedClients(delta, steps, steps * lane.lr))
    together = correction.before_training(lane)
    error = 0.0
    for client in range(2):
        row = slice(client, client + 1)
        alone = replace(
            lane,
            stored={name: rows[row] for name, rows in lane.stored.items()},
            has_stored=lane.has_stored[row],
            per_client={name: values[row] for name, values in lane.per_client.items()},
            gradient=None if lane.gradient is None else lane.gradient[row],
        )
        stored_alone = correction.after_training(alone, TrainedClients(delta[row], steps[row], steps[row] * lane.lr))
        separate = correction.before_training(alone)
        pairs = [(rows[row], stored_alone[name]) for name, rows in stored_together.items()]
        for both, single in ((together.shift, separate.shift), (together.start, separate.start)):
            pairs += [] if both is None or single is None else [(both[row], single)]
        error = max([error, *(float(np.abs(a - b).max()) for a, b in pairs)])
    return Verdict("rows", error == 0.0, f"batched and separate clients differ by at most {error:.1e}")


def _simulate_all_rounds(rule: Rule, problem: QuadraticProblem, cohorts: list[list[int]]) -> SimulationState:
    with np.errstate(invalid="ignore", over="ignore"):  # a wrong correction may diverge
        *_, last = simulate(rule, problem, cohorts)
    return last


@set_check_name("means")
def check_running_means(rule: Rule) -> Verdict:
    """Check that the server's running mean, such as SCAFFOLD's c, equals the mean of the clients' stored vectors.

    Parameters
    ----------
    rule : the aggregation rule, with its drift correction.

    Returns
    -------
    A `Verdict` with the largest error over 120 rounds.

    Examples
    --------
    >>> from fedsim.strategies.shorthands.scaffold import ScaffoldFedAvg
    >>> check_running_means(ScaffoldFedAvg()).holds
    True
    """
    correction = rule.get_correction()
    problem = QuadraticProblem()
    worst = 0.0
    cohorts = [*draw_bernoulli_cohorts(60, 2, 0.5, 3), *draw_single_client_cohorts(60, 2, 3)]
    weights = problem.population.weights
    reported = False
    for state in simulate(rule, problem, cohorts):
        means = {} if correction is None else correction.get_stored_vector_means(state.correction_state)
        for name, mean in means.items():
            reported = True
            with np.errstate(invalid="ignore", over="ignore"):
                worst = max(worst, float(np.abs(mean - weights @ state.memories[name]).max()))
    if not reported:
        return build_not_applicable_verdict("means", "the correction keeps no running mean")
    return Verdict("means", bool(worst < TOLERANCE), f"the running mean's error is at most {worst:.1e} in 120 rounds")


@set_check_name("first round")
def check_first_round_uncorrected(rule: Rule) -> Verdict:
    """Check that a drift correction changes neither the gradients nor the starting model in round 1.

    Parameters
    ----------
    rule : the aggregation rule, with its drift correction.

    Returns
    -------
    A `Verdict` with the size of both changes.

    Examples
    --------
    >>> from fedsim.strategies.shorthands.scaffold import ScaffoldFedAvg
    >>> check_first_round_uncorrected(ScaffoldFedAvg()).holds
    True
    """
    problem = QuadraticProblem()
    correction = rule.get_correction()
    clients = np.arange(2)
    if correction is None:
        return build_not_applicable_verdict("first round", NO_CORRECTION)
    _, lane = build_hook_inputs(rule, problem, next(iter(simulate(rule, problem, []))), clients)
    given = correction.before_training(lane)
    shift = 0.0 if given.shift is None else float(np.abs(given.shift).max())
    distance = 0.0 if given.start is None else float(np.abs(given.start - problem.start).max())
    return Verdict(
        "first round", shift == distance == 0.0, f"gradients shifted by {shift:g}, initial models by {distance:g}"
    )
