"""Observed participation rates, streaks, gaps and autocorrelations match their closed forms, with fixed seeds."""

import numpy as np
import numpy.typing as npt
import pytest

from fedsim.core import EnvironmentInfo, ParticipationProcess
from fedsim.participation.config import Participation
from fedsim.participation.processes.all_of import AllOf
from fedsim.participation.processes.bernoulli import Bernoulli
from fedsim.participation.processes.cyclic import Cyclic
from fedsim.participation.processes.full import Full
from fedsim.participation.processes.groups import ClientGroup, Groups
from fedsim.participation.processes.markov import Markov
from fedsim.participation.processes.outage import Outage
from fedsim.participation.processes.uniform import Uniform

Matrix = npt.NDArray[np.bool_]
N, R = 2000, 300


def matrix(process: ParticipationProcess, rounds: int) -> Matrix:
    """Return a boolean matrix (rounds, clients) of the participants."""
    present = np.zeros((rounds, process.num_clients), bool)
    for round in range(1, rounds + 1):
        present[round - 1, process.cohort(round)] = True
    return present


def assert_binomial(hits: int, trials: int, probability: float) -> None:
    """Assert that a count is within five standard deviations of its mean. A correct sampler fails once in 2 million."""
    bound = 5 * np.sqrt(trials * probability * (1 - probability)) + 1e-9
    assert abs(hits - trials * probability) <= bound, (
        f"{hits} of {trials}, expected {trials * probability:.1f} +- {bound:.1f}"
    )


def assert_gaps(present: Matrix, gap_probabilities: list[float]) -> None:
    """Compare the observed gaps between participations with the probabilities of gaps of 1, 2, ... rounds."""
    longest = len(gap_probabilities)
    seen = np.zeros(longest + 1, int)
    start = int(present[: R - longest].sum())
    for gap in range(1, longest + 1):
        between = np.zeros_like(present[: R - longest])
        for step in range(1, gap):
            between |= present[step : R - longest + step]
        seen[gap] = int((present[: R - longest] & present[gap : R - longest + gap] & ~between).sum())
    for gap, probability in enumerate(gap_probabilities, 1):
        assert_binomial(int(seen[gap]), start, probability)


def test_bernoulli_rates_match_probabilities() -> None:
    p = np.linspace(0.01, 0.9, N)
    present = matrix(Bernoulli(probabilities=tuple(p)).process(EnvironmentInfo(1, N)), R)
    for client in range(N):
        assert_binomial(int(present[:, client].sum()), R, p[client])
    for round in range(R):
        assert abs(present[round].sum() - p.sum()) <= 5 * np.sqrt((p * (1 - p)).sum())


def test_bernoulli_gaps_are_geometric() -> None:
    present = matrix(Bernoulli(probabilities=0.2).process(EnvironmentInfo(2, N)), R)
    assert_gaps(present, [0.2 * 0.8 ** (g - 1) for g in range(1, 21)])


def test_bernoulli_rounds_are_uncorrelated() -> None:
    present = matrix(Bernoulli(probabilities=0.3).process(EnvironmentInfo(3, N)), R)
    for lag in (1, 2, 10):
        assert_binomial(int((present[lag:] & present[:-lag]).sum()), (R - lag) * N, 0.09)


def test_bernoulli_is_exact_for_tiny_probabilities() -> None:
    present = matrix(Bernoulli(probabilities=2e-6).process(EnvironmentInfo(4, 500_000)), 100)
    assert_binomial(int(present.sum()), 50_000_000, 2e-6)


def test_uniform_rates_and_gaps_match_closed_form() -> None:
    present = matrix(Uniform(size=500).process(EnvironmentInfo(5, N)), R)
    assert (present.sum(axis=1) == 500).all()
    for client in range(N):
        assert_binomial(int(present[:, client].sum()), R, 0.25)
    assert_gaps(present, [0.25 * 0.75 ** (g - 1) for g in range(1, 16)])


@pytest.mark.parametrize(("p", "activation"), [(0.1, 0.05), (0.5, 0.05), (0.02, 0.05), (0.3, 0.9), (1.0, 0.2)])
def test_markov_is_stationary_in_every_round(p: float, activation: float) -> None:
    present = matrix(Markov(probabilities=p, activation=activation).process(EnvironmentInfo(6, 20_000)), 60)
    for round in (0, 1, 2, 20, 59):
        assert_binomial(int(present[round].sum()), 20_000, p)


def test_rare_markov_client_never_stays_two_rounds() -> None:
    assert 0.02 < 0.05 / 1.05
    present = matrix(Markov(probabilities=0.02, activation=0.05).process(EnvironmentInfo(7, N)), R)
    assert not (present[1:] & present[:-1]).any()
    away = int((~present[:-1]).sum())
    assert_binomial(int((~present[:-1] & present[1:]).sum()), away, 0.02 / 0.98)


def test_markov_transition_rates_match_closed_form() -> None:
    present = matrix(Markov(probabilities=0.25, activation=0.1).process(EnvironmentInfo(8, N)), R)
    rise, fall = 0.1, 0.1 * 3
    assert_binomial(int((present[:-1] & ~present[1:]).sum()), int(present[:-1].sum()), fall)
    assert_binomial(int((~present[:-1] & present[1:]).sum()), int((~present[:-1]).sum()), rise)


def test_markov_run_lengths_are_geometric() -> None:
    present = matrix(Markov(probabilities=0.4, activation=0.2).process(EnvironmentInfo(9, N)), R)
    rise, fall, last = 0.2, 0.3, R - 25
    for state, leave in ((present, fall), (~present, rise)):
        begins = ~state[: last - 1] & state[1:last]
        going = begins.copy()
        for length in range(2, 20):  # runs of at least this length
            going &= state[length : last - 1 + length]
            assert_binomial(int(going.sum()), int(begins.sum()), (1 - leave) ** (length - 1))


def test_markov_gaps_follow_their_closed_form() -> None:
    present = matrix(Markov(probabilities=0.4, activation=0.2).process(EnvironmentInfo(10, N)), R)
    assert_gaps(present, [0.7] + [0.3 * 0.8 ** (g - 2) * 0.2 for g in range(2, 20)])


@pytest.mark.parametrize(("p", "activation"), [(0.5, 0.05), (0.3, 0.9)])
def test_markov_autocorrelation_decays_geometrically(p: float, activation: float) -> None:
    clients = 50_000
    process = Markov(probabilities=p, activation=activation)
    rise, fall = (float(rate[0]) for rate in process.compute_transition_probabilities(np.array([p])))
    present = matrix(process.process(EnvironmentInfo(11, clients)), 12)
    for lag in (1, 2, 3, 7):
        together = p * (p + (1 - p) * (1 - rise - fall) ** lag)
        assert_binomial(int((present[4] & present[4 + lag]).sum()), clients, together)


def test_cyclic_has_one_window_of_exact_length_per_period() -> None:
    p = tuple(np.linspace(0.004, 1.0, 500))
    process = Cyclic(probabilities=p, period=20).process(EnvironmentInfo(12, 500))
    present = matrix(process, 60)
    on = np.maximum(1, np.rint(20 * np.array(p))).astype(int)
    assert (present[:20] == present[20:40]).all()
    assert (present[:20].sum(axis=0) == on).all()
    begins = present[20:40] & ~present[19:39]
    assert (begins.sum(axis=0) == (on < 20)).all()
    assert process.probabilities.tolist() == (on / 20).tolist()


def test_cyclic_phases_are_uniform() -> None:
    present = matrix(Cyclic(probabilities=0.2, period=10).process(EnvironmentInfo(13, 20_000)), 11)
    begins = present[1:] & ~present[:-1]
    for round in range(10):
        assert_binomial(int(begins[round].sum()), 20_000, 0.1)


def test_cyclic_inactive_window_starts_are_uniform() -> None:
    present = matrix(Cyclic(probabilities=0.2, period=10, phase="inactive").process(EnvironmentInfo(14, 20_000)), 30)
    begins = np.concatenate([present[:1], present[1:10] & ~present[:9]])
    for round in range(8):
        assert_binomial(int(begins[round].sum()), 20_000, 1 / 8)
    assert present[9::10].sum() == 0


def test_cyclic_inactive_leaves_last_round_of_period_empty() -> None:
    process = Cyclic(probabilities=0.1, period=100, phase="inactive").process(EnvironmentInfo(15, 5000))
    assert [process.cohort(r).size for r in (100, 200, 300)] == [0, 0, 0]
    assert process.cohort(50).size > 0


def test_cyclic_groups_take_turns() -> None:
    begins = set()
    for seed in range(20):
        process = Cyclic(probabilities=0.2, period=20, phase="turns").process(
            EnvironmentInfo(seed=seed, num_clients=11)
        )
        present = np.array([np.isin(np.arange(11), process.cohort(r)) for r in range(1, 41)])
        assert (present[:20] == present[20:]).all()
        assert (present[:20].sum(axis=0) == 4).all()
        order = [tuple(np.flatnonzero(row)) for row in present[:20]]
        first = next(r for r in range(1, 20) if order[r] != order[r - 1])
        begins.add(first)
        rolled = order[first:] + order[:first]
        assert rolled == [group for group in ((3, 4), (5, 6), (7, 8), (9, 10), (0, 1, 2)) for _ in range(4)]
    assert begins == {1, 2, 3, 4}


def test_cyclic_client_with_full_window_is_always_available() -> None:
    for phase in ("uniform", "inactive"):
        process = Cyclic(probabilities=(0.999, 0.5), period=10, phase=phase).process(EnvironmentInfo(16, 2))
        assert all(0 in process.cohort(r) for r in range(1, 25))


@pytest.mark.slow
def test_outage_availability_matches_closed_form() -> None:
    config = Outage(rate=0.1, duration=5, share=0.4)
    available = sum(config.process(EnvironmentInfo(seed, 1)).cohort(3).size for seed in range(3000))
    assert_binomial(available, 3000, 0.96**5)


@pytest.mark.slow
def test_outage_affects_clients_jointly() -> None:
    config = Outage(rate=0.1, duration=5, share=0.4)
    both = sum(config.process(EnvironmentInfo(seed, 2)).cohort(1).size == 2 for seed in range(3000))
    assert_binomial(both, 3000, (1 - 0.1 * (1 - 0.6**2)) ** 5)


def test_outage_absences_last_at_least_the_duration() -> None:
    present = matrix(Outage(rate=0.05, duration=7, share=0.3).process(EnvironmentInfo(17, 200)), R)
    begins = present[:-8] & ~present[1:-7]
    for step in range(1, 8):
        assert not (begins & present[step : R - 8 + step]).any()
    assert begins.any()


def test_all_of_multiplies_the_probabilities_of_its_parts() -> None:
    config = AllOf(processes=(Bernoulli(probabilities=0.5), Bernoulli(probabilities=0.5), Uniform(size=N // 2)))
    process = config.process(EnvironmentInfo(18, N))
    assert process.probabilities is not None
    assert process.probabilities.tolist() == [0.125] * N
    assert_binomial(int(matrix(process, R).sum()), N * R, 0.125)


@pytest.mark.parametrize(
    "config",
    [
        Full(),
        Uniform(size=60),
        Bernoulli(probabilities=0.3),
        Markov(probabilities=0.3, activation=0.5),
        Cyclic(probabilities=0.3, period=10),
        Groups(
            groups=(
                ClientGroup(share=0.5, process=Full()),
                ClientGroup(share=0.5, process=Bernoulli(probabilities=0.1)),
            )
        ),
    ],
    ids=lambda config: config.kind,
)
@pytest.mark.slow
def test_observed_rates_match_reported_probabilities(config: Participation) -> None:
    process = config.process(EnvironmentInfo(19, 200))
    assert process.probabilities is not None
    rates = matrix(process, 3000).mean(axis=0)
    # Markov rounds are correlated: 3,000 of them count as 3,000 (1 - rho) / (1 + rho) with rho = -0.67 here.
    assert np.abs(rates - process.probabilities).max() <= 5 * np.sqrt(0.25 / 3000)


def test_all_of_counts_overlap_of_equal_periods() -> None:
    world = EnvironmentInfo(3, 12)
    cycles = AllOf(processes=(Cyclic(probabilities=0.5, period=4), Cyclic(probabilities=0.5, period=4)))
    process = cycles.process(world)
    seen = sum(np.isin(np.arange(12), process.cohort(round)) for round in range(1, 25)) / 24
    assert process.probabilities is not None
    assert process.probabilities.tolist() == seen.tolist()
    assert len(set(seen.tolist())) > 1  # the product is 0.25 for all


def test_all_of_multiplies_probabilities_of_coprime_periods() -> None:
    cycles = AllOf(processes=(Cyclic(probabilities=0.4, period=25), Cyclic(probabilities=0.25, period=36)))
    known = cycles.process(EnvironmentInfo(3, 12)).probabilities
    assert known is not None
    assert known == pytest.approx(np.full(12, 0.1))
