"""The errors and warnings of `dataset: table`, as pairs of a key under `data` and a message."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

import numpy as np

from fedsim.core import ScenarioError
from fedsim.core.config.key_history import is_same_setting
from fedsim.core.wording import join_names_for_message
from fedsim.data.partitioned import Partitioned
from fedsim.data.partitions.iid import Iid
from fedsim.data.partitions.indices import find_indices
from fedsim.data.reading.table_columns import (
    ColumnError,
    ParsedTable,
)
from fedsim.data.reading.table_encoding import describe_untrained_features, drop_untrained_features
from fedsim.data.reading.table_folder import TABLE_SUFFIX
from fedsim.data.reading.table_loading import create_cutter, split_table
from fedsim.data.reading.table_options import TableOptions
from fedsim.data.reading.table_parsing import (
    carries_readings,
    find_client_column,
    follow_dates,
    is_forecast,
    leaves_split_open,
    list_excluded,
    list_id_columns,
    list_labels,
    list_named_features,
    list_named_inputs,
    list_time_columns,
    name_table,
    parse_table,
    spell_time_key,
    splits_by_time,
)
from fedsim.data.reading.table_pooled_split import mark_rows_from
from fedsim.data.reading.table_split_checks import find_test_set_problems, find_test_set_warnings
from fedsim.data.reading.targets import find_target_warnings
from fedsim.data.time_split import find_split_problems
from fedsim.tabular.decoding import is_text_encoding

MIN_PIXELS = 49
"""A table with at least this many columns of integers from 0 to 255 is assumed to hold images. The smallest common
images have 7 x 7 pixels."""
_NEEDS_CLIENTS = "set the number of clients, or name the column of client ids in `client`"


def find_option_problems(config: TableOptions) -> Iterator[tuple[str, str]]:
    """Yield the options that contradict each other."""
    yield from _find_text_problems(config)
    yield from _find_time_problems(config)
    yield from find_test_set_problems(config)
    # Any other path may be a folder, which shows when it is read.
    if config.clients is None and config.client is None and TABLE_SUFFIX.search(str(config.path)):
        yield "clients", _NEEDS_CLIENTS
    if config.client is not None and not isinstance(config.partition, Iid):
        yield (
            "partition",
            f"the column {config.client} already assigns rows to clients; remove `partition` or `client`",
        )
    for index, name in enumerate(list_named_features(config)):
        if name in list_named_features(config)[:index]:
            yield f"features.{index}", f"the column {name} is listed twice; remove the duplicate"
        elif name in list_id_columns(config):
            continue
        elif name == config.client or (name in list_labels(config) and not is_forecast(config)):
            yield (
                f"features.{index}",
                f"{name} is the {'client' if name == config.client else 'label'} column; remove it from `features`",
            )
    if config.client in list_labels(config):
        yield "client", f"{config.client} is already the label column; choose another column"
    if config.encoding is not None and not is_text_encoding(config.encoding):
        yield "encoding", f"{config.encoding!r} is not a text encoding; examples are utf-8, cp1251 and shift_jis"
    if config.scale_scores and not config.scale_label:
        yield "scale_scores", "applies only together with `scale_label`; set that, or remove this key"
    if config.delimiter in ('"', "\n", "\r"):
        yield "delimiter", "cannot be a quote or a line break"


def _find_time_problems(config: TableOptions) -> Iterator[tuple[str, str]]:
    yield from find_split_problems("time" if splits_by_time(config) else None, config.gap, config.partition)
    if (config.time or config.recording) and config.split_by == "random" and find_indices(config.partition) is not None:
        key = "time" if config.time else "recording"
        yield key, "sorts the rows, which a split file numbers as they are saved; remove this key"
    times = list_time_columns(config)
    for name in times:
        if name in (*list_labels(config), config.client):
            yield "time", f"{name} is already the label or the client column; choose another column"
    if len(set(times)) < len(times):
        yield "time", "lists a column twice; remove the duplicate"
    if times == (config.recording,):
        yield "recording", f"{config.recording} is already the column of times; choose another column"
    dependents = {
        "window": ("stride", "horizon", "max_step", "short_clients"),
        "time": ("time_format", "max_step", "repeated_times"),
    }
    for needed, keys in dependents.items():
        for key in keys:
            is_default = is_same_setting(key, getattr(config, key), getattr(type(config), key))
            if getattr(config, needed) is None and not is_default:
                yield key, f"applies only together with `{needed}`; set that, or remove this key"
    if config.window is not None and config.split_by == "random":
        yield "split_by", "windows are cut after a split by time; remove this key"
    if config.window is not None and config.client is None and not isinstance(config.partition, Iid):
        yield "partition", "would scatter the rows of a window; remove it, and set `client` or `clients`"


def _find_text_problems(config: TableOptions) -> Iterator[tuple[str, str]]:
    if config.text_pair is not None and (config.text is None or config.label is None):
        yield "text_pair", "is the second text for a classifier; set `text` and `label` too, or remove it"
    if config.input is not None and config.prompt is None:
        yield "input", "continues the prompt; set `prompt` and `response` too, or remove it"
    keys = [key for key in config.text_columns if key not in ("text_pair", "input")]
    if not keys:
        if config.label is None:
            yield "label", "is required: name the column to predict"
        if config.max_length is not None:
            yield "max_length", "applies only to text inputs; set `text`, or `prompt` and `response`"
        return
    if config.text is not None and len(keys) > 1:
        yield keys[1], "cannot be combined with `text`; give either `text`, or `prompt` and `response`"
    elif config.text is None and len(keys) == 1:
        yield "response" if config.response is None else "prompt", f"is required together with `{keys[0]}`"
    elif config.text is None and config.label is not None:
        yield "label", "cannot be combined with `response`, which is already the target; remove `label`"
    elif len(list_labels(config)) > 1 and not config.one_hot_label:
        yield "label", "must be one column if the input is text"
    if list_excluded(config):
        yield "exclude", f"applies to columns of features, but the input is the text in `{keys[0]}`; remove `exclude`"
    for key in ("features", "ids", "divide_by", "normalise", "window", "scale_label"):
        if getattr(config, key):
            yield (
                key,
                f"applies to columns of features, but the input is the text column in `{keys[0]}`; remove `{key}`",
            )


def find_file_problems(config: TableOptions, folder: str) -> Iterator[tuple[str, str]]:
    """Read the files, and yield why they cannot be used."""
    try:
        table = parse_table(config, folder)
        if config.test_after is not None and table.times is not None:
            mark_rows_from(config.test_after, table)
        if config.clients is None and find_client_column(config, folder) is None:
            yield "clients", _NEEDS_CLIENTS
    except ColumnError as error:
        yield error.key, error.message


def find_unscaled_pixels(config: TableOptions, folder: str) -> Iterator[tuple[str, str]]:
    """Yield an error if the features look like pixels from 0 to 255."""
    if config.divide_by is not None or config.normalise is not None:
        return
    try:
        columns = [
            feature.values[:1000] for feature in parse_table(config, folder).features if feature.categories is None
        ]
    except ColumnError:  # `find_file_problems` reports it.
        return
    x = np.array(columns)
    if len(x) >= MIN_PIXELS and 127 < x.max() <= 255 and x.min() >= 0 and np.array_equal(x, np.floor(x)):
        text = f"{name_table(config, folder)}: {len(x)} columns hold whole numbers from 0 to 255, as images do"
        yield (
            "divide_by",
            f"{text}: write `divide_by: 255` to train on [0, 1], or `divide_by: 1` to keep the values unchanged",
        )


def find_table_warnings(
    config: TableOptions, folder: str, seed: int, answers: str | None = None
) -> Iterator[tuple[str, str]]:
    """Yield warnings about dropped columns and rows, and about likely mistakes."""
    with suppress(ScenarioError):  # Validation or the run reports it.
        table = parse_table(config, folder)
        if table.dates and leaves_split_open(config):
            config = follow_dates(config, table.dates)
        yield from table.warnings
        label = table.label
        table, split = split_table(config, table, seed, folder, answers, None)
        table, untrained = drop_untrained_features(table, split, list_named_inputs(config))
        if untrained:
            table.announced.update(untrained)
            yield "features", describe_untrained_features(untrained)
        yield from find_split_warnings(config, table, split)
        if config.label is None or table.more_labels:
            return
        if label.texts is not None or answers != "numbers":  # Regression targets need not occur in training.
            yield from (("label", text) for text in find_target_warnings(split))


def find_split_warnings(config: TableOptions, table: ParsedTable, split: Partitioned) -> Iterator[tuple[str, str]]:
    """Yield the warnings about the prompts, the test set and the windows."""
    if config.prompt == "instruction" and "input" in table.dropped_columns:
        yield "input", "the column 'input' is not used; set `input: input` to add it to the prompts"
    yield from find_test_set_warnings(config, table, split)
    if config.window is not None:
        yield from _find_window_warnings(config, table, split)


def _find_window_warnings(config: TableOptions, table: ParsedTable, split: Partitioned) -> Iterator[tuple[str, str]]:
    if table.dates and config.time is None:
        yield "time", f"is not set, so windows may span breaks in the recording; set {spell_time_key(table.dates[0])}"
    if config.short_clients == "drop" and table.client is not None:
        kept = set(np.unique(table.client.values).tolist())
        if short := [repr(name) for index, name in enumerate(table.client.texts or ()) if index not in kept]:
            problem = f"left out {len(short):,} of {len(short) + len(kept):,} clients for lack of a training window"
            yield "short_clients", f"{problem}: {join_names_for_message(short)}"
    if (cutter := create_cutter(config, table)) is not None:
        yield from cutter.find_warnings(split)
    if carries_readings(config):
        yield from _find_gap_warnings(table, split)
    features = {feature.name for feature in table.features}
    if is_forecast(config) and (unseen := [repr(name) for name in table.label_columns if name not in features]):
        problem = f"the model cannot see the past of the label {join_names_for_message(unseen)}"
        yield "features", f"{problem}, so it may lose to repeating the last value; list the label in `features`"
    if not split.num_classes and not config.scale_label and (size := np.abs(split.y).mean()) > 100:
        text = f"the labels average {size:.3g} in size, which a network takes long to reach"
        yield "label", f"{text}; set `scale_label: true`"


def _find_gap_warnings(table: ParsedTable, split: Partitioned) -> Iterator[tuple[str, str]]:
    if count := np.count_nonzero(~table.has_target):
        yield "missing", f"the label is missing in {count:,} of {len(table.label.values):,} rows, which are no targets"
    names = split.names_of_clients or range(split.num_clients)
    for feature in (feature for feature in table.features if not feature.is_id):
        is_gap = np.isnan(feature.values[split.order])
        if len(unread := np.flatnonzero(np.logical_and.reduceat(is_gap, split.offsets[:-1]))):
            who = join_names_for_message(f"client {names[client]!r}" for client in unread)
            yield "missing", f"{feature.name!r} has no training value at {who}, and is filled from the other clients"
        elif is_gap.mean() > 0.5:
            problem = f"{is_gap.mean():.0%} of the training values of {feature.name!r} are filled"
            yield "missing", f"{problem}; consider listing `features` without it"
