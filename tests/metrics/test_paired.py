"""Statistics over seeds, against numbers worked out by hand and against the textbook's tables."""

from __future__ import annotations

from itertools import combinations
from math import isnan, nan, sqrt

import numpy as np
import pytest
from scipy.stats import fisher_exact

from fedsim.analysis.results.confidence_bands import compute_confidence_band
from fedsim.analysis.results.paired_statistics import (
    PairedDifference,
    RoundsToTarget,
    adjust_p_values_by_holm,
    compute_extra_rounds_to_target,
    compute_median_rounds_to_target,
    compute_t_confidence_interval,
    compute_t_critical_value,
    log_rank_p_value,
    paired_difference,
    rounds_to_target,
)
from fedsim.analysis.views.cells import format_difference_with_interval, format_interval


@pytest.mark.parametrize(("count", "quantile"), [(2, 12.706), (3, 4.303), (5, 2.776), (10, 2.262), (31, 2.042)])
def test_quantiles_are_those_of_the_printed_table(count: int, quantile: float) -> None:
    assert compute_t_critical_value(count) == pytest.approx(quantile, abs=5e-4)


def test_the_interval_is_the_mean_plus_and_minus_t_standard_errors() -> None:
    found = compute_t_confidence_interval([2.0, 4.0, 4.0, 4.0, 6.0])  # mean 4, squares 4 + 0 + 0 + 0 + 4, s^2 = 8 / 4
    assert found.mean == 4.0
    assert found.half_width == pytest.approx(2.7764451 * sqrt(2.0) / sqrt(5.0))
    assert (found.low + found.high) / 2 == pytest.approx(4.0)


def test_one_seed_has_a_mean_and_no_interval() -> None:
    found = compute_t_confidence_interval([3.0])
    assert (found.mean, found.count) == (3.0, 1)
    assert isnan(found.low)
    assert isnan(found.high)


def test_non_finite_values_are_excluded_from_intervals() -> None:
    assert compute_t_confidence_interval([1.0, nan, 3.0, float("inf")]).count == 2
    assert compute_t_confidence_interval([1.0, nan, 3.0]).mean == 2.0
    assert isnan(compute_t_confidence_interval([nan]).mean)


def test_pairing_removes_variation_shared_by_seeds() -> None:
    seeds, extra = np.array([10.0, 50.0, 90.0, 130.0]), np.array([1.0, 2.0, 1.0, 2.0])
    found = paired_difference(seeds + extra, seeds)  # mean 1.5, s^2 = 1/3, s / sqrt(4) = 0.2887
    assert found.mean == 1.5
    assert found.half_width == pytest.approx(3.182446 * sqrt(1 / 3) / 2)
    assert found.sign_if_significant == "above"
    apart = compute_t_confidence_interval(seeds + extra)
    assert apart.half_width > 50 * found.half_width


def test_the_p_value_is_that_of_the_paired_t_test() -> None:
    # t = 4.303 on 2 degrees of freedom is the 5 % point of the printed table
    spread = 1.0 / 4.3026527
    found = paired_difference(spread * sqrt(3.0) * np.array([-1.0, 0.0, 1.0]) + 1.0, np.zeros(3))
    assert found.p_value == pytest.approx(0.05, abs=1e-6)
    assert found.low == pytest.approx(0.0, abs=1e-6)


def test_unpaired_seeds_are_excluded() -> None:
    found = paired_difference([1.0, 2.0, nan, 4.0], [0.0, nan, 0.0, 3.0])
    assert (found.mean, found.count) == (1.0, 2)


def test_equal_runs_have_zero_difference() -> None:
    found = paired_difference([1.0, 2.0, 3.0], [1.0, 2.0, 3.0])
    assert (found.mean, found.low, found.high, found.p_value, found.sign_if_significant) == (0.0, 0.0, 0.0, 1.0, "")


def test_constant_difference_has_no_p_value() -> None:
    found = paired_difference([2.0, 3.0], [1.0, 2.0])
    assert (found.mean, found.has_no_spread, found.sign_if_significant) == (1.0, True, "")


def test_a_difference_of_one_seed_has_no_verdict() -> None:
    found = paired_difference([2.0], [1.0])
    assert isinstance(found, PairedDifference)
    assert found.sign_if_significant == ""
    assert isnan(found.p_value)


def test_holm_adjustment_is_scaled_and_monotonic() -> None:
    assert adjust_p_values_by_holm([0.02, 0.01, 0.9, 0.03]) == pytest.approx([0.06, 0.04, 0.9, 0.06])
    assert adjust_p_values_by_holm([0.6, 0.7]) == [1.0, 1.0]
    found = adjust_p_values_by_holm([nan, 0.01])
    assert isnan(found[0])
    assert found[1] == 0.01


def test_first_round_that_reaches_the_target_counts() -> None:
    assert rounds_to_target([0, 5, 10], [0.1, 0.8, 0.7], 0.8, higher_is_better=True) == RoundsToTarget(
        5, evaluation_interval=5
    )
    assert rounds_to_target([0, 5, 10], [9.0, 2.0, 3.0], 2.5, higher_is_better=False) == RoundsToTarget(
        5, evaluation_interval=5
    )


def test_a_target_that_is_never_reached_is_censored_at_the_last_round() -> None:
    found = rounds_to_target([0, 5, 10], [0.1, 0.2, nan], 0.8, higher_is_better=True)
    assert (found, str(found)) == (RoundsToTarget(10, censored=True), ">10")
    assert rounds_to_target([], [], 0.8, higher_is_better=True).censored


@pytest.mark.parametrize(
    ("ours", "theirs", "times", "expected"),  # mean, low, high, p
    [
        ([10, 10], [10, 10], 1, (0, -9, 9, 1)),
        ([10, 10], [20, 20], 1, (-10, -19, -1, nan)),
        ([20, 20], [10, 10], 3, (-10, -19, 17, 1)),  # 11 to 20 less 30, to 20 less 3
        ([10], [20], 1, (-10, nan, nan, nan)),
    ],
)
def test_rounds_to_target_interval_covers_the_evaluation_gap(
    ours: list[int], theirs: list[int], times: float, expected: tuple[float, ...]
) -> None:
    found = compute_extra_rounds_to_target(
        *([RoundsToTarget(n, evaluation_interval=10) for n in those] for those in (ours, theirs)), times
    )
    assert (found.mean, found.low, found.high, found.p_value) == pytest.approx(expected, nan_ok=True)


def test_log_rank_test_matches_a_worked_example() -> None:
    # The scores are 3/4, -1/12 against 5/12, -13/12; four of the six pairs sum to at least 2/3 in magnitude.
    assert log_rank_p_value(
        [RoundsToTarget(10), RoundsToTarget(30)], [RoundsToTarget(20), RoundsToTarget(40)]
    ) == pytest.approx(4 / 6)


@pytest.mark.parametrize(("ours", "theirs"), [(3, 3), (5, 5), (4, 7)])
def test_the_log_rank_p_value_counts_all_permutations(ours: int, theirs: int) -> None:
    rounds = np.random.default_rng(theirs).integers(1, 7, ours + theirs)
    runs = [RoundsToTarget(min(int(one), 4), censored=bool(one > 4)) for one in rounds]

    def excess(group: tuple[int, ...]) -> float:
        """Return the group's observed minus expected events."""
        total = 0.0
        for round in range(1, 5):
            at_risk = {k for k, run in enumerate(runs) if run.round >= round}
            events = {k for k in at_risk if runs[k] == RoundsToTarget(round)}
            total += len(events & {*group}) - len(events) * len(at_risk & {*group}) / max(len(at_risk), 1)
        return abs(total)

    every = [excess(group) for group in combinations(range(len(runs)), ours)]
    assert log_rank_p_value(runs[:ours], runs[ours:]) == pytest.approx(np.mean(np.array(every) >= every[0] - 1e-9))


@pytest.mark.parametrize(("seeds", "tolerance"), [(20, 1e-12), (25, 0.005)])
def test_the_log_rank_p_value_with_one_event_time_is_fishers_exact_test(seeds: int, tolerance: float) -> None:
    ours, theirs = ([RoundsToTarget(10, censored=seed >= count) for seed in range(seeds)] for count in (14, 8))
    expected = fisher_exact([[14, seeds - 14], [8, seeds - 8]]).pvalue
    assert log_rank_p_value(ours, theirs) == pytest.approx(expected, abs=tolerance)


def test_identical_rounds_to_target_have_p_value_one() -> None:
    assert log_rank_p_value([RoundsToTarget(5), RoundsToTarget(5)], [RoundsToTarget(5), RoundsToTarget(5)]) == 1.0


def test_log_rank_needs_two_seeds_and_overlapping_rounds() -> None:
    assert isnan(log_rank_p_value([RoundsToTarget(5)], [RoundsToTarget(6)]))
    assert isnan(log_rank_p_value([RoundsToTarget(8, censored=True)] * 5, [RoundsToTarget(20)] * 5))


def test_median_is_the_round_by_which_half_reach_the_target() -> None:
    late = RoundsToTarget(50, censored=True)
    assert compute_median_rounds_to_target(
        [RoundsToTarget(30), RoundsToTarget(10), RoundsToTarget(20)]
    ) == RoundsToTarget(20)
    assert compute_median_rounds_to_target([RoundsToTarget(10), RoundsToTarget(20), late, late]) == RoundsToTarget(20)
    assert compute_median_rounds_to_target([RoundsToTarget(10), late, late]) == late


def test_a_band_is_the_interval_of_every_round() -> None:
    rounds = np.array([0, 10])
    values = [np.array([1.0, 5.0]), np.array([2.0, 5.0]), np.array([3.0, 5.0])]
    found = compute_confidence_band([(rounds, one) for one in values])
    assert found.mean.tolist() == [2.0, 5.0]
    expected = compute_t_confidence_interval([1.0, 2.0, 3.0])
    assert found.low[0] == pytest.approx(expected.low)
    assert found.high.tolist() == pytest.approx([expected.high, 5.0])


def test_finished_seed_stays_in_the_mean_unless_non_finite() -> None:
    long, short = (np.array([0, 1, 2]), np.array([1.0, 1.0, 4.0])), (np.array([0, 1]), np.array([3.0, 2.0]))
    found = compute_confidence_band([long, short, (np.array([0, 1]), np.array([5.0, nan]))])
    assert found.count.tolist() == [3, 2, 2]
    assert found.mean.tolist() == [3.0, 1.5, 3.0]
    assert compute_confidence_band([long, short], is_finished=False).count.tolist() == [
        2,
        2,
        1,
    ]  # one that goes on is not there yet


def test_long_curve_is_downsampled_to_bin_means() -> None:
    rounds = np.arange(1, 1001)
    found = compute_confidence_band([(rounds, rounds.astype(float)), (rounds, rounds + 2.0)], max_points=10)
    assert len(found.rounds) == 10
    assert found.rounds[0] == pytest.approx(50.5)
    assert found.mean == pytest.approx(found.rounds + 1.0)


def test_band_without_seeds_is_empty() -> None:
    assert len(compute_confidence_band([]).rounds) == 0


@pytest.mark.parametrize(
    ("numbers", "fraction", "percent"),
    [
        ((0.057, -1e-5, 0.114), "+0.057 [-0.000, +0.114]", "5.7 [-0.0, 11.4]"),
        ((0.057, 1e-5, 0.114), "+0.057 [+0.000, +0.114]", "5.7 [0.0, 11.4]"),
        ((-0.057, -0.114, -1e-5), "-0.057 [-0.114, -0.000]", "-5.7 [-11.4, -0.0]"),
        ((-0.0, -0.0, 0.0), "+0.000 [+0.000, +0.000]", "0.0 [0.0, 0.0]"),
    ],
)
def test_rounding_keeps_an_end_on_its_side_of_zero(numbers, fraction, percent):
    difference = PairedDifference(*numbers, 10, 0.05)
    assert format_difference_with_interval(difference, "test_accuracy") == fraction
    assert format_interval(difference, "test_accuracy", percent=True) == percent
