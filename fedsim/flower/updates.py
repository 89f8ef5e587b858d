"""Answer a rule's requests on a server that holds the clients' updates itself."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np
import numpy.typing as npt

from fedsim.clients.kernels.native.library import find_library_problem, load_library
from fedsim.core import Layout, Reply, Task
from fedsim.core.aggregation_requests import BUFFERS, DELTA, ClientBatchVectors, LinearSum, NodeRequest, SumScope
from fedsim.core.contracts import Ids, Parameters, Vector
from fedsim.core.state_serialization import Arrays
from fedsim.flower.replies import ClientUpdate
from fedsim.plugins.errors import PluginError

BLOCK_COLUMNS = 1 << 15


def sum_rows(rows: Sequence[Parameters], weights: Vector, size: int) -> Vector:
    """Return `weights @ rows`, added row by row in float64, for weights (sums, rows) and rows of length `size`."""
    assert weights.shape[1] == len(rows)
    assert all(row.shape == (size,) and row.flags.c_contiguous for row in rows)
    if all(row.dtype == np.float32 for row in rows) and find_library_problem() is None:
        sums = np.empty((len(weights), size))
        weights = np.ascontiguousarray(weights, np.float64)
        addresses = np.array([row.ctypes.data for row in rows], np.uintp)
        load_library().fedsim_weighted_sums(sums.ctypes, weights.ctypes, addresses.ctypes, *weights.shape, size)
        return sums
    sums = np.zeros((len(weights), size))
    for start in range(0, size, BLOCK_COLUMNS):
        columns = slice(start, start + BLOCK_COLUMNS)
        for row, factors in zip(rows, weights.T, strict=True):
            sums[:, columns] += factors[:, None] * row[columns].astype(np.float64)
    return sums


def _get_stale_weight(request: LinearSum, scope: SumScope, index: int) -> float:
    return float(request.stale[index]) if request.stale is not None and request.over == scope else 0.0


class StoredUpdates:
    """Each client's last update. It does for a deployment what a node does in a simulation."""

    file_prefix = "update"

    def __init__(
        self, layout: Layout, dtype: npt.DTypeLike, *, measures_norms: bool, max_age: int | None = None
    ) -> None:
        self.layout = layout
        self.dtype = dtype
        self.measures_norms = measures_norms
        self.max_age = max_age
        self._written: dict[int, int] = {}
        self._unused: list[Parameters] = []
        self.rows: dict[int, Parameters] = {}

    def __contains__(self, client: int) -> bool:
        return client in self.rows

    def export(self, client: int) -> Arrays:
        arrays: Arrays = {"delta": self.rows[client]}
        if self.max_age is not None:
            arrays["round"] = np.array(self._written[client])
        return arrays

    def restore(self, client: int, arrays: Arrays) -> None:
        self.rows[client] = arrays["delta"].reshape(self.layout.size).astype(self.dtype)
        if self.max_age is not None:
            self._written[client] = int(arrays["round"])

    def forget_after(self, round: int) -> None:
        """Free the updates that no later round reads."""
        if self.max_age is None:
            return
        for client in [client for client, written in self._written.items() if round - written >= self.max_age]:
            del self._written[client]
            del self.rows[client]

    def allocate(self) -> Parameters:
        """Return room for a new update. Fresh pages would cost more than the arithmetic on them."""
        return self._unused.pop() if self._unused else np.empty(self.layout.size, self.dtype)

    def answer(self, task: Task, updates: Mapping[int, ClientUpdate]) -> Reply:
        """Return the requested sums over `updates`, which are in ascending order of clients, and store the updates."""
        linear = {
            name: request
            for name, request in task.sums.items()
            if isinstance(request, LinearSum) and request.of == DELTA
        }
        sums = self._sum_updates(linear, updates)
        sums |= {name: self._collect(request, updates) for name, request in task.sums.items() if name not in linear}
        count = float(len(updates))
        statistics = {"clients": count, "examples": count, "steps": count, "loss": 0.0}
        deltas = {client: update.delta for client, update in updates.items()}
        if self.measures_norms:
            squares = (np.einsum("i,i->", delta, delta, dtype=np.float64) for delta in deltas.values())
            statistics["delta_square"] = float(sum(squares))
        if task.store_updates:
            self._unused = [self.rows[client] for client in deltas if client in self.rows]
            self.rows |= deltas
            self._written |= dict.fromkeys(deltas, task.round)
        else:
            self._unused = list(deltas.values())
        return Reply(0, task.round, task.clients, sums, statistics if updates else {})

    def read_columns(self, clients: Ids, start: int, stop: int) -> Parameters:
        """Return a part of each client's stored update, which is zero until the client takes part."""
        columns = np.zeros((len(clients), stop - start), np.float32)
        for row, client in zip(columns, clients.tolist(), strict=True):
            if client in self.rows:
                row[:] = self.rows[client][start:stop]
        return columns

    def _sum_updates(self, requests: Mapping[str, LinearSum], updates: Mapping[int, ClientUpdate]) -> dict[str, Vector]:
        """Compute all sums in one pass over the vectors."""
        rows = []
        weights = []
        for position, (client, update) in enumerate(updates.items()):
            rows.append(update.delta)
            weights.append([r.fresh[position if r.over == "cohort" else client] for r in requests.values()])
            if client in self.rows:
                rows.append(self.rows[client])
                weights.append([_get_stale_weight(request, "cohort", position) for request in requests.values()])
        for client in sorted(self.rows.keys() - updates.keys()):
            factors = [_get_stale_weight(request, "all memories", client) for request in requests.values()]
            if any(factors):
                rows.append(self.rows[client])
                weights.append(factors)
        matrix = np.reshape(weights, (len(rows), len(requests))).T
        return dict(zip(requests, sum_rows(rows, matrix, self.layout.size), strict=True))

    def _collect(self, request: NodeRequest, updates: Mapping[int, ClientUpdate]) -> Vector:
        """Answer any request about the participants, one client at a time."""
        if request.of not in (DELTA, BUFFERS):
            raise PluginError(f"strategy: the rule asks for the vector {request.of!r}, which a ClientApp does not send")
        total = None
        for position, (client, update) in enumerate(updates.items()):
            vectors = {DELTA: update.delta[None], BUFFERS: update.buffers[None]}
            stored = self.rows[client][None] if client in self.rows else vectors[DELTA][:0]
            memories = {DELTA: (np.arange(len(stored)), stored)}
            positions: dict[SumScope, Ids] = {"cohort": np.array([position]), "all memories": np.array([client])}
            terms = ClientBatchVectors(positions, vectors, memories, vectors.__getitem__, np.array([client]))
            total = request.add_client_batch(total, terms)
        return request.build_node_reply(total, self.layout.size, self.layout.buffers.size)
