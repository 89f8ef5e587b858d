"""Find the seeds on which a method failed to train, which a mean would hide."""

from __future__ import annotations

from collections.abc import Mapping
from math import isfinite
from statistics import median

from fedsim.metrics.catalog import MetricCatalog

CLEAR_GAP = 0.1
"""Ten points of a fraction such as an accuracy, or a tenth of another metric's size. Less may be noise."""


def describe_collapsed_seeds(
    metric: str, ends: Mapping[int, tuple[float, float]], catalog: MetricCatalog | None = None
) -> str:
    """Name the collapsed seeds, given each seed's value before and after training. Return "" if there are none.

    >>> describe_collapsed_seeds("test_accuracy", {0: (0.1, 0.9), 1: (0.1, 0.32), 2: (0.1, 0.86)})
    'collapsed on seed 1 (0.32, against a median of 0.88 on the others); the mean includes it'
    """
    final = {seed: after for seed, (_, after) in sorted(ends.items()) if isfinite(after)}
    collapsed = _find_collapsed(metric, {seed: ends[seed] for seed in final}, catalog or MetricCatalog())
    if not collapsed:
        return ""
    values = ", ".join(f"{final[seed]:.3g}" for seed in collapsed)
    others = median(value for seed, value in final.items() if seed not in collapsed)
    noun, pronoun = ("seed", "it") if len(collapsed) == 1 else ("seeds", "them")
    return (
        f"collapsed on {noun} {', '.join(map(str, collapsed))} ({values}, against a median of {others:.3g} on the "
        f"others); the mean includes {pronoun}"
    )


def _find_collapsed(metric: str, ends: Mapping[int, tuple[float, float]], catalog: MetricCatalog) -> list[int]:
    """Return the seeds that get less than halfway from the untrained model to the better half of the seeds."""
    sign = 1 if catalog.higher_is_better(metric) else -1
    initial = {seed: sign * before for seed, (before, _) in ends.items() if isfinite(before)}
    final = {seed: sign * after for seed, (_, after) in ends.items()}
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
        if value < halfway and least_gap < good - value <= most_gap:
            collapsed.append(seed)
    return collapsed
