"""Find which column of a log has which role, and so the shape of the log."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict
from itertools import islice
from pathlib import Path

from fedsim.participation.traces.options import LogFormat
from fedsim.tabular.cells import TableCells, find_matching_columns, read_cells
from fedsim.tabular.errors import ReadError
from fedsim.tabular.formats import TableFormatOptions, list_table_format_candidates
from fedsim.tabular.header import SAMPLE_ROWS, is_comment_row

Roles = dict[str, int]
PLAIN_TABLE = {"client": "client", "start": "start_s", "end": "end_s"}
USUAL_NAMES = {
    "client": ("client", "client_id", "device", "device_id", "node", "node_id", "host", "user", "user_id"),
    "start": ("start_s", "start", "start_time", "begin", "from"),
    "end": ("end_s", "end", "end_time", "stop", "stop_time", "to"),
    "time": ("time_s", "time", "timestamp", "datetime", "ts"),
    "state": ("state", "status", "event", "online", "available"),
}
_SHAPES = "client, start and end (sessions), client, time and state (changes), or client and time (heartbeats)"


def read_columns(path: Path, format: LogFormat) -> tuple[TableCells, Roles]:
    """Return a log's cells, and the column of each role. Raise ReadError if a role has none, or several."""
    given = {role: column for role, column in asdict(format.columns).items() if column is not None}
    rows = _read_first_rows(path)
    if positions := {role: column for role, column in given.items() if isinstance(column, int)}:
        return _read_without_header(path, rows, positions), positions
    if format.may_be_plain and any(is_plain_header(row) for _, row in rows):
        cells = read_cells(path, [*PLAIN_TABLE.values()])
        found = {role: find_matching_columns(cells.names, name) for role, name in PLAIN_TABLE.items()}
    else:
        matches = ((row, _match(row, given)) for _, row in rows)
        headers = ([row[own[0]] for own in roles.values()] for row, roles in matches if all(roles.values()))
        cells = read_cells(path, next(headers, [*PLAIN_TABLE.values()]), units=True)
        found = _match(cells.names, given)
    for role, indices in found.items():
        if len(indices) != 1:
            raise ReadError(path, _explain(cells, role, indices, given.get(role)), cells.header_line)
    return cells, {role: indices[0] for role, indices in found.items()}


def is_plain_header(names: Sequence[str]) -> bool:
    """Return whether a header has the columns client, start_s and end_s."""
    return all(find_matching_columns(names, name) for name in PLAIN_TABLE.values())


def find_usual_columns(names: Sequence[str], role: str) -> list[int]:
    """Return the columns whose names suggest a role. The role's own name goes before the others."""
    own = find_matching_columns(names, PLAIN_TABLE.get(role, role)) or find_matching_columns(names, role)
    return own or [index for name in USUAL_NAMES[role] for index in find_matching_columns(names, name)]


def _match(names: Sequence[str], given: dict[str, str]) -> dict[str, list[int]]:
    """Return the candidates for each role of the likeliest shape."""
    found = {role: find_matching_columns(names, name) for role, name in given.items() if name}
    taken = {index for indices in found.values() for index in indices}
    for role in USUAL_NAMES.keys() - found.keys():
        found[role] = [index for index in find_usual_columns(names, role) if index not in taken]
    has_sessions = given.keys() & {"start", "end"} or (found["start"] and found["end"]) or not found["time"]
    roles = ["client", "start", "end"] if has_sessions and "time" not in given else ["client", "time"]
    if given.get("state", found["state"]):
        roles.append("state")
    return {role: found[role] for role in roles}


def _explain(cells: TableCells, role: str, indices: list[int], name: str | None) -> str:
    header = f"the header {','.join(cells.names)[:300]!r}"
    if indices:
        names = " and ".join(repr(cells.names[index]) for index in indices)
        return f"the columns {names} could each be the {role}; name one in `columns.{role}`, or rename the others"
    if name:
        return f"{header} has no column {name!r}; correct `columns.{role}`{cells.header_hint}"
    remedy = f"give the names, or without a header the positions, of {_SHAPES} in `columns`"
    return f"{header} has no column for the {role}; {remedy}{cells.header_hint}"


def _read_first_rows(path: Path) -> list[tuple[str | None, list[str]]]:
    """Return the first rows under each possible delimiter, or of each sheet."""
    rows: list[tuple[str | None, list[str]]] = []
    for candidate in list_table_format_candidates(path):
        # With a wrong delimiter, quotes may seem unbalanced.
        with suppress(ReadError):
            rows.extend((candidate.delimiter, row) for _, row in islice(candidate.records(), SAMPLE_ROWS))
    return [(delimiter, row) for delimiter, row in rows if len(row) > 1]


def _read_without_header(path: Path, rows: list[tuple[str | None, list[str]]], positions: Roles) -> TableCells:
    last = max(positions.values())
    shapes = [(delimiter, len(row)) for delimiter, row in rows if len(row) > last and not is_comment_row(row, len(row))]
    if not shapes:
        raise ReadError(path, f"has no column {last}; the positions in `columns` count from 0", 1)
    # If a comma divides the rows as evenly as another delimiter does, it is a decimal mark.
    delimiter, width = max(shapes, key=lambda shape: (shapes.count(shape), shape[0] != ","))
    names = tuple(f"column {index}" for index in range(width))
    return read_cells(path, names, TableFormatOptions(delimiter=delimiter, columns=names))
