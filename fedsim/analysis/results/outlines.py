"""Curves for a screen. Of a long run, only the rounds with the extremes are read, so that no spike is lost."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

import numpy as np

from fedsim.analysis.results.variance import WINDOW, average_recent_rounds, scale_by_server_rate
from fedsim.store import queries
from fedsim.store.blocks import BLOCK, Blocks, find_extreme_rounds, read_blocks
from fedsim.store.database import RunRow, Store
from fedsim.store.queries import Series

LONG_RUN = 50_000
MAX_WHOLE_VALUES = 5_000
"""A long run's curve with at most this many values, as of a rare evaluation, is read whole."""


def _read_blocks(store: Store, row: RunRow, metric: str) -> Blocks:
    with store.read_connection() as connection:
        engine = connection.engine
    return read_blocks(engine, row.run, metric, (row.status, row.round, row.updated))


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
        if row.round > LONG_RUN and (blocks := _read_blocks(store, row, metric)).size.sum() > MAX_WHOLE_VALUES:
            thinned.add(row.run)
            with store.read_connection() as connection:
                rounds |= find_extreme_rounds(connection, row.run, metric, blocks, max(1, (points - 2) // 2))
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
    if row.round > LONG_RUN and (blocks := _read_blocks(store, row, metric)).size.sum() > MAX_WHOLE_VALUES:
        ends = (blocks.number.astype(np.int64) + 1) * BLOCK - 1
        rounds, totals, sizes = np.minimum(ends, row.round), blocks.total, blocks.size
    elif curve := queries.read_metric_curves(store, {(row.run, metric): -1}).get((row.run, metric)):
        rounds, totals = curve
        ends, sizes = rounds, np.ones(len(rounds))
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
    means = {}
    for metric in sorted(metrics):
        blocks = _read_blocks(store, row, metric)
        _, early = queries.read_values_at(store, row.run, metric, (0, 1))
        early = early[np.isfinite(early)]
        if count := blocks.size.sum() - len(early):
            means[metric] = float((np.nansum(blocks.total) - early.sum()) / count)
    return means
