"""Interpret the columns of a data table as features, label and client ids, and refuse ambiguous ones."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from decimal import Decimal, InvalidOperation
from functools import reduce
from typing import Any, Literal

import numpy as np

from fedsim.core.model_input_fields import IGNORE_INDEX
from fedsim.core.wording import join_names_for_message
from fedsim.data.reading.arrays import PRECISION_LOSS_MESSAGE, find_columns_imprecise_in_float32
from fedsim.data.reading.likely_codes import list_likely_codes
from fedsim.data.reading.revealed_labels import ROW_ID, describe_left_out, find_label_columns, is_numeric_id, is_row_id
from fedsim.data.reading.similar_labels import PLACEHOLDERS, group_similar_names
from fedsim.data.reading.table_codes import blank_codes, list_codes
from fedsim.data.reading.table_columns import (
    MAX_CATEGORIES,
    ColumnError,
    FeatureColumn,
    Ints,
    LabelColumn,
    ParsedTable,
    find_column,
    find_columns,
    has_few_distinct_values,
)
from fedsim.data.reading.table_file import UNNAMED_COLUMN_PREFIX, TableColumn, TableFile
from fedsim.data.reading.table_fingerprints import hash_columns
from fedsim.data.reading.table_ids import read_ids
from fedsim.data.reading.table_options import Codes, LabelValue, MissingValuePolicy
from fedsim.data.reading.table_order import RowOrder, TimeOptions, number_combinations, order_rows
from fedsim.data.reading.table_scaling import is_damaged_by_float32
from fedsim.data.reading.table_times import quote_time, read_times
from fedsim.data.reading.targets import has_mostly_distinct_values
from fedsim.data.table_dates import looks_like_times
from fedsim.tabular.cells import find_matching_columns
from fedsim.tabular.header import strip_and_normalize_unicode
from fedsim.tabular.numbers import Mask, Vector, normalize_number_text
from fedsim.tabular.skipped_rows import SUMMARY_NAME
from fedsim.tabular.table_column import read_spreadsheet_booleans
from fedsim.tabular.text_column import TextColumn

_WITH_UNIT = re.compile(r"[-+]?[$€£] ?[-+]?\d[\d.,]*|[-+]?\d[\d.,]*\s?[%$€£]|\(\d[\d.,]*\)|\d[\d.,]*-")
"""A number with a percent or currency sign, or a negative number as accountants write it."""


@dataclass
class TableParser:
    """Parses a table file, and optionally a test file, into features, labels and client ids.

    Its attributes are the options that the scenario sets for the table. A table for a language model may have only
    text columns, without features or labels.

    Attributes
    ----------
    texts : the names of the columns to tokenize, under the keys `text`, or `prompt` and `response`.
    time : how to sort the rows, if they are a time series.
    is_forecast : whether the labels lie after the inputs, and so may be features too.
    keeps_unlabeled_rows : whether a row without a label remains, as an input of windows.
    allows_unknown_targets : whether a row remains if only some of its labels are missing.
    scaling : whether the features will be standardized, over all rows or by client.
    ids : the names or patterns of the columns for embeddings.
    """

    files: Sequence[TableFile]
    labels: tuple[str, ...]
    client: str | None
    features: tuple[str, ...] | Literal["all"] | None
    missing: MissingValuePolicy
    rename_labels: Mapping[str, LabelValue] | None
    texts: Mapping[str, str] = field(default_factory=dict)
    time: TimeOptions | None = None
    is_forecast: bool = False
    keeps_unlabeled_rows: bool = False
    missing_values: Codes | Mapping[str, Codes] | None = None
    exclude: Sequence[str] = ()
    has_one_hot_label: bool = False
    allows_unknown_targets: bool = False
    scaling: Literal["channel", "client"] | None = None
    ids: Sequence[str] = ()
    _owners: Vector | None = None
    _warnings: list[tuple[str, str]] = field(default_factory=list)
    _likely_codes: dict[str, list[float]] = field(default_factory=dict)
    _average: Callable[[Vector], Vector] | None = None
    _time_format: str | None = None
    _times: Vector | None = None
    _ambiguities: list[tuple[str, str]] = field(default_factory=list)
    _written_time: str = ""
    _early_test_rows: str | None = None
    _left_out: dict[str, str] = field(default_factory=dict)

    def parse(self) -> ParsedTable:
        """Parse all columns of the table. Raise ColumnError or ReadError for the first problem."""
        main = self.files[0]
        label_indices = self._find_labels()
        client_index = None if self.client is None else find_column(main, self.client, "client")
        for key, file in zip(("path", "test_path"), self.files, strict=False):
            if not file.num_rows:
                raise ColumnError(key, f"{file.path} has a header but no rows")
            self._warnings += [(option or key, text) for option, text in file.warnings]
        for name in self.missing_values if isinstance(self.missing_values, Mapping) else ():
            find_columns(main, name, "missing_values")
        unlabeled = LabelColumn("", np.zeros(sum(file.num_rows for file in self.files)))
        labels = self._parse_labels(label_indices) or [unlabeled]
        for label in labels:
            if label.texts is None:
                self._note_likely_codes(label)
        client = None if client_index is None else self._parse_client_ids(main.column(client_index))
        if client is not None:
            self._note_doubtful_clients(client)
        if client is not None and self.scaling == "client":
            self._owners = client.values
        options = self.time or TimeOptions()
        time_indices = [find_column(main, name, "time") for name in options.columns]
        recording_index = None if options.recording is None else find_column(main, options.recording, "recording")
        order = None if self.time is None else self._order_rows(options, time_indices, recording_index, client)
        if order is not None and options.repeated == "mean":
            self._average = order.average
            labels = [_average_label(label, order) for label in labels]
        features, dropped = self._parse_inputs(label_indices, client_index, {*time_indices, recording_index})
        features = self._leave_out_label_columns(features, labels[0], [main.names[index] for index in label_indices])
        self._question_likely_codes()
        if self.allows_unknown_targets and len(labels) > 1:
            labels = _mark_unknown_targets(labels)
        keep = self._select_complete_rows(features, labels, client, order)
        if self.keeps_unlabeled_rows:
            labels = [_mark_missing_labels(label, keep) for label in labels]
        test_clients = None if client is None else self._find_clients_of_test_rows(client)
        table = ParsedTable(
            features=tuple(features),
            label=labels[0],
            more_labels=tuple(labels[1:]),
            client=client,
            num_main_rows=main.num_rows,
            dropped_columns=dropped | self._left_out,
            left_out=self._left_out,
            early_test_rows=self._early_test_rows,
            warnings=(),
            test_clients=test_clients,
            kept=() if keep.all() else tuple(np.split(keep, [main.num_rows])[: len(self.files)]),
            time_format=self._time_format,
            times=self._times,
            written_time=self._written_time,
            test_only_users=self._list_test_only_users(client, test_clients),
            label_columns=tuple(main.names[index] for index in label_indices),
        )
        rows = np.flatnonzero(keep)
        if order is not None:
            table = replace(table, ticks=order.ticks, recordings=order.recordings, time_steps=order.steps)
            table = table.take(_sort_by_time(table, order, rows, by_content=options.repeated == "auto"))
        elif not keep.all():
            table = table.take(rows)
        return replace(table, warnings=tuple(self._warnings), ambiguities=tuple(self._ambiguities))

    def _find_labels(self) -> list[int]:
        """Return the label columns. A pattern passes over those that are already listed or have another role."""
        main = self.files[0]
        time = self.time or TimeOptions()
        others = filter(None, (self.client, time.recording, *time.columns, *self.texts.values()))
        taken = {index for name in others for index in find_matching_columns(main.names, name)}
        indices: list[int] = []
        named: list[int] = []
        for name in self.labels:
            found = find_columns(main, name, "label")
            if find_matching_columns(main.names, name):
                named += found
            elif not (found := [index for index in found if index not in taken]):
                raise ColumnError("label", f"{name} matches only the client id, the time or a text input; correct it")
            indices += found
        if len(set(named)) < len(named):
            raise ColumnError("label", "lists a column twice; remove the duplicate")
        indices = list(dict.fromkeys(indices))
        if self.has_one_hot_label and len(indices) < 2:
            raise ColumnError("one_hot_label", "needs a column for each class; list at least two in `label`")
        if self.texts and len(indices) > 1 and not self.has_one_hot_label:
            raise ColumnError("label", "must be one column if the input is text")
        return indices

    def _parse_inputs(
        self, labels: Sequence[int], client: int | None, ordering: set[int | None]
    ) -> tuple[list[FeatureColumn], dict[str, str]]:
        """Return the features or texts and the unused columns, given the indices of the columns with other roles."""
        names = self.files[0].names
        taken = {*labels, client, *ordering}
        if isinstance(self.features, tuple):
            taken = {client} if self.is_forecast else {*labels, client}
        elif self.is_forecast and taken >= set(range(len(names))):
            taken = {client, *ordering}
        features, dropped = self._read_text_columns(taken) if self.texts else self._select_features(taken, ordering)
        for index in {*labels, *ordering}:
            if index is not None:
                dropped.pop(names[index], None)
        return features, dropped

    def _order_rows(
        self, options: TimeOptions, indices: Sequence[int], recording: int | None, client: LabelColumn | None
    ) -> RowOrder:
        """Sort the rows by time. A device's rows in the test file are a recording of their own."""
        devices = self._number_devices(client, recording)
        is_test = np.arange(len(devices)) >= self.files[0].num_rows
        recordings = devices + is_test * (devices.max() + 1)
        if not indices:
            return order_rows(None, recordings, options)
        from fedsim.tabular.times import TimeError

        columns = [self._read_train_and_test_column(index) for index in indices]
        locate = self._describe_row_location
        try:
            reading = read_times(columns, options.format, recordings, locate)
        except TimeError as error:
            raise ColumnError("time", str(error)) from None
        times = reading.values
        doubt = reading.warning
        self._time_format = reading.format or None
        self._times = times
        self._written_time = " ".join(column.cells.take([0])[0] for column in columns)
        order = order_rows(times, recordings, options)
        self._check_repeats(order, options, columns, doubt)
        if doubt is not None and reading.is_favored:
            self._warnings.append(("time", doubt))
        elif doubt is not None:
            self._ambiguities.append(("time", doubt))
        if is_test.any():
            latest = np.full(devices.max() + 1, -np.inf)
            np.maximum.at(latest, devices[~is_test], times[~is_test])
            if len(early := np.flatnonzero(is_test & (times <= latest[devices]))):
                first = locate(int(early[0]))
                self._early_test_rows = f"{len(early):,} test rows, first {first}, are no later than training rows"
        return order

    def _number_devices(self, client: LabelColumn | None, recording: int | None) -> Ints:
        """Number the rows of both files by their client and their value in the column `recording`."""
        main = self.files[0]
        ids = np.zeros(sum(file.num_rows for file in self.files))
        if client is not None and len(self.files) > 1 and find_matching_columns(self.files[1].names, client.name):
            ids = self._read_ids(find_column(main, client.name, "client"))
        elif client is not None:
            ids[: main.num_rows] = client.values + 1
        # Rows without a client are dropped later, and must not count as repeats of each other.
        owners = np.where(np.isnan(ids), ids.size + 1 + np.arange(ids.size), ids).astype(np.int64)
        if recording is None:
            return owners
        names = np.where(np.isnan(ids), 0, self._read_ids(recording))
        if len(rows := np.flatnonzero(np.isnan(names))):
            problem = f"has {len(rows):,} missing values, the first in {self._describe_row_location(int(rows[0]))}"
            raise ColumnError("recording", f"the column {main.names[recording]!r} {problem}; fill them")
        return number_combinations(owners, names.astype(np.int64))

    def _read_ids(self, index: int) -> Vector:
        # The files are parsed together, because the whole column decides whether 007 is a number or text.
        return self._parse_client_ids(self._read_train_and_test_column(index)).values

    def _check_repeats(
        self, order: RowOrder, options: TimeOptions, columns: Sequence[TableColumn], doubt: str | None
    ) -> None:
        repeats = np.flatnonzero(~order.is_kept)
        if not len(repeats):
            return
        one, other = np.flatnonzero(order.ticks == order.ticks[repeats[0]])[:2].tolist()
        locate = self._describe_row_location
        problem = (
            f"a time is repeated in {len(repeats):,} of {len(order.ticks):,} rows: {quote_time(columns, other)} in "
            f"{locate(other)} is also in {locate(one)}"
        )
        advice = (
            "if the rows come from several devices, name their column in `data.client` or `data.recording`; if the "
            "time has further columns, list them all in `data.time`"
        )
        if doubt is not None:
            advice += f"; it may also be misread: {doubt}"
        if options.repeated == "error":
            remedy = "set `data.repeated_times` to first, last or mean, or without `window` to auto, which keeps all"
            raise ColumnError("time", f"{problem}; {remedy}; {advice}")
        # Clocks that are set back repeat far fewer.
        if len(repeats) > len(order.ticks) / 3:
            self._warnings.append(("repeated_times", f"{problem}; {advice}"))

    def _read_values(self, index: int) -> TableColumn:
        return self._blank_codes(self._read_train_and_test_column(index))

    def _blank_codes(self, column: TableColumn) -> TableColumn:
        return blank_codes(column, list_codes(self.missing_values, column.name) or ())

    def _note_likely_codes(self, column: TableColumn | LabelColumn) -> None:
        # A list for all columns may have overlooked this one, unless it is empty.
        is_shared = bool(self.missing_values) and not isinstance(self.missing_values, Mapping)
        is_open = is_shared or list_codes(self.missing_values, column.name) is None
        if is_open and (codes := list_likely_codes(column.values)):
            self._likely_codes[column.name] = codes

    def _question_likely_codes(self) -> None:
        if not self._likely_codes:
            return
        codes = {name: ", ".join(f"{code:.15g}" for code in found) for name, found in self._likely_codes.items()}
        problem = f"{', '.join(dict.fromkeys(codes.values()))} recurs far outside all other values of "
        problem += join_names_for_message(map(repr, codes))
        entries = ", ".join(f"{json.dumps(name, ensure_ascii=False)}: [{text}]" for name, text in codes.items())
        advice = f"if that marks a missing reading, set `missing_values: {{{entries}}}`"
        if self.missing_values:
            advice += ", and add your other codes by column"
        self._ambiguities.append(
            ("missing_values", f"{problem}; {advice}; for a reading, give its column the empty list []")
        )

    def _find_clients_of_test_rows(self, client: LabelColumn) -> Vector | None:
        main, *others = self.files
        if not others or len(find_matching_columns(others[0].names, client.name)) != 1:
            return None
        ids, test_ids = np.split(self._read_ids(find_column(main, client.name, "client")), [main.num_rows])
        known = dict(zip(ids.tolist(), client.values.tolist(), strict=True))
        return np.array([known.get(test_id, -1.0) for test_id in test_ids.tolist()])

    def _list_test_only_users(self, client: LabelColumn | None, test_clients: Vector | None) -> tuple[str, ...]:
        if client is None or test_clients is None:
            return ()
        test_file = self.files[1]
        cells = test_file.column(find_column(test_file, client.name, "test_path")).cells
        names = (cell.strip() for cell in cells.take(np.flatnonzero(test_clients < 0).tolist()))
        return tuple(filter(None, dict.fromkeys(names)))

    def _read_train_and_test_column(self, index: int) -> TableColumn:
        """Return the values of one table column: the rows of the training file, then those of the test file."""
        main, *others = self.files
        more = (file.column(find_column(file, main.names[index], "test_path")) for file in others)
        return reduce(TableColumn.concatenate, more, main.column(index))

    def _describe_row_location(self, row: int) -> str:
        main = self.files[0]
        return main.describe_row(row) if row < main.num_rows else self.files[1].describe_row(row - main.num_rows)

    def _read_text_columns(self, taken: set[int | None]) -> tuple[list[FeatureColumn], dict[str, str]]:
        """Read the raw text of the table columns that will be tokenized for a language model.

        Also return a dict from the name of each unused column to the reason why it is not used.
        """
        main, *others = self.files
        features = []
        for key, name in self.texts.items():
            index = find_column(main, name, key)
            if index in taken:
                raise ColumnError(key, f"{name} is already used as the label, the client id or a text input")
            taken = taken | {index}
            cells = main.cells(index)
            for file in others:
                cells = cells + file.cells(find_column(file, main.names[index], "test_path"))
            texts, values = _encode_categories([cell if cell.strip() else "" for cell in cells], np.arange(len(cells)))
            if key == "input":  # Most instructions need no input, so an empty one is not missing.
                values = np.where(np.isnan(values), len(texts), values)
                texts = (*texts, "")
            features.append(FeatureColumn(main.names[index], values, texts))
        return features, {name: "not named" for index, name in enumerate(main.names) if index not in taken}

    def _select_features(
        self, taken: set[int | None], ordering: set[int | None]
    ) -> tuple[list[FeatureColumn], dict[str, str]]:
        """Return the table's feature columns, and for each unused column the reason why it is not used."""
        main = self.files[0]
        others = [index for index in range(len(main.names)) if index not in taken]
        excluded = {index for name in self.exclude for index in find_columns(main, name, "exclude")}
        ids = self._list_ids([index for index in others if index not in ordering])
        if isinstance(self.features, tuple):
            keys = self._list_features(self.features, [*others, *ids], ordering)
        else:
            keys = dict.fromkeys(others, "path")
        keys |= {index: key for index, key in ids.items() if keys.get(index, "path") == "path"}
        features = []
        dropped: dict[str, str] = {}
        for index, key in keys.items():
            name = main.names[index]
            if index in excluded:
                continue
            if index in ids and (key != "path" or not self._is_row_id(main.column(index))):
                features.append(read_ids(self._read_values(index)))
                continue
            if index in ids:
                self._left_out[name] = ROW_ID
                continue
            if key != "path":
                features.append(self._parse_feature(self._read_values(index), key))
                continue
            find_column(main, name, "path")  # Rejects a name that occurs twice.
            column = self._blank_codes(main.column(index))
            if not column.is_text.any() and np.isnan(column.values).all():
                dropped |= {} if name.startswith(UNNAMED_COLUMN_PREFIX) else {name: "empty"}
            elif name.startswith(UNNAMED_COLUMN_PREFIX):
                dropped[name] = "unnamed, like a saved index"
            elif (
                self.features is None and column.is_text.any() and self._describe_text_in_numeric_column(column) is None
            ):
                dropped[name] = f"text, as {_quote_cell_for_message(column, int(column.is_text.argmax()))}"
            elif self._is_row_id(column):
                self._left_out[name] = ROW_ID
            elif name not in self.labels and not column.is_text.any() and is_numeric_id(name, column.values):
                dropped[name] = "an ID, which `ids` embeds"
            else:
                features.append(self._parse_feature(column if len(self.files) == 1 else self._read_values(index), key))
        advice = "to one-hot encode text columns, set `features: all` or list them in `features`"
        if not features and self._left_out:
            raise ColumnError("features", f"no feature remains: {describe_left_out(self._left_out)}")
        if not features and excluded & keys.keys():
            raise ColumnError("exclude", f"leaves no feature in {main.path}; exclude fewer columns")
        if not features:
            problem = f"{main.path} has no column of numbers besides {', '.join(self.labels)}"
            raise ColumnError("features", f"{problem}; {advice}; to embed IDs, list them in `ids`")
        if dropped:
            names = ", ".join(f"{name} ({reason})" for name, reason in dropped.items())
            texts = (main.column(main.names.index(name)) for name, why in dropped.items() if why.startswith("text"))
            has_text = not all(map(looks_like_times, texts))
            self._warnings.append(("features", f"columns not used: {names}" + (f"; {advice}" if has_text else "")))
        for index in others:
            if index in excluded or index not in keys:
                dropped[main.names[index]] = "in `exclude`" if index in excluded else "not among `features`"
        return features, dropped

    def _list_ids(self, free: Sequence[int]) -> dict[int, str]:
        """Return the columns of IDs, each with its key. A pattern matches only `free` ones, and gives them `path`."""
        main = self.files[0]
        keys: dict[int, str] = {}
        for name in self.ids:
            indices = find_columns(main, name, "ids")
            if not find_matching_columns(main.names, name):
                if not (usable := [index for index in indices if index in free]):
                    raise ColumnError("ids", f"{name} matches only the label, the client id or the time; remove it")
                keys |= {index: "path" for index in usable if index not in keys}
            elif indices[0] in self._find_labels() and not self.is_forecast:
                raise ColumnError("ids", f"{name} is the label column; remove it from `ids`")
            else:
                keys[indices[0]] = "ids"
        return keys

    def _is_row_id(self, column: TableColumn) -> bool:
        if not column.is_text.any():
            # A forecast's label may be its own input.
            return column.name not in self.labels and is_row_id(column.name, column.values)
        texts, codes = column.cells.factorize()
        is_distinct = has_mostly_distinct_values(len(texts), len(codes))
        return is_distinct and self._describe_text_in_numeric_column(column) is None

    def _leave_out_label_columns(
        self, features: list[FeatureColumn], label: LabelColumn, label_names: Sequence[str]
    ) -> list[FeatureColumn]:
        if self.is_forecast or self.texts:
            return features
        names = self.files[0].names
        listed = self.features if isinstance(self.features, tuple) else ()
        named = {names[index] for name in listed for index in find_matching_columns(names, name)}
        self._left_out |= find_label_columns(label, label_names, features, named)
        kept = [feature for feature in features if feature.name not in self._left_out]
        if not kept:
            raise ColumnError("features", f"no feature remains: {describe_left_out(self._left_out)}")
        return kept

    def _list_features(self, names: Sequence[str], free: Sequence[int], ordering: set[int | None]) -> dict[int, str]:
        """Return the listed columns in order, each with its key. That is `path` if only a pattern matches it."""
        main = self.files[0]
        keys: dict[int, str] = {}
        for position, name in enumerate(names):
            key = f"features.{position}"
            indices = find_columns(main, name, key)
            if not find_matching_columns(main.names, name):
                if not (usable := [index for index in indices if index in free and index not in ordering]):
                    raise ColumnError(key, f"{name} matches only the label, the client id or the time; remove it")
                keys |= {index: "path" for index in usable if index not in keys}
            elif indices[0] not in free or keys.get(indices[0], "path") != "path":
                raise ColumnError(key, f"{name} is already used as the label, the client id or a feature")
            else:
                keys[indices[0]] = key
        return keys

    def _describe_text_in_numeric_column(self, column: TableColumn) -> str | None:
        """Return an error message if a column that contains text was probably meant to be numeric, or else None."""
        rows = np.flatnonzero(column.is_text)
        first = f"{_quote_cell_for_message(column, int(rows[0]))} in {self._describe_row_location(int(rows[0]))}"
        with_unit = sum(bool(_WITH_UNIT.fullmatch(cell.strip())) for cell in column.cells.take(rows[:1000].tolist()))
        if with_unit > min(len(rows), 1000) / 2:
            return f"holds numbers that are written as text, first {first}; write them plainly, as -1501.5"
        share = len(rows) / (len(rows) + np.count_nonzero(~np.isnan(column.values)))
        # Codes such as ticket numbers mix numbers with many different texts.
        if share < 0.1 or (share < 0.5 and len(set(column.cells.take(rows.tolist()))) <= 3):
            return f"holds numbers, but also text, first {first}; correct or empty the cell, add it to `missing_values`"
        return None

    def _parse_feature(self, column: TableColumn, key: str) -> FeatureColumn:
        if not column.is_text.any():
            return self._parse_numeric_feature(column, key)
        texts, codes = _find_distinct_cells(column.cells)
        problem = self._describe_text_in_numeric_column(column)
        if problem is not None:
            may_be_categories = has_few_distinct_values(len(texts), len(codes))
            if self.features is None or not may_be_categories:
                advice = "; if its values are categories, set `features: all`" if may_be_categories else ""
                problem += f", or list `features` without the column{advice}"
                raise ColumnError(key, f"the column {column.name!r} {problem}")
            self._warnings.append(("features", f"the column {column.name!r} is one-hot encoded; it {problem}"))
        categories, values = _encode_categories(["" if text == "?" else text for text in texts], codes)
        if len(categories) > MAX_CATEGORIES:
            message = f"the column {column.name!r} has {len(categories):,} categories; the limit is {MAX_CATEGORIES:,}"
            raise ColumnError(key, f"{message}; list it in `ids` to embed it, or list `features` without it")
        if alike := _list_similar_names(categories):
            problem = f"these values of the column {column.name!r} count as different, but differ only in case"
            advice = f"{join_names_for_message(alike)}; correct the file"
            self._warnings.append(("features", f"{problem} or a final period: {advice}"))
        return FeatureColumn(column.name, values.astype(np.float32), categories)

    def _parse_numeric_feature(self, column: TableColumn, key: str) -> FeatureColumn:
        with np.errstate(over="ignore"):
            values = column.values.astype(np.float32)
        if infinite_rows := np.flatnonzero(np.isinf(values)).tolist():
            row = infinite_rows[0]
            cell = _quote_cell_for_message(column, row)
            message = f"holds {cell} in {self._describe_row_location(row)}, which is not a finite float32"
            raise ColumnError(key, f"the column {column.name!r} {message}; correct or empty the cell")
        is_missing = np.isnan(values)
        present = column.values[~is_missing] if is_missing.any() else column.values
        if not len(present):
            raise ColumnError(key, f"the column {column.name!r} is empty; list `features` without it")
        if self.scaling is None and find_columns_imprecise_in_float32(present):
            problem = f"the column {column.name!r} of {self.files[0].path} holds {PRECISION_LOSS_MESSAGE}"
            self._ambiguities.append(
                (key, f"{problem}, or set `data.normalize: channel`; if they are IDs, list the column in `data.ids`")
            )
        self._note_likely_codes(column)
        exact = column.values if self._average is None else self._average(column.values)
        if self.scaling is not None and is_damaged_by_float32(exact, self._owners):
            return FeatureColumn(column.name, exact)
        return FeatureColumn(column.name, values if self._average is None else exact.astype(np.float32))

    def _parse_labels(self, indices: Sequence[int]) -> list[LabelColumn]:
        columns = [self._read_values(index) for index in indices]
        if self.has_one_hot_label:
            return [self._parse_label(self._merge_one_hot_columns([*map(read_spreadsheet_booleans, columns)]))]
        if len(columns) < 2:
            return list(map(self._parse_label, columns))
        labels = []
        for position, column in enumerate(columns):
            # `rename_labels` applies to the first column: a time of 2 is not the event 2.
            is_renamed = position == 0 and bool(self.rename_labels)
            if not is_renamed:
                column = read_spreadsheet_booleans(column)
            label = self._parse_label(column) if is_renamed else LabelColumn(column.name, column.values)
            if label.texts is not None or (column.is_text.any() and not is_renamed):
                row = int(column.is_text.argmax())
                cell = f"{_quote_cell_for_message(column, row)} in {self._describe_row_location(row)}"
                advice = "correct the cell" if position else "give each text a number in `rename_labels`"
                raise ColumnError("label", f"the column {column.name!r} needs numbers, but holds {cell}; {advice}")
            labels.append(label)
        return labels

    def _merge_one_hot_columns(self, columns: Sequence[TableColumn]) -> TableColumn:
        """Return a column that names each row's only column with a 1, and is empty in all other rows."""
        for column in columns:
            is_wrong = column.is_text | ~(np.isin(column.values, (0, 1)) | np.isnan(column.values))
            if is_wrong.any():
                row = int(is_wrong.argmax())
                cell = f"{_quote_cell_for_message(column, row)} in {self._describe_row_location(row)}"
                advice = "write 1 for yes and 0 for no; only if the cell means unknown, add it to `missing_values`"
                raise ColumnError(
                    "one_hot_label", f"the column {column.name!r} needs 0 or 1, but holds {cell}; {advice}"
                )
        is_one = np.array([column.values == 1 for column in columns])
        has_label = is_one.sum(axis=0) == 1
        if not has_label.any():
            raise ColumnError(
                "one_hot_label", "no row has exactly one 1; list columns in `label` that exclude each other"
            )
        names = [column.name for column in columns]
        if unused := [repr(name) for name, ones in zip(names, is_one, strict=True) if not ones[has_label].any()]:
            problem = f"no row has its only 1 in {join_names_for_message(unused)}"
            self._warnings.append(("one_hot_label", f"{problem}, so the model has no such class"))
        cells = np.array([*names, ""], object)[np.where(has_label, is_one.argmax(axis=0), -1)]
        return TableColumn(", ".join(self.labels), np.full(len(cells), np.nan), has_label, TextColumn(cells.tolist))

    def _parse_label(self, column: TableColumn) -> LabelColumn:
        decimals = rf"[{'.' if column.decimal_mark == 'point' else ','}]|\d[eE]"
        if not self.rename_labels and not column.is_text.any() and not np.isnan(column.values).all():
            return LabelColumn(column.name, column.values, None, column.cells.contains(decimals))
        texts, codes = _find_distinct_cells(column.cells)
        first_rows = _find_first_rows(codes)
        numbers = column.values[first_rows]
        is_text = column.is_text[first_rows]
        has_decimals = np.array([bool(re.search(decimals, text)) for text in texts])
        written = np.array(texts, object)
        written_numbers = numbers.copy()
        for old, new in (self.rename_labels or {}).items():
            matches = (written == strip_and_normalize_unicode(old)) | (
                written_numbers == float(normalize_number_text(old, "point") or "nan")
            )
            if not matches.any():
                self._warnings.append(("rename_labels", f"the label {old!r} does not occur"))
            for index in np.flatnonzero(matches):
                texts[index] = strip_and_normalize_unicode(str(new))
                has_decimals[index] = isinstance(new, float)
                numbers[index] = np.nan if isinstance(new, str) else new
                is_text[index] = isinstance(new, str) and bool(new)
        if not is_text.any() and not np.isnan(numbers).all():
            return LabelColumn(column.name, numbers[codes], None, bool(has_decimals.any()))
        texts = self._drop_final_periods(texts)
        classes, values = _encode_categories(texts, codes)
        if np.count_nonzero(~np.isnan(numbers[codes])) > 0.8 * len(codes):
            row = int(is_text[codes].argmax())
            cell = _quote_cell_for_message(column, row)
            problem = f"the column {column.name!r} holds numbers, but also {cell} in {self._describe_row_location(row)}"
            if not has_few_distinct_values(len(classes), len(codes)):
                raise ColumnError("label", f"{problem}; correct the cell, or add it to `missing_values`")
            if self.rename_labels is None:
                advice = "add it to `missing_values`, or set `rename_labels: {}` to make each value a class"
                self._ambiguities.append(("label", f"{problem}; correct the cell, {advice}"))
        if has_mostly_distinct_values(len(classes), len(codes)):
            problem = f"the column {column.name!r} has {len(classes):,} different texts in {len(codes):,} rows"
            advice = "choose a column of classes, or write numbers without units"
            raise ColumnError("label", f"{problem}, such as {classes[0][:40]!r}; {advice}")
        self._note_doubtful_classes(classes)
        # "Average" may be a class, unless it only ends the table.
        last = classes[int(values[-1])] if np.count_nonzero(values == values[-1]) == 1 else ""
        if SUMMARY_NAME.fullmatch(last) and not self._is_confirmed(last):
            problem = f"{last!r} in {self._describe_row_location(len(values) - 1)} may mark a row of totals"
            self._ambiguities.append(
                ("rename_labels", f"{problem}; remove the row, or write {{{last!r}: {last!r}}} for a class")
            )
        return LabelColumn(column.name, values, classes)

    def _is_confirmed(self, label: str) -> bool:
        """Return whether `rename_labels` has the last word on a label: it names the label, or is empty."""
        if self.rename_labels is None:
            return False
        named = {strip_and_normalize_unicode(str(name)) for pair in self.rename_labels.items() for name in pair}
        return not named or label in named

    def _drop_final_periods(self, texts: list[str]) -> list[str]:
        known = set(texts) - {""}
        merged = [text for text in texts if text.endswith(".") and text[:-1] in known and not self._is_confirmed(text)]
        if merged:
            problem = f"labels such as {merged[0]!r} are read without their final period"
            self._warnings.append(("rename_labels", f"{problem}; `rename_labels: {{}}` keeps them apart"))
        return [text[:-1] if text in merged else text for text in texts]

    def _note_doubtful_classes(self, classes: Sequence[str]) -> None:
        for name in PLACEHOLDERS:
            if name in classes and not self._is_confirmed(name):
                advice = f"write {{{name!r}: ''}} to make it a missing value, or {{{name!r}: {name!r}}} for a class"
                self._ambiguities.append(("rename_labels", f"the label {name!r} may mean unknown; {advice}"))
        for group in group_similar_names(classes):
            if not all(map(self._is_confirmed, group)):
                first, second = map(repr, group[:2])
                advice = f"write {{{second}: {first}}} to merge them, or {{{first}: {first}, {second}: {second}}}"
                problem = f"the labels {first} and {second} may be one class"
                self._ambiguities.append(
                    ("rename_labels", f"{problem}; {advice} to keep them apart. {{}} keeps all labels as they are")
                )

    def _parse_client_ids(self, column: TableColumn) -> LabelColumn:
        """Parse the column of client ids. Integers are compared as numbers, and all other ids as text."""
        texts, codes = _find_distinct_cells(column.cells)
        numbers = column.values[_find_first_rows(codes)]
        present = numbers[~np.isnan(numbers)]
        if column.is_text.any() or not len(present):
            names, values = _encode_categories(texts, codes)
            return LabelColumn(column.name, values, names)
        is_whole = np.isfinite(present).all() and (present == np.floor(present)).all()
        ids = list(texts)
        if is_whole:
            ids = [
                "" if np.isnan(number) else _format_integer_client_id(text, number)
                for text, number in zip(texts, numbers, strict=True)
            ]
        ranks = np.where(np.isnan(numbers), np.inf, numbers).tolist()  # Words such as NA come after the numbers.
        order = {client_id: (rank, len(client_id), client_id) for client_id, rank in zip(ids, ranks, strict=True)}
        names, values = _encode_categories(ids, codes, order)
        return LabelColumn(column.name, values, names)

    def _note_doubtful_clients(self, client: LabelColumn) -> None:
        names = client.texts or ()
        for index, name in enumerate(names):
            if SUMMARY_NAME.fullmatch(name):
                where = self._describe_row_location(int(np.argmax(client.values == index)))
                advice = "remove such rows, or rename the client in the file if it is one"
                self._ambiguities.append(("client", f"{name!r} in {where} may mark totals or averages; {advice}"))
        alike = _list_similar_names(names)
        # Among many generated IDs, a few differ only in case by chance.
        if 100 * len(alike) > len(names):
            problem = f"these IDs differ only in case or a final period: {join_names_for_message(alike)}"
            self._ambiguities.append(
                ("client", f"{problem}; in the file, spell them alike if they are one client, or else rename one")
            )

    def _select_complete_rows(
        self,
        features: Sequence[FeatureColumn],
        labels: Sequence[LabelColumn],
        client: LabelColumn | None,
        order: RowOrder | None,
    ) -> Mask:
        """Return a mask of the table rows to keep, after applying the scenario's policy for missing values.

        The option `data.missing` sets the policy. Missing features can be imputed, but labels and client ids cannot.
        """
        columns: list[tuple[str, FeatureColumn | LabelColumn]] = [
            *(("label", label) for label in labels if not self.keeps_unlabeled_rows),
            *([("client", client)] if client else []),
        ]
        if self.texts:
            columns += zip(self.texts, features, strict=True)
        elif self.missing != "impute":
            columns += [("missing", feature) for feature in features]
        keep = np.ones(len(labels[0].values), bool) if order is None else order.is_kept.copy()
        count = keep.sum()
        hint = self._advise_on_unknown_labels(labels)
        # `missing: drop` would also cost the rows that have some of their labels.
        drops_unlabeled = self.allows_unknown_targets and len(labels) > 1
        for key, column in columns:
            rows = np.flatnonzero(np.isnan(column.values) & keep[: len(column.values)])
            if len(rows) and self.missing == "error" and not (key == "label" and drops_unlabeled):
                first = f"the first in {self._describe_row_location(int(rows[0]))}"
                problem = f"the column {column.name!r} has {len(rows):,} missing values, {first}"
                if key == "label" and self.has_one_hot_label:
                    problem = f"{len(rows):,} rows do not have exactly one 1 in these columns, {first}"
                can_impute = key == "missing" or (key == "label" and self.is_forecast)
                advice = "`data.missing: drop`" + (" or `data.missing: impute`" if can_impute else "")
                raise ColumnError(key, f"{problem}; fill them, or set {advice}{hint if key == 'label' else ''}")
            keep[rows] = False
        for file, file_mask in zip(self.files, np.split(keep, [self.files[0].num_rows]), strict=False):
            if not file_mask.any():
                raise ColumnError("missing", f"every row of {file.path} has a missing value, so no row is left{hint}")
        if lost := count - keep.sum():
            what = "a missing value" if self.missing == "drop" or self.texts else "a missing label or client"
            if self.has_one_hot_label:
                what += " (a label needs exactly one 1)"
            problem = f"{lost:,} of {count:,} rows have {what} and are dropped"
            self._warnings.append(("missing", f"{problem}{_describe_lost_users(client, keep)}{hint}"))
        return keep

    def _advise_on_unknown_labels(self, labels: Sequence[LabelColumn]) -> str:
        if len(labels) < 2 or self.allows_unknown_targets or not any(np.isnan(one.values).any() for one in labels):
            return ""
        if any(not np.isin(one.values[~np.isnan(one.values)], (0, 1)).all() for one in labels):
            return ""
        other_policy = " and `data.missing: impute`" if self.missing == "drop" else ""
        return f"; to train a row on its known labels, set `task.ignore_index: -1`{other_policy}"


def _sort_by_time(table: ParsedTable, order: RowOrder, rows: Ints, *, by_content: bool) -> Ints:
    """Sort `rows`. `by_content` shuffles those of one time by their values, so that their order decides nothing."""
    rows = rows[np.argsort(order.ticks[rows], kind="stable")]
    if by_content and not np.diff(order.ticks[rows]).all():
        columns = [*table.features, *(FeatureColumn(label.name, label.values) for label in table.labels)]
        rows = rows[np.lexsort((hash_columns(columns)[rows], order.ticks[rows]))]
    return rows


def _list_similar_names(names: Iterable[str]) -> list[str]:
    return [" and ".join(map(repr, group)) for group in group_similar_names(names)]


def _describe_lost_users(client: LabelColumn | None, keep: Mask) -> str:
    if client is None or client.texts is None:
        return ""
    ids = client.values[keep[: len(client.values)]].astype(np.int64)
    lost = np.flatnonzero(np.bincount(ids, minlength=len(client.texts)) == 0)
    if not len(lost):
        return ""
    names = join_names_for_message(repr(client.texts[index]) for index in lost)
    return f", and with them {len(lost):,} of {len(client.texts):,} users: {names}"


def _mark_unknown_targets(labels: Sequence[LabelColumn]) -> list[LabelColumn]:
    """Give the gaps in a row that has any label the value that losses and metrics ignore."""
    has_any = ~np.logical_and.reduce([np.isnan(label.values) for label in labels])

    def mark(values: Vector) -> Vector:
        return np.where(np.isnan(values) & has_any, IGNORE_INDEX, values)

    return [
        replace(one, values=mark(one.values), means=None if one.means is None else mark(one.means)) for one in labels
    ]


def _average_label(label: LabelColumn, order: RowOrder) -> LabelColumn:
    """Give the rows of one time their first label that is not missing, and the mean if the labels are numbers."""
    rows = np.flatnonzero(~np.isnan(label.values))
    ticks, positions = np.unique(order.ticks[rows], return_index=True)
    firsts = np.full(order.ticks.max() + 1, np.nan)
    firsts[ticks] = label.values[rows[positions]]
    return replace(label, values=firsts[order.ticks], means=None if label.texts else order.average(label.values))


def _mark_missing_labels(label: LabelColumn, keep: Mask) -> LabelColumn:
    is_missing = np.isnan(label.values)
    if not is_missing.any():
        return label
    present = label.values[keep & ~is_missing]
    if not len(present):
        raise ColumnError("label", f"the column {label.name!r} has only missing values; choose another column")
    # A placeholder that occurs anyway adds no class.
    means = None if label.means is None else np.where(is_missing, present[0], label.means)
    return replace(label, values=np.where(is_missing, present[0], label.values), means=means, is_missing=is_missing)


def _quote_cell_for_message(column: TableColumn, row: int) -> str:
    return repr(column.cells.take([row])[0].strip()[:40])


def _format_integer_client_id(text: str, number: float) -> str:
    """Return an integer client id from a table as a string, without the rounding that float64 causes in long ids."""
    if abs(number) >= 2**53:
        with suppress(InvalidOperation):
            return str(int(Decimal(text)))
    return str(int(number))


def _find_distinct_cells(cells: TextColumn) -> tuple[list[str], Ints]:
    """Return the normalized text of each distinct cell in a column, and for each cell its index in that list."""
    texts, codes = cells.factorize()
    return list(map(strip_and_normalize_unicode, texts)), codes


def _find_first_rows(codes: Ints) -> Ints:
    """Return the first row of each code. Codes are numbered in order of first occurrence."""
    return np.flatnonzero(np.diff(np.maximum.accumulate(codes), prepend=-1))


def _encode_categories(
    texts: Sequence[str], codes: Ints, order: Mapping[str, Any] | None = None
) -> tuple[tuple[str, ...], Vector]:
    """Encode texts as categories: return the sorted distinct texts and each row's index. Empty text becomes NaN.

    >>> _encode_categories(["b", "", "a", "b"], np.array([0, 1, 2, 3]))
    (('a', 'b'), array([ 1., nan,  0.,  1.]))
    """
    names = sorted(set(texts) - {""}, key=str if order is None else order.__getitem__)
    index = {name: float(position) for position, name in enumerate(names)}
    return tuple(names), np.array([index.get(text, np.nan) for text in texts])[codes]
