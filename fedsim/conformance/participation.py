"""Checks that a participation process depends only on (seed, round) and has the probabilities that it reports."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from fedsim.conformance.simulator import Verdict, build_not_applicable_verdict, get_global_rng_states, set_check_name
from fedsim.core import EnvironmentInfo, ParticipationProcess
from fedsim.plugins.randomness import restoring_global_generators, seed_global_random_generators

ProcessFactory = Callable[[EnvironmentInfo], ParticipationProcess]
"""A function that builds a participation process."""
CLIENTS = 24
ROUNDS = 40
SEEDS = 400

# The allowed error of a frequency: in standard errors, and as an absolute value for a deterministic process.
MAX_Z_SCORE = 5.0
MAX_FREQUENCY_ERROR = 0.02


def _build_test_environment_info(seed: int = 3, clients: int = CLIENTS) -> EnvironmentInfo:
    """Return the seed, number of clients and label counts with which the checks build a participation process.

    The clients have different mixes of three classes.
    """
    counts = np.arange(clients * 3).reshape(clients, 3) % 7 + 1
    return EnvironmentInfo(seed, clients, lambda: counts)


def _draw_cohorts(process: ParticipationProcess, rounds: range = range(1, ROUNDS + 1)) -> list[list[int]]:
    return [process.cohort(round).tolist() for round in rounds]


@set_check_name("repeatable")
def check_repeatable(build: ProcessFactory) -> Verdict:
    """Check that a participation process selects the same clients for the same seed, whatever the global seeds."""
    schedules = []
    with restoring_global_generators():
        for seed in (0, 1):
            seed_global_random_generators(seed)
            schedules.append(_draw_cohorts(build(_build_test_environment_info())))
    differ = [round for round, (one, other) in enumerate(zip(*schedules, strict=True), 1) if one != other]
    observed = f"{len(differ)} of {ROUNDS} rounds differ" + (f", first round {differ[0]}" if differ else "")
    return Verdict("repeatable", not differ, observed)


@set_check_name("order")
def check_round_order_invariance(build: ProcessFactory) -> Verdict:
    """Check that the participants of a round do not depend on which rounds were requested before it."""
    expected = _draw_cohorts(build(_build_test_environment_info()))
    backwards = build(_build_test_environment_info())
    differ = {r for r in range(ROUNDS, 0, -1) if backwards.cohort(r).tolist() != expected[r - 1]}
    differ |= {r for r in range(ROUNDS, 0, -1) if backwards.cohort(r).tolist() != expected[r - 1]}
    differ |= {r for r in (1, 7, ROUNDS) if build(_build_test_environment_info()).cohort(r).tolist() != expected[r - 1]}
    observed = f"{len(differ)} of {ROUNDS} rounds differ when requested in reverse order, twice or alone"
    return Verdict("order", not differ, observed)


@set_check_name("ids")
def check_participant_ids_are_valid(build: ProcessFactory) -> Verdict:
    """Check that a participation process returns an ascending int64 array of valid, distinct client ids."""
    for round in range(1, ROUNDS + 1):
        cohort = build(_build_test_environment_info()).cohort(round)
        good = cohort.dtype == np.int64 and (np.diff(cohort) > 0).all()
        if not good or (cohort.size and not 0 <= cohort[0] <= cohort[-1] < CLIENTS):
            return Verdict("ids", holds=False, observed=f"round {round} returned {cohort.dtype} {cohort.tolist()}")
    return Verdict("ids", holds=True, observed=f"{ROUNDS} rounds of {CLIENTS} clients")


@set_check_name("generators")
def check_global_generators_unused(build: ProcessFactory) -> Verdict:
    """Check that a participation process does not draw from Python's or NumPy's global random generator."""
    before = get_global_rng_states()
    _draw_cohorts(build(_build_test_environment_info()))
    used = [name for name, state in get_global_rng_states().items() if state != before[name]]
    return Verdict("generators", not used, f"global generators drawn from: {' and '.join(used) or 'none'}")


@set_check_name("schedule")
def check_cohorts_are_copies(build: ProcessFactory) -> Verdict:
    """Check that modifying a returned array of participants does not change the process's later results."""
    process = build(_build_test_environment_info())
    expected = _draw_cohorts(process)
    differ = 0
    for round in range(1, ROUNDS + 1):
        cohort = process.cohort(round)
        if cohort.flags.writeable:
            cohort[:] = 0
        differ += process.cohort(round).tolist() != expected[round - 1]
    return Verdict("schedule", not differ, f"{differ} of {ROUNDS} rounds differ after the returned array was modified")


@set_check_name("probabilities")
def check_participation_frequencies(build: ProcessFactory) -> Verdict:
    """Check that clients take part as often as the process's reported probabilities say, by a z-test."""
    first = build(_build_test_environment_info(1))
    if first.probabilities is None:
        return build_not_applicable_verdict("probabilities", "the process reports no probabilities")
    if (
        _draw_cohorts(first)
        == _draw_cohorts(build(_build_test_environment_info(2)))
        == _draw_cohorts(build(_build_test_environment_info(3)))
    ):
        participated = np.zeros(CLIENTS)
        for round in range(1, 2001):
            participated[first.cohort(round)] += 1 / 2000
        error = float(np.abs(participated - first.probabilities).max())
        return Verdict(
            "probabilities",
            error < MAX_FREQUENCY_ERROR,
            f"deterministic; frequencies over 2000 rounds are off by at most {error:.2g}",
        )
    rounds = (1, 2, 9, 60)
    excess, variance = np.zeros((2, len(rounds), CLIENTS))
    for seed in range(SEEDS):
        process = build(_build_test_environment_info(seed))
        p = process.probabilities
        assert p is not None
        for index, round in enumerate(rounds):
            participated = np.zeros(CLIENTS)
            participated[process.cohort(round)] = 1.0
            excess[index] += participated - p
            variance[index] += p * (1.0 - p)
    z = np.abs(excess) / np.sqrt(np.maximum(variance, 1e-12))
    index, client = (int(one) for one in np.unravel_index(int(z.argmax()), z.shape))
    observed = (
        f"largest |z| {z.max():.3g} of {z.size} (at most {MAX_Z_SCORE:g}): client {client}, round {rounds[index]}, "
        f"{excess[index, client] / SEEDS:+.3g} off over {SEEDS} seeds"
    )
    return Verdict("probabilities", bool(z.max() <= MAX_Z_SCORE), observed)
