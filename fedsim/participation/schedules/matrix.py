"""Read an availability matrix: a table with a row for each client and a column for each round."""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice, pairwise
from pathlib import Path

import numpy as np

from fedsim.core import EnvironmentInfo, Problem
from fedsim.core.client_names import UNKNOWN, UNTRAINED, ClientIds, ClientMatch, ClientNames, parse_whole_number
from fedsim.core.contracts import Ids
from fedsim.core.rng import Mask
from fedsim.participation.membership import NamedGroupEnvironment
from fedsim.tabular.errors import ReadError, raise_if_file_has_problems
from fedsim.tabular.formats import TableFormatCandidate, TableFormatOptions, list_table_format_candidates
from fedsim.tabular.header import SAMPLE_ROWS, drop_trailing_empty_cells
from fedsim.tabular.numbers import normalize_number_text
from fedsim.tabular.row_readers import Record, iterate_text_records
from fedsim.tabular.skipped_rows import (
    ABOVE,
    COMMENT,
    REPEATED,
    SUMMARY,
    SUMMARY_NAME,
    describe_skipped_lines,
    warn_about_reading,
    warn_once,
)
from fedsim.tabular.table_column import SPREADSHEET_BOOLEANS

_WORDS = {**SPREADSHEET_BOOLEANS, "t": True, "yes": True, "f": False, "no": False}
_CLIENT_COLUMN = re.compile("(client|device|node|site|user)([ _-]?(id|name))?|id|name", re.IGNORECASE)


@dataclass(frozen=True)
class _Rows:
    """The clients' rows without their labels, and the header, which has a cell for each round."""

    records: list[Record]
    labels: list[str] | None
    header: Record | None


def read_matrix(
    path: Path, world: EnvironmentInfo | None = None, ids: ClientIds | None = None, encoding: str | None = None
) -> Mask:
    """Return who is available, as (clients, rounds). The rows are in the order of `world`'s clients, if it is given.

    Raises
    ------
    ScenarioError : a cell is not 0, 1, true or false, or the rows do not match the clients.
    """
    records = _move_labels_first(_read_records(path, encoding))
    expected = _expect_rows(records, world) if isinstance(world, NamedGroupEnvironment) else world
    rows = _separate_names(records, expected and _expect_untrained_users(records, expected))
    if rows.header and _looks_like_row(rows.header[1]):
        warn_about_reading(path, f"line {rows.header[0]} is read as the names of the rounds, not as a client")
    matrix = _parse_cells(path, rows)
    if isinstance(world, NamedGroupEnvironment):
        return matrix[_find_member_rows(path, rows, world, ids)]
    return matrix if world is None else matrix[_find_client_rows(path, rows, world, ids)]


def _parse_bit(cell: str) -> bool | None:
    if cell in ("0", "1"):
        return cell == "1"
    if cell.lower() in _WORDS:
        return _WORDS[cell.lower()]
    number = normalize_number_text(cell, "point") or normalize_number_text(cell, "comma") or "nan"
    return {0.0: False, 1.0: True}.get(float(number))


def _count_bits(cells: list[str]) -> int:
    bits = {cell for cell in set(cells) if _parse_bit(cell.strip()) is not None}
    return sum(cell in bits for cell in cells)


def _rate_format(candidate: TableFormatCandidate) -> tuple[float, int]:
    """Return the share of the cells that are bits, and their number."""
    rows: list[list[str]] = []
    with suppress(ReadError):  # With a wrong delimiter, quotes may seem unbalanced.
        rows.extend(drop_trailing_empty_cells(cells) for _, cells in islice(candidate.records(), SAMPLE_ROWS))
    cells = [cell for row in rows if row and not row[0].startswith("#") for cell in row[:SAMPLE_ROWS]]
    bits = _count_bits(cells)
    return bits / max(1, len(cells)), bits


def _read_records(path: Path, encoding: str | None) -> list[Record]:
    """Return the header, if there is one, and the clients' rows."""
    candidates = list_table_format_candidates(path, TableFormatOptions(encoding))
    first = candidates[0]
    if first.delimiter is not None:
        # NumPy's savetxt separates by spaces.
        candidates.append(replace(first, records=partial(iterate_text_records, first.text, " ", path), delimiter=" "))
        # Otherwise a delimiter that does not occur would read "1,0" as one number.
        candidates = [one for one in candidates if one is first or str(one.delimiter) in first.text]
    records: list[Record] = []
    skipped: dict[str, list[int]] = {ABOVE: [], COMMENT: [], REPEATED: [], SUMMARY: []}
    for line, written in max(candidates, key=_rate_format).records():
        cells = drop_trailing_empty_cells([cell.strip() for cell in written])
        if cells and cells[0].startswith(("#", "```")) and _count_bits(cells[1:]) < max(1, len(cells) - 1):
            skipped[COMMENT].append(line)
        elif records and cells == records[0][1] and _count_bits(cells[1:]) < len(cells) - 1:
            skipped[REPEATED].append(line)
        elif cells:
            records.append((line, cells))
    while records and any(map(SUMMARY_NAME.fullmatch, records[-1][1])):
        skipped[SUMMARY].append(records.pop()[0])
    # A title has no bits, and is narrower than the table.
    while len(records) > 1 and not _count_bits(records[0][1]) and _is_title(records[0][1], records[-1][1]):
        skipped[ABOVE].append(records.pop(0)[0])
    if not any(_count_bits(cells) for _, cells in records):
        raise ReadError(path, "needs a row for each client, with 0 or 1 for each round", 1)
    if warning := describe_skipped_lines(skipped):
        warn_once(path, warning)
    return records


def _is_title(cells: list[str], last: list[str]) -> bool:
    return sum(map(bool, cells)) < len(last) - 1 or (len(cells) == 1 and len(last) == 2 and " " in cells[0])


def _looks_like_row(rounds: list[str]) -> bool:
    return _count_bits(rounds) == len(rounds) and rounds not in (["0"], ["1"], ["0", "1"])


def _move_labels_first(records: list[Record]) -> list[Record]:
    """Put the column of the clients' labels first, if it stands among or after the rounds."""
    first = records[0][1]
    body = [cells for _, cells in records[1:] if len(cells) == len(first)]
    # pandas writes its index under an empty name.
    start = 0 if first[0] else 1
    if not body or not (start or _count_bits([cells[0] for cells in body])):
        return records

    def has_labels(column: int) -> bool:
        if _CLIENT_COLUMN.fullmatch(first[column]):
            return True
        others = {cells[column] for cells in body} - {"0", "1"}
        return len(others) - _count_bits([*others]) >= max(2, len(body) - 2)

    found = [column for column in range(start, len(first)) if has_labels(column)]
    if len(found) != 1:
        return records
    k = found[0]
    return [(line, [*cells[k : k + 1], *cells[start:k], *cells[k + 1 :]] or cells) for line, cells in records]


def _expect_rows(records: list[Record], group: NamedGroupEnvironment) -> EnvironmentInfo:
    """Return the run's environment, with the group's size if the records may be a header and the members."""
    first = records[0][1]
    is_whole_run = len(records) == group.outer.num_clients and _count_bits(first) == len(first)
    if len(records) == group.num_clients + 1 and not is_whole_run:
        return replace(group.outer, num_clients=group.num_clients)
    return group.outer


def _expect_untrained_users(records: list[Record], world: EnvironmentInfo) -> EnvironmentInfo:
    """Return the environment with one more client for each row that a user without a training row seems to have."""
    names = world.client_names
    if names.users is None:
        return world
    column = [cells[0] for _, cells in records]
    has_labels = len(set(column[1:])) == len(column) - 1 and _count_bits(column) < len(column)
    if has_labels and (untrained := names.find(column, world.num_clients, "names").positions.count(UNTRAINED)):
        return replace(world, num_clients=world.num_clients + untrained)
    if len(records) >= len(names.users.clients) > world.num_clients:
        return replace(world, num_clients=len(names.users.clients))
    return world


def _separate_names(records: list[Record], world: EnvironmentInfo | None) -> _Rows:
    """Split off the header and the column of labels, if there are any."""
    first = records[0][1]
    header = records[0] if len(records) > 1 and _is_header(first, records[1:], world) else None
    body = records[1:] if header else records
    column = [cells[0] for _, cells in body]
    if header and len(first) == len(body[0][1]) - 1:  # R writes no cell above the labels.
        return _Rows([(line, cells[1:]) for line, cells in body], column, header)
    bits = _count_bits(column)
    if len(set(column)) < len(column):
        has_labels = 2 * bits < len(column)
    elif bits < len(column):
        has_labels = len(body[0][1]) > 1
    else:  # One or two clients may be called 0 and 1. A round is named like the next round.
        has_labels = header is not None and len(first) > 1 and _find_pattern(first[0]) != _find_pattern(first[1])
    if not has_labels:
        return _Rows(body, None, header)
    return _Rows([(line, cells[1:]) for line, cells in body], column, header and (header[0], first[1:]))


def _is_header(first: list[str], below: list[Record], world: EnvironmentInfo | None) -> bool:
    rounds = first[1:] or first
    bits = _count_bits(rounds)
    if not first[0] or not bits:
        return True
    # Rounds may have any names, such as 23, 0, 1 or M, T, W. Then only the number of rows shows the header.
    count = None if world is None else world.num_clients
    has_title = _parse_bit(first[0]) is None
    if bits < len(rounds) and (has_title or len(rounds) - bits > 1) and count in (None, len(below)):
        return True
    if world and has_title and count == len(below) and world.client_names.find_by_name(first[:1]) == [UNKNOWN]:
        return True
    numbers = [number for number in map(parse_whole_number, rounds) if number is not None]
    if len(numbers) < len(rounds) or not all(a < b for a, b in pairwise(numbers)):
        return False
    if len(rounds) - bits > 1:
        return True
    # The rounds 0, 1 and 2 look much like a client's row.
    if count is not None:
        return len(below) == count and numbers[0] in (0, 1)
    return bits < len(rounds) and first[0] != first[1]


def _find_pattern(name: str) -> str:
    return re.sub("[0-9]+", "0", name)


def _parse_cells(path: Path, rows: _Rows) -> Mask:
    width = len((rows.header or rows.records[0])[1])
    bits = {cell: _parse_bit(cell) for _, cells in rows.records for cell in set(cells)}
    problems = []
    for line, cells in rows.records:
        if len(cells) != width or not cells:
            problems.append(Problem(str(path), line, 1, "", f"has {len(cells)} rounds instead of {width}"))
        elif wrong := [round for round, cell in enumerate(cells, 1) if bits[cell] is None]:
            message = f"must be 0, 1, true or false, got {cells[wrong[0] - 1][:40]!r}"
            problems.append(Problem(str(path), line, 1, f"round {wrong[0]}", message))
    raise_if_file_has_problems(path, problems)
    return np.array([[bits[cell] for cell in cells] for _, cells in rows.records], bool)


def _find_member_rows(path: Path, rows: _Rows, group: NamedGroupEnvironment, ids: ClientIds | None) -> Ids:
    """Return each member's row. Labels refer to the whole run, whose other clients need no row."""
    names = group.outer.client_names
    count = group.outer.num_clients
    _reject_transposed(path, rows, names)
    has_untrained = rows.labels is not None and UNTRAINED in names.find(rows.labels, count, ids).positions
    if len(rows.records) in (count, len(names.undo_validation(count)[1])) and not has_untrained:
        return _find_client_rows(path, rows, group.outer, ids)[group.members]
    if rows.labels is None:
        if len(rows.records) != group.num_clients:
            text = f"has {len(rows.records)} rows, but the group has {group.num_clients} of {count} clients"
            raise ReadError(path, f"{text}; begin each row with its client")
        return np.argsort(_find_clients(path, rows, group, ids))
    advice = "name or number the clients as in the whole run"
    listed = _check_labels(path, rows, names.find(rows.labels, count, ids), advice)
    if len(missing := np.setdiff1d(group.members, listed)):
        name = (names.names or range(count))[missing[0]]
        raise ReadError(path, f"has no row for the group's client {name}; add one, and {advice}")
    row_of = {client: row for row, client in enumerate(listed)}
    return np.array([row_of[client] for client in group.members.tolist()])


def _reject_transposed(path: Path, rows: _Rows, names: ClientNames) -> None:
    header = [] if rows.header is None else rows.header[1]
    names_columns = any(parse_whole_number(cell) is None for cell in header) and names.names is not None
    if names_columns and UNKNOWN not in names.find_by_name(header):
        raise ReadError(path, "has a column for each client; transpose it, so that each has a row")


def _find_client_rows(path: Path, rows: _Rows, world: EnvironmentInfo, ids: ClientIds | None) -> Ids:
    """Return the row of each client. Users without a training row may have a row too."""
    names = world.client_names
    count = world.num_clients
    whole, positions = names.undo_validation(count)
    if rows.labels is not None and names.users is not None:
        match = names.find(rows.labels, count, ids, needs_all=True)
        if UNTRAINED in match.positions and UNKNOWN not in match.positions:
            row_of = {client: row for row, client in enumerate(_check_labels(path, rows, match, ""))}
            if missing := [client for client in range(count) if client not in row_of]:
                raise ReadError(path, f"has no row for the client {(names.names or range(count))[missing[0]]}; add one")
            return np.array([row_of[client] for client in range(count)])
    if len(rows.records) == len(positions):
        world = replace(world, num_clients=len(positions), client_names=whole)
        order: Ids = np.argsort(_find_clients(path, rows, world, ids))[np.array(positions) != UNTRAINED]
        return order
    return np.argsort(_find_clients(path, rows, replace(world, client_names=replace(names, users=None)), ids))


def _find_clients(path: Path, rows: _Rows, world: EnvironmentInfo, ids: ClientIds | None) -> list[int]:
    names = world.client_names
    count = world.num_clients
    _reject_transposed(path, rows, names)
    if len(rows.records) != count:
        hint = _explain_row_count(rows, names, count)
        raise ReadError(path, f"has rows for {len(rows.records)} clients, but the scenario has {count}{hint}")
    advice = "correct it, or set `client_ids: positions` to go by the rows' order"
    return _check_labels(path, rows, names.find_rows(rows.labels, count, ids), advice)


def _check_labels(path: Path, rows: _Rows, match: ClientMatch, advice: str) -> list[int]:
    problems = []
    seen = set()
    for (line, _), label, position in zip(rows.records, rows.labels or (), match.positions, strict=False):
        if position == UNKNOWN:
            problems.append(Problem(str(path), line, 1, "", f"{label!r} does not exist ({match.allowed}); {advice}"))
        elif position in seen and position != UNTRAINED:
            problems.append(Problem(str(path), line, 1, "", f"{label!r} is listed twice"))
        seen.add(position)
    raise_if_file_has_problems(path, problems)
    warn_about_reading(path, match.confirm(path))
    return match.positions


def _explain_row_count(rows: _Rows, names: ClientNames, count: int) -> str:
    """Return the end of an error: a missing or surplus client if the rows have names, or else a hint."""
    labels = rows.labels or []
    positions = names.find_by_name(labels)
    if not any(position != UNKNOWN for position in positions):
        return "; if its columns are the clients, transpose it" if len(rows.records[0][1]) == count else ""
    missing = sorted(set(range(count)) - set(positions))
    if missing and names.names:
        return f"; add a row for {names.names[missing[0]]!r}"
    row = next(row for row, position in enumerate(positions) if position == UNKNOWN or position in positions[:row])
    return f"; remove {labels[row]!r} in line {rows.records[row][0]}"
