"""Read edges that have further columns, from a table, a list of timed contacts, GraphML or GML."""

from __future__ import annotations

import io
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice, pairwise
from pathlib import Path

from fedsim.core.client_names import UNKNOWN, ClientNames, parse_whole_number
from fedsim.graphs.edge_list import HEADERS, NUMBER_START
from fedsim.tabular.cells import read_cells
from fedsim.tabular.decoding import decode, read_bytes
from fedsim.tabular.errors import ReadError
from fedsim.tabular.formats import TableFormatOptions, list_table_format_candidates
from fedsim.tabular.header import SAMPLE_ROWS, drop_trailing_empty_cells, normalize_column_name
from fedsim.tabular.row_readers import ANY_DELIMITER, Record, is_blank_row
from fedsim.tabular.skipped_rows import warn_about_reading, warn_once

ENDS = (*HEADERS, ("sender", "receiver"), ("i", "j"), ("node1", "node2"), ("id1", "id2"))
TIME = ("time", "t", "times", "timestamp", "contacttime", "start", "starts", "starttime", "datetime", "date")
END_TIME = ("end", "ends", "endtime")
DIRECTION = ("type", "directed")
"""Column names as `normalize_column_name` gives them, in order of preference. `times` is `time_s`."""
_FORMATS = {
    "GraphML": rb"<graphml\b",
    "GML": rb"(?m)^\s*graph\s*\[\s*\w+\s+[^=\s]",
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
    """

    rows: list[Record]
    columns: Mapping[str, Sequence[str]]
    nodes: Sequence[str] | None = None
    is_directed: bool = False

    def find_column(self, names: Sequence[str]) -> str | None:
        """Return the first of these columns that is not empty."""
        own = {normalize_column_name(name): name for name, cells in self.columns.items() if any(cells)}
        return next((own[name] for name in names if name in own), None)


def read_edge_table(path: Path, num_clients: int, names: ClientNames, *, has_times: bool) -> EdgeTable | None:
    """Read a graph file, or return None if it is a plain list of pairs."""
    content = read_bytes(path)
    if format := next((name for name, pattern in _FORMATS.items() if re.search(pattern, content[:4096])), None):
        return _read_with_networkx(path, content, format, num_clients, names)
    for candidate in list_table_format_candidates(path):
        sample: list[Record] = []
        # With a wrong delimiter, quotes may seem unbalanced.
        with suppress(ReadError):
            sample += (row for row in islice(candidate.records(), SAMPLE_ROWS) if not is_blank_row(row[1]))
        for (_, header), (_, first) in pairwise(sample):
            if ends := _find_ends(header, first, names):
                cells = read_cells(path, [header[k].strip() for k in ends])
                if cells.skipped:
                    warn_once(path, cells.skipped)
                columns = map(cells.get_column, range(len(cells.names)))
                rows = list(zip(cells.lines.tolist(), map(list, zip(*columns, strict=True)), strict=True))
                return _build_table(cells.names, rows, _find_ends(cells.names, first, names) or ends)
    spaced = list_table_format_candidates(path, TableFormatOptions(delimiter=ANY_DELIMITER))[0]
    rows = [(line, drop_trailing_empty_cells(row)) for line, row in spaced.records() if not is_blank_row(row)]
    rows = [(line, row) for line, row in rows if not row[0].startswith("%")]
    for start, ((_, header), (_, first)) in enumerate(pairwise(rows[:SAMPLE_ROWS]), 1):
        if len(header) == len(first) and (ends := _find_ends(header, first, names)):
            return _build_table(header, rows[start:], ends)
    return _guess_contact_columns(path, rows, num_clients) if has_times and rows and len(rows[0][1]) > 2 else None


def _find_ends(header: Sequence[str], first: Sequence[str], names: ClientNames) -> list[int] | None:
    """Return the columns of the source and the target, if this is a header with further columns."""
    keys = list(map(normalize_column_name, header))
    if sum(map(bool, keys)) < 3:
        return None
    for ends in ENDS:
        if set(ends) <= set(keys):
            return [keys.index(name) for name in ends]

    def is_client(cell: str) -> bool:
        return parse_whole_number(cell) is not None or names.find_by_name([cell]) != [UNKNOWN]

    others = [k for k, key in enumerate(keys) if key not in (*TIME, *END_TIME, *DIRECTION, "weight")]
    if len(header) != len(first) or len(others) < 2 or any(map(is_client, header)):
        return None
    # Of three columns of numbers, any two could be the clients.
    is_clear = not any(NUMBER_START.match(first[k].strip()) for k in others[2:])
    return others[:2] if is_clear and all(is_client(first[k]) for k in others[:2]) else None


def _build_table(header: Sequence[str], rows: list[Record], ends: Sequence[int]) -> EdgeTable:
    columns = [[row[k].strip() if k < len(row) else "" for _, row in rows] for k in range(len(header))]
    pairs = [(line, [columns[k][index] for k in ends]) for index, (line, _) in enumerate(rows)]
    return EdgeTable(pairs, {name or f"column {k + 1}": columns[k] for k, name in enumerate(header) if k not in ends})


def _guess_contact_columns(path: Path, rows: list[Record], num_clients: int) -> EdgeTable:
    """Read contacts without a header. The time is first, as in SocioPatterns' files, or last, as in SNAP's."""
    header = [f"column {k + 1}" for k in range(len(rows[0][1]))]
    time_first = _build_table(["time", *header[1:]], rows, (1, 2))
    time_last = _build_table([*header[:-1], "time"], rows, (0, 1))

    def count_faults(table: EdgeTable) -> int:
        surplus = max(0, len({label for _, ends in table.rows for label in ends}) - num_clients)
        loops = sum(source == target for _, (source, target) in table.rows)
        return surplus + loops + sum(not NUMBER_START.match(cell) for cell in table.columns["time"])

    advantage = count_faults(time_last) - count_faults(time_first)
    if advantage == 0:
        warn_about_reading(path, "its first column is read as the time; add a header such as `time source target`")
    return time_first if advantage >= 0 else time_last


def _read_with_networkx(path: Path, content: bytes, format: str, num_clients: int, names: ClientNames) -> EdgeTable:
    import networkx as nx

    if format not in ("GraphML", "GML"):
        raise ReadError(path, f"is a {format} file; convert it to GraphML, for example with networkx.write_graphml")
    try:
        if format == "GraphML":
            graph = nx.read_graphml(io.BytesIO(content))
        else:
            # Many GML files repeat an edge without declaring a multigraph.
            text = re.sub(r"(?m)^\s*graph\s*\[", r"\g<0> multigraph 1 ", decode(content, path), count=1)
            graph = nx.parse_gml(text, label=None)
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

    label_of = dict(zip(graph, min(namings, key=count_unknown), strict=True))
    # A client always keeps its own model, so a loop adds nothing.
    edges = [(source, target, values) for source, target, values in graph.edges(data=True) if source != target]
    keys = dict.fromkeys(key for *_, values in edges for key in values if key != "id")
    return EdgeTable(
        rows=[(0, [label_of[source], label_of[target]]) for source, target, _ in edges],
        columns={key: [str(values.get(key, "")) for *_, values in edges] for key in keys},
        nodes=list(label_of.values()),
        is_directed=graph.is_directed(),
    )
