"""Turn a new table into a model's inputs, with the steps of `table_loading` and the values that a run fitted."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import pandas as pd

from fedsim.core import ScenarioError
from fedsim.core.wording import join_names_for_message
from fedsim.data.new_data.columns import (
    add_numeric_codes,
    match_names,
    open_new_table,
    read_column,
    read_feature,
    warn_about_lost_texts,
)
from fedsim.data.reading.table_columns import ColumnError, Ints
from fedsim.data.reading.table_encoding import apply_encodings, count_ids, read_encodings
from fedsim.data.reading.table_file import TableColumn
from fedsim.data.reading.table_folder import FILE_COLUMN
from fedsim.data.reading.table_gaps import fill_gaps
from fedsim.data.reading.table_options import TableOptions
from fedsim.data.reading.table_order import (
    BREAK_FACTOR,
    RowOrder,
    TimeOptions,
    number_combinations,
    order_rows,
)
from fedsim.data.reading.table_parsing import choose_repeated_times, list_time_columns
from fedsim.data.reading.table_scaling import Array, apply_scale, divide_inputs
from fedsim.data.reading.table_times import quote_time, read_times
from fedsim.data.window_array import WindowArray
from fedsim.tabular.cells import find_matching_columns
from fedsim.tabular.errors import ReadError
from fedsim.tabular.numbers import Mask, Vector
from fedsim.tabular.times import TimeError

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class TableInputs:
    """The examples of a new table.

    Attributes
    ----------
    x, owners : the encoded examples, and the client of each, or -1.
    frame : the rows of the result, with the columns that identify a window.
    positions : each example's row in `frame`. An incomplete row has no example.
    """

    x: Array | WindowArray
    owners: Ints
    frame: pd.DataFrame
    positions: Ints


def encode_table(data: Any, options: TableOptions, record: Mapping[str, Any], client: int | None) -> TableInputs:
    """Encode a frame, a file or a folder. `client` owns the rows if the table names no clients.

    Raises
    ------
    ScenarioError : the table cannot be read, or lacks a column, a value or a known client that the run needs.
    """
    try:
        table = _NewTable(data, options, record, client)
        return table.encode_rows() if options.window is None else table.encode_windows(options.window)
    except ReadError as error:
        place = f"line {error.line} of {error.path}" if error.line else error.path
        advice = f"; pass `--set data.{error.option}=VALUE`, or `data__{error.option}=` in Python"
        raise ScenarioError(f"{place}: {error.message}{advice if error.option else ''}") from None
    except ColumnError as error:
        raise ScenarioError(error.message) from None
    except TimeError as error:
        raise ScenarioError(f"data.time: {error}") from None


class _NewTable:
    def __init__(self, data: Any, options: TableOptions, record: Mapping[str, Any], client: int | None) -> None:
        if isinstance(data, pd.DataFrame):
            options = replace(options, missing_values=add_numeric_codes(options.missing_values or ()))
        self.data = data
        self.options = options
        self.record = record
        self.encodings = read_encodings(record)
        self.file = open_new_table(data, options, [encoding.column for encoding in self.encodings])
        self.features = [read_feature(self.file, encoding, options) for encoding in self.encodings]
        self.known = tuple(record["clients"] or map(str, range(options.clients or 0)))
        self.needs_clients = options.normalise == "client" or bool(options.window and options.client)
        if isinstance(data, pd.DataFrame):
            self._warn_about_lost_texts()
        self.names, self.clients = self._read_clients(client)
        self.owners = np.where(self.clients < len(self.known), self.clients, -1)

    def encode_rows(self) -> TableInputs:
        rows = np.flatnonzero(self._keep_complete(np.ones(self.file.num_rows, bool)))
        index = self.data.index if isinstance(self.data, pd.DataFrame) else pd.RangeIndex(self.file.num_rows)
        return TableInputs(self._encode(rows), self.owners[rows], pd.DataFrame(index=index), rows)

    def encode_windows(self, window: int) -> TableInputs:
        keys = {"client": np.array([*self.names, None], object)[self.clients]}
        recordings = self.clients
        if self.options.recording is not None:
            names, codes = match_names(read_column(self.file, self.options.recording), ())
            self._reject_gaps(self.options.recording, codes < 0, "fill them")
            keys["recording"] = np.array(names, object)[codes]
            recordings = number_combinations(recordings, codes)
        columns = [read_column(self.file, name) for name in list_time_columns(self.options)]
        if columns:
            keys["time"] = self._quote_times(columns)
        order = self._sort(columns, recordings)
        if self.options.repeated_times == "mean":
            self.features = [
                one if one.categories else replace(one, values=order.average(one.values.astype(np.float64)))
                for one in self.features
            ]
        rows = np.flatnonzero(self._keep_complete(order.is_kept))
        rows = rows[np.argsort(order.ticks[rows])]
        ends = order.ticks[rows[window - 1 :]]
        starts = np.flatnonzero(ends - order.ticks[rows[: len(ends)]] == window - 1)
        last_rows = rows[starts + window - 1]
        self._check_ends(order, last_rows)
        x = WindowArray(self._encode(rows, recordings), window, np.dtype(np.float32), starts)
        frame = pd.DataFrame({name: values[last_rows] for name, values in keys.items()} | {"row": last_rows})
        return TableInputs(x, self.owners[last_rows], frame, np.arange(len(starts)))

    def _warn_about_lost_texts(self) -> None:
        columns = {one.column: one.categories for one in self.encodings if one.categories is not None}
        client = self.options.client
        if self.needs_clients and client is not None and find_matching_columns(self.file.names, client):
            columns[client] = self.known
        for name, known in columns.items():
            warn_about_lost_texts(read_column(self.file, name), known, fills_gaps=self.options.missing == "impute")

    def _read_clients(self, client: int | None) -> tuple[tuple[str, ...], Ints]:
        file = self.file
        name = self.options.client
        has_column = name is not None and bool(find_matching_columns(file.names, name))
        is_one_file = name == FILE_COLUMN and not file.path.is_dir()
        if not self.needs_clients or (client is not None and (is_one_file or not has_column)):
            return self.known, np.full(file.num_rows, -1 if client is None else client)
        if name is None or not has_column:
            column = "" if name in (None, FILE_COLUMN) else f"add the column {name!r}, or "
            advice = f"{column}name one with `--client`, or `client=` in Python"
            raise ScenarioError(f"{file.path}: the run needs the client of each row; {advice}")
        names, codes = match_names(read_column(file, name), self.known)
        if self.options.normalise == "client" and len(names) > len(self.known):
            row = int(np.argmax(codes >= len(self.known)))
            problem = f"the client {names[codes[row]]!r} is unknown, so `normalise: client` has no scale for it"
            advice = f"remove its rows, or give them to one of {join_names_for_message(self.known)}"
            raise ScenarioError(f"{file.describe_row(row)}: {problem}; {advice}")
        return names, codes

    def _quote_times(self, columns: Sequence[TableColumn]) -> Array:
        first, *others = columns
        if not others and isinstance(self.data, pd.DataFrame):
            if first.name in self.data:
                return np.asarray(self.data[first.name])
            if first.name in self.data.index.names:
                return np.asarray(self.data.index.get_level_values(first.name))
        if not others and not first.is_text.any():
            return first.values if (first.values % 1).any() else first.values.astype(np.int64)
        cells = zip(*(column.cells.tolist() for column in columns), strict=True)
        return np.array([" ".join(map(str.strip, parts)) for parts in cells], object)

    def _read_times(self, columns: Sequence[TableColumn], recordings: Ints) -> Vector:
        # A short log may not show whether the day comes first, so the run's format decides wherever it fits.
        formats = [self.options.time_format or self.record["time_format"], None]
        if len(columns) > 1 and self.options.time_format is None:
            formats.reverse()
        try:
            times = read_times(columns, formats[0], recordings, self.file.describe_row)
        except TimeError as error:
            try:
                times = read_times(columns, formats[1], recordings, self.file.describe_row)
            except TimeError:
                raise error from None
        if times.warning:
            log.warning("data.time: warning: %s", times.warning)
        return times.values

    def _sort(self, columns: Sequence[TableColumn], recordings: Ints) -> RowOrder:
        options = TimeOptions(max_step=self.options.max_step, repeated=choose_repeated_times(self.options))
        order = order_rows(self._read_times(columns, recordings) if columns else None, recordings, options)
        repeats = np.flatnonzero(~order.is_kept & ((self.clients >= 0) | (not self.needs_clients)))
        if options.repeated == "error" and len(repeats):
            row = int(repeats[0])
            problem = f"the time {quote_time(columns, row)} is repeated ({len(repeats):,} repeats in all)"
            advice = "remove such rows, or set `data.repeated_times` to first, last or mean"
            raise ScenarioError(f"{self.file.describe_row(row)}: {problem}; {advice}")
        usual = self.record["time_steps"]
        if usual:
            for step in order.steps:
                if not min(usual) / BREAK_FACTOR <= step <= max(usual) * BREAK_FACTOR:
                    message = (
                        "data.time: warning: rows are %g apart (in seconds for dates), but the run's were %g apart"
                    )
                    log.warning(message, step, np.clip(step, min(usual), max(usual)))
        return order

    def _keep_complete(self, wanted: Mask) -> Mask:
        gaps = {} if self.options.missing == "impute" else {one.name: np.isnan(one.values) for one in self.features}
        if self.needs_clients:
            gaps[str(self.options.client)] = self.clients < 0
        keep = wanted.copy()
        for name, is_missing in gaps.items():
            if self.options.missing == "error":
                self._reject_gaps(name, is_missing & keep, "fill them, or skip such rows with `data.missing=drop`")
            keep &= ~is_missing
        if not keep.any():
            raise ScenarioError(f"{self.file.path}: every row has a missing value; fill them")
        if len(lost := np.flatnonzero(wanted & ~keep)):
            message = "warning: %d of %d rows have a missing value and get no prediction, first %s"
            log.warning(message, len(lost), len(keep), self.file.describe_row(int(lost[0])))
        return keep

    def _reject_gaps(self, name: str, is_missing: Mask, advice: str) -> None:
        if is_missing.any():
            place = self.file.describe_row(int(is_missing.argmax()))
            raise ScenarioError(f"{place}: the column {name!r} lacks values ({is_missing.sum():,} in all); {advice}")

    def _check_ends(self, order: RowOrder, last_rows: Ints) -> None:
        needed = f"{self.options.window} rows without a break"
        if not len(last_rows):
            raise ScenarioError(f"{self.file.path}: a window needs {needed}; add earlier rows, or set `data.max_step`")
        latest = pd.Series(order.ticks).groupby(order.recordings).idxmax().to_numpy()
        if len(short := latest[~np.isin(order.ticks[latest], order.ticks[last_rows])]):
            message = "warning: %d of %d recordings do not end in %s, so their last row has no prediction, first %s"
            log.warning(message, len(short), len(latest), needed, self.file.describe_row(int(short[0])))

    def _encode(self, rows: Ints, recordings: Ints | None = None) -> Array:
        owners = self.owners[rows]
        features = [replace(one, values=one.values[rows]) for one in self.features]
        if recordings is not None and (fills := self.record.get("client_fills")):
            features = [
                one if one.is_id else fill_gaps(one, recordings[rows], owners, fills[one.name]) for one in features
            ]
        dtype = np.float64 if self.record.get("scales_in_float64") else np.float32
        x = apply_encodings(features, self.encodings, dtype)
        divide_inputs(x, self.record["divide_by"], count_ids(self.encodings))
        if self.record["mean"] is not None:
            apply_scale(x, self.record, owners)
        return np.ascontiguousarray(x, np.float32)
