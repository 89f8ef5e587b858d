"""Read a communication graph from an edge list: a file with two client ids per row."""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path

import numpy as np
import numpy.typing as npt

from fedsim.core import Problem
from fedsim.core.client_names import UNKNOWN, UNTRAINED, ClientIds, ClientMatch, ClientNames, parse_whole_number
from fedsim.tabular.cells import find_matching_columns, read_cells
from fedsim.tabular.errors import ReadError, raise_if_file_has_problems
from fedsim.tabular.formats import TableFormatOptions, list_table_format_candidates
from fedsim.tabular.header import SAMPLE_ROWS, drop_trailing_empty_cells, normalize_column_name
from fedsim.tabular.row_readers import ANY_DELIMITER, Record, is_blank_row
from fedsim.tabular.skipped_rows import ABOVE, describe_skipped_lines, warn_about_reading, warn_once

HEADERS = (("source", "target"), ("from", "to"), ("src", "dst"), ("u", "v"))
"""The column names by which the two ends of an edge are found among other columns."""
_ID = re.compile(r"[0-9]{1,18}(?![.,]000$)(?:[.,]0+)?|[0-9](?:\.[0-9]+)?[eE]\+?0?[0-9]")
"""A client id, perhaps written as a float, as NumPy does. 1.000 is not accepted, because it may mean a thousand."""
_NO_CELLS = "empty or read as a comment"
NUMBER_START = re.compile(r"[-+]?\.?[0-9]|\{")


def read_edges(
    path: Path,
    num_clients: int,
    names: ClientNames | None = None,
    ids: ClientIds | None = None,
    encoding: str | None = None,
) -> npt.NDArray[np.int64]:
    """Read the edges of a graph from a text file or spreadsheet, as an array with two client ids per row.

    A header is optional. In a text file, spaces may separate the ids, and `#` starts a comment. A line may end with
    `{}`, which networkx writes for an edge without attributes. The file must not contain edge weights, because the
    scenario's option `mixing` sets the weights with which clients average their models.

    A user without a training row has the id UNTRAINED.

    Raises
    ------
    ScenarioError : a row is not an edge between two clients. The message gives the lines of the first twenty such rows.
    """
    names = names or ClientNames()
    named = None if names.names is None or ids == "positions" else _read_named_rows(path, names, encoding)
    rows, skipped = named or _read_edge_rows(path, encoding)
    labels = list(dict.fromkeys(label for _, fields in rows for label in fields[:2]))
    edges = look_up_ends(path, rows, labels, names.find(labels, num_clients, ids))
    if skipped:
        warn_once(path, skipped)
    return edges


def look_up_ends(path: Path, rows: list[Record], labels: list[str], match: ClientMatch) -> npt.NDArray[np.int64]:
    """Return the two clients of each row, given the `match` of the `labels`. Raise ScenarioError for other rows."""
    position_of = dict(zip(labels, match.positions, strict=True))
    edges = [[position_of[label] for label in fields[:2]] for _, fields in rows]
    problems = [
        Problem(str(path), line, 1, "", message)
        for (line, fields), ends in zip(rows, edges, strict=True)
        if (message := _find_edge_row_error(fields, ends, match.allowed))
    ]
    raise_if_file_has_problems(path, problems)
    warn_about_reading(path, match.confirm(path))
    return np.array(edges, np.int64).reshape(-1, 2)


def _read_named_rows(path: Path, names: ClientNames, encoding: str | None) -> tuple[list[Record], str | None] | None:
    """Return what `_read_edge_rows` does for a file with names of clients, which may contain spaces; else None."""
    candidates = list_table_format_candidates(path, TableFormatOptions(encoding))
    candidates += list_table_format_candidates(path, TableFormatOptions(encoding, ANY_DELIMITER))
    best: list[Record] = []
    known: set[str] = set()
    for candidate in candidates:
        rows: list[Record] = []
        with suppress(ReadError):  # With a wrong delimiter, quotes may seem unbalanced.
            cleaned = [(line, _clean_edge_row_cells(cells)) for line, cells in candidate.records()]
            rows = [(line, fields) for line, fields in cleaned if fields]
        labels = list({label for _, fields in rows for label in fields if parse_whole_number(label) is None})
        found = {
            label for label, position in zip(labels, names.find_by_name(labels), strict=True) if position != UNKNOWN
        }
        if len(found) > len(known):
            best = rows
            known = found
    if not known:
        return None
    if by_header := _read_rows_by_header(path, best, encoding):
        return by_header
    start = next(index for index, (_, fields) in enumerate(best) if not known.isdisjoint(fields))
    return best[start:], describe_skipped_lines({ABOVE: [line for line, _ in best[:start]][:-1]})


def _read_rows_by_header(
    path: Path, rows: list[Record], encoding: str | None
) -> tuple[list[Record], str | None] | None:
    for _, fields in rows[:SAMPLE_ROWS]:
        for ends in HEADERS:
            if set(ends) <= set(map(normalize_column_name, fields)):
                named, warning = _read_source_target_columns(path, ends, encoding)
                if named:
                    return named, warning
    return None


def _read_edge_rows(path: Path, encoding: str | None) -> tuple[list[Record], str | None]:
    """Return the rows of an edge list file without its titles and header, and a warning about skipped rows.

    Each row has two client ids, followed by a weight if the file has one.
    """
    sheets = [
        [(line, _clean_edge_row_cells(cells)) for line, cells in candidate.records()]
        for candidate in list_table_format_candidates(path, TableFormatOptions(encoding, ANY_DELIMITER))
    ]
    records = max(sheets, key=lambda sheet: sum(bool(fields and _ID.fullmatch(fields[0])) for _, fields in sheet))
    rows = [(line, fields) for line, fields in records if fields]
    # Titles and the header have no number among their first two fields.
    numeric = (index for index, (_, fields) in enumerate(rows) if any(map(NUMBER_START.match, fields[:2])))
    start = next(numeric, 0)
    if by_header := _read_rows_by_header(path, rows, encoding):
        return by_header
    end = rows[-1][0] if rows else 0
    skipped = {
        ABOVE: [line for line, _ in rows[:start]][:-1],
        _NO_CELLS: [line for line, fields in records if not fields and line < end],
    }
    if start:  # Below a header, text in further columns is a remark.
        rows = [(line, [*fields[:2], *filter(NUMBER_START.match, fields[2:])]) for line, fields in rows[start:]]
    return rows, describe_skipped_lines(skipped)


def _clean_edge_row_cells(cells: list[str]) -> list[str]:
    if is_blank_row(cells) or cells[0].startswith(("#", "```")):
        return []
    fields = drop_trailing_empty_cells([cell.strip() for cell in cells])
    return drop_trailing_empty_cells([*fields[:-1], fields[-1].removesuffix("{}")])


def _read_source_target_columns(
    path: Path, ends: tuple[str, str], encoding: str | None
) -> tuple[list[Record], str | None]:
    """Read the edges from two named columns, such as `source` and `target`. There are none if a column is missing."""
    cells = read_cells(path, ends, TableFormatOptions(encoding))
    source, target, weight = (find_matching_columns(cells.names, name)[:1] for name in (*ends, "weight"))
    if not (source and target):
        return [], None
    rows = zip(*map(cells.get_column, source + target + weight), strict=True)
    edges = [
        (int(line), drop_trailing_empty_cells([cell.strip() for cell in row]))
        for line, row in zip(cells.lines, rows, strict=True)
    ]
    return edges, cells.skipped


def _find_edge_row_error(fields: list[str], ids: list[int], allowed: str) -> str | None:
    """Return an error message for a row of an edge list, or None if the row is a valid edge."""
    text = " ".join(fields)
    text = repr(text if len(text) <= 60 else f"{text[:60]}...")
    if len(ids) < 2:
        return f"an edge must be two client ids, got {text}"
    if len(fields) > 2:
        advice = "name the columns in a header, set `round_s` for times, or remove any weights, which `mixing` sets"
        return f"an edge must be only two client ids, got {text}; {advice}"
    if UNKNOWN in ids:
        return f"an edge must be two client ids ({allowed}), got {text}"
    return f"an edge must join two different clients, got {text}" if ids[0] == ids[1] != UNTRAINED else None
