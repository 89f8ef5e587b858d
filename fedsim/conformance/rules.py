"""Checks that a rule is a pure function of its state and handles rounds without participants."""

from __future__ import annotations

import numpy as np

from fedsim.conformance.play import Moment, Problem, Verdict, draw_bernoulli_cohorts, play
from fedsim.core import Rule
from fedsim.core.state import UnsavableError, flatten, pack_state, restore

COHORTS = [[0], [], [1], [0, 1], [], [1], [0, 1], [0]]


def bits_repeat(rule: Rule) -> Verdict:
    """*repeatable*: the same inputs give bitwise identical results."""
    once, again = (list(play(rule, Problem(), COHORTS)) for _ in range(2))
    for one, other in zip(once, again, strict=True):
        if _convert_state_to_bytes(one) != _convert_state_to_bytes(other):
            ends = f"{one.params.tolist()} and {other.params.tolist()}"
            return Verdict("repeatable", holds=False, seen=f"two runs differ in round {one.round}: {ends}")
    return Verdict("repeatable", holds=True, seen=f"two runs of {len(COHORTS)} rounds are bitwise identical")


def check_no_mutation(rule: Rule) -> Verdict:
    """*pure*: the rule's methods modify neither their arguments nor the rule itself."""
    begun, options = next(play(rule, Problem(), [])), repr(rule)
    for clients in COHORTS:
        before = _convert_state_to_bytes(begun)
        *_, after = play(rule, Problem(), [clients], begun)
        changed = sorted(name for name, bits in _convert_state_to_bytes(begun).items() if before.get(name) != bits)
        if changed or len(before) != len(_convert_state_to_bytes(begun)):
            seen = f"round {after.round} modified its input state ({', '.join(changed) or 'its structure'})"
            return Verdict("pure", holds=False, seen=seen)
        if repr(rule) != options:
            return Verdict("pure", holds=False, seen=f"round {after.round} changed the rule: {options} to {rule!r}")
        begun = after
    return Verdict("pure", holds=True, seen=f"states and options are unchanged after {len(COHORTS)} rounds")


def keys_are_fixed(rule: Rule) -> Verdict:
    """*fixed keys*: in every round, the state has the names and dtypes that `start` gave it. Arrays may grow."""
    moments = list(play(rule, Problem(), COHORTS))
    first = _hash_state_arrays(moments[0])
    for now in moments:
        if _hash_state_arrays(now) != first:
            other = sorted(set(_hash_state_arrays(now).items()) ^ set(first.items()))
            return Verdict("fixed keys", holds=False, seen=f"after round {now.round}, these arrays changed: {other}")
    return Verdict("fixed keys", holds=True, seen=f"{len(first)} arrays")


def goes_on_from_its_state(rule: Rule) -> Verdict:
    """*resumes*: a state that is saved to arrays and restored continues with bitwise identical results."""
    whole = list(play(rule, Problem(), COHORTS))
    half, first = whole[4], whole[0]
    try:
        saved = {name: array.copy() for name, array in pack_state((half.rule, half.correction)).items()}
    except UnsavableError as error:
        return Verdict("resumes", holds=False, seen=f"the state cannot be saved in a checkpoint: {error}")
    state, own = restore((first.rule, first.correction), saved)
    begun = Moment(half.round, half.params, state, own, half.memories, half.seen)
    rest = list(play(rule, Problem(), COHORTS[4:], begun))
    same = _convert_state_to_bytes(rest[-1]) == _convert_state_to_bytes(whole[-1])
    return Verdict("resumes", same, f"resumed: {rest[-1].params.tolist()}, uninterrupted: {whole[-1].params.tolist()}")


def survives_empty_rounds(rule: Rule) -> Verdict:
    """*empty rounds*: the model stays finite through 20 rounds without participants."""
    with np.errstate(invalid="ignore", over="ignore"):
        *_, last = play(rule, Problem(), [[0], [1], *[[]] * 20, *draw_bernoulli_cohorts(20, 2, 0.5, 5)])
    finite = bool(np.isfinite(last.params).all())
    return Verdict("empty rounds", finite, f"the model ended at {last.params.tolist()}")


def _convert_state_to_bytes(now: Moment) -> dict[str, bytes]:
    parts = (now.params, now.rule, now.correction, dict(now.memories))
    return {name: array.tobytes() for name, array in flatten(parts).items()}


def _hash_state_arrays(now: Moment) -> dict[str, str]:
    return {name: str(array.dtype) for name, array in flatten((now.rule, now.correction)).items()}
