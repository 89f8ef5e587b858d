"""How views show `sampling_variance`: times the square of the server's rate, and averaged over rounds."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from math import nan
from typing import Any

import numpy as np

from fedsim.analysis.results.run_grouping import flatten_yaml
from fedsim.metrics.measured.sampling import SAMPLING_VARIANCE
from fedsim.metrics.metric import Metric
from fedsim.metrics.sampling_summary import compute_squared_rates, get_section
from fedsim.store.database import RunRow
from fedsim.store.queries import Series

WINDOW = 10
"""A point of a curve is the mean of this many rounds."""
AVERAGED = f"{WINDOW}-round mean"
PROBED_VARIANCE = "probe_variance.this"
"""The metric that takes the place of a marked estimate."""
FROM_PROBE = ", from the probe"


def is_estimate(metric: Metric) -> bool:
    """Return whether this is fedsim's `sampling_variance`, and not a user's metric of that name."""
    return metric.name == SAMPLING_VARIANCE and metric.when == ("sampling",)


def _describe_server(row: RunRow) -> Mapping[str, Any]:
    """Return the run's `server_lr`, `server_schedule` and `server_optimizer`. A running run has only its scenario."""
    if row.summary:
        return get_section(row.summary)
    settings = flatten_yaml(row.scenario)
    server: dict[str, Any] = {"server_lr": settings.get("strategy.server_lr", 1.0)}
    for section in ("server_schedule", "server_optimizer"):
        prefix = f"strategy.{section}."
        options = {key.removeprefix(prefix): _parse(text) for key, text in settings.items() if key.startswith(prefix)}
        if options:
            server[section] = options
    return server


def _parse(text: str) -> float | str:
    try:
        return float(text)
    except ValueError:
        return text


def scale_by_server_rate(row: RunRow, curve: Series) -> Series:
    """Return the variance of the step that the model takes, unless a server optimizer changes it."""
    rounds, values = curve
    with np.errstate(over="ignore", invalid="ignore"):
        return rounds, values * compute_squared_rates(_describe_server(row), rounds)


def define_for_runs(metric: Metric, rows: Iterable[RunRow]) -> Metric:
    """Name the scaling if a run has one, and drop the direction if a server optimizer makes the runs incomparable."""
    servers = [_describe_server(row) for row in rows]
    if any("server_schedule" in server or server.get("server_lr", 1) not in (1, "1", "1.0") for server in servers):
        metric = replace(metric, title=f"{metric.display_name} × server rate²")
    if any("server_optimizer" in server for server in servers):
        metric = replace(metric, title=f"{metric.display_name}, before the server optimizer", better=None)
    return metric


def average_recent_rounds(curve: Series) -> Series:
    """Replace each value by the mean of those in the last `WINDOW` rounds.

    >>> average_recent_rounds((np.array([1, 2, 11]), np.array([1.0, 3.0, 9.0])))[1].tolist()
    [1.0, 2.0, 6.0]
    """
    rounds, values = curve
    totals = np.array(values, np.float64)
    counts = np.ones(len(rounds))
    # Differences of a cumulative sum would lose the small values of a run that converges.
    for lag in range(1, min(WINDOW, len(rounds))):
        is_recent = rounds[lag:] - rounds[:-lag] < WINDOW
        totals[lag:] += np.where(is_recent, values[:-lag], 0.0)
        counts[lag:] += is_recent
    return rounds, totals / counts


def average_between(curve: Series, first: int, last: int) -> float:
    """Return the mean of a curve from one round to another, or NaN if it has no value there."""
    rounds, values = curve
    kept = values[(rounds >= first) & (rounds <= last)]
    return float(kept.mean()) if len(kept) else nan


def describe_second_half(halves: Iterable[tuple[int, int]]) -> str:
    """Say over which rounds the variance is averaged."""
    spans = {*halves}
    if len(spans) != 1:
        return "mean over the second half"
    first, last = spans.pop()
    return f"mean over the second half, rounds {first} to {last}"


def describe_rounds(curves: Iterable[Series]) -> str:
    """Say over which rounds a table averages these curves."""
    trained = (rounds[rounds > 0] for rounds, _ in curves)
    ends = [(int(rounds[0]), int(rounds[-1])) for rounds in trained if len(rounds)]
    if not ends:
        return "mean over rounds"
    return f"mean over rounds {min(first for first, _ in ends)} to {max(last for _, last in ends)}"
