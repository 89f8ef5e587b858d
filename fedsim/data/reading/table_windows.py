"""Cut windows from a table whose rows are already sorted, split and scaled."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from fedsim.core import Examples
from fedsim.core.model_input_fields import IGNORE_INDEX
from fedsim.core.wording import join_names_for_message
from fedsim.data.partitioned import Partitioned, assign_test_examples
from fedsim.data.partitions.assignment import NO_CLIENT
from fedsim.data.reading.table_columns import ColumnError, Ints
from fedsim.data.reading.table_encoding import EncodedTable
from fedsim.data.reading.table_scaling import Array, list_test_rows
from fedsim.data.time_split import TimeSplit
from fedsim.data.window_array import WindowArray

_BRIDGE_BREAKS = "set `data.max_step` to the longest step in time that is no break"


@dataclass(frozen=True)
class WindowCutter:
    """The keys `window`, `stride` and `horizon`, with a sorted table's `ticks` and `has_target`.

    The methods take a `split` whose features are row numbers.
    """

    window: int
    stride: int
    horizon: int
    ticks: Ints
    has_target: Array

    @property
    def span(self) -> int:
        """The number of rows from an example's first input to its target."""
        return self.window + self.horizon

    def cut(self, split: EncodedTable, x: Array, y: Array) -> EncodedTable:
        """Return the windows of the features `x` and the labels `y`. Raise ColumnError if a client has none."""
        order, offsets = self._cut_index(split.order, split.offsets)
        needed = f"an example needs {self.span} rows without a break (window {self.window}, horizon {self.horizon})"
        if short := _name_clients(split, np.diff(offsets) == 0):
            advice = f"shorten the window, leave them out with `data.short_clients: drop`, or {_BRIDGE_BREAKS}"
            raise ColumnError(
                "window", f"{needed}, but the training rows of {short} have no such window with a target; {advice}"
            )
        test_starts, test_owners = self._cut_test_rows(split)
        own = split.own and self._cut_index(*split.own)
        if not len(test_starts) or (own and not len(own[0])):
            advice = "shorten the window, or raise `test_fraction`, `test_per_client` or `validation`"
            lack = "are too short" if self.has_target.all() else "are too short or lack the label"
            raise ColumnError("window", f"{needed}, but the held-out rows of every client {lack}; {advice}")
        windows: Any = WindowArray(x, self.window, x.dtype)
        targets = np.roll(y, 1 - self.span, axis=0)[: len(windows)]
        test = Examples(replace(windows, starts=test_starts, borrows_rows=True), targets[test_starts])
        for array in (targets, order, offsets, test.y):
            array.setflags(write=False)
        details = {**split.details, "window": self.window, "stride": self.stride, "horizon": self.horizon}
        scale = split.label_scale
        if self.horizon:
            labels = y if scale is None else scale.rows[:, 0]
            last_rows = test_starts + self.window - 1
            details["last_value"] = _score(labels[last_rows], labels[last_rows + self.horizon], split.num_classes)
        if scale is not None:
            conversion = scale.rows[self.span - 1 :]
            scale = replace(scale, rows=conversion, test=conversion[test_starts])
        assert split.time_split is not None
        data = replace(
            split,
            x=windows,
            y=targets,
            order=order,
            offsets=offsets,
            own=own,
            test=test,
            test_index=None,
            details=details,
            label_scale=scale,
            time_split=TimeSplit((self.span - 1 + split.time_split.gap) // self.stride, split.time_split.recordings),
        )
        return replace(data, test_index=assign_test_examples(data, test_owners).test_index)

    def mark_short_clients(self, split: Partitioned) -> Array:
        """Return a mask of the clients that have no training window."""
        return np.equal(np.diff(self._cut_index(split.order, split.offsets)[1]), 0)

    def find_warnings(self, split: Partitioned) -> Iterator[tuple[str, str]]:
        """Yield (key under `data`, warning) for clients without test windows, and if breaks cost many windows."""
        is_untested = np.zeros(split.num_clients, bool)
        if split.test_index is not None:
            is_untested |= ~np.isin(np.arange(split.num_clients), self._cut_test_rows(split)[1])
        if split.own is not None:
            is_untested |= np.diff(self._cut_index(*split.own)[1]) == 0
        if untested := _name_clients(split, is_untested):
            problem = f"the test rows of {untested} are too short for an example of {self.span} rows"
            yield "window", f"{problem}, so the scores leave them out; shorten the window, or hold out more"
        starts = self._cut_index(split.order, split.offsets)[0]
        if split.time_split is not None and (recordings := split.time_split.recordings) is not None:
            yield from self._find_short_recordings(split, recordings, starts)
        count = len(starts)
        unbroken = len(replace(self, ticks=np.arange(len(self.ticks)))._cut_index(split.order, split.offsets)[0])
        if count < 0.75 * unbroken:
            problem = f"breaks and dropped rows leave {count:,} of {unbroken:,} training windows"
            yield "window", f"{problem}; if the rows are only unevenly spaced, {_BRIDGE_BREAKS}"

    def _find_short_recordings(self, split: Partitioned, recordings: Ints, starts: Ints) -> Iterator[tuple[str, str]]:
        parts = {"training": starts}
        # A separate test file has other recordings.
        if list_test_rows(split).max() < len(recordings):
            parts["test"] = self._cut_test_rows(split)[0]
        total = len(np.unique(recordings))
        for part, rows in parts.items():
            if count := total - len(np.unique(recordings[rows])):
                problem = f"in {count:,} of {total:,} recordings, the {part} rows are too short for an example"
                yield "recording", f"{problem} of {self.span} rows; shorten the window to use them"

    def _cut_index(self, rows: Ints, offsets: Ints) -> tuple[Ints, Ints]:
        owners = np.repeat(np.arange(len(offsets) - 1), np.diff(offsets))
        starts = self._find_starts(rows, owners)
        return rows[starts], np.searchsorted(starts, offsets)

    def _cut_test_rows(self, split: Partitioned) -> tuple[Ints, Ints]:
        rows = list_test_rows(split)
        owners = np.full(len(rows), NO_CLIENT)
        if split.own is not None and np.array_equal(split.own[0], rows):
            # Validation rows are both the test set and the clients' own.
            owners = np.repeat(np.arange(split.num_clients), np.diff(split.own[1]))
        elif split.test_index is not None:
            owners[split.test_index[0]] = np.repeat(np.arange(split.num_clients), np.diff(split.test_index[1]))
        starts = self._find_starts(rows, owners)
        return rows[starts], owners[starts]

    def _find_starts(self, rows: Ints, owners: Ints) -> Ints:
        """Return the positions at which windows start. The stride counts from the start of each unbroken stretch."""
        bounds = np.flatnonzero((np.diff(self.ticks[rows]) != 1) | (np.diff(owners) != 0)) + 1
        stretches = zip([0, *bounds], [*bounds, len(rows)], strict=True)
        starts: Ints = np.concatenate([np.arange(first, end - self.span + 1, self.stride) for first, end in stretches])
        return starts.compress(self.has_target[rows[starts + self.span - 1]])


def _name_clients(split: Partitioned, chosen: Array) -> str:
    names = split.names_of_clients or range(split.num_clients)
    return join_names_for_message(f"client {names[client]!r}" for client in np.flatnonzero(chosen))


def _score(predicted: Array, y: Array, num_classes: int) -> dict[str, float]:
    if num_classes:
        is_known = (predicted != IGNORE_INDEX) & (y != IGNORE_INDEX)
        return {"accuracy": float(np.mean(predicted == y, where=is_known))}
    errors = predicted.astype(np.float64) - y
    scores = {"mse": float(np.mean(errors**2)), "mae": float(np.abs(errors).mean())}
    scores["rmse"] = scores["mse"] ** 0.5
    if y.ndim == 1 and np.ptp(y):
        scores["r2"] = 1 - scores["mse"] / float(y.var(dtype=np.float64))
    return scores
