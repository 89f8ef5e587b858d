"""Statistics for comparisons: confidence intervals over seeds, paired differences, and rounds to a target.

Runs with the same seed share the data, the initial parameters and the participation schedule (common random numbers).
Two strategies are therefore compared by their differences *within* each seed, which cancels the variation between
seeds. Intervals are Student's t intervals (Gosset 1908). P-values come from the two-sided paired t-test and are
adjusted for multiple comparisons by Holm's method (1979).

A non-finite value marks a run that failed or diverged, and is ignored. `count` is the number of values that remain.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import ceil, comb, isnan, nan, sqrt

import numpy as np
import numpy.typing as npt

Values = Sequence[float] | npt.NDArray[np.float64]
CONFIDENCE_LEVEL = 0.95
ROUNDING = 1e-9
"""Differences whose spread is at most this share of their mean are equal except for rounding."""
ADVICE = "more tuning (`tune.until`, `tune.budget`) may decide it"
"""What to do about a difference that only a tuning margin leaves undecided."""
MAX_RUNS_FOR_EXACT_TEST = 40
"""The log-rank test enumerates all permutations for up to this many runs in both groups together."""


@dataclass(frozen=True)
class ConfidenceInterval:
    """A mean over `count` seeds with its confidence interval. Fields are NaN if there are too few values."""

    mean: float
    low: float
    high: float
    count: int

    @property
    def half_width(self) -> float:
        """Half the width of the confidence interval. It is 0 if the width is only a rounding error."""
        half = (self.high - self.low) / 2
        return 0.0 if half < 1e-12 * abs(self.mean) else half

    def as_columns(self, name: str) -> dict[str, float]:
        """Return the mean and the ends as the columns `NAME`, `NAME_low` and `NAME_high` of a frame."""
        return {name: self.mean, f"{name}_low": self.low, f"{name}_high": self.high}


@dataclass(frozen=True)
class PairedDifference(ConfidenceInterval):
    """The mean per-seed difference between two strategies, with its confidence interval and t-test p-value."""

    p_value: float

    @property
    def has_no_spread(self) -> bool:
        """Whether every seed gave the same difference, other than 0. The t-test then has nothing to go by."""
        return self.count > 1 and isnan(self.p_value)

    @property
    def sign_if_significant(self) -> str:
        """The side of zero on which the whole interval lies: "above", "below" or ""."""
        if self.has_no_spread:
            return ""
        if self.low > 0:
            return "above"
        return "below" if self.high < 0 else ""


@dataclass(frozen=True)
class TunedDifference(PairedDifference):
    """A difference that more tuning could still lower by `down`, or raise by `up`. Its interval ignores that."""

    down: float
    up: float

    @property
    def sign_if_significant(self) -> str:
        """A method counts as beaten only if its loss exceeds its margin at the near end of the interval."""
        extended = PairedDifference(self.mean, self.low - self.down, self.high + self.up, self.count, self.p_value)
        return extended.sign_if_significant


def allow_for_tuning(difference: PairedDifference, own: float, other: float, better: str | None) -> PairedDifference:
    """Add the tuning margins of a method and of the `other` one, which is subtracted, to their difference."""
    if better is None or not (own or other):
        return difference
    down, up = (other, own) if better == "higher" else (own, other)
    return TunedDifference(**vars(difference), down=down, up=up)


def compute_t_critical_value(count: int, level: float = CONFIDENCE_LEVEL) -> float:
    """Return the critical value of Student's t distribution for a two-sided interval from `count` samples.

    >>> round(compute_t_critical_value(5), 3)
    2.776
    """
    from scipy.special import stdtrit

    return float(stdtrit(count - 1, 0.5 + level / 2)) if count > 1 else nan


def compute_t_confidence_interval(values: Values, level: float = CONFIDENCE_LEVEL) -> ConfidenceInterval:
    """Return the mean of independent values with its Student's t confidence interval. Non-finite values are ignored.

    >>> result = compute_t_confidence_interval([1.0, 2.0, 3.0])   # s = 1, t(2) = 4.303, 4.303 / sqrt(3) = 2.484
    >>> result.mean, round(result.half_width, 3), result.count
    (2.0, 2.484, 3)
    """
    finite = np.asarray(values, dtype=np.float64)
    finite = finite[np.isfinite(finite)]
    count = len(finite)
    if count == 0:
        return ConfidenceInterval(nan, nan, nan, 0)
    mean = float(finite.mean())
    if count == 1:
        return ConfidenceInterval(mean, nan, nan, 1)
    half = compute_t_critical_value(count, level) * float(finite.std(ddof=1)) / sqrt(count)
    return ConfidenceInterval(mean, mean - half, mean + half, count)


def paired_difference(values: Values, baseline: Values, level: float = CONFIDENCE_LEVEL) -> PairedDifference:
    """Return the mean of `values - baseline` with its interval and p-value. Both have one entry per seed.

    >>> result = paired_difference([11.0, 22.0, 33.0], [10.0, 20.0, 30.0])   # differences 1, 2, 3
    >>> result.mean, round(result.half_width, 3), round(result.p_value, 4)   # t = 3.464 with 2 degrees of freedom
    (2.0, 2.484, 0.0742)
    """
    first = np.asarray(values, dtype=np.float64)
    second = np.asarray(baseline, dtype=np.float64)
    assert first.shape == second.shape, "both arrays need one value per seed"
    both = np.isfinite(first) & np.isfinite(second)
    differences = first[both] - second[both]
    interval = compute_t_confidence_interval(differences, level)
    p_value = _compute_t_test_p_value(differences)
    return PairedDifference(interval.mean, interval.low, interval.high, interval.count, p_value)


def _compute_t_test_p_value(differences: npt.NDArray[np.float64]) -> float:
    from scipy.stats import ttest_1samp

    if len(differences) < 2:
        return nan
    mean = float(differences.mean())
    if differences.std(ddof=1) <= ROUNDING * abs(mean):
        return 1.0 if mean == 0 else nan
    return float(ttest_1samp(differences, 0).pvalue)


def adjust_p_values_by_holm(p_values: Sequence[float]) -> list[float]:
    """Adjust p-values by Holm's method, which controls the family-wise error rate. NaN is kept and not counted.

    >>> adjust_p_values_by_holm([0.01, 0.04, 0.03])
    [0.03, 0.06, 0.06]
    """
    order = sorted((k for k, p in enumerate(p_values) if not isnan(p)), key=lambda k: p_values[k])
    adjusted = [nan] * len(p_values)
    largest = 0.0
    for rank, k in enumerate(order):
        largest = max(largest, min(1.0, (len(order) - rank) * p_values[k]))  # Keep the values monotonic.
        adjusted[k] = largest
    return adjusted


@dataclass(frozen=True)
class RoundsToTarget:
    """The first evaluated round in which a run reached a target, or its last one if it is `censored`.

    It may have reached the target in any of the `evaluation_interval` rounds since the previous evaluation.
    """

    round: int
    censored: bool = False
    evaluation_interval: int = 1

    @property
    def earliest_round_reaching_target(self) -> int:
        """The round after the last evaluation that missed the target."""
        return self.round - self.evaluation_interval + 1

    def __str__(self) -> str:
        return f">{self.round}" if self.censored else str(self.round)


def rounds_to_target(rounds: Sequence[int], values: Values, target: float, *, higher_is_better: bool) -> RoundsToTarget:
    """Return the first round in which a metric is at least `target`, or at most `target` if lower values are better.

    >>> str(rounds_to_target([0, 10, 20], [0.1, 0.5, 0.7], 0.5, higher_is_better=True))
    '10'
    >>> str(rounds_to_target([0, 10, 20], [0.1, 0.5, 0.7], 0.9, higher_is_better=True))
    '>20'
    """
    for before, round, value in zip((0, *rounds), rounds, values, strict=False):
        if value >= target if higher_is_better else value <= target:
            return RoundsToTarget(int(round), evaluation_interval=max(1, int(round - before)))
    return RoundsToTarget(int(rounds[-1]) if len(rounds) else 0, censored=True)


def compute_extra_rounds_to_target(
    runs: Sequence[RoundsToTarget],
    baseline: Sequence[RoundsToTarget],
    times: float = 1.0,
    level: float = CONFIDENCE_LEVEL,
) -> PairedDifference:
    """Return how many more rounds `runs` need than `times` the baseline's, paired by seed, or NaN if a run missed.

    >>> late, soon = RoundsToTarget(20, evaluation_interval=10), RoundsToTarget(10, evaluation_interval=10)
    >>> apart = compute_extra_rounds_to_target([late, late], [soon, soon])
    >>> apart.mean, apart.low, apart.high
    (10.0, 1.0, 19.0)
    """
    if any(run.censored for run in (*runs, *baseline)):
        return paired_difference([], [])
    rounds = [run.round for run in runs]
    baseline_rounds = [times * run.round for run in baseline]
    observed = paired_difference(rounds, baseline_rounds)
    # A run may have reached the target in any round between two evaluations. The interval covers both extremes, and the
    # p-value assumes the rounds that make the two strategies most similar.
    lowest = paired_difference([run.earliest_round_reaching_target for run in runs], baseline_rounds, level)
    highest = paired_difference(rounds, [times * run.earliest_round_reaching_target for run in baseline], level)
    may_be_zero = observed.count > 1 and lowest.mean <= 0 <= highest.mean
    nearest_to_zero = lowest if lowest.mean > 0 else highest
    p_value = 1.0 if may_be_zero else nearest_to_zero.p_value
    return replace(observed, low=lowest.low, high=highest.high, p_value=p_value)


def log_rank_p_value(runs: Sequence[RoundsToTarget], baseline: Sequence[RoundsToTarget]) -> float:
    """Return the two-sided p-value of a log-rank permutation test that two strategies reach a target equally soon.

    A run that never reached the target is censored at its last round. The result is NaN if there is nothing to compare:
    fewer than two seeds, no run that reached the target, or no round in which both groups were observed.

    >>> late = RoundsToTarget(10, censored=True)
    >>> round(log_rank_p_value([RoundsToTarget(10)] * 3, [late] * 3), 4)   # 2 of 20 splits are this extreme
    0.1
    >>> log_rank_p_value([late, late], [late, late])
    nan
    """
    from scipy.stats import CensoredData, logrank

    if min(len(runs), len(baseline)) < 2 or all(run.censored for run in (*runs, *baseline)):
        return nan
    sample, baseline_sample = (
        CensoredData.right_censored([run.round for run in group], [run.censored for run in group])
        for group in (runs, baseline)
    )
    with np.errstate(invalid="ignore"):  # The variance may be zero.
        test = logrank(sample, baseline_sample)
    if not isnan(test.pvalue):
        return _compute_permutation_p_value(_compute_log_rank_scores([*runs, *baseline]), len(runs))
    rounds, others = ({run.round for run in group if not run.censored} for group in (runs, baseline))
    return 1.0 if rounds == others else nan


def _compute_log_rank_scores(runs: Sequence[RoundsToTarget]) -> npt.NDArray[np.float64]:
    """A run has a high score if it reached the target sooner than the others."""
    rounds = np.array([run.round for run in runs])
    reached = np.array([not run.censored for run in runs])
    at_risk = rounds[:, None] >= rounds[reached]  # (runs, events)
    # The observed number of events, which are arrivals at the target, minus the expected one.
    scores: npt.NDArray[np.float64] = reached - (at_risk / at_risk.sum(axis=0)).sum(axis=1)
    return scores


def _compute_permutation_p_value(scores: npt.NDArray[np.float64], size: int) -> float:
    """Return the share of all groups of `size` runs whose sum of scores is as far from 0 as that of the first."""
    # A normal approximation would be overconfident with few seeds. The test ignores the pairing by seed, which is
    # conservative if runs of the same seed are positively correlated.
    extreme = abs(float(scores[:size].sum())) - 1e-9  # Ties must count despite rounding.
    if extreme <= 0:
        return 1.0
    if len(scores) > MAX_RUNS_FOR_EXACT_TEST:
        generator = np.random.default_rng(0)
        sums = np.concatenate(
            [generator.permuted(np.tile(scores, (1000, 1)), axis=1)[:, :size].sum(axis=1) for _ in range(100)]
        )
        return (1 + int(np.count_nonzero(np.abs(sums) >= extreme))) / (1 + len(sums))
    # Meet in the middle: enumerate the subsets of each half, and count the extreme pairs by binary search.
    left = _compute_all_subset_sums(scores[: len(scores) // 2])
    right = _compute_all_subset_sums(scores[len(scores) // 2 :])
    count = 0
    for left_size, sums in enumerate(left):
        if 0 <= size - left_size < len(right):
            others = np.sort(right[size - left_size])
            count += int((len(others) - np.searchsorted(others, extreme - sums)).sum())
            count += int(np.searchsorted(others, -extreme - sums, side="right").sum())
    return count / comb(len(scores), size)


def _compute_all_subset_sums(scores: npt.NDArray[np.float64]) -> list[npt.NDArray[np.float64]]:
    """Return the sums of all subsets of `scores`, grouped by the size of the subset."""
    sums = np.zeros(1)
    sizes = np.zeros(1, np.int8)
    for score in scores:
        sums = np.concatenate([sums, sums + score])
        sizes = np.concatenate([sizes, sizes + 1])
    return [sums[sizes == size] for size in range(len(scores) + 1)]


def compute_median_rounds_to_target(runs: Sequence[RoundsToTarget]) -> RoundsToTarget:
    """Return the median over seeds, which is a `censored` lower bound if fewer than half reached the target.

    This equals the Kaplan-Meier median if all seeds ran for the same number of rounds.

    >>> runs = [RoundsToTarget(10), RoundsToTarget(30, censored=True), RoundsToTarget(20)]
    >>> str(compute_median_rounds_to_target(runs))
    '20'
    >>> missed = RoundsToTarget(30, censored=True)
    >>> str(compute_median_rounds_to_target([RoundsToTarget(10), missed, missed]))
    '>30'
    """
    assert runs, "a median needs at least one seed"
    ordered = sorted(runs, key=lambda run: (run.censored, run.round))
    middle = ordered[ceil(len(ordered) / 2) - 1]
    return ordered[-1] if middle.censored else middle
