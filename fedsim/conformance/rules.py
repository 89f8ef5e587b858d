"""Checks that an aggregation rule is a pure function of its state, and handles rounds without participants."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from fedsim.conformance.simulator import (
    QuadraticProblem,
    SimulationState,
    Verdict,
    build_not_applicable_verdict,
    draw_bernoulli_cohorts,
    set_check_name,
    simulate,
)
from fedsim.core import Rule
from fedsim.core.aggregation_requests import DELTA
from fedsim.core.state_serialization import UnsavableError, flatten_state, pack_state, restore_state
from fedsim.core.update_age import read_max_update_age
from fedsim.core.wording import count_noun

COHORTS = [[0], [], [1], [0, 1], [], [1], [0, 1], [0]]
MAX_CHECKED_AGE = 10_000


@set_check_name("repeatable")
def check_repeatable(rule: Rule) -> Verdict:
    """Check that an aggregation rule gives bitwise identical results for the same inputs.

    Parameters
    ----------
    rule : the aggregation rule to simulate twice.

    Returns
    -------
    A `Verdict` that names the first round in which the runs differ, if any.

    Examples
    --------
    >>> from fedsim.strategies.fedavg import FedAvg
    >>> check_repeatable(FedAvg()).holds
    True
    """
    once, again = (list(simulate(rule, QuadraticProblem(), COHORTS)) for _ in range(2))
    for one, other in zip(once, again, strict=True):
        if _convert_state_to_bytes(one) != _convert_state_to_bytes(other):
            ends = f"{one.params.tolist()} and {other.params.tolist()}"
            return Verdict("repeatable", holds=False, observed=f"two runs differ in round {one.round}: {ends}")
    return Verdict("repeatable", holds=True, observed=f"two runs of {len(COHORTS)} rounds are bitwise identical")


@set_check_name("pure")
def check_inputs_not_mutated(rule: Rule) -> Verdict:
    """Check that an aggregation rule's methods modify neither their arguments nor the rule itself."""
    current = next(simulate(rule, QuadraticProblem(), []))
    options = repr(rule)
    for clients in COHORTS:
        before = _convert_state_to_bytes(current)
        *_, after = simulate(rule, QuadraticProblem(), [clients], current)
        changed = sorted(
            name for name, content in _convert_state_to_bytes(current).items() if before.get(name) != content
        )
        if changed or len(before) != len(_convert_state_to_bytes(current)):
            observed = f"round {after.round} modified its input state ({', '.join(changed) or 'its structure'})"
            return Verdict("pure", holds=False, observed=observed)
        if repr(rule) != options:
            return Verdict("pure", holds=False, observed=f"round {after.round} changed the rule: {options} to {rule!r}")
        current = after
    return Verdict("pure", holds=True, observed=f"states and options are unchanged after {len(COHORTS)} rounds")


@set_check_name("fixed keys")
def check_fixed_state_keys(rule: Rule) -> Verdict:
    """Check that a rule's state keeps the same array names and dtypes in every round. The arrays may grow.

    Parameters
    ----------
    rule : the aggregation rule to simulate.

    Returns
    -------
    A `Verdict` that lists the arrays that changed, if any.

    Examples
    --------
    >>> from fedsim.strategies.mifa import MIFA
    >>> check_fixed_state_keys(MIFA()).holds
    True
    """
    states = list(simulate(rule, QuadraticProblem(), COHORTS))
    first = _list_state_dtypes(states[0])
    for simulated in states:
        if _list_state_dtypes(simulated) != first:
            other = sorted(set(_list_state_dtypes(simulated).items()) ^ set(first.items()))
            observed = (
                f"after round {simulated.round}, the state gained or lost these arrays: {other}; "
                "let `start` return every array that `step` returns, for example as zeros"
            )
            return Verdict("fixed keys", holds=False, observed=observed)
    return Verdict("fixed keys", holds=True, observed=count_noun(len(first), "array"))


@set_check_name("resumes")
def check_resumable(rule: Rule) -> Verdict:
    """Check that a rule continues with bitwise identical results after its state is saved and restored.

    Parameters
    ----------
    rule : the aggregation rule to simulate.

    Returns
    -------
    A `Verdict` with the final models of the resumed and the uninterrupted run.

    Examples
    --------
    >>> from fedsim.strategies.mifa import MIFA
    >>> check_resumable(MIFA()).holds
    True
    """
    uninterrupted = list(simulate(rule, QuadraticProblem(), COHORTS))
    halfway = uninterrupted[4]
    first = uninterrupted[0]
    try:
        saved = {
            name: array.copy() for name, array in pack_state((halfway.rule_state, halfway.correction_state)).items()
        }
    except UnsavableError as error:
        return Verdict("resumes", holds=False, observed=f"the state cannot be saved in a checkpoint: {error}")
    state, correction_state = restore_state((first.rule_state, first.correction_state), saved)
    current = SimulationState(
        halfway.round, halfway.params, state, correction_state, halfway.memories, halfway.has_participated
    )
    rest = list(simulate(rule, QuadraticProblem(), COHORTS[4:], current))
    same = _convert_state_to_bytes(rest[-1]) == _convert_state_to_bytes(uninterrupted[-1])
    return Verdict(
        "resumes", same, f"resumed: {rest[-1].params.tolist()}, uninterrupted: {uninterrupted[-1].params.tolist()}"
    )


@set_check_name("empty rounds")
def check_empty_rounds(rule: Rule) -> Verdict:
    """Check that the model stays finite through 20 rounds without participants.

    Parameters
    ----------
    rule : the aggregation rule to simulate.

    Returns
    -------
    A `Verdict` with the final model.

    Examples
    --------
    >>> from fedsim.strategies.fedavg import FedAvg
    >>> check_empty_rounds(FedAvg()).holds
    True
    """
    with np.errstate(invalid="ignore", over="ignore"):
        *_, last = simulate(rule, QuadraticProblem(), [[0], [1], *[[]] * 20, *draw_bernoulli_cohorts(20, 2, 0.5, 5)])
    finite = bool(np.isfinite(last.params).all())
    return Verdict("empty rounds", finite, f"the model ended at {last.params.tolist()}")


@set_check_name("forgets")
def check_old_updates_unused(rule: Rule) -> Verdict:
    """Check that a stored update has no effect once it is older than the age that the rule declares."""
    age = read_max_update_age(rule)
    if age is None or age > MAX_CHECKED_AGE:
        return build_not_applicable_verdict("forgets", f"the rule keeps updates for over {MAX_CHECKED_AGE:,} rounds")
    *_, kept = simulate(rule, QuadraticProblem(), [[0, 1], *[[1]] * age])
    updates = kept.memories[DELTA].copy()
    updates[0] = 0
    freed = replace(kept, memories={**kept.memories, DELTA: updates})
    # Client 0 returns at once, or after one more round.
    for cohorts in ([[0, 1], [1]], [[1], [0, 1]]):
        *_, one = simulate(rule, QuadraticProblem(), cohorts, kept)
        *_, other = simulate(rule, QuadraticProblem(), cohorts, freed)
        if not np.array_equal(one.params, other.params, equal_nan=True):
            observed = f"get_max_update_age() is {age}, but an older update moves the model; give it the coefficient 0"
            return Verdict("forgets", holds=False, observed=observed)
    return Verdict("forgets", holds=True, observed=f"freeing an update of the age {age + 1} changes nothing")


def _convert_state_to_bytes(simulated: SimulationState) -> dict[str, bytes]:
    parts = (simulated.params, simulated.rule_state, simulated.correction_state, dict(simulated.memories))
    return {name: array.tobytes() for name, array in flatten_state(parts).items()}


def _list_state_dtypes(simulated: SimulationState) -> dict[str, str]:
    return {
        name: str(array.dtype)
        for name, array in flatten_state((simulated.rule_state, simulated.correction_state)).items()
    }
