"""Read edges that have further columns, from a table, a list of timed contacts, GraphML or GML."""

from __future__ import annotations

import io
import re
from codecs import BOM_UTF8
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import islice, pairwise
from pathlib import Path

import numpy as np

from fedsim.core.client_names import UNKNOWN, ClientNames, parse_whole_number
from fedsim.graphs.edge_columns import find_ends, find_named_ends, has_values, is_client, list_names
from fedsim.graphs.edge_list import NUMBER_START
from fedsim.tabular.cells import read_cells
from fedsim.tabular.decoding import decode, read_bytes
from fedsim.tabular.errors import ReadError
from fedsim.tabular.formats import TableFormatCandidate, TableFormatOptions, list_table_format_candidates
from fedsim.tabular.header import SAMPLE_ROWS, drop_trailing_empty_cells, normalize_column_name
from fedsim.tabular.numbers import DecimalMark, normalize_number_text
from fedsim.tabular.row_readers import ANY_DELIMITER, LINE, Record, is_blank_row, iterate_text_records
from fedsim.tabular.skipped_rows import warn_about_reading, warn_once

_GML_START = r"(?m)^[ \t]*graph(?:\s|#.*)*+\["
_COMMENT = re.compile(r"\s*[#%]+\s*(?:\w+:)?")
"""The start of a comment, with a label such as `Columns:`."""
_FORMATS = {
    "GraphML": rb"<graphml\b",
    "GML": _GML_START.encode() + rb"(?:\s|#.*)*+\w+\s+[^=\s]",
    "GEXF": rb"<gexf\b",
    "DOT": rb"(?m)^\s*(strict +)?(di)?graph\b[^\n,;]*\{",
    "Pajek": rb"(?mi)^\*vertices +[0-9]",
    "Matrix Market": rb"^%%MatrixMarket",
}


@dataclass(frozen=True)
class EdgeTable:
    """The edges of a file, as text.

    Attributes
    ----------
    rows : each edge's line, and its source and target.
    columns : the other cells, by the name of their column.
    nodes : the nodes in the file's order, if it lists them.
    is_directed : whether the file as a whole says so.
    delimiter : that of a table with a header.
    """

    rows: list[Record]
    columns: Mapping[str, Sequence[str]]
    nodes: Sequence[str] | None = None
    is_directed: bool = False
    delimiter: str | None = None

    def find_column(self, names: Sequence[str]) -> str | None:
        """Return the first of these columns that is not empty."""
        own = {normalize_column_name(name): name for name, cells in self.columns.items() if any(cells)}
        return next((own[name] for name in names if name in own), None)


def read_edge_table(
    path: Path, num_clients: int, names: ClientNames, encoding: str | None, *, has_times: bool
) -> EdgeTable | None:
    """Read a graph file, or return None if it is a plain list of pairs."""
    content = read_bytes(path)
    if encoding is not None:
        # A file that was converted often still declares its former encoding.
        content = re.sub(r"^<\?xml[^>]*>", "", decode(content, path, encoding)).encode()
    head = content[:16384].removeprefix(BOM_UTF8)
    if format := next((name for name, pattern in _FORMATS.items() if re.search(pattern, head)), None):
        return _read_with_networkx(path, content, format, num_clients, names)
    candidates = list_table_format_candidates(path, TableFormatOptions(encoding))
    spaced = list_table_format_candidates(path, TableFormatOptions(encoding, ANY_DELIMITER))[0]
    for candidate in (*candidates, spaced):
        with suppress(ReadError):
            if table := _read_below_commented_header(path, candidate, names):
                return table
    for candidate in candidates:
        sample: list[Record] = []
        # With a wrong delimiter, quotes may seem unbalanced.
        with suppress(ReadError):
            sample += (row for row in islice(candidate.records(), SAMPLE_ROWS) if not is_blank_row(row[1]))
        for (_, header), (_, first) in pairwise(sample):
            if ends := find_ends(header, first, names):
                cells = read_cells(path, [header[k].strip() for k in ends], TableFormatOptions(encoding))
                if cells.skipped:
                    warn_once(path, cells.skipped)
                columns = map(cells.get_column, range(len(cells.names)))
                rows = list(zip(cells.lines.tolist(), map(list, zip(*columns, strict=True)), strict=True))
                return _build_table(cells.names, rows, find_ends(cells.names, first, names) or ends, cells.delimiter)
    rows = [(line, drop_trailing_empty_cells(row)) for line, row in spaced.records() if not is_blank_row(row)]
    rows = [(line, row) for line, row in rows if not row[0].startswith("%")]
    for start, ((_, header), (_, first)) in enumerate(pairwise(rows[:SAMPLE_ROWS]), 1):
        if len(header) == len(first) and (ends := find_ends(header, first, names)):
            return _build_table(header, rows[start:], ends)
    _reject_unusable_header(path, rows, names, has_times=has_times)
    return _guess_contact_columns(path, rows, num_clients) if has_times and rows and len(rows[0][1]) > 2 else None


def _read_below_commented_header(path: Path, candidate: TableFormatCandidate, names: ClientNames) -> EdgeTable | None:
    """Read a table whose columns are named in a leading comment, such as `# source target time`."""
    if candidate.delimiter is None:
        return None
    rows = ((line, row) for line, row in candidate.records() if not (is_blank_row(row) or _COMMENT.match(row[0])))
    start, first = next(rows, (0, []))
    if len(first) < 3 or not has_values(first, names):
        return None
    comments = [_COMMENT.sub("", line[0], count=1) for line in islice(LINE.finditer(candidate.text), start - 1)]
    for comment in reversed(comments):
        for _, header in iterate_text_records(comment, candidate.delimiter, path):
            ends = find_named_ends(header, names)
            # `# from Monday to Friday` is no header.
            if ends and len(header) == len(first) and abs(ends[0] - ends[1]) == 1:
                return _build_table(
                    [name.strip() for name in header], [(start, first), *rows], ends, candidate.delimiter
                )
    return None


def _reject_unusable_header(path: Path, rows: list[Record], names: ClientNames, *, has_times: bool) -> None:
    """Raise ReadError for a header that has no rows, or does not show which columns hold the clients."""
    sample = rows[:SAMPLE_ROWS]
    start = next((k for k, (_, row) in enumerate(sample) if has_values(row, names)), len(sample))
    if start == 0:
        return
    line, header = rows[start - 1]
    # The rows are split at spaces, so an edge between `Site A` and `Site B` looks like a header.
    if not has_times and any(header[0].casefold() in name.casefold().split() for name in names.names or ()):
        return
    if start == len(rows):
        if find_named_ends(header, names) or (has_times and start == 1):
            raise ReadError(path, f"has the header {list_names(header)}, but no edges; add one row for each", line)
        return
    first = rows[start][1]
    has_more_numbers = all(is_client(cell, names) for cell in first[:2]) and any(map(NUMBER_START.match, first[2:]))
    if len(header) > 2 and (has_times or has_more_numbers):
        expected = "time, source and target" if has_times else "source and target"
        text = f"expected the columns {expected}, and found {list_names(header)}"
        raise ReadError(path, f"{text}; name the two columns of clients source and target", line)


def _build_table(
    header: Sequence[str], rows: list[Record], ends: Sequence[int], delimiter: str | None = None
) -> EdgeTable:
    columns = [[row[k].strip() if k < len(row) else "" for _, row in rows] for k in range(len(header))]
    pairs = [(line, [columns[k][index] for k in ends]) for index, (line, _) in enumerate(rows)]
    # A first column without a name holds row numbers.
    others = [k for k, name in enumerate(header) if k not in ends and (name or k > 0)]
    return EdgeTable(pairs, {header[k] or f"column {k + 1}": columns[k] for k in others}, delimiter=delimiter)


def parse_seconds(cell: str, mark: DecimalMark | None = None) -> float:
    """Return a number or an ISO 8601 time as seconds, or else NaN. Without `mark`, the cell alone decides on it."""
    point = None if mark == "comma" else normalize_number_text(cell, "point")
    comma = None if mark == "point" else normalize_number_text(cell, "comma")
    if number := point or comma:
        # 1,200 has two meanings.
        return np.nan if point and comma and "," in cell else float(number)
    with suppress(ValueError):
        moment = datetime.fromisoformat(cell)
        return moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()
    return np.nan


def _measure_span(cells: Sequence[str]) -> float:
    """Return the seconds between a column's extremes, or -1 if it holds no time."""
    seconds = [value for value in map(parse_seconds, set(cells)) if np.isfinite(value)]
    return max(seconds) - min(seconds) if seconds else -1.0


def _guess_contact_columns(path: Path, rows: list[Record], num_clients: int) -> EdgeTable:
    """Read contacts without a header. The time is first, as in SocioPatterns' files, or follows the clients."""
    header = [f"column {k + 1}" for k in range(len(rows[0][1]))]
    time_first = _build_table(["time", *header[1:]], rows, (1, 2))
    spans = [*map(_measure_span, _build_table(header, rows, (0, 1)).columns.values())]
    # Times spread further than weights and counts, and a contact's start stands before its end.
    later = next((k for k, span in enumerate(spans, 2) if span >= max(spans) / 4), 2)
    time_later = _build_table([*header[:later], "time", *header[later + 1 :]], rows, (0, 1))

    def count_faults(table: EdgeTable) -> int:
        surplus = max(0, len({label for _, ends in table.rows for label in ends}) - num_clients)
        loops = sum(source == target for _, (source, target) in table.rows)
        return surplus + loops + sum(not NUMBER_START.match(cell) for cell in table.columns["time"])

    advantage = count_faults(time_later) - count_faults(time_first)
    if advantage == 0 or len(header) > 3:
        time, ends = (1, "2 and 3") if advantage >= 0 else (later + 1, "1 and 2")
        text = f"column {time} is read as the time, and columns {ends} as the clients"
        warn_about_reading(
            path, f"{text}; name all columns in a header, with source, target, and time or start and end"
        )
    return time_first if advantage >= 0 else time_later


def _read_with_networkx(path: Path, content: bytes, format: str, num_clients: int, names: ClientNames) -> EdgeTable:
    import networkx as nx

    if format not in ("GraphML", "GML"):
        raise ReadError(path, f"is a {format} file; convert it to GraphML, for example with networkx.write_graphml")
    try:
        if format == "GraphML":
            graph = nx.read_graphml(io.BytesIO(content))
        else:
            # Many GML files repeat an edge without declaring a multigraph.
            text = re.sub(_GML_START, r"\g<0> multigraph 1 ", decode(content, path), count=1)
            graph = nx.parse_gml(text, label=None)  # type: ignore[call-overload]
    except (nx.NetworkXError, SyntaxError, ValueError, LookupError, TypeError, AttributeError) as error:
        raise ReadError(path, f"cannot be read as {format}: {error}") from None
    by_id = [str(node) for node in graph]
    by_text = [[str(graph.nodes[node].get(key, "")) for node in graph] for key in ("label", "name")]
    # In GML, NetworkX writes a node as its label, and numbers the IDs itself.
    namings = [*by_text, by_id] if format == "GML" else [by_id, *by_text]
    namings = [naming for naming in namings if naming is by_id or len({*naming} - {""}) == len(naming)]

    def count_unknown(naming: list[str]) -> int:
        if names.names is None and all(parse_whole_number(label) is not None for label in naming):
            return 0
        return names.find(naming, num_clients, "names").positions.count(UNKNOWN)

    labels = min(namings, key=count_unknown)
    label_of = dict(zip(graph, labels, strict=True))
    # A client always keeps its own model, so a loop adds nothing.
    edges = [(source, target, values) for source, target, values in graph.edges(data=True) if source != target]
    keys = dict.fromkeys(key for *_, values in edges for key in values if key != "id")
    return EdgeTable(
        rows=[(0, [label_of[source], label_of[target]]) for source, target, _ in edges],
        columns={key: [str(values.get(key, "")) for *_, values in edges] for key in keys},
        nodes=list(label_of.values()),
        is_directed=graph.is_directed(),
    )
