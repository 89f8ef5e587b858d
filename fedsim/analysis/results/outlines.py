"""Curves for a screen. Of a long run, only the rounds with the extremes are read, so that no spike is lost.

The list of runs and a run's page read such an outline. *Compare*, and charts whose x axis is not the round, read every
value.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache

import numpy as np

from fedsim.analysis.results.variance import WINDOW, average_recent_rounds, scale_by_server_rate
from fedsim.store import queries
from fedsim.store.blocks import BLOCK, Blocks, find_extreme_rounds, has_blocks, read_blocks
from fedsim.store.database import RunRow, Store
from fedsim.store.queries import Series

POINTS = 400
LONG_RUN = 50_000
MAX_WHOLE_VALUES = 5_000
"""A long run's curve with at most this many values, as of a rare evaluation, is read whole."""


Version = tuple[str, str, int, float]
"""A run's id, and what changes with its values. It is the key of this module's caches."""


def _get_version(row: RunRow) -> Version:
    return row.run, row.status, row.round, row.updated


@lru_cache(maxsize=256)
def _read_sums(store: Store, version: Version, metric: str) -> Blocks:
    with store.read_connection() as connection:
        return read_blocks(connection, version[0], metric, with_sums=True)


@lru_cache(maxsize=256)
def _choose_rounds(store: Store, version: Version, metric: str, points: int) -> set[int] | None:
    with store.read_connection() as connection:
        blocks = read_blocks(connection, version[0], metric, with_sums=False)
        if blocks.size.sum() <= MAX_WHOLE_VALUES:
            return None
        return find_extreme_rounds(connection, version[0], metric, blocks, max(1, (points - 2) // 2))


def read_outlines(
    store: Store,
    wanted: Sequence[tuple[RunRow, str]],
    points: int,
    *,
    is_averaged: bool = False,
    is_scaled: bool = False,
) -> Mapping[str, Series]:
    """Return by run id the curves of (run, metric) pairs, with at least the values that `points` points need.

    The curves of long runs get the same rounds, so that they can be averaged. With `is_averaged`, each value is the
    mean of the last `WINDOW` rounds. `is_scaled` first multiplies it by the square of the server's rate.
    """
    rounds: set[int] = set()
    thinned = set()
    for row, metric in wanted:
        if row.round > LONG_RUN and (own := _choose_rounds(store, _get_version(row), metric, points)):
            thinned.add(row.run)
            rounds |= own
    whole = queries.read_metric_curves(store, {(row.run, name): -1 for row, name in wanted if row.run not in thinned})
    needed = {round - lag for round in rounds for lag in range(WINDOW if is_averaged else 1)}
    curves = {}
    for row, name in wanted:
        curve = (
            queries.read_values_at(store, row.run, name, needed) if row.run in thinned else whole.get((row.run, name))
        )
        if curve is not None:
            curve = scale_by_server_rate(row, curve) if is_scaled else curve
            read, values = average_recent_rounds(curve) if is_averaged else curve
            kept = np.isin(read, [*rounds]) if row.run in thinned else slice(None)
            curves[row.run] = read[kept], values[kept]
    return curves


def read_moving_average(store: Store, row: RunRow, metric: str, window: int, *, is_scaled: bool) -> Series | None:
    """Return the mean of the finite values in the last `window` rounds. Round 0, the untrained model, stays apart.

    A long run gives the means of whole blocks, of which the first includes round 0.
    """
    if row.round > LONG_RUN and _choose_rounds(store, _get_version(row), metric, POINTS):
        blocks = _read_sums(store, _get_version(row), metric)
        ends = (blocks.number.astype(np.int64) + 1) * BLOCK - 1
        rounds = np.minimum(ends, row.round)
        totals = blocks.total
        sizes = blocks.size
    elif curve := queries.read_metric_curves(store, {(row.run, metric): -1}).get((row.run, metric)):
        rounds, totals = curve
        ends = rounds
        sizes = np.ones(len(rounds))
    else:
        return None
    if is_scaled:
        _, totals = scale_by_server_rate(row, (rounds, totals))
    first = np.searchsorted(ends, np.maximum(ends - window + 1, ends > 0))
    last = np.arange(len(ends))
    # Each window is summed anew, which keeps the small values of a run that converges. Wide ones need fewer points.
    last = np.union1d(last[:: 1 + int((last - first).max()) // 100], last[-1])
    terms = np.pad(np.where(np.isfinite(totals), [totals, sizes], 0.0), ((0, 0), (0, 1)))
    with np.errstate(invalid="ignore", over="ignore"):
        sums, counts = np.add.reduceat(terms, np.column_stack([first[last], last + 1]).ravel(), axis=1)[:, ::2]
        return rounds[last], sums / counts


def read_means(store: Store, row: RunRow, metrics: Iterable[str]) -> dict[str, float]:
    """Return each metric's mean over a run's rounds. Round 1 is left out, because it includes warm-up."""
    if row.round <= LONG_RUN:
        return queries.read_metric_means_over_rounds(store, row.run, [*metrics])
    means = {metric: _read_long_mean(store, _get_version(row), metric) for metric in sorted(metrics)}
    return {metric: mean for metric, mean in means.items() if mean is not None}


@lru_cache(maxsize=256)
def _read_long_mean(store: Store, version: Version, metric: str) -> float | None:
    run = version[0]
    with store.read_connection() as connection:
        is_stored = has_blocks(connection, run)
    # One average is quicker than computing all blocks.
    mean = None if is_stored else queries.read_metric_means_over_rounds(store, run, [metric]).get(metric)
    if queries.finite_or_none(mean) is not None:
        return mean
    blocks = _read_sums(store, version, metric)
    _, early = queries.read_values_at(store, run, metric, (0, 1))
    early = early[np.isfinite(early)]
    count = blocks.size.sum() - len(early)
    return float((np.nansum(blocks.total) - early.sum()) / count) if count else None
