"""The section `timing` of a summary."""

from __future__ import annotations

import statistics
from collections.abc import Iterable, Mapping


def summarize_timing(seconds: Mapping[str, Iterable[float]], startup_s: float) -> dict[str, float]:
    """Return the median seconds of each phase of a round, and the median number of client updates per second."""

    def median(name: str) -> float:
        values = list(seconds.get(name, ()))
        # Skip the first round, which includes one-time loading and compilation.
        return statistics.median(values[1:] or values or [0.0])

    phases = ("train_s", "ship_s", "reduce_s", "record_s", "choose_s", "send_s", "collect_s", "step_s", "evaluate_s")
    return {
        "startup_s": startup_s,
        "round_s_median": median("round_s"),
        "client_updates_per_s": median("updates_per_s"),
        **{name: median(name) for name in phases},
    }
