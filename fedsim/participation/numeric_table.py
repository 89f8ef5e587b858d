"""Read availability traces and device speeds: tables of numbers with fixed column names."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from decimal import Decimal
from itertools import compress
from pathlib import Path

import numpy as np
import numpy.typing as npt

from fedsim.core import EnvironmentInfo, Problem, ScenarioError
from fedsim.core.client_names import UNKNOWN, UNTRAINED, ClientIds
from fedsim.core.contracts import Ids, Vector
from fedsim.participation.traces.columns import USUAL_NAMES
from fedsim.tabular.cells import TableCells, find_matching_columns, read_cells
from fedsim.tabular.errors import ReadError, raise_if_file_has_problems
from fedsim.tabular.formats import TableFormatOptions
from fedsim.tabular.numbers import DecimalMark, NumberParser
from fedsim.tabular.skipped_rows import warn_about_reading, warn_once
from fedsim.tabular.text_column import TextColumn

Mask = npt.NDArray[np.bool_]


@dataclass(frozen=True, eq=False)
class NumericTable:
    """A table of numbers read from a file, with the line number of each row for error messages.

    Attributes
    ----------
    columns : the columns by name, without the rows that could not be read.
    lines : the line of each row in the file.
    parse_problems : the problems of the rows that could not be read.
    labels : the text in the column `client` of each row, if the table has been matched with clients.
    unread_labels : by line, that text in the rows that could not be read.
    """

    path: Path
    columns: dict[str, Vector]
    lines: Ids
    parse_problems: tuple[Problem, ...] = ()
    labels: tuple[str, ...] = ()
    unread_labels: Mapping[int, str] = field(default_factory=dict)

    def __len__(self) -> int:
        return len(self.lines)

    def build_invalid_row_errors(self, wrong: Mask, key: str, message: Callable[[int], str]) -> list[Problem]:
        """Return one error, with its line number, for each table row in which the mask `wrong` is True.

        `key` names the column, and `message` returns the error text for a row index.
        """
        rows: list[int] = np.flatnonzero(wrong).tolist()
        return [Problem(str(self.path), int(self.lines[row]), 1, key, message(row)) for row in rows]

    def raise_if_rows_invalid(self, problems: list[Problem]) -> None:
        """Raise one ScenarioError with all errors in a table file, if there are any.

        It lists the caller's `problems` and the rows that could not be parsed as numbers.
        """
        raise_if_file_has_problems(self.path, [*self.parse_problems, *problems])


def read_client_table(
    path: Path,
    names: tuple[str, ...],
    world: EnvironmentInfo,
    ids: ClientIds | None,
    decimal: DecimalMark | None,
    encoding: str | None,
    *,
    client: str = "client",
    label_hint: str = "",
    percent: bool = False,
) -> NumericTable:
    """Read the numeric columns `names`, and the column `client` as positions among `world`'s clients.

    The row of an unknown client is left out, and recorded as an error like a row that cannot be read. A user without
    a training row needs no valid values, and is left out too.
    """
    table = read_table(path, names, decimal, encoding, label=client, label_hint=label_hint, percent=percent)
    distinct = list(dict.fromkeys(table.labels))
    match = world.client_names.find(distinct, world.num_clients, ids, needs_all=True)
    position_of = dict(zip(distinct, match.positions, strict=True))
    clients = np.array([position_of[label] for label in table.labels], np.float64)
    known = clients >= 0
    unknown = table.build_invalid_row_errors(
        clients == UNKNOWN,
        client,
        lambda row: f"{table.labels[row][:40] or 'an empty name'} does not exist ({match.allowed})",
    )
    unread = world.client_names.find(list(table.unread_labels.values()), world.num_clients, match.ids).positions
    spared = {line for line, position in zip(table.unread_labels, unread, strict=True) if position == UNTRAINED}
    table = replace(table, parse_problems=tuple(one for one in table.parse_problems if one.line not in spared))
    if not known.any():
        table.raise_if_rows_invalid(unknown)
    if not unknown:
        warn_about_reading(path, match.confirm(path))
    columns = {name: values[known] for name, values in {**table.columns, "client": clients}.items()}
    labels = tuple(compress(table.labels, known))
    return NumericTable(
        path, columns, table.lines[known], (*table.parse_problems, *unknown), labels, table.unread_labels
    )


def find_client_rows(table: NumericTable, clients: Ids, world: EnvironmentInfo, problems: list[Problem]) -> Ids:
    """Return the row of each client. Raise ScenarioError for the caller's `problems`, or unless each has one row."""
    listed, first_rows = np.unique(table.columns["client"].astype(np.int64), return_index=True)
    repeated = np.ones(len(table), bool)
    repeated[first_rows] = False
    twice = table.build_invalid_row_errors(repeated, "client", lambda row: f"{table.labels[row]} is listed twice")
    table.raise_if_rows_invalid(twice + problems)
    if len(missing := np.setdiff1d(clients, listed)):
        names = world.client_names.names or range(world.num_clients)
        text = f"has no line for client {names[missing[0]]} ({missing.size} clients are missing)"
        raise ScenarioError(f"{table.path}: {text}; add one line per client")
    return first_rows[listed.searchsorted(clients)]


def read_table(
    path: Path,
    names: tuple[str, ...],
    decimal: DecimalMark | None = None,
    encoding: str | None = None,
    *,
    label: str | None = None,
    label_hint: str = "",
    percent: bool = False,
) -> NumericTable:
    """Read the numeric columns `names` from a table file, such as a CSV or Excel file. Other columns are ignored.

    A row is left out if one of these cells is not a finite number. The returned table records an error for each such
    row, so that the caller can report these errors together with its own. The column `label` is read too, as text.
    With `percent`, 5% is read as 0.05. `label_hint` ends the error if the column `label` is missing.

    Raises
    ------
    ScenarioError : the file cannot be read, lacks a column or has no valid row, or it is unclear whether its numbers
        use a decimal point or a decimal comma.
    """
    # Every format of `fedsim.tabular` is supported.
    names = (label, *names) if label else names
    cells = read_cells(path, names, TableFormatOptions(encoding))
    matches = [find_matching_columns(cells.names, name) for name in names]
    if label == "client" and not matches[0]:
        matches[0] = [index for name in USUAL_NAMES[label] for index in find_matching_columns(cells.names, name)]
    if any(len(indices) != 1 for indices in matches):
        message = f"the header must have the columns {','.join(names)}, got {','.join(cells.names)[:200]!r}"
        hint = "" if matches[0] else label_hint
        raise ReadError(path, message + cells.header_hint + hint, cells.header_line)
    if not len(cells.lines):
        raise ReadError(path, "has no rows below its header", cells.header_line)
    for warning in filter(None, (cells.skipped, cells.quote_warning)):
        warn_once(path, warning)
    column_indices = {name: indices[0] for name, indices in zip(names, matches, strict=True)}
    label_columns = [column_indices.pop(label)] if label else []
    percentages = {name: _remove_percent_signs(cells, index) for name, index in column_indices.items() if percent}
    parser = NumberParser(cells, decimal, label_columns)
    columns = {name: parser.parse(index).values for name, index in column_indices.items()}
    for name, rows in percentages.items():
        # In binary, 0.7 / 100 is not 0.007.
        columns[name][rows] = [float(Decimal(repr(value)).scaleb(-2)) for value in columns[name][rows].tolist()]
    valid = np.all([np.isfinite(values) for values in columns.values()], axis=0)
    # A short row is fine if only ignored columns are missing.
    ragged = {row: count for row, count in cells.irregular.items() if count > len(cells.names) or not valid[row]}
    valid[list(ragged)] = False
    problems = [] if valid.all() else _describe_invalid_rows(cells, column_indices, columns, ragged)
    if not valid.any():
        raise_if_file_has_problems(path, problems)
    labels = tuple(cell.strip() for index in label_columns for cell in compress(cells.get_column(index), valid))
    columns = {name: values[valid] for name, values in columns.items()}
    texts = (cell for index in label_columns for cell in compress(cells.get_column(index), ~valid))
    unread = dict(zip(cells.lines[~valid].tolist(), texts, strict=False))
    return NumericTable(path, columns, cells.lines[valid], tuple(problems), labels, unread)


def _remove_percent_signs(cells: TableCells, index: int) -> list[int]:
    """Remove the signs from a column in place, and return the rows that had one."""
    texts = cells.get_column(index)
    bare = [re.sub(r"\s*[%\N{FULLWIDTH PERCENT SIGN}]\s*$", "", text) for text in texts]
    cells.columns = [TextColumn(bare.copy) if k == index else column for k, column in enumerate(cells.columns)]
    return [row for row, text in enumerate(texts) if text != bare[row]]


def _describe_invalid_rows(
    cells: TableCells, column_indices: dict[str, int], columns: dict[str, Vector], ragged: dict[int, int]
) -> list[Problem]:
    file = str(cells.path)
    width = len(cells.names)
    problems = [
        Problem(file, int(cells.lines[row]), 1, "", f"has {count} fields instead of {width}")
        for row, count in ragged.items()
    ]
    texts = [cells.columns[index].tolist() for index in range(max(column_indices.values()) + 1)]
    for name, index in column_indices.items():
        for row in np.flatnonzero(~np.isfinite(columns[name])).tolist():
            if row not in ragged:
                start = 1 + sum(len(column[row]) + 1 for column in texts[:index])
                message = f"must be a finite number, got {texts[index][row].strip()!r}"
                problems.append(Problem(file, int(cells.lines[row]), start, name, message))
    return problems
