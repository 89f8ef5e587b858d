"""Find the seeds on which a method failed to train, which a mean would hide."""

from __future__ import annotations

from collections.abc import Mapping
from math import isfinite
from statistics import median

from fedsim.metrics.registry import higher_is_better


def describe_collapsed_seeds(metric: str, ends: Mapping[int, tuple[float, float]]) -> str:
    """Name the collapsed seeds, given each seed's value before and after training. Return "" if there are none.

    A seed has collapsed if it gets less than half as far from the untrained model as the better half of the seeds do.
    That half must have improved by half of the initial value, or the differences may be noise around a good start.

    >>> describe_collapsed_seeds("test_accuracy", {0: (0.1, 0.9), 1: (0.1, 0.32), 2: (0.1, 0.86)})
    'collapsed on seed 1 (0.32, against a median of 0.88 on the others); the mean includes it'
    """
    sign = 1 if higher_is_better(metric) else -1
    initial = [before for before, _ in ends.values() if isfinite(before)]
    final = {seed: after for seed, (_, after) in sorted(ends.items()) if isfinite(after)}
    if not initial or len(final) < 2:
        return ""
    start = median(initial)
    gains = {seed: sign * (value - start) for seed, value in final.items()}
    usual = median(sorted(gains.values())[len(gains) // 2 :])
    collapsed = [seed for seed, gain in gains.items() if gain < usual / 2]
    if usual <= abs(start) / 2 or not collapsed:
        return ""
    values = ", ".join(f"{final[seed]:.3g}" for seed in collapsed)
    others = median(value for seed, value in final.items() if seed not in collapsed)
    noun, pronoun = ("seed", "it") if len(collapsed) == 1 else ("seeds", "them")
    return (
        f"collapsed on {noun} {', '.join(map(str, collapsed))} ({values}, against a median of {others:.3g} on the "
        f"others); the mean includes {pronoun}"
    )
