"""Runs the client hooks of a rule and of its drift correction on a node, lane by lane.

On a GPU, built-in hooks work on device arrays. Custom hooks receive NumPy copies of their arguments
(`copy_for_plugin`).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import cast

import numpy as np
import numpy.typing as npt

from fedsim.clients.device import Array, gpu_tensor
from fedsim.clients.formats import Rows
from fedsim.clients.kernels import LaneResult
from fedsim.clients.memory import Memory
from fedsim.clients.training import Trainer
from fedsim.core import ClientHalf, Task
from fedsim.core.client_hooks import Before, Given, Trained
from fedsim.core.contracts import Ids
from fedsim.plugins.extension_point import copy_for_plugin


@dataclass(frozen=True, eq=False)
class _StartedLane:
    """The hooks' inputs for a lane before training, and the term that each hook added to the gradients."""

    clients: Ids
    before: Before
    shifts: Sequence[Rows | None]


class ClientHooks:
    """The client hooks (`ClientHalf`) of one node, with their memories."""

    def __init__(self, halves: Sequence[ClientHalf], trainer: Trainer, memories: Mapping[str, Memory]) -> None:
        self.parts, self._trainer, self._memories = halves, trainer, memories
        self.there = bool(halves)
        self._needs_gradients = any(half.gradients for half in halves)
        self._needs_fisher = any(half.informed for half in halves)
        self._begun: dict[int, _StartedLane] = {}
        self._last: _StartedLane | None = None
        self.names = tuple(name for half in halves for name in half.memories)
        assert len(set(self.names)) == len(self.names), f"two client hooks use the same memory: {self.names}"

    def make_input_builder(self, task: Task) -> Callable[[Ids], Given] | None:
        """Return a function that calls the `begin` hooks for a lane's clients; None for plain training."""
        self._begun, self._last = {}, None
        if not self.parts and task.order.empty:
            return None

        def given(clients: Ids) -> Given:
            lane = self._build_hook_inputs(task, clients)
            parts = [half.begin(copy_for_plugin(half, lane)) for half in self.parts]
            if len(clients):
                # Several lanes can begin before one ends. Their first clients tell them apart.
                self._begun[int(clients[0])] = _StartedLane(clients, lane, [part.shift for part in parts])
            shifts = [part.shift for part in parts if part.shift is not None]
            starts = [part.start for part in parts if part.start is not None]
            assert len(starts) <= 1, "only one client hook can set the starting parameters"
            shift = _cast_to_float32(sum(shifts[1:], shifts[0])) if shifts else None
            start = _cast_to_float32(starts[0]) if starts else None
            pace = next((part.pace for part in parts if part.pace is not None), None)
            if pace is not None and (last := gpu_tensor(pace.last)) is not None:
                pace = replace(pace, last=cast(Array, last))  # On a GPU, `AdaptiveRates` needs a tensor.
            relative = any(part.relative for part in parts)
            return Given(shift, start, task.order.pull, task.order.rate, pace=pace, relative=relative)

        return given

    def call_remember_hooks(self, task: Task, lane: LaneResult, computed: Rows) -> dict[str, Rows]:
        """Call the `remember` hooks for a trained lane, and return their vectors (C, d) by name, in float32.

        `computed` holds the updates before compression, and `lane.deltas` those that the server has decoded.
        """
        if not self.parts:
            return {}
        begun = self._begun.pop(int(lane.clients[0]), None)
        if begun is None or not _are_equal(begun.clients, lane.clients):  # A client of the lane has failed.
            begun = _StartedLane(lane.clients, self._build_hook_inputs(task, lane.clients), [None] * len(self.parts))
        self._last, before, shifts = begun, begun.before, begun.shifts
        way = task.order.rate * self._trainer.compute_effective_step_size(task.round, lane.steps)
        trained = task.params, lane.deltas, lane.clients, lane.personal
        fisher = self._trainer.compute_fisher(*trained) if self._needs_fisher else None
        found: dict[str, Rows] = {}
        sent = {one.vector for one in task.sums.values()}
        for half, shift in zip(self.parts, shifts, strict=True):
            # A memory that is sent follows the client's true update. The server derives any other memory from the
            # update that it has decoded, so the client must do the same.
            deltas = computed if sent.intersection(half.memories) else lane.deltas
            kept = half.remember(*copy_for_plugin(half, (before, Trained(deltas, lane.steps, way, shift, fisher))))
            found |= {name: _cast_to_float32(rows) for name, rows in kept.items()}
        missing = set(self.names) - set(found)
        assert not missing, (
            f"a client hook declares the memories {sorted(missing)}, but `remember` does not return them"
        )
        return found

    def read(self, name: str, clients: Ids) -> tuple[npt.NDArray[np.int64], Rows]:
        """Read the clients' stored vectors like `Memory.read`, but reuse those already read for the current lane."""
        if self._last is not None and name in self._last.before.own and _are_equal(self._last.clients, clients):
            return np.arange(len(clients)), self._last.before.own[name]
        return self._memories[name].read(clients)

    def get_server_copy(self, name: str) -> Rows | None:
        """Return the server's copy of a vector for the lane that has just trained; None if the vector is not stored."""
        half = next((half for half in self.parts if name in half.memories), None)
        if half is None or self._last is None:
            return None
        return _cast_to_float32(half.known(copy_for_plugin(half, self._last.before))[name])

    def _build_hook_inputs(self, task: Task, clients: Ids) -> Before:
        own, seen = {}, np.zeros(len(clients), bool)
        for name in self.names:
            places, rows = self._memories[name].read(clients)
            own[name], seen[places] = _scatter_rows(rows, places, len(clients)), True
        here = np.searchsorted(task.clients, clients)
        return Before(
            round=task.round,
            params=task.params[: self._trainer.layout.size],
            own=own,
            seen=seen,
            shared=task.order.shared,
            numbers={name: each[here] for name, each in task.order.numbers.items()},
            rate=task.order.rate * self._trainer.get_learning_rate(task.round),
            gradient=self._trainer.compute_full_gradients(task.params, clients, task.round)
            if self._needs_gradients
            else None,
        )


def _are_equal(some: Ids, others: Ids) -> bool:
    return some is others or np.array_equal(some, others)


def _scatter_rows(rows: Rows, places: npt.NDArray[np.int64], count: int) -> Rows:
    """Return `count` rows on the same device: `rows` at `places`, and zeros elsewhere."""
    if len(places) == count:
        return rows
    found = np.zeros((count, rows.shape[1]), np.float32, like=rows)
    found[places] = rows
    return found


def _cast_to_float32(rows: Rows) -> Rows:
    return rows.astype(np.float32, copy=False)
