"""Turn a parsed table into examples: split its rows, then encode, scale and cut them."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace
from itertools import compress
from typing import Any

import numpy as np

from fedsim.core import Examples, ScenarioError
from fedsim.core.client_names import DataUsers
from fedsim.core.config.serialization import serialize_config_value
from fedsim.core.wording import join_names_for_message
from fedsim.data.intended_use import list_fitting_rows
from fedsim.data.label_scale import LabelScale
from fedsim.data.partitioned import Partitioned, hold_out_client_test_sets
from fedsim.data.partitions.natural import Natural
from fedsim.data.reading.arrays import CLIENT_ID_ARRAY, partition_arrays
from fedsim.data.reading.normalization import normalize_data
from fedsim.data.reading.revealed_labels import describe_left_out
from fedsim.data.reading.table_columns import (
    ColumnError,
    FeatureColumn,
    Ints,
    LabelColumn,
    ParsedTable,
    has_few_distinct_values,
)
from fedsim.data.reading.table_encoding import (
    EncodedTable,
    apply_encodings,
    compute_fill,
    count_ids,
    describe_gaps,
    describe_untrained_features,
    drop_untrained_features,
    fit_encodings,
    list_one_hot_inputs,
)
from fedsim.data.reading.table_fingerprints import fingerprint_table
from fedsim.data.reading.table_gaps import fill_gaps, fit_client_fills
from fedsim.data.reading.table_options import FrameTable, TableOptions
from fedsim.data.reading.table_order import number_combinations
from fedsim.data.reading.table_parsing import (
    carries_readings,
    find_client_column,
    follow_dates,
    has_pooled_split,
    is_forecast,
    leaves_split_open,
    list_ambiguities,
    list_named_inputs,
    name_table,
    parse_table,
    splits_by_time,
    uncache_if_large,
)
from fedsim.data.reading.table_pooled_split import check_client_count, choose_test_rows, hold_out_validation_rows
from fedsim.data.reading.table_scaling import (
    Array,
    apply_scale,
    build_conversion,
    divide_inputs,
    find_owners,
    fit_scale,
    is_damaged_by_float32,
    list_test_rows,
    list_training_rows,
    require_owned_test_rows,
)
from fedsim.data.reading.table_split_checks import reject_later_training_rows
from fedsim.data.reading.table_texts import attach_text_columns
from fedsim.data.reading.table_windows import WindowCutter
from fedsim.data.reading.targets import KEPT
from fedsim.data.reading.validation_set import replace_test_set_with_validation_set

log = logging.getLogger(__name__)


def load_table(
    config: TableOptions,
    seed: int,
    folder: str,
    answers: str | None,
    validation: float | None,
    review: Callable[[TableOptions, ParsedTable, Partitioned], None] | None = None,
) -> Partitioned:
    """Return the examples. The fraction `validation` replaces the test set before rows are scaled and cut.

    `review` sees the split rows.
    """
    whole = parse_table(config, folder)
    if whole.dates and leaves_split_open(config):
        config = follow_dates(config, whole.dates)
    uncache_if_large(whole)
    if whole.left_out:
        log.warning("data.features: note: %s", describe_left_out(whole.left_out))
    table, split = split_table(config, whole, seed, folder, answers, validation)
    users = None
    if find_client_column(config, folder) is not None and (names := _list_users(whole)):
        clients = split.names_of_clients or ()
        if validation is not None and len(clients) < len(names):
            clients = split_table(config, whole, seed, folder, answers, None)[1].names_of_clients or ()
        if split.num_clients < len(names):
            trained = set(clients)
            users = DataUsers(clients, tuple(name for name in names if name not in trained))
    split = split.add_ambiguities(list_ambiguities(config, whole))
    del whole
    table, untrained = drop_untrained_features(table, split, list_named_inputs(config))
    # Another seed, or `validation`, may leave out other columns than the scenario's warnings have named.
    if not table.announced.issuperset(untrained):
        table.announced.update(untrained)
        log.warning("data.features: warning: %s", describe_untrained_features(untrained))
    if review is not None:
        review(config, table, split)
    if config.missing == "impute" and not config.text_columns and (filled := describe_gaps(table.features)):
        log.warning("data.missing: note: filled %s", filled)
    split = replace(split, data_users=users)
    split = replace(split, fingerprints=fingerprint_table(table, split, has_windows=config.window is not None))
    ids = None if find_client_column(config, folder) is None else split.names_of_clients
    if config.text_columns:
        columns = dict(zip(config.text_columns, table.features, strict=True))
        return attach_text_columns(split, columns, table.label.name, ids, config.max_length)
    encodings = fit_encodings(table.features, list_fitting_rows(split), impute=config.missing == "impute")
    features = table.features
    details: dict[str, Any] = {}
    if config.window is not None:
        details = {"time_format": table.time_format, "time_steps": table.time_steps}
    if isinstance(config, FrameTable):
        # A scenario does not show which of its keys went to the user's function instead.
        keys = serialize_config_value(config, later=False)
        details["table"] = {key: keys[key] for key in keys if key not in ("dataset", "path", "test_path", "partition")}
    if config.one_hot_label:
        details["label_columns"] = table.label_columns
    if carries_readings(config):
        features, details["client_fills"] = _fill_gaps(config, table, split, features)
    # The parser keeps a column in float64 only if it must be scaled before it is rounded.
    is_precise = any(feature.values.dtype == np.float64 for feature in table.features)
    if is_precise:
        details["scales_in_float64"] = True
    x = apply_encodings(features, encodings, np.float64 if is_precise else np.float32)
    names = tuple(column.name for column in table.labels)
    label = names if table.more_labels else names[0]
    encoded = EncodedTable(**vars(split), label=label, encodings=encodings, client_ids=ids, details=details)
    if config.window is not None or config.scale_label or config.normalise == "client" or is_precise or config.ids:
        return _scale_and_cut(config, encoded, table, np.ascontiguousarray(x))
    assert split.test is not None, "`partition_arrays` always holds out a test set"
    divisor = config.divide_by or 1.0
    test = Examples(np.divide(x[split.test.x[:, 0]], np.float32(divisor), dtype=np.float32), split.test.y)
    for array in (x, test.x):
        array.setflags(write=False)
    data = replace(encoded, x=x[: table.num_main_rows], test=test, divisor=divisor)
    return normalize_data(data, config.normalise, one_hot=_list_unscaled_categories(config, encoded))


def _list_unscaled_categories(config: TableOptions, table: EncodedTable) -> list[int]:
    # Given statistics hold for every column.
    if config.scale_categories or not isinstance(config.normalise, str):
        return []
    return list_one_hot_inputs(table.encodings)


def _list_users(table: ParsedTable) -> tuple[str, ...]:
    if table.client is None or table.client.texts is None:
        return ()
    return *table.client.texts, *table.test_only_users


def _scale_and_cut(config: TableOptions, split: EncodedTable, table: ParsedTable, x: Array) -> Partitioned:
    """Scale all rows at once instead of batch by batch, and put them or their windows into `split`."""
    assert split.test is not None
    test_rows = list_test_rows(split)
    y: Array = np.resize(split.y, (len(x), *split.target_shape))
    y[test_rows] = split.test.y
    owners = find_owners(split, len(x))
    if config.scale_label:
        exact = [_choose_labels(label, None, is_regression=True) for label in table.labels]
        if any(is_damaged_by_float32(one, owners if config.normalise == "client" else None) for one in exact):
            y = np.column_stack(exact).reshape(y.shape)
    if not table.has_target.all():
        _fill_labels(config, table, split, y.reshape(len(y), -1))
    details = split.details | {"divide_by": config.divide_by or 1.0}
    ids = count_ids(split.encodings)
    divide_inputs(x, details["divide_by"], ids)
    training_rows = [list_fitting_rows(split)]
    if config.normalise == "client":
        require_owned_test_rows(split, owners)
        training_rows = list_training_rows(split)
    if config.normalise is not None:
        one_hot = _list_unscaled_categories(config, split)
        details |= fit_scale(x, training_rows, config.normalise, ids, one_hot, details["divide_by"])
        apply_scale(x, details, owners)
    if config.scale_label:
        how = "client" if config.normalise == "client" else "channel"
        labels = y.reshape(len(y), -1)
        has_target = table.has_target
        details["label_scale"] = fit_scale(labels, [rows[has_target[rows]] for rows in training_rows], how)
        if not config.scale_scores:
            conversion = build_conversion(y, details["label_scale"], owners)
            split = replace(split, label_scale=LabelScale(conversion, conversion[test_rows], how == "client"))
        apply_scale(labels, details["label_scale"], owners)
        y = y.astype(np.float32, copy=False)
    x = x.astype(np.float32, copy=False)
    split = replace(split, details=details)
    for array in (x, y):
        array.setflags(write=False)
    if (cutter := create_cutter(config, table)) is not None:
        return cutter.cut(split, x, y)
    main = slice(table.num_main_rows)
    return replace(split, x=x[main], y=y[main], test=Examples(x[test_rows], y[test_rows]))


def _fill_gaps(
    config: TableOptions, table: ParsedTable, split: Partitioned, columns: tuple[FeatureColumn, ...]
) -> tuple[tuple[FeatureColumn, ...], dict[str, Any]]:
    """Return the filled columns, and each client's fill by column. A missing ID stays unknown."""
    recordings = _number_recordings(config, table)
    training_rows = list_training_rows(split)
    owners = find_owners(split, len(recordings))
    fills = {column.name: fit_client_fills(column, training_rows) for column in columns if not column.is_id}
    return tuple(one if one.is_id else fill_gaps(one, recordings, owners, fills[one.name]) for one in columns), fills


def _fill_labels(config: TableOptions, table: ParsedTable, split: Partitioned, y: Array) -> None:
    """Fill the labels (rows, columns) like features. Only the forecast that repeats the last value reads these."""
    classes = tuple(map(str, range(split.num_classes))) or None
    for label, values in zip(table.labels, y.T, strict=True):
        if label.is_missing is not None:
            column = FeatureColumn(label.name, np.where(label.is_missing, np.nan, values), classes)
            (filled,), _ = _fill_gaps(config, table, split, (column,))
            values[:] = np.nan_to_num(filled.values, nan=float(compute_fill(column, list_fitting_rows(split)) or 0))


def create_cutter(config: TableOptions, table: ParsedTable) -> WindowCutter | None:
    """Return what cuts the windows, or None if each row is an example."""
    if config.window is None or table.ticks is None:
        return None
    return WindowCutter(config.window, config.stride, config.horizon, table.ticks, table.has_target)


def split_table(
    config: TableOptions, table: ParsedTable, seed: int, folder: str, answers: str | None, validation: float | None
) -> tuple[ParsedTable, Partitioned]:
    """Return the table without the clients that `short_clients` drops, and the split of its rows."""
    split = split_rows(config, table, seed, folder, answers)
    reject_later_training_rows(config, table, split)
    if config.ids and split.shift is not None:
        raise ColumnError("partition", "would change the IDs in `data.ids` like other features; choose another")
    if validation is not None:
        # Feature noise must not reach the row numbers.
        unshifted = replace(split, shift=None)
        if has_pooled_split(config):
            held_out = hold_out_validation_rows(config, table, unshifted, validation, seed)
        else:
            held_out = replace_test_set_with_validation_set(unshifted, validation, seed)
        split = replace(held_out, shift=split.shift)
    cutter = create_cutter(config, table)
    if cutter is None or config.short_clients != "drop" or not (is_short := cutter.mark_short_clients(split)).any():
        return table, split
    if is_short.all():
        advice = "shorten the window, or set `data.max_step` if the rows are unevenly spaced"
        raise ColumnError("window", f"no client has {cutter.span} training rows without a break; {advice}")
    if table.client is None or config.clients is not None:
        advice = "remove `clients`" if table.client else "lower `clients`, or shorten the window"
        raise ColumnError("short_clients", f"cannot drop clients, because `clients` fixes their number; {advice}")
    if validation is not None:
        names = join_names_for_message(map(repr, compress(split.names_of_clients or (), is_short)))
        log.warning("data.short_clients: warning: left out, with no training window besides `validation`: %s", names)
    ids = np.full(len(table.label.values), -1.0)
    ids[: table.num_main_rows] = table.client.values
    if table.test_clients is not None:
        ids[table.num_main_rows :] = table.test_clients
    kept = np.flatnonzero(~np.isin(ids, np.unique(ids[split.order])[is_short]))
    return split_table(config, table.take(kept), seed, folder, answers, validation)


def _deal_stretches(config: TableOptions, table: ParsedTable) -> Ints | None:
    """Return the client of each row of a log without client IDs. Recordings stay whole if there are enough."""
    if table.client is not None or table.recordings is None or config.window is None or config.clients is None:
        return None
    names, units = np.unique(table.recordings[: table.num_main_rows], return_inverse=True)
    if len(names) < config.clients:
        units = np.arange(table.num_main_rows)
    return units * config.clients // int(units[-1] + 1)


def _number_recordings(config: TableOptions, table: ParsedTable) -> Ints:
    """Return each row's recording. One that several clients share counts as one for each."""
    assert table.recordings is not None
    owners = _deal_stretches(config, table)
    if owners is None:
        return table.recordings
    return number_combinations(table.recordings, np.pad(owners, (0, len(table.recordings) - len(owners))))


def split_rows(config: TableOptions, table: ParsedTable, seed: int, folder: str, answers: str | None) -> Partitioned:
    """Split the table's rows into a test set and the clients' training sets. The features are encoded later."""
    label = table.label
    main = table.num_main_rows
    rows = np.arange(len(label.values))[:, None]
    texts = None
    if label.texts is not None:
        texts = np.array(label.texts)[np.unique(label.values).astype(np.int64)]
    is_regression = predicts_numbers(config, table, answers)
    columns = [_choose_labels(column, answers, is_regression=is_regression) for column in table.labels]
    y = np.column_stack(columns) if table.more_labels else columns[0]
    arrays: dict[str, Any] = {"x": rows[:main], "y": y[:main]}
    arrays |= zip((KEPT, f"{KEPT}_test"), table.kept, strict=False)
    if config.test_path is not None:
        arrays |= {"x_test": rows[main:], "y_test": y[main:]}
    client = find_client_column(config, folder)
    if (stretches := _deal_stretches(config, table)) is not None:
        arrays[CLIENT_ID_ARRAY] = stretches
    for suffix, ids in (("", table.client and table.client.values), ("_test", table.test_clients)):
        if ids is not None and client is not None:
            arrays[CLIENT_ID_ARRAY + suffix] = ids
        elif ids is not None and table.client is not None:
            # The id -1 marks a domain that only the test file has.
            names = np.array([*(table.client.texts or ()), "other"])
            arrays[f"{config.partition.id_column}{suffix}"] = names[np.asarray(ids, np.int64)]
    if config.label is None and config.client is None and getattr(config.partition, "needs_class_labels", False):
        advice = "use iid or quantity, or name a `client` column"
        raise ScenarioError(f"data.partition.kind: {config.partition.kind} needs a `label` column; {advice}")
    recordings = _number_recordings(config, table)[:main] if config.recording else None
    chosen_rows = choose_test_rows(config, table, seed) if has_pooled_split(config) else None
    if chosen_rows is not None and (client is not None or stretches is not None):
        check_client_count(config, len(np.unique(arrays[CLIENT_ID_ARRAY][chosen_rows[0]])))
    elif client is not None and config.test_path is None:
        _require_a_tested_client(arrays[CLIENT_ID_ARRAY], config.test_fraction)
    has_owners = config.window is not None or find_client_column(config, folder) is not None
    pooled = partition_arrays(
        arrays,
        name_table(config, folder),
        clients=config.clients,
        partition=Natural(column=CLIENT_ID_ARRAY) if has_owners else config.partition,
        time_gap=(config.gap or 0) if splits_by_time(config) else None,
        test_fraction=config.test_fraction,
        split_seed=config.test_split_seed,
        seed=seed,
        is_regression=is_regression,
        class_names=texts,
        divisor=1.0,
        recordings=recordings,
        chosen_rows=chosen_rows,
    )
    split = hold_out_client_test_sets(pooled, config.test_per_client, seed)
    if client is None or table.client is None or table.client.texts is None:
        return split
    client_names = tuple(table.client.texts[int(index)] for index in np.unique(table.client.values[split.order]))
    return replace(split, names_of_clients=client_names)


def _require_a_tested_client(ids: Array, fraction: float) -> None:
    most = np.bincount(ids.astype(np.int64)).max()
    if most * fraction + 1e-9 < 1:
        problem = f"{fraction:g} of each client's rows (at most {most}) rounds down to an empty test set"
        raise ColumnError("test_fraction", f"{problem}; raise it, or set `test_rows: pooled` or `test_after: TIME`")


def _choose_labels(label: LabelColumn, answers: str | None, *, is_regression: bool) -> Array:
    # The mean of two classes is no class.
    if label.means is not None and (is_regression or answers == "numbers" or _is_regression(label, answers)):
        return label.means
    return label.values


def predicts_numbers(config: TableOptions, table: ParsedTable, answers: str | None) -> bool:
    """Return whether the labels are regression targets. `answers` is the kind of output that the loss expects."""
    label = table.label
    if config.scale_label and label.texts is not None:
        raise ColumnError("scale_label", f"the column {label.name!r} holds classes; remove this key")
    if config.label is None or config.scale_label:
        return True
    if is_forecast(config) and label.texts is None:
        are_counts = not has_few_distinct_values(len(np.unique(label.values)), len(label.values))
        if answers == "numbers" or (answers is None and are_counts):
            return True
    return not table.more_labels and _is_regression(label, answers)


def _is_regression(label: LabelColumn, answers: str | None) -> bool:
    """Return whether the label column holds regression targets."""
    if label.texts is not None:
        return False
    if not np.array_equal(label.values, np.floor(label.values)):
        return True
    if not label.has_decimals:
        return False
    # Whole numbers that are written as 1.0 may be classes that were saved as floats, or a rounded measurement.
    if answers is not None:
        return answers != "classes"
    return not has_few_distinct_values(len(np.unique(label.values)), len(label.values))
