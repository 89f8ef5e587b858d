"""Answer a request for the stored updates of all clients by reading blocks of columns from the nodes on demand."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from fedsim.core.aggregation_requests import group_clients_by_node
from fedsim.core.contracts import Ids, Vector
from fedsim.core.row_blocks import Block, RowBlocks, RowMatrix
from fedsim.server.steps import AggregationStep, ServerRound

READ_BYTES = 16 << 20
"""The size of the columns that are fetched from the nodes at once."""
CallNodes = Callable[[str, Mapping[int, Sequence[Any]]], dict[int, Any]]


class StoredRows(RowMatrix):
    """The last updates of some clients, including this round's, each times its entry of `scales`."""

    def __init__(self, call_nodes: CallNodes, num_nodes: int, clients: Ids, size: int, scales: Vector | None) -> None:
        self.shape = len(clients), size
        self._call_nodes = call_nodes
        self._clients = clients
        self._positions = dict(group_clients_by_node(clients, num_nodes))
        self._scales = scales
        self._start = 0
        self._fetched = np.zeros((len(clients), 0), np.float32)

    def read_columns(self, start: int, stop: int) -> Block:
        """Return columns from the last fetch, or fetch them along with the following ones."""
        if start < self._start or stop > self._start + self._fetched.shape[1]:
            self._fetch(start, min(self.shape[1], max(stop, start + READ_BYTES // (4 * len(self)))))
        block = self._fetched[:, start - self._start : stop - self._start]
        return np.ascontiguousarray(block) if self._scales is None else block * self._scales[:, None]

    def _fetch(self, start: int, stop: int) -> None:
        self._start = start
        self._fetched = np.empty((len(self), stop - start), np.float32)
        calls = {node: (self._clients[positions], start, stop) for node, positions in self._positions.items()}
        for node, part in self._call_nodes("read_stored_columns", calls).items():
            self._fetched[self._positions[node]] = part


@dataclass(frozen=True)
class ReadStoredRows(AggregationStep):
    """Keeps the nodes from sending all their stored updates with their replies."""

    call_nodes: CallNodes
    num_nodes: int

    def after_ask(self, round: ServerRound) -> None:
        """Replace each request for stored rows by one for no row."""
        round.deferred = tuple(
            name for name, request in round.requests.items() if isinstance(request, RowBlocks) and request.num_stored
        )
        round.requests = round.requests | dict.fromkeys(round.deferred, RowBlocks(np.zeros(len(round.invited))))

    def before_rule(self, round: ServerRound) -> None:
        """Give the rule the rows, at this round's learning rate."""
        training = round.population.training_clients
        scales = round.stored_scales
        if scales is not None:
            scales = scales.copy()
            scales[round.cohort.clients] = 1.0
            scales = scales[training]
        for name in round.deferred:
            size = round.sums[name].shape[1]
            rows: Any = StoredRows(self.call_nodes, self.num_nodes, round.client_ids[training], size, scales)
            round.sums = {**round.sums, name: rows}
