"""Find which column of a log has which role, and so the shape of the log."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import islice
from pathlib import Path

from fedsim.core import ScenarioError
from fedsim.participation.traces.options import LogFormat, list_given_columns
from fedsim.tabular.cells import SPACES_HINT, TableCells, find_matching_columns, read_cells
from fedsim.tabular.durations import find_unit
from fedsim.tabular.errors import ReadError
from fedsim.tabular.formats import TableFormatCandidate, TableFormatOptions, list_table_format_candidates
from fedsim.tabular.header import SAMPLE_ROWS, is_comment_row
from fedsim.tabular.parquet import is_parquet, read_parquet_cells

Roles = dict[str, tuple[int, ...]]
"""The column of each role. Only a time and the state can have several."""
PLAIN_TABLE = {"client": "client", "start": "start_s", "end": "end_s"}
USUAL_NAMES = {
    "client": ("client", "client_id", "device", "device_id", "node", "node_id", "host", "user", "user_id"),
    "start": ("start_s", "start", "start_time", "begin", "from"),
    "end": ("end_s", "end", "end_time", "stop", "stop_time", "to"),
    "duration": ("duration_s", "duration"),
    "time": ("time_s", "time", "timestamp", "datetime", "ts"),
    "state": ("state", "status", "event", "online", "available"),
}
_SHAPES = (
    "client, start and end or duration (sessions), client, time and state (changes), or client and time (heartbeats)"
)


def read_columns(
    path: Path, format: LogFormat, *, needs_client: bool, partition: Mapping[str, str]
) -> tuple[TableCells, Roles]:
    """Return a file's cells, and the columns of each role. Raise ReadError if one is missing or ambiguous.

    `partition` has the columns that a Parquet file's path gives.
    """
    given = list_given_columns(format.columns)
    dialect = TableFormatOptions(format.encoding, format.delimiter, format.sheet, quoting=format.quoting)
    if positions := {role: tuple(map(int, own)) for role, own in given.items() if own and isinstance(own[0], int)}:
        if needs_client and "client" not in positions:
            raise ScenarioError("participation.columns: a file without a header needs the position of `client`")
        if "duration" in positions and "time" in positions:
            positions["start"] = positions.pop("time")
        return _read_without_header(path, dialect, positions), positions
    if is_parquet(path):
        cells = read_parquet_cells(path, partition)
    else:
        candidates = list_table_format_candidates(path, dialect)
        is_plain = format.may_be_plain and any(is_plain_header(row) for _, row in _read_first_rows(candidates))
        header = None if is_plain else _find_header(candidates, format, needs_client)
        # R writes row names and spaces. Between commas, a further cell is more likely a decimal comma.
        row_names = format.delimiter in (" ", "\t")
        expected = header or [*PLAIN_TABLE.values()]
        cells = read_cells(
            path, expected, dialect, row_names=row_names, units=not is_plain, candidates=candidates, needs_all=False
        )
    found = _match(cells.names, format, needs_client)
    for role, parts in found.items():
        for indices, name in zip(parts, given.get(role) or [""] * len(parts), strict=True):
            if len(indices) != 1:
                raise ReadError(path, _explain(cells, role, indices, str(name)), cells.header_line)
    return cells, {role: tuple(indices[0] for indices in parts) for role, parts in found.items()}


def _find_header(candidates: Iterable[TableFormatCandidate], format: LogFormat, needs_client: bool) -> list[str] | None:
    """Return the names that have a role in the first row that has all roles."""
    for _, row in _read_first_rows(candidates):
        if len(row) > 1:
            matches = [indices for parts in _match(row, format, needs_client).values() for indices in parts]
            if all(matches):
                return [row[indices[0]] for indices in matches]
    return None


def is_plain_header(names: Sequence[str]) -> bool:
    """Return whether a header has the columns client, start_s and end_s."""
    return all(find_matching_columns(names, name) for name in PLAIN_TABLE.values())


def find_usual_columns(names: Sequence[str], role: str) -> list[int]:
    """Return the columns whose names suggest a role. The role's own name goes before the others."""
    own = find_matching_columns(names, PLAIN_TABLE.get(role, role)) or find_matching_columns(names, role)
    usual = own or [index for name in USUAL_NAMES[role] for index in find_matching_columns(names, name)]
    if usual or role != "duration":
        return usual
    return [index for index, name in enumerate(names) if name.lower().startswith(role) and find_unit(name).unit]


def _match(names: Sequence[str], format: LogFormat, needs_client: bool) -> dict[str, list[list[int]]]:
    """Return the candidates for each column of each role of the likeliest shape."""
    if format.may_be_plain and is_plain_header(names):
        return {role: [find_matching_columns(names, name)] for role, name in PLAIN_TABLE.items()}
    given = list_given_columns(format.columns)
    found = {role: [find_matching_columns(names, str(name)) for name in own] for role, own in given.items() if own}
    taken = {index for parts in found.values() for indices in parts for index in indices}
    for role in USUAL_NAMES.keys() - found.keys():
        found[role] = [[index for index in find_usual_columns(names, role) if index not in taken]]
    present = {role for role in found if given.get(role, found[role][0])}
    has_sessions = given.keys() & {"start", "end"} or {"start", "end"} <= present or "time" not in present
    roles = ["start", "end"] if has_sessions and "time" not in given else ["time"]
    # Without a key, a duration counts only where the log has no meaning without it.
    is_complete = "end" in present if "end" in roles else "state" in present or format.timeout_s
    if given.get("duration") or ("duration" in present and not is_complete):
        roles = ["start", "duration"]
        if given.get("time") or "start" not in present:
            found["start"] = found["time"]
    if needs_client or "client" in present:
        roles.insert(0, "client")
    if "state" in present:
        roles.append("state")
    return {role: found[role] for role in roles}


def _explain(cells: TableCells, role: str, indices: list[int], name: str | None) -> str:
    header = f"the header {','.join(cells.names)[:300]!r}"
    if indices:
        names = " and ".join(repr(cells.names[index]) for index in indices)
        return f"the columns {names} could each be the {role}; name one in `columns.{role}`, or rename the others"
    if len(cells.names) == 1 and " " in cells.names[0]:
        return f"{header} has no column for the {role}{SPACES_HINT}"
    if name:
        return f"{header} has no column {name!r}; correct `columns.{role}`{cells.header_hint}"
    remedy = f"give the names, or without a header the positions, of {_SHAPES} in `columns`"
    return f"{header} has no column for the {role}; {remedy}{cells.header_hint}"


def _read_first_rows(candidates: Iterable[TableFormatCandidate]) -> Iterator[tuple[str | None, list[str]]]:
    """Yield the first rows under each possible delimiter, or of each sheet."""
    for candidate in candidates:
        # With a wrong delimiter, quotes may seem unbalanced.
        with suppress(ReadError):
            yield from ((candidate.delimiter, row) for _, row in islice(candidate.records(), SAMPLE_ROWS))


def _read_without_header(path: Path, dialect: TableFormatOptions, positions: Roles) -> TableCells:
    if is_parquet(path):
        raise ReadError(path, "names its columns, so give `columns` those names, and no positions")
    rows = list(_read_first_rows(list_table_format_candidates(path, dialect)))
    # Under a wrong delimiter, every row has one cell.
    rows = [(delimiter, row) for delimiter, row in rows if len(row) > 1] or rows
    last = max(map(max, positions.values()))
    shapes = [(delimiter, len(row)) for delimiter, row in rows if len(row) > last and not is_comment_row(row, len(row))]
    if not shapes:
        raise ReadError(path, f"has no column {last}; the positions in `columns` count from 0{SPACES_HINT}", 1)
    # If a comma divides the rows as evenly as another delimiter does, it is a decimal mark.
    delimiter, width = max(shapes, key=lambda shape: (shapes.count(shape), shape[0] != ","))
    names = tuple(f"column {index}" for index in range(width))
    return read_cells(path, names, replace(dialect, delimiter=delimiter, columns=names))
