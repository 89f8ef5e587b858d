"""A log's file, or its folder of files, as one table whose columns are known by their roles."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

import numpy as np

from fedsim.core import Problem
from fedsim.core.contracts import Ids
from fedsim.participation.traces.columns import Roles, read_columns
from fedsim.participation.traces.options import LogFormat
from fedsim.tabular.cells import TableCells
from fedsim.tabular.errors import ReadError
from fedsim.tabular.folders import (
    are_named_like_parts,
    are_surely_parts,
    describe_other_entries,
    describe_unread_parts,
    list_parquet_parts,
    list_table_files,
    read_partition,
)
from fedsim.tabular.numbers import NumberParser
from fedsim.tabular.parquet import is_parquet
from fedsim.tabular.table_column import TableColumn, has_final_semicolons, strip_final_semicolons
from fedsim.tabular.text_column import TextColumn


@dataclass(frozen=True)
class LogFile:
    """One file of a log."""

    cells: TableCells
    roles: Roles
    parser: NumberParser


@dataclass(frozen=True, eq=False)
class RowOrigins:
    """Where the rows of the log at `path` stand: `files[k]` ends before row `ends[k]`."""

    path: Path
    files: Sequence[Path]
    ends: Ids
    lines: Ids

    def describe(self, row: int) -> str:
        """Return a row's line for a message, with its file if the log is a folder."""
        file = self._find_file(row)
        line = f"{'row' if is_parquet(file) else 'line'} {self.lines[row]}"
        return line if file == self.path else f"{line} of {file.relative_to(self.path).as_posix()}"

    def build_problem(self, row: int, key: str, message: str) -> Problem:
        return Problem(str(self._find_file(row)), int(self.lines[row]), 1, key, message)

    def _find_file(self, row: int) -> Path:
        return self.files[int(self.ends.searchsorted(row, "right"))]


class LogTable:
    """The rows of all files. Each file has the roles of the `first`, in any order."""

    def __init__(self, path: Path, format: LogFormat) -> None:
        self.path = path
        self.is_folder = path.is_dir()
        paths = list_log_files(path)
        self._is_flat = self.is_folder and paths[0].parent == path
        may_be_parts = self._is_flat and format.columns.client != ""
        self.may_be_parts = may_be_parts and are_named_like_parts(paths)
        self.has_file_per_device = self._is_flat and not (may_be_parts and are_surely_parts(paths))
        self.files = [self._open_file(file, format) for file in paths]
        self.first = self.files[0].cells
        self.roles = self.files[0].roles
        for file in self.files:
            if file.roles.keys() != self.roles.keys():
                text = (
                    f"has columns for {', '.join(file.roles)}, but {self.first.path.name} for {', '.join(self.roles)}"
                )
                raise ReadError(file.cells.path, f"{text}; give all files the same", file.cells.header_line)

    def _open_file(self, path: Path, format: LogFormat) -> LogFile:
        partition = read_partition(self.path, path) if self.is_folder else {}
        cells, roles = read_columns(path, format, needs_client=not self.has_file_per_device, partition=partition)
        # Names, and the states that `online` lists, count as they are written.
        verbatim = (*roles.get("client", ()), *(roles.get("state", ()) if format.online else ()))
        if len(cells.names) - 1 not in verbatim and has_final_semicolons(cells):
            strip_final_semicolons(cells, cells.names)
        return LogFile(cells, roles, NumberParser(cells, format.decimal, roles.get("client", ())))

    @cached_property
    def origins(self) -> RowOrigins:
        lines = [file.cells.lines for file in self.files]
        ends = np.cumsum([len(own) for own in lines])
        return RowOrigins(self.path, [file.cells.path for file in self.files], ends, np.concatenate(lines))

    def list_doubts(self) -> Iterator[str]:
        """Yield what was skipped or guessed. Files that share a doubt get one warning."""
        names: dict[str, list[str]] = {}
        for file in self.files:
            for doubt in filter(None, (file.cells.skipped, file.cells.quote_warning)):
                names.setdefault(doubt, []).append(file.cells.path.name)
        if not self.is_folder:
            yield from names
            return
        for doubt, (first, *others) in names.items():
            yield f"{first} and {len(others):,} more: {doubt}" if others else f"{first}: {doubt}"
        describe = describe_other_entries if self._is_flat else describe_unread_parts
        if unread := describe(self.path):
            yield unread

    def get_name(self, role: str, part: int = -1) -> str:
        return self.first.names[self.roles[role][part]]

    def get_cells(self, role: str, part: int = -1) -> TextColumn:
        """Return a role's column, or one of those that make up a time or the state."""
        columns = [file.cells.require_values(file.roles[role][part]) for file in self.files]
        if len(columns) == 1:
            return columns[0]
        return TextColumn(lambda: [cell for column in columns for cell in column.tolist()])

    def parse(self, role: str, part: int = -1) -> TableColumn:
        """Return a column with its numbers, which follow the decimal mark of each file."""
        parsed = [file.parser.parse(file.roles[role][part]) for file in self.files if len(file.cells.lines)]
        return TableColumn(
            self.get_name(role, part),
            np.concatenate([one.values for one in parsed]),
            np.concatenate([one.is_text for one in parsed]),
            self.get_cells(role, part),
        )


def list_log_files(path: Path) -> list[Path]:
    """Return a log's file, or the tables in its folder. Raise ReadError if there are none."""
    files = (list_table_files(path) or list_parquet_parts(path)) if path.is_dir() else [path]
    if not files:
        needed = "a CSV, Excel, JSON or Parquet file for each device, or Parquet files in subfolders such as day=4"
        raise ReadError(path, f"is a folder without tables; it needs {needed}")
    return files
