"""Give a file's edges their meaning: the clients that they join, their direction, and their rounds."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

import numpy as np
import numpy.typing as npt

from fedsim.core import EnvironmentInfo, Problem
from fedsim.core.client_names import UNKNOWN, UNTRAINED, ClientIds, ClientMatch, parse_whole_number
from fedsim.core.contracts import Ids, Vector
from fedsim.graphs.contact_times import find_decimal_mark
from fedsim.graphs.edge_columns import DIRECTION, END_TIME, TIME, list_names
from fedsim.graphs.edge_list import look_up_ends, read_edges
from fedsim.graphs.edge_table import EdgeTable, parse_seconds, read_edge_table
from fedsim.graphs.graph import Graph, build_directed_graph
from fedsim.tabular.errors import ReadError, raise_if_file_has_problems
from fedsim.tabular.header import normalize_column_name
from fedsim.tabular.numbers import DecimalMark
from fedsim.tabular.skipped_rows import warn_about_reading

Mask = npt.NDArray[np.bool_]
_TYPES = {"directed": True, "undirected": False, "mutual": False}
_FLAGS = _TYPES | {"true": True, "yes": True, "1": True, "false": False, "no": False, "0": False}
_ROUNDING = 1e-9
"""The part of a round by which a time may miss its start: 0.3 / 0.1 is less than 3."""


@dataclass(frozen=True)
class ListedEdges:
    """Arcs that each exist from their `first` to their `last` round, counted from 0. Then the list repeats."""

    num_clients: int
    senders: Ids
    receivers: Ids
    first: Ids
    last: Ids

    @staticmethod
    def create(num_clients: int, pairs: Ids, directed: Mask | bool, rounds: Ids | None = None) -> ListedEdges:
        """Turn rows of (source, target) and of (first, last) into arcs. An undirected edge gives two.

        The edges of users without a training row are left out.
        """
        arcs = np.hstack([pairs, np.zeros_like(pairs) if rounds is None else rounds])
        reverse = arcs[~np.broadcast_to(directed, len(arcs))][:, [1, 0, 2, 3]]
        arcs = np.vstack([arcs, reverse])
        joins_clients = (arcs[:, :2] != UNTRAINED).all(axis=1)
        return ListedEdges(num_clients, *np.unique(arcs[joins_clients], axis=0).T.copy())

    @cached_property
    def union(self) -> Graph:
        """The arcs of all rounds."""
        return build_directed_graph(self.num_clients, self.receivers, self.senders)

    @cached_property
    def is_directed(self) -> bool:
        """Whether an arc lacks its reverse."""
        arcs = np.column_stack([self.senders, self.receivers, self.first, self.last])
        return not np.array_equal(arcs, np.unique(arcs[:, [1, 0, 2, 3]], axis=0))

    @cached_property
    def is_strongly_connected(self) -> bool:
        import networkx as nx

        arcs = list(zip(self.union.senders.tolist(), self.union.receivers.tolist(), strict=True))
        return bool(nx.is_strongly_connected(nx.DiGraph(arcs)))

    @property
    def is_timed(self) -> bool:
        """Whether the list spans several rounds."""
        return bool(self.last.any())

    def to_csv(self) -> str:
        """Return a file that gives these arcs with `client_ids: positions` and, if they are timed, `round_s: 1`."""
        columns = {"source": self.senders, "target": self.receivers}
        if self.is_timed:
            columns |= {"start": self.first, "end": self.last + 1}
        rows = [",".join(map(str, row)) + ",Directed\n" for row in zip(*columns.values(), strict=True)]
        return "".join([",".join(columns), ",type\n", *rows]) if rows else "# no edges\n"

    def select_round(self, round: int) -> Graph:
        now = (round - 1) % (self.last.max(initial=0) + 1)
        exists = (self.first <= now) & (now <= self.last)
        return build_directed_graph(self.num_clients, self.receivers[exists], self.senders[exists])


def read_listed_edges(
    path: Path,
    world: EnvironmentInfo,
    ids: ClientIds | None,
    directed: bool | None,
    round_s: float | None,
    encoding: str | None,
) -> ListedEdges:
    """Read a graph file with the options of `EdgeList`, and warn about the columns that are not used."""
    count = world.num_clients
    names = world.client_names
    table = read_edge_table(path, count, names, encoding, has_times=round_s is not None)
    time = None if table is None else table.find_column(TIME)
    if round_s is not None and time is None:
        found = list_names([*table.columns]) if table and table.columns else "nothing"
        text = f"has no times: expected a column time, timestamp or start, and found {found} beside the clients"
        raise ReadError(path, f"{text}; name the column of times, or remove `round_s`")
    if table is None:
        return ListedEdges.create(count, read_edges(path, count, names, ids, encoding), bool(directed))
    pairs = _find_clients(path, table, world, ids, may_renumber=time is not None or table.nodes is not None)
    direction, is_directed = _read_directions(path, table)
    used = {direction}
    rounds = None
    if round_s is not None and time is not None:
        end = table.find_column(END_TIME)
        mark = find_decimal_mark(path, table, [time, end or time])
        rounds = _read_rounds(path, table, time, end, round_s, mark)
        used |= {time, end}
        if not rounds.any():
            text = f"all contacts fall in one round of {round_s:g} seconds, so the graph never changes"
            warn_about_reading(path, f"{text}; lower `round_s`, or check that {time!r} holds the times in seconds")
    if unused := [name for name, cells in table.columns.items() if name not in used and any(cells)]:
        text = f"these columns are not used: {', '.join(map(repr, unused))}"
        if time in unused:
            text += "; every edge exists in every round, unless you set `round_s` to follow the times"
        if table.find_column(["weight"]):
            text += "; `mixing` sets the weights"
        warn_about_reading(path, text)
    return ListedEdges.create(count, pairs, is_directed if directed is None else directed, rounds)


def _find_clients(
    path: Path, table: EdgeTable, world: EnvironmentInfo, ids: ClientIds | None, *, may_renumber: bool
) -> Ids:
    """Find each edge's clients. A recorded network has IDs of its own, which go to unnamed clients in order."""
    labels = list(table.nodes or dict.fromkeys(label for _, ends in table.rows for label in ends))
    match = world.client_names.find(labels, world.num_clients, ids)
    names, positions = world.client_names.undo_validation(world.num_clients)
    count = len(positions)
    has_own_ids = may_renumber and UNKNOWN in match.positions and all(labels)
    if has_own_ids and (names.names is None or ids == "positions"):
        if len(labels) != count:
            text = f"its {len(labels):,} nodes, such as {labels[match.positions.index(UNKNOWN)][:40]!r}, do not fit"
            raise ReadError(
                path, f"{text} the {count:,} clients; set `data.clients: {len(labels)}`, or correct the IDs"
            )
        if None not in map(parse_whole_number, labels):
            labels.sort(key=lambda label: parse_whole_number(label) or 0)
        order = f"its nodes {', '.join(labels[:3])}, ... become the clients 0 to {count - 1}"
        warning = None if ids == "positions" else f"{order}; set `client_ids: positions` to confirm"
        match = ClientMatch(positions, match.allowed, warning)
    return look_up_ends(path, table.rows, labels, match)


def _read_directions(path: Path, table: EdgeTable) -> tuple[str | None, Mask | bool]:
    """Return the column that gives each edge's direction, if any, and which edges are directed."""
    for name in filter(None, (table.find_column([key]) for key in DIRECTION)):
        words = _TYPES if normalize_column_name(name) == "type" else _FLAGS
        cells = [cell.casefold() for cell in table.columns[name]]
        # A column `type` may also tell friends from colleagues.
        if not words.keys().isdisjoint(cells):
            is_unknown = np.array([cell not in ("", *words) for cell in cells])
            _reject_cells(path, table, name, is_unknown, "must be Directed or Undirected")
            return name, np.array([words.get(cell, table.is_directed) for cell in cells])
    return None, table.is_directed


def _read_rounds(path: Path, table: EdgeTable, time: str, end: str | None, round_s: float, mark: DecimalMark) -> Ids:
    """Return the first and the last round of each contact. Round 0 starts with the earliest."""
    start_s = end_s = _read_seconds(path, table, time, mark)
    if end is not None:
        end_s = _read_seconds(path, table, end, mark)
        _reject_cells(path, table, end, end_s < start_s, f"must not come before {time!r}")
    if end_s.max() - start_s.min() > 2**53 * round_s:
        raise ReadError(path, "its times span too many rounds; raise `round_s`")
    first = np.floor((start_s - start_s.min()) / round_s + _ROUNDING)
    last = np.ceil((end_s - start_s.min()) / round_s - _ROUNDING) - 1
    return np.column_stack([first, np.maximum(first, last)]).astype(np.int64)


def _read_seconds(path: Path, table: EdgeTable, name: str, mark: DecimalMark) -> Vector:
    parsed = {cell: parse_seconds(cell, mark) for cell in set(table.columns[name])}
    seconds = np.array([parsed[cell] for cell in table.columns[name]])
    _reject_cells(path, table, name, ~np.isfinite(seconds), "must be seconds, or a time such as 2024-05-03 14:30:00")
    return seconds


def _reject_cells(path: Path, table: EdgeTable, name: str, is_wrong: Mask, rule: str) -> None:
    problems = [
        Problem(str(path), table.rows[row][0], 1, "", f"{name!r} {rule}, got {table.columns[name][row][:60]!r}")
        for row in np.flatnonzero(is_wrong).tolist()
    ]
    raise_if_file_has_problems(path, problems)
