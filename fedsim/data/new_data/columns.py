"""Open a new table, and read its columns with the types that a run found in its own."""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from fedsim.core import ScenarioError
from fedsim.core.config.input_files import resolve_path
from fedsim.core.wording import count_noun, join_names_for_message
from fedsim.data.reading.table_codes import blank_codes, list_codes
from fedsim.data.reading.table_columns import FeatureColumn, Ints, find_column
from fedsim.data.reading.table_encoding import ColumnEncoding, IdEncoding
from fedsim.data.reading.table_file import TableColumn, TableFile, open_frame, open_table
from fedsim.data.reading.table_folder import FILE_COLUMN, join_table_files, list_table_files
from fedsim.data.reading.table_ids import read_ids
from fedsim.data.reading.table_options import Codes, TableOptions
from fedsim.data.reading.table_parsing import list_labels, list_time_columns
from fedsim.plugins.dataset_hash import is_dataframe
from fedsim.tabular.cells import find_matching_columns, select_columns
from fedsim.tabular.errors import ReadError
from fedsim.tabular.formats import TableFormatOptions
from fedsim.tabular.header import strip_and_normalize_unicode
from fedsim.tabular.numbers import MISSING_VALUE_TEXTS, Vector, normalize_number_text
from fedsim.tabular.text_column import TextColumn

log = logging.getLogger(__name__)

_WHOLE_NUMBER = re.compile(r"\A(-?)0*(\d+)([.,]0*)?\Z")


def open_new_table(data: Any, options: TableOptions, features: Sequence[str]) -> TableFile:
    """Open a frame, a file or a folder of files, and log what was skipped."""
    wanted = [*features, *list_time_columns(options), *filter(None, [options.client, options.recording])]
    if is_dataframe(data):
        file = open_frame(data, wanted, Path("the frame"))
    else:
        path = resolve_path(data)
        paths = list_table_files(path) if os.path.isdir(path) else [path]
        if not paths:
            raise ScenarioError(f"{path}: is a folder without tables")
        parts = [_open_file(one, options, wanted) for one in paths]
        file = parts[0]
        if os.path.isdir(path) or options.client == FILE_COLUMN:
            file = join_table_files(path, parts, "path", adds_names=options.client == FILE_COLUMN)
    if not file.num_rows:
        raise ScenarioError(f"{file.path}: has no rows")
    for _, text in file.warnings:
        log.warning("warning: %s", text)
    return file


def _open_file(path: Path, options: TableOptions, wanted: Sequence[str]) -> TableFile:
    def read(columns: Sequence[str]) -> TableFile:
        names = tuple(columns) or None
        dialect = TableFormatOptions(options.encoding, options.delimiter, options.sheet, names, options.quoting)
        return open_table(path, wanted[0], options.client, wanted, dialect, options.decimal)

    if not options.columns:
        return read(())
    # The run's file had no header. This one may have one, or may lack the label.
    with suppress(ReadError):
        if find_matching_columns((file := read(())).names, wanted[0]):
            return file
    try:
        return read(options.columns)
    except ReadError:
        with suppress(ReadError):
            labels = {index for name in list_labels(options) for index in select_columns(options.columns, name)}
            return read([name for index, name in enumerate(options.columns) if name in wanted or index not in labels])
        raise


def read_column(file: TableFile, name: str) -> TableColumn:
    """Return a column. Raise ColumnError unless exactly one has this name."""
    return file.column(find_column(file, name, "path"))


def match_names(column: TableColumn, known: Sequence[str]) -> tuple[tuple[str, ...], Ints]:
    """Return `known` followed by the column's other texts, and each row's position in these, or -1 if it is empty."""
    positions = {name: position for position, name in enumerate(known)}
    spellings: dict[str, list[str]] = {}
    for name in known:
        spellings.setdefault(_spell_plainly(name), []).append(name)
    texts, codes = column.cells.factorize()
    found = []
    for text in map(strip_and_normalize_unicode, texts):
        # pandas and spreadsheets turn the code 007 into 7 or 7.0.
        alike = spellings.get(_spell_plainly(text), [])
        name = alike[0] if len(alike) == 1 else text
        is_empty = name in ("", "?") and name not in positions
        found.append(-1 if is_empty else positions.setdefault(name, len(positions)))
    return tuple(positions), np.array(found, np.int64)[codes]


def _spell_plainly(text: str) -> str:
    return _WHOLE_NUMBER.sub(r"\1\2", text)


def warn_about_lost_texts(column: TableColumn, known: Sequence[str], *, fills_gaps: bool) -> None:
    """Warn if pandas may have turned some of a file's categories into gaps, or several into one number."""
    gaps = np.count_nonzero(~column.is_text & np.isnan(column.values))
    lost = [repr(name) for name in known if name.lower() in MISSING_VALUE_TEXTS]
    if gaps and (lost or fills_gaps):
        log.warning(
            "warning: the column %r has %s, which pandas also makes of categories such as %s; if the frame comes from "
            "a file, pass the file, or read it with `keep_default_na=False`",
            column.name,
            count_noun(int(gaps), "gap"),
            join_names_for_message(lost) or "'None' or 'NA'",
        )
    present = set(np.unique(column.values).tolist())
    spellings: dict[float, list[str]] = {}
    # A column of integers keeps all digits of a long ID.
    is_exact = not column.cells.contains("[.e]")
    for name in known:
        if (number := _read_as_pandas(name)) is not None and number in present:
            if is_exact and name.removeprefix("-").isdecimal():
                number = int(name)
            spellings.setdefault(number, []).append(repr(name))
    if merged := [" and ".join(names) for names in spellings.values() if len(names) > 1]:
        log.warning(
            "warning: the column %r holds no text, so it cannot tell apart %s; pass the file, or read it with "
            "`dtype=str`",
            column.name,
            join_names_for_message(merged),
        )


def add_numeric_codes(missing_values: Codes | Mapping[str, Codes]) -> Codes | Mapping[str, Codes]:
    """Return `missing_values` with the numbers that pandas makes of its texts, such as "-999" or "INF"."""
    if isinstance(missing_values, Mapping):
        return {name: _add_numbers(codes) for name, codes in missing_values.items()}
    return _add_numbers(missing_values)


def _add_numbers(codes: Codes) -> Codes:
    numbers = (_read_as_pandas(code) for code in codes if isinstance(code, str))
    return (*codes, *(number for number in numbers if number is not None))


def _read_as_pandas(text: str) -> float | None:
    with suppress(ValueError):
        return float(text)
    return None


def read_feature(file: TableFile, encoding: ColumnEncoding, options: TableOptions) -> FeatureColumn:
    """Read numbers or categories, whichever the run read, and warn about unknown categories."""
    missing = list_codes(options.missing_values, encoding.column) or ()
    column = blank_codes(read_column(file, encoding.column), missing)
    if encoding.categories is None:
        column = replace(column, values=_read_numbers(file, column))
        return FeatureColumn(encoding.column, blank_codes(column, missing).values)
    is_id = isinstance(encoding, IdEncoding)
    if is_id:
        ids = read_ids(column, set(encoding.categories))
        spelled = np.array([*(ids.categories or ()), ""], object)[np.nan_to_num(ids.values, nan=-1).astype(np.int64)]
        column = replace(column, cells=TextColumn(spelled.tolist))
    names, codes = match_names(column, encoding.categories)
    if unknown := names[len(encoding.categories) :]:
        log.warning(
            "warning: the column %r has unknown categories, first in %s, which are encoded as %s: %s",
            column.name,
            file.describe_row(int(np.argmax(codes >= len(encoding.categories)))),
            "the ID 0" if is_id else "all zeros",
            join_names_for_message(repr(name[:40]) for name in unknown),
        )
    return FeatureColumn(encoding.column, np.where(codes < 0, np.nan, codes), names, is_id)


def _read_numbers(file: TableFile, column: TableColumn) -> Vector:
    values = np.where(column.is_text, np.inf, column.values)
    if file.lines is None and column.is_text.any() and np.isnan(column.values).all():
        # One "?" makes pandas keep a whole column as text.
        texts, codes = column.cells.factorize()
        plain = [None if "," in text else normalize_number_text(text, "point") for text in texts]
        values = np.array([text or "inf" for text in plain], np.float64)[codes]
    if too_large := np.flatnonzero(np.abs(values) > np.finfo(np.float32).max).tolist():
        row = too_large[0]
        cell = column.cells.take([row])[0].strip()[:40]
        problem = f"the column {column.name!r} needs finite numbers, but holds {cell!r}"
        raise ScenarioError(f"{file.describe_row(row)}: {problem}; correct or empty the cell")
    return values
