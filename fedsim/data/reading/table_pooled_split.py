"""The keys `test_rows: pooled` and `test_after`: hold out a table's rows whoever their user is.

A user who keeps no training row is no client. That user's held-out rows count only in the global scores.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import compress

import numpy as np

from fedsim.core import ScenarioError
from fedsim.core.rng import Mask, create_generator
from fedsim.data.partitioned import Partitioned, assign_test_examples
from fedsim.data.partitions.assignment import NO_CLIENT
from fedsim.data.reading.table_columns import ColumnError, Ints, ParsedTable
from fedsim.data.reading.table_options import TableOptions
from fedsim.data.reading.table_parsing import splits_by_time
from fedsim.data.reading.validation_set import use_validation_examples


def choose_test_rows(config: TableOptions, table: ParsedTable, seed: int) -> tuple[Ints, Ints]:
    """Return the training rows and the test rows."""
    rows = np.arange(table.num_main_rows)
    if config.test_after is None:
        split_seed = seed if config.test_split_seed is None else config.test_split_seed
        is_test = _mark_fraction(config, table, rows, config.test_fraction, split_seed, "data.test_fraction")
    else:
        is_test = mark_rows_from(config.test_after, table)
    return rows[_mark_training_rows(config, table, rows, is_test)], rows[is_test]


def hold_out_validation_rows(
    config: TableOptions, table: ParsedTable, split: Partitioned, fraction: float, seed: int
) -> Partitioned:
    """Replace the test set with a fraction of all training rows. The features of `split` are row numbers."""
    is_held_out = _mark_fraction(config, table, split.order, fraction, seed, "validation")
    is_train = _mark_training_rows(config, table, split.order, is_held_out)
    owners = np.repeat(np.arange(split.num_clients), split.num_examples)
    split = use_validation_examples(split, is_train, is_held_out)
    is_client = split.num_examples > 0
    check_client_count(config, int(is_client.sum()))
    offsets = np.unique(split.offsets)
    offsets.setflags(write=False)
    names = split.names_of_clients and tuple(compress(split.names_of_clients, is_client))
    positions = np.where(is_client, np.cumsum(is_client) - 1, NO_CLIENT)
    split = replace(split, offsets=offsets, names_of_clients=names, own=None)
    return assign_test_examples(split, positions[owners[is_held_out]])


def check_client_count(config: TableOptions, count: int) -> None:
    """Raise ColumnError if `clients` differs from the number of clients that keep a training row."""
    if config.clients not in (None, count):
        advice = "remove `clients`" if config.client else "hold out fewer rows, or name a `client` column instead"
        raise ColumnError("clients", f"is {config.clients:,}, but {count:,} clients have a training row; {advice}")


def mark_rows_from(test_after: float | str, table: ParsedTable) -> Mask:
    """Mark the rows at this time or later. Raise ColumnError unless there are rows on both sides."""
    from fedsim.tabular.times import NUMBER, TimeError
    from fedsim.tabular.written_times import TimeScale, read_written_time

    assert table.times is not None
    span = f"the data span {describe_time(table.times.min(), table)} to {describe_time(table.times.max(), table)}"
    scale = TimeScale(table.time_format or NUMBER, table.times.min(), table.times.max())
    try:
        start = read_written_time(test_after, scale)
    except TimeError as error:
        raise ColumnError("test_after", f"{error}; {span}") from None
    is_test = table.times >= start
    if is_test.all() or not is_test.any():
        part = "training" if is_test.any() else "test"
        text = str(test_after).strip().removesuffix(".0")
        raise ColumnError("test_after", f"{text} leaves no {part} row; {span}, so choose a time between these")
    return is_test


def describe_time(time: float, table: ParsedTable) -> str:
    """Write one of the table's times in a form that `test_after` accepts."""
    if table.time_format in (None, "number", "%s"):
        return np.format_float_positional(time, trim="-")
    return str(np.datetime64(int(time), "s")).replace("T", " ")


def _mark_fraction(config: TableOptions, table: ParsedTable, rows: Ints, fraction: float, seed: int, key: str) -> Mask:
    """Mark a fraction of `rows`: a random one, or the latest with all that share a time with them."""
    # 0.29 * 100 is 28.999999999999996.
    count = min(int(len(rows) * fraction + 1e-9), len(rows) - 1)
    if not count:
        raise ScenarioError(f"{key}: {fraction:g} of {len(rows):,} rows rounds down to none; give a larger fraction")
    if not splits_by_time(config):
        return create_generator(seed, f"{key}.pooled").permutation(len(rows)) < count
    assert table.times is not None
    times = table.times[rows]
    start = float(np.sort(times)[-count])
    if start == times.min():
        problem = f"the latest {fraction:g} of the rows begin at the earliest time, {describe_time(start, table)}"
        raise ScenarioError(f"{key}: {problem}, so no training row is left; hold out fewer rows")
    return times >= start


def _mark_training_rows(config: TableOptions, table: ParsedTable, rows: Ints, is_held_out: Mask) -> Mask:
    """Mark the other rows, except for the `gap` before each recording's held-out ones."""
    if not config.gap:
        return ~is_held_out
    assert table.recordings is not None
    recordings = table.recordings[rows]
    first_held_out = np.full(recordings.max() + 1, np.inf)
    np.minimum.at(first_held_out, recordings[is_held_out], rows[is_held_out])
    is_train: Mask = rows < first_held_out[recordings] - config.gap
    if not is_train.any():
        raise ColumnError("gap", f"{config.gap:,} leaves no training row; lower it, or hold out fewer rows")
    return is_train
