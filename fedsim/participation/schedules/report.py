"""Format the statistics of a participation schedule for tables and for JSON."""

from __future__ import annotations

from math import isnan
from typing import Any

import numpy as np

from fedsim.core.client_labels import ClientLabels
from fedsim.core.contracts import Vector
from fedsim.participation.schedules.statistics import Counts, ScheduleSummary, correlate_labels_with_participation


def schedule_statistics_to_dict(
    summary: ScheduleSummary, label_counts: Counts | None = None, rates: Vector | None = None
) -> dict[str, Any]:
    """Return the statistics of a participation schedule as a dict for JSON, with None for undefined values."""
    expected = summary.probabilities
    observed = summary.participation_rates
    gap_lengths = np.flatnonzero(summary.gap_histogram)
    num_gaps = summary.gap_histogram.sum()
    numbers: dict[str, Any] = {
        "clients": summary.num_clients,
        "rounds": summary.rounds,
        "cohort_expected": None if expected is None else float(expected.sum()),
        "cohort_mean": float(summary.cohort_sizes.mean()),
        "cohort_min": int(summary.cohort_sizes.min()),
        "cohort_max": int(summary.cohort_sizes.max()),
        "empty_probability": summary.empty_round_probability,
        "empty_rounds": int((summary.cohort_sizes == 0).sum()),
        "p_asked": None if expected is None else _compute_mean_min_max(expected),
        "p_realised": _compute_mean_min_max(observed),
        "p_largest_difference": None if expected is None else float(np.abs(observed - expected).max()),
        "clients_never_seen": int((summary.participation_counts == 0).sum()),
        "age_mean": float(summary.mean_age.mean()),
        "age_worst": int(summary.max_age.max()),
        "tau_avg": float(summary.mean_age.mean()),
        "tau_max": int(summary.max_age.max()),
        "run_present_mean": _replace_nan_with_none(summary.mean_participation_streak_rounds),
        "run_away_mean": _replace_nan_with_none(summary.mean_absence_streak_rounds),
        "gap_mean": float((np.arange(summary.rounds + 1) * summary.gap_histogram).sum() / num_gaps)
        if num_gaps
        else None,
        "gap_median": _compute_participation_gap_quantile(summary, 0.5),
        "gap_95": _compute_participation_gap_quantile(summary, 0.95),
        "gap_max": int(gap_lengths[-1]) if gap_lengths.size else None,
    }
    if summary.groups:
        numbers["groups"] = {
            name: {"clients": size, "participation": float(counts.mean()) / size}
            for name, (size, counts) in summary.groups.items()
        }
    if label_counts is not None and rates is not None and label_counts.shape[1] > 1:
        numbers["label_correlation"] = [
            _replace_nan_with_none(float(value)) for value in correlate_labels_with_participation(rates, label_counts)
        ]
    return numbers


def build_schedule_statistics_table(
    numbers: dict[str, Any], labels: ClientLabels | None = None
) -> list[tuple[str, str, str]]:
    """Format the statistics of a participation schedule as table rows of (quantity, expected, observed)."""
    rounds = numbers["rounds"]
    clients = numbers["clients"]
    gaps = _format_number(numbers["gap_mean"])
    if numbers["gap_mean"] is not None:
        gaps += f" (median {numbers['gap_median']:,}, longest {numbers['gap_max']:,})"
    table = [
        (
            "cohort size",
            _format_number(numbers["cohort_expected"]),
            f"{_format_number(numbers['cohort_mean'])} ({numbers['cohort_min']:,} to {numbers['cohort_max']:,})",
        ),
        ("empty rounds", _format_percent(numbers["empty_probability"]), f"{numbers['empty_rounds']:,} of {rounds:,}"),
        (
            "p_i, mean (range)",
            _format_mean_and_range(numbers["p_asked"]),
            _format_mean_and_range(numbers["p_realised"]),
        ),
        ("largest difference of a p_i", "", _format_number(numbers["p_largest_difference"])),
        ("clients never seen", "", f"{numbers['clients_never_seen']:,} of {clients:,}"),
        ("age, mean over clients", "", _format_number(numbers["age_mean"])),
        ("age, worst", "", f"{numbers['age_worst']:,}"),
        ("tau_max, tau_avg", "", f"{numbers['tau_max']:,}, {_format_number(numbers['tau_avg'])}"),
        ("rounds present in a row", "", _format_number(numbers["run_present_mean"])),
        ("rounds away in a row", "", _format_number(numbers["run_away_mean"])),
        ("gap between participations", "", gaps),
    ]
    for name, group in numbers.get("groups", {}).items():
        table.append(
            (f"group {name}", "", f"{_format_percent(group['participation'])} of {group['clients']:,} clients")
        )
    correlations = [(abs(v), k, v) for k, v in enumerate(numbers.get("label_correlation", [])) if v is not None]
    if correlations:
        _, label, value = max(correlations)
        name = f"label {label}" if labels is None else labels.describe(label)
        table.append(("p_i and label, strongest", "", f"correlation {value:+.2f} ({name})"))
    return table


def bin_by_doubling(counts: Counts, first: int) -> list[tuple[str, float]]:
    """Group a histogram from its `first` value on into bins of the widths 1, 1, 2, 4, ..., and return their shares.

    >>> bin_by_doubling(np.array([1, 0, 2, 1]), first=0)
    [('0', 0.25), ('1', 0.0), ('2-3', 0.75)]
    """
    bins = []
    start = first
    while counts[start:].any():
        end = start + max(1, start - first)
        name = f"{start}" if end == start + 1 else f"{start}-{end - 1}"
        bins.append((name, float(counts[start:end].sum() / counts.sum())))
        start = end
    return bins


def _compute_mean_min_max(values: Vector) -> dict[str, float]:
    return {"mean": float(values.mean()), "min": float(values.min()), "max": float(values.max())}


def _replace_nan_with_none(value: float) -> float | None:
    return None if isnan(value) else value


def _compute_participation_gap_quantile(summary: ScheduleSummary, share: float) -> int | None:
    summed = np.cumsum(summary.gap_histogram)
    return int(np.searchsorted(summed, share * summed[-1])) if summed[-1] else None


def _format_number(value: float | None) -> str:
    if value is None:
        return "-"
    return f"{value:,.0f}" if abs(value) >= 10_000 else f"{value:.4g}"


def _format_percent(value: float | None) -> str:
    return "-" if value is None else f"{100 * value:.3g} %"


def _format_mean_and_range(spread: dict[str, float] | None) -> str:
    if spread is None:
        return "-"
    mean, low, high = (_format_number(spread[key]) for key in ("mean", "min", "max"))
    return mean if low == high else f"{mean} ({low} to {high})"
