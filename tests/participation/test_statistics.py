"""The statistics of a participation process match hand calculations and the full participation matrix."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fedsim.core import EnvironmentInfo
from fedsim.participation.processes.bernoulli import Bernoulli
from fedsim.participation.processes.cyclic import Cyclic
from fedsim.participation.processes.full import Full
from fedsim.participation.processes.markov import Markov
from fedsim.participation.processes.schedule import Schedule
from fedsim.participation.processes.uniform import Uniform
from fedsim.participation.schedules.report import (
    bin_by_doubling,
    build_schedule_statistics_table,
    schedule_statistics_to_dict,
)
from fedsim.participation.schedules.statistics import (
    ScheduleSummary,
    correlate_labels_with_participation,
    summarize_participation_process,
)

#         round 1  2      3   4     5
COHORTS = ((0,), (0, 1), (), (0, 2), (2,))


@pytest.fixture
def summary() -> ScheduleSummary:
    return summarize_participation_process(Schedule(cohorts=COHORTS).process(EnvironmentInfo(1, 4)), 5)


def test_sizes_and_participations_are_counted(summary: ScheduleSummary) -> None:
    assert summary.cohort_sizes.tolist() == [1, 2, 0, 2, 1]
    assert summary.participation_counts.tolist() == [3, 1, 2, 0]
    assert summary.participation_rates.tolist() == [0.6, 0.2, 0.4, 0.0]


def test_gaps_are_the_rounds_from_one_participation_to_the_next(summary: ScheduleSummary) -> None:
    assert summary.gap_histogram.tolist() == [0, 2, 1, 0, 0, 0]  # client 0: 1, 2; client 2: 1


def test_ages_are_the_rounds_since_the_last_participation(summary: ScheduleSummary) -> None:
    ages = [[0, 1, 1, 1], [0, 0, 2, 2], [1, 1, 3, 3], [0, 2, 0, 4], [1, 3, 0, 5]]
    assert summary.mean_age.tolist() == [sum(age) / 4 for age in ages]
    assert summary.max_age.tolist() == [max(age) for age in ages]


def test_streak_lengths_are_computed_from_transitions(summary: ScheduleSummary) -> None:
    assert (summary.num_stays, summary.num_departures, summary.num_returns) == (2, 3, 3)
    assert summary.mean_participation_streak_rounds == 6 / 4
    assert summary.mean_absence_streak_rounds == 14 / 6


def test_small_heat_map_equals_participation_matrix(summary: ScheduleSummary) -> None:
    assert summary.heat_map.tolist() == [[1, 1, 0, 1, 0], [0, 1, 0, 0, 0], [0, 0, 0, 1, 1], [0, 0, 0, 0, 0]]


@pytest.mark.slow
@given(st.lists(st.sets(st.integers(0, 6)), min_size=1, max_size=25))
@settings(max_examples=40, deadline=None)
def test_single_pass_statistics_match_full_matrix(cohorts: list[set[int]]) -> None:
    rounds = len(cohorts)
    result = summarize_participation_process(
        Schedule(cohorts=tuple(map(tuple, cohorts))).process(EnvironmentInfo(1, 7)), rounds
    )
    present = np.array([[client in cohort for client in range(7)] for cohort in cohorts])
    last = np.maximum.accumulate(np.where(present, np.arange(1, rounds + 1)[:, None], 0), axis=0)
    age = np.arange(1, rounds + 1)[:, None] - last
    np.testing.assert_allclose(result.mean_age, age.mean(axis=1))
    assert result.max_age.tolist() == age.max(axis=1).tolist()
    assert result.num_stays == (present[1:] & present[:-1]).sum()
    assert result.num_departures == (~present[1:] & present[:-1]).sum()
    assert result.num_returns == (present[1:] & ~present[:-1]).sum()
    gaps = [int(g) for client in present.T for g in np.diff(np.flatnonzero(client))]
    assert result.gap_histogram.tolist() == np.bincount(gaps, minlength=rounds + 1).tolist()


def test_large_heat_map_averages_each_cell() -> None:
    process = Bernoulli(probabilities=0.3).process(EnvironmentInfo(1, 997))
    result = summarize_participation_process(process, 1003)
    assert result.heat_map.shape == (240, 480)
    whole = np.zeros((997, 1003))
    for round in range(1, 1004):
        whole[process.cohort(round), round - 1] = 1
    rows_of, columns_of = np.arange(997) * 240 // 997, np.arange(1003) * 480 // 1003
    for band, column in ((0, 0), (17, 400), (239, 479)):
        cell = whole[np.ix_(rows_of == band, columns_of == column)]
        assert result.heat_map[band, column] == pytest.approx(cell.mean())


def test_the_probability_of_an_empty_round_is_known_for_independent_clients() -> None:
    world = EnvironmentInfo(1, 10)
    assert summarize_participation_process(
        Bernoulli(probabilities=0.1).process(world), 3
    ).empty_round_probability == pytest.approx(0.9**10)
    assert summarize_participation_process(
        Markov(probabilities=0.1).process(world), 3
    ).empty_round_probability == pytest.approx(0.9**10)
    assert summarize_participation_process(Uniform(size=1).process(world), 3).empty_round_probability == 0
    assert summarize_participation_process(Full().process(world), 3).empty_round_probability == 0
    assert summarize_participation_process(Bernoulli(probabilities=1.0).process(world), 3).empty_round_probability == 0
    assert summarize_participation_process(Cyclic(probabilities=0.1).process(world), 3).empty_round_probability is None


def test_streak_lengths_match_markov_chain() -> None:
    result = summarize_participation_process(
        Markov(probabilities=0.4, activation=0.2).process(EnvironmentInfo(1, 3000)), 300
    )
    # A streak ends by a transition, or with the last of the 300 rounds.
    assert result.mean_participation_streak_rounds == pytest.approx(300 / (1 + 299 * 0.3), rel=0.01)
    assert result.mean_absence_streak_rounds == pytest.approx(300 / (1 + 299 * 0.2), rel=0.01)


def test_label_correlations_match_hand_calculation() -> None:
    counts = np.array([[1, 0], [1, 0], [0, 1], [0, 0]])
    rates = np.array([0.5, 0.5, 0.1, 0.9])
    np.testing.assert_allclose(correlate_labels_with_participation(rates, counts), [1.0, -1.0])
    assert np.isnan(correlate_labels_with_participation(np.full(4, 0.3), counts)).all()


def test_report_contains_counted_statistics(summary: ScheduleSummary) -> None:
    known = schedule_statistics_to_dict(
        summary, np.array([[2, 0], [2, 0], [0, 2], [0, 2]]), summary.participation_rates
    )
    assert (known["cohort_mean"], known["empty_rounds"], known["clients_never_seen"]) == (1.2, 1, 1)
    assert (known["gap_mean"], known["gap_median"], known["gap_max"]) == (pytest.approx(4 / 3), 1, 2)
    assert known["cohort_expected"] is None
    text = {name: (expected, observed) for name, expected, observed in build_schedule_statistics_table(known)}
    assert text["cohort size"] == ("-", "1.2 (0 to 2)")
    assert text["empty rounds"] == ("-", "1 of 5")
    assert text["age, worst"] == ("", "5")
    assert "p_i and label, strongest" in text


def test_report_has_none_for_undefined_statistics() -> None:
    known = schedule_statistics_to_dict(summarize_participation_process(Full().process(EnvironmentInfo(1, 2)), 1))
    assert known["gap_mean"] is None
    assert known["run_present_mean"] is None
    assert build_schedule_statistics_table(known)


def test_gap_bin_widths_double() -> None:
    result = summarize_participation_process(
        Schedule(cohorts=((0,), (0,), (), (0,), (), (), (), (0,))).process(EnvironmentInfo(1, 1)), 8
    )
    assert bin_by_doubling(result.gap_histogram, 1) == [("1", 1 / 3), ("2", 1 / 3), ("3-4", 1 / 3)]
