"""Read a folder with one table file for each client as a single table."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain
from pathlib import Path

import numpy as np

from fedsim.data.reading.table_columns import FILE_COLUMN as FILE_COLUMN
from fedsim.data.reading.table_columns import ColumnError, find_column
from fedsim.data.reading.table_file import TableColumn, TableFile
from fedsim.tabular.cells import find_matching_columns
from fedsim.tabular.folders import TABLE_SUFFIX as TABLE_SUFFIX
from fedsim.tabular.folders import are_named_like_parts, describe_other_entries, name_client
from fedsim.tabular.folders import list_table_files as list_table_files
from fedsim.tabular.text_column import TextColumn


@dataclass(frozen=True)
class _JoinedFiles(TableFile):
    parts: tuple[TableFile, ...] = ()

    def describe_row(self, row: int) -> str:
        for part in self.parts:
            if row < part.num_rows:
                break
            row -= part.num_rows
        return part.describe_row(row)


def join_table_files(folder: Path, files: Sequence[TableFile], key: str, *, adds_names: bool) -> TableFile:
    """Return the rows of all files, with their columns matched by name. `key` names the folder in errors."""
    names = list(files[0].names)
    for file in files:
        if not file.num_rows:
            raise ColumnError(key, f"{file.path} has a header but no rows; move it out of the folder")
        names += [name for name in file.names if not find_matching_columns(names, name)]

    def column(index: int) -> TableColumn:
        if index == len(names):
            return _build_file_column(files, key)
        parts = [file.column(find_column(file, names[index], key)) for file in files]
        texts = [part.cells for part in parts]
        return TableColumn(
            names[index],
            np.concatenate([part.values for part in parts]),
            np.concatenate([part.is_text for part in parts]),
            TextColumn(lambda: list(chain.from_iterable(part.tolist() for part in texts))),
            parts[0].decimal_mark,
        )

    def cells(index: int) -> list[str]:
        return [cell for file in files for cell in file.cells(find_column(file, names[index], key))]

    def peek(index: int, rows: Sequence[int]) -> list[str]:
        first = files[0]
        return first.peek(index, [row % first.num_rows for row in rows]) if index < len(first.names) else []

    warnings = [warning for file in files for warning in file.warnings]
    if unread := describe_other_entries(folder):
        warnings.append((None, f"{folder}: {unread}"))
    if adds_names and key == "path" and are_named_like_parts([file.path for file in files]):
        problem = f"files such as {files[0].path.name} look like parts of one table, but each counts as a client"
        warnings.append((None, f"{folder}: {problem}; if a column names the clients, set `data.client`"))
    return _JoinedFiles(
        folder,
        (*names, FILE_COLUMN) if adds_names else tuple(names),
        sum(file.num_rows for file in files),
        column,
        cells,
        peek,
        warnings=tuple(warnings),
        parts=tuple(files),
        dated_index=files[0].dated_index,
    )


def _build_file_column(files: Sequence[TableFile], key: str) -> TableColumn:
    paths: dict[str, Path] = {}
    for file in files:
        name = name_client(file.path)
        if paths.setdefault(name, file.path) != file.path:
            advice = "rename one, or move test files to a folder of their own and set `data.test_path`"
            raise ColumnError(key, f"{paths[name]} and {file.path} both name the client {name!r}; {advice}")
    counts = [file.num_rows for file in files]
    values = np.repeat([float(name) if re.fullmatch("0|[1-9][0-9]*", name) else np.nan for name in paths], counts)
    cells = TextColumn(lambda: np.repeat(np.array(list(paths), object), counts).tolist())
    return TableColumn(FILE_COLUMN, values, np.isnan(values), cells)
