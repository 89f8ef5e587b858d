"""Checks that an aggregation rule is a pure function of its state, and handles rounds without participants."""

from __future__ import annotations

import numpy as np

from fedsim.conformance.play import Moment, Problem, Verdict, draw_bernoulli_cohorts, named_check, play
from fedsim.core import Rule
from fedsim.core.state import UnsavableError, flatten, pack_state, restore

COHORTS = [[0], [], [1], [0, 1], [], [1], [0, 1], [0]]


@named_check("repeatable")
def bits_repeat(rule: Rule) -> Verdict:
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
    >>> bits_repeat(FedAvg()).holds
    True
    """
    once, again = (list(play(rule, Problem(), COHORTS)) for _ in range(2))
    for one, other in zip(once, again, strict=True):
        if _convert_state_to_bytes(one) != _convert_state_to_bytes(other):
            ends = f"{one.params.tolist()} and {other.params.tolist()}"
            return Verdict("repeatable", holds=False, seen=f"two runs differ in round {one.round}: {ends}")
    return Verdict("repeatable", holds=True, seen=f"two runs of {len(COHORTS)} rounds are bitwise identical")


@named_check("pure")
def check_no_mutation(rule: Rule) -> Verdict:
    """Check that an aggregation rule's methods modify neither their arguments nor the rule itself."""
    current, options = next(play(rule, Problem(), [])), repr(rule)
    for clients in COHORTS:
        before = _convert_state_to_bytes(current)
        *_, after = play(rule, Problem(), [clients], current)
        changed = sorted(
            name for name, content in _convert_state_to_bytes(current).items() if before.get(name) != content
        )
        if changed or len(before) != len(_convert_state_to_bytes(current)):
            observed = f"round {after.round} modified its input state ({', '.join(changed) or 'its structure'})"
            return Verdict("pure", holds=False, seen=observed)
        if repr(rule) != options:
            return Verdict("pure", holds=False, seen=f"round {after.round} changed the rule: {options} to {rule!r}")
        current = after
    return Verdict("pure", holds=True, seen=f"states and options are unchanged after {len(COHORTS)} rounds")


@named_check("fixed keys")
def keys_are_fixed(rule: Rule) -> Verdict:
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
    >>> keys_are_fixed(MIFA()).holds
    True
    """
    states = list(play(rule, Problem(), COHORTS))
    first = _list_state_dtypes(states[0])
    for simulated in states:
        if _list_state_dtypes(simulated) != first:
            other = sorted(set(_list_state_dtypes(simulated).items()) ^ set(first.items()))
            return Verdict(
                "fixed keys", holds=False, seen=f"after round {simulated.round}, these arrays changed: {other}"
            )
    return Verdict("fixed keys", holds=True, seen=f"{len(first)} arrays")


@named_check("resumes")
def goes_on_from_its_state(rule: Rule) -> Verdict:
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
    >>> goes_on_from_its_state(MIFA()).holds
    True
    """
    uninterrupted = list(play(rule, Problem(), COHORTS))
    halfway, first = uninterrupted[4], uninterrupted[0]
    try:
        saved = {name: array.copy() for name, array in pack_state((halfway.rule, halfway.correction)).items()}
    except UnsavableError as error:
        return Verdict("resumes", holds=False, seen=f"the state cannot be saved in a checkpoint: {error}")
    state, correction_state = restore((first.rule, first.correction), saved)
    current = Moment(halfway.round, halfway.params, state, correction_state, halfway.memories, halfway.seen)
    rest = list(play(rule, Problem(), COHORTS[4:], current))
    same = _convert_state_to_bytes(rest[-1]) == _convert_state_to_bytes(uninterrupted[-1])
    return Verdict(
        "resumes", same, f"resumed: {rest[-1].params.tolist()}, uninterrupted: {uninterrupted[-1].params.tolist()}"
    )


@named_check("empty rounds")
def survives_empty_rounds(rule: Rule) -> Verdict:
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
    >>> survives_empty_rounds(FedAvg()).holds
    True
    """
    with np.errstate(invalid="ignore", over="ignore"):
        *_, last = play(rule, Problem(), [[0], [1], *[[]] * 20, *draw_bernoulli_cohorts(20, 2, 0.5, 5)])
    finite = bool(np.isfinite(last.params).all())
    return Verdict("empty rounds", finite, f"the model ended at {last.params.tolist()}")


def _convert_state_to_bytes(simulated: Moment) -> dict[str, bytes]:
    parts = (simulated.params, simulated.rule, simulated.correction, dict(simulated.memories))
    return {name: array.tobytes() for name, array in flatten(parts).items()}


def _list_state_dtypes(simulated: Moment) -> dict[str, str]:
    return {name: str(array.dtype) for name, array in flatten((simulated.rule, simulated.correction)).items()}
