"""Read availability traces and device speeds: tables of numbers with fixed column names."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import numpy.typing as npt

from fedsim.core import Problem
from fedsim.core.contracts import Ids, Vector
from fedsim.tabular.cells import TableCells, matching_columns, read_cells
from fedsim.tabular.errors import ReadError, raise_problems
from fedsim.tabular.numbers import DecimalMark, NumberParser

Mask = npt.NDArray[np.bool_]


@dataclass(frozen=True, eq=False)
class CsvTable:
    """A table of numbers.

    Attributes
    ----------
    columns : the columns by name, without the rows that could not be read.
    lines : the line of each row in the file.
    unread : the problems of the rows that could not be read.
    """

    path: Path
    columns: dict[str, Vector]
    lines: Ids
    unread: tuple[Problem, ...] = ()

    def __len__(self) -> int:
        return len(self.lines)

    def report_rows(self, wrong: Mask, key: str, message: Callable[[int], str]) -> list[Problem]:
        """Return a problem with the column `key` for each row of a mask. `message` gets the index of the row."""
        rows: list[int] = np.flatnonzero(wrong).tolist()
        return [Problem(str(self.path), int(self.lines[row]), 1, key, message(row)) for row in rows]

    def raise_problems(self, problems: list[Problem]) -> None:
        """Raise a ScenarioError with these problems and the unread rows, if there are any."""
        raise_problems(self.path, [*self.unread, *problems])


def read_table(path: Path, names: tuple[str, ...], decimal: DecimalMark | None = None) -> CsvTable:
    """Read the columns `names` of a table, in any format that `fedsim.tabular` reads. Other columns are ignored.

    Rows with a cell that is not a finite number are left out and kept in `unread`, so that `raise_problems` can report
    them together with the caller's own checks.

    Raises
    ------
    ScenarioError : the file cannot be read, lacks a column, has no valid row, or has an ambiguous decimal mark.
    """
    cells = read_cells(path, names)
    matches = [matching_columns(cells.names, name) for name in names]
    if any(len(found) != 1 for found in matches):
        message = f"the header must have the columns {','.join(names)}, got {','.join(cells.names)[:200]!r}"
        raise ReadError(path, message, cells.header_line)
    if not len(cells.lines):
        raise ReadError(path, "has no rows below its header", cells.header_line)
    places = {name: found[0] for name, found in zip(names, matches, strict=True)}
    parser = NumberParser(cells, decimal)
    columns = {name: parser.parse(place).values for name, place in places.items()}
    good = np.all([np.isfinite(values) for values in columns.values()], axis=0)
    # A short row is fine if only ignored columns are missing.
    ragged = {row: count for row, count in cells.irregular.items() if count > len(cells.names) or not good[row]}
    good[list(ragged)] = False
    problems = [] if good.all() else _row_problems(cells, places, columns, ragged)
    if not good.any():
        raise_problems(path, problems)
    return CsvTable(path, {name: values[good] for name, values in columns.items()}, cells.lines[good], tuple(problems))


def _row_problems(
    cells: TableCells, places: dict[str, int], columns: dict[str, Vector], ragged: dict[int, int]
) -> list[Problem]:
    file, width = str(cells.path), len(cells.names)
    problems = [
        Problem(file, int(cells.lines[row]), 1, "", f"has {count} fields instead of {width}")
        for row, count in ragged.items()
    ]
    texts = [cells.get_column(place) for place in range(max(places.values()) + 1)]
    for name, place in places.items():
        for row in np.flatnonzero(~np.isfinite(columns[name])).tolist():
            if row not in ragged:
                start = 1 + sum(len(column[row]) + 1 for column in texts[:place])
                message = f"must be a finite number, got {texts[place][row].strip()!r}"
                problems.append(Problem(file, int(cells.lines[row]), start, name, message))
    return problems


def unknown_clients(table: CsvTable, num_clients: int) -> list[Problem]:
    """Return a problem for each row whose `client` is not an id from 0 to N - 1."""
    given = table.columns["client"]
    wrong = (given != np.floor(given)) | (given < 0) | (given >= num_clients)
    allowed = f"clients are numbered 0 to {num_clients - 1}"
    return table.report_rows(wrong, "client", lambda row: f"{given[row]:g} does not exist ({allowed})")
