"""Find the seeds on which a method failed to train, which a mean would hide."""

from __future__ import annotations

from collections.abc import Mapping
from math import isfinite, nan
from statistics import median
from typing import NamedTuple

from fedsim.metrics.catalog import MetricCatalog

CLEAR_GAP = 0.1
"""Ten points of a fraction such as an accuracy, or a tenth of another metric's size. Less may be noise."""


class Ends(NamedTuple):
    """A run's value before and after training, and its best value at any time."""

    before: float
    after: float
    best: float = nan


def describe_collapsed_seeds(
    metric: str, ends: Mapping[int, Ends], catalog: MetricCatalog | None = None, *, in_percent: bool = False
) -> str:
    """Name the collapsed seeds. Return "" if there are none.

    >>> describe_collapsed_seeds("test_accuracy", {0: Ends(0.1, 0.9), 1: Ends(0.1, 0.32), 2: Ends(0.1, 0.86)})
    'collapsed on seed 1 (0.32, against a median of 0.88 on the others); the mean includes it'
    """
    collapsed = find_collapsed_seeds(metric, ends, catalog or MetricCatalog())
    if not collapsed:
        return ""
    final = {seed: run.after for seed, run in ends.items() if isfinite(run.after)}
    values = ", ".join(format_score(final[seed], in_percent=in_percent) for seed in collapsed)
    others = format_score(median(final[seed] for seed in final.keys() - collapsed), in_percent=in_percent)
    noun, pronoun = ("seed", "it") if len(collapsed) == 1 else ("seeds", "them")
    return (
        f"collapsed on {noun} {', '.join(map(str, collapsed))} ({values}, against a median of {others} on the "
        f"others); the mean includes {pronoun}"
    )


def format_score(value: float, *, in_percent: bool) -> str:
    """Format a score for a sentence."""
    return f"{100 * value:.1f} %" if in_percent else f"{value:.3g}"


def find_collapsed_seeds(metric: str, ends: Mapping[int, Ends], catalog: MetricCatalog) -> list[int]:
    """Return the seeds that end clearly below the better half, and either fell back or got less than halfway there."""
    sign = 1 if catalog.higher_is_better(metric) else -1
    final = {seed: sign * run.after for seed, run in sorted(ends.items()) if isfinite(run.after)}
    initial = {seed: sign * ends[seed].before for seed in final if isfinite(ends[seed].before)}
    if not initial:
        return []
    start = median(initial.values())
    good = median(sorted(final.values())[len(final) // 2 :])
    least_gap = CLEAR_GAP * (1 if catalog.get_bounds(metric) == (0, 1) else max(abs(start), abs(good)))
    # If nearly all seeds have failed, only the best one shows what the method can do.
    if good - start <= least_gap:
        good = max(final.values())
    # A gap far beyond what training has changed was there from the start.
    most_gap = 2 * max(abs(final[seed] - before) for seed, before in initial.items())
    collapsed = []
    for seed, value in final.items():
        # Neither a lucky nor an unlucky initial model counts against its seed.
        halfway = (min(start, initial.get(seed, start)) + good) / 2
        has_fallen = sign * ends[seed].best - value > least_gap
        if (value < halfway or has_fallen) and least_gap < good - value <= most_gap:
            collapsed.append(seed)
    return collapsed
