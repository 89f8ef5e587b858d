"""Add the clients' vectors to the sums that the server has requested."""

from __future__ import annotations

from collections.abc import Container, Mapping
from math import prod

import numpy as np

from fedsim.core.aggregation_requests import (
    ROUNDING_ERROR_PREFIX,
    AddLane,
    AddRows,
    AddVectors,
    ClientBatchVectors,
    LinearSum,
    MultiplyAndSquare,
    MultiplyRows,
    StoredUpdatesRequest,
    SumScope,
    Total,
    Vector,
)
from fedsim.core.client_hooks import Rows
from fedsim.core.contracts import Ids
from fedsim.core.gpu_arrays import is_on_gpu
from fedsim.pipeline.protocols import TrainedLane
from fedsim.pipeline.runner import ClientHookRunner
from fedsim.plugins.errors import PluginError

ROWS_PER_READ = 64
"""The number of clients' stored vectors that are read at a time when all of them are needed."""


class RunningSums:
    """One node's part of the requested sums. Lanes must arrive in order of client ID."""

    def __init__(
        self,
        run: ClientHookRunner,
        add_rows: AddRows | None = None,
        multiply_rows: MultiplyRows | None = None,
        multiply_and_square: MultiplyAndSquare | None = None,
        add_lane: AddLane | None = None,
        add_vectors: AddVectors | None = None,
    ) -> None:
        self._add_vectors = add_vectors
        self._add_lane = add_lane
        self._add_rows = add_rows
        self._multiply_rows = multiply_rows
        self._multiply_and_square = multiply_and_square
        self._run = run
        self._totals: dict[str, Total] = dict.fromkeys(run.task.sums)
        self._delivered: list[Ids] = []

    def add(self, lane: TrainedLane, vectors: Mapping[str, Rows], squares: Vector | None = None) -> None:
        """Add what the clients of a lane send. `squares` are the squared norms of the updates before the hooks."""
        run = self._run
        task = self._run.task
        store = self._run.store
        clients = lane.clients
        self._delivered.append(clients)
        flat = dict(vectors)
        for name in run.hooks.uploads:
            flat[name] = flat[name].reshape(len(clients), -1)

        def round_to_storage(name: str) -> Rows:
            return store.round_to_storage_format(name, clients, flat[name]) if name in store else flat[name]

        memories = {}
        for request in task.sums.values():
            if request.of not in flat:
                exact = request.of.removeprefix(ROUNDING_ERROR_PREFIX)
                if exact not in flat:
                    raise PluginError(
                        f"strategy: the rule asks for the vector {exact!r}, but the clients produce only "
                        f"{sorted(vectors)}; correct the name, or return that vector from a hook's after_training"
                    )
                flat[request.of] = round_to_storage(exact) - flat[exact]
            stored = request.required_stored_vector_name
            if stored is not None and stored in store and stored not in memories:
                memories[stored] = run.read_stored(stored, clients)
        positions: dict[SumScope, Ids] = {"cohort": task.clients.searchsorted(clients)}
        if task.all_clients is not None:
            positions["all memories"] = task.all_clients.searchsorted(clients)
        if run.may_change_updates:
            squares = None
        all_terms = ClientBatchVectors(
            positions,
            flat,
            memories,
            round_to_storage,
            clients,
            self._add_rows,
            self._multiply_rows,
            squares,
            self._multiply_and_square,
        )
        added = self._add_lane(task.sums, self._totals, all_terms) if self._add_lane and not run.sum_filters else {}
        self._totals.update(added)
        for name, request in task.sums.items():
            if name in added:
                continue
            terms = all_terms
            for select in run.sum_filters:
                terms = select(request, terms)
            self._totals[name] = request.add_client_batch(self._totals[name], terms)

    def finish(self, unfinished: Container[str] = ()) -> tuple[Ids, dict[str, Vector]]:
        """Return the clients that delivered, and the sums as the node sends them, except the `unfinished` ones."""
        task = self._run.task
        hooks = self._run.hooks
        clients = np.concatenate(self._delivered) if self._delivered else np.zeros(0, np.int64)
        if task.all_clients is not None:
            self._add_absent_clients(task.all_clients, np.setdiff1d(task.all_clients, clients, assume_unique=True))
        layout = hooks.setup.layout
        sums = {}
        for name, request in task.sums.items():
            if name in unfinished and self._totals[name] is not None:
                sums[name] = self._totals[name]
                continue
            size = prod(hooks.uploads[request.of]) if request.of in hooks.uploads else layout.size
            if name in unfinished and is_on_gpu(task.params):
                sums[name] = np.zeros(size, like=task.params)
                continue
            sums[name] = request.build_node_reply(self._totals[name], size, layout.buffers.size)
        return clients, sums

    def _add_absent_clients(self, everyone: Ids, absent: Ids) -> None:
        """Add the stored vectors of the clients that sent nothing to the sums over all clients, as in MIFA."""
        positions = everyone.searchsorted(absent)
        for name, request in self._run.task.sums.items():
            if request.over == "cohort" or (isinstance(request, LinearSum) and request.stale is None):
                continue
            needed = np.arange(len(absent))
            if isinstance(request, LinearSum) and request.stale is not None:
                needed = np.flatnonzero(request.stale[positions])
            if not len(needed):
                continue
            # The groups set the rounding, so they are those of all absent clients.
            for group in np.split(needed, np.flatnonzero(np.diff(needed // ROWS_PER_READ)) + 1):
                self._totals[name] = self._add_stored(self._totals[name], request, absent[group], positions[group])

    def _add_stored(self, total: Total, request: LinearSum | StoredUpdatesRequest, clients: Ids, places: Ids) -> Total:
        store = self._run.store
        if self._add_vectors and type(request) is LinearSum and request.stale is not None:
            vectors = store.view_vectors(request.of, clients)
            if vectors:
                return self._add_vectors(total, request.stale[places[[*vectors]]], [*vectors.values()])
        seen, rows = store.read(request.of, clients)
        if not len(seen):
            return total
        return request.add_absent_clients_stored_vectors(total, clients[seen], places[seen], rows)
