"""Checks that a participation process depends only on (seed, round) and has the probabilities that it reports."""

from __future__ import annotations

import random
from collections.abc import Callable

import numpy as np

from fedsim.conformance.play import Verdict, not_applicable
from fedsim.core import Process, World

Builds = Callable[[World], Process]
"""A function that builds a participation process."""
CLIENTS, ROUNDS, SEEDS = 24, 40, 400
FAR, SHARE = 5.0, 0.02
"""The allowed error of a frequency: in standard errors, and as an absolute value for a deterministic process."""


def _build_test_world(seed: int = 3, clients: int = CLIENTS) -> World:
    """Return a test environment whose clients hold three classes in different proportions."""
    counts = np.arange(clients * 3).reshape(clients, 3) % 7 + 1
    return World(seed, clients, lambda: counts)


def _draw_cohorts(process: Process, rounds: range = range(1, ROUNDS + 1)) -> list[list[int]]:
    return [process.cohort(round).tolist() for round in rounds]


def check_repeatable(build: Builds) -> Verdict:
    """*repeatable*: two processes with the same seed give the same cohorts, whatever the global random state."""
    state, numpy_state = random.getstate(), np.random.get_state()  # noqa: NPY002
    try:
        found = []
        for number in (0, 1):
            random.seed(number)
            np.random.seed(number)  # noqa: NPY002
            found.append(_draw_cohorts(build(_build_test_world())))
    finally:
        random.setstate(state)
        np.random.set_state(numpy_state)  # noqa: NPY002
    differ = [round for round, (one, other) in enumerate(zip(*found, strict=True), 1) if one != other]
    seen = f"{len(differ)} of {ROUNDS} rounds differ" + (f", first round {differ[0]}" if differ else "")
    return Verdict("repeatable", not differ, seen)


def order_does_not_matter(build: Builds) -> Verdict:
    """*order*: a round's cohort does not depend on which rounds were requested before it."""
    whole, backwards = _draw_cohorts(build(_build_test_world())), build(_build_test_world())
    differ = {r for r in range(ROUNDS, 0, -1) if backwards.cohort(r).tolist() != whole[r - 1]}
    differ |= {r for r in range(ROUNDS, 0, -1) if backwards.cohort(r).tolist() != whole[r - 1]}
    differ |= {r for r in (1, 7, ROUNDS) if build(_build_test_world()).cohort(r).tolist() != whole[r - 1]}
    seen = f"{len(differ)} of {ROUNDS} rounds differ when requested in reverse order, twice or alone"
    return Verdict("order", not differ, seen)


def check_client_ids(build: Builds) -> Verdict:
    """*ids*: a cohort is an ascending int64 array of valid client ids, without duplicates."""
    for round in range(1, ROUNDS + 1):
        cohort = build(_build_test_world()).cohort(round)
        good = cohort.dtype == np.int64 and (np.diff(cohort) > 0).all()
        if not good or (cohort.size and not 0 <= cohort[0] <= cohort[-1] < CLIENTS):
            return Verdict("ids", holds=False, seen=f"round {round}: {cohort.dtype} {cohort.tolist()}")
    return Verdict("ids", holds=True, seen=f"{ROUNDS} rounds of {CLIENTS} clients")


def check_global_generators_unused(build: Builds) -> Verdict:
    """*generators*: the process does not draw from the global random generators."""
    before = random.getstate(), np.random.get_state()[1].tolist()  # type: ignore[index]  # noqa: NPY002
    _draw_cohorts(build(_build_test_world()))
    after = random.getstate(), np.random.get_state()[1].tolist()  # type: ignore[index]  # noqa: NPY002
    moved = [name for name, one, other in zip(("random", "numpy"), before, after, strict=True) if one != other]
    return Verdict("generators", not moved, f"drawn from: {' and '.join(moved) or 'none'}")


def check_cohorts_are_copies(build: Builds) -> Verdict:
    """*schedule*: modifying a returned cohort changes no later result, so all strategies see the same clients."""
    process = build(_build_test_world())
    whole = _draw_cohorts(process)
    differ = 0
    for round in range(1, ROUNDS + 1):
        cohort = process.cohort(round)
        if cohort.flags.writeable:
            cohort[:] = 0
        differ += process.cohort(round).tolist() != whole[round - 1]
    return Verdict("schedule", not differ, f"{differ} of {ROUNDS} rounds differ after the returned array was modified")


def check_frequencies(build: Builds) -> Verdict:
    """*probabilities*: observed frequencies match the reported probabilities, by a z-test over fixed seeds."""
    first = build(_build_test_world(1))
    if first.probabilities is None:
        return not_applicable("probabilities", "the process reports no probabilities")
    if _draw_cohorts(first) == _draw_cohorts(build(_build_test_world(2))) == _draw_cohorts(build(_build_test_world(3))):
        came = np.zeros(CLIENTS)
        for round in range(1, 2001):
            came[first.cohort(round)] += 1 / 2000
        off = float(np.abs(came - first.probabilities).max())
        return Verdict(
            "probabilities", off < SHARE, f"deterministic; frequencies over 2000 rounds are off by at most {off:.2g}"
        )
    rounds = (1, 2, 9, 60)
    excess, variance = np.zeros((2, len(rounds), CLIENTS))
    for seed in range(SEEDS):
        process = build(_build_test_world(seed))
        p = process.probabilities
        assert p is not None
        for place, round in enumerate(rounds):
            came = np.zeros(CLIENTS)
            came[process.cohort(round)] = 1.0
            excess[place] += came - p
            variance[place] += p * (1.0 - p)
    z = np.abs(excess) / np.sqrt(np.maximum(variance, 1e-12))
    place, client = (int(one) for one in np.unravel_index(int(z.argmax()), z.shape))
    seen = (
        f"largest |z| {z.max():.3g} of {z.size} (at most {FAR:g}): client {client}, round {rounds[place]}, "
        f"{excess[place, client] / SEEDS:+.3g} off over {SEEDS} seeds"
    )
    return Verdict("probabilities", bool(z.max() <= FAR), seen)
