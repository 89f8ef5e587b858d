"""What clients do beside plain training, lane by lane: a node's side of the client halves of rule and correction."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from fedsim.clients.formats import Rows
from fedsim.clients.kernels import LaneResult
from fedsim.clients.memory import Memory
from fedsim.clients.training import Trainer
from fedsim.core import ClientHalf, Task
from fedsim.core.client_hooks import Before, Given, Trained
from fedsim.core.contracts import Ids
from fedsim.core.sums import LinearSum
from fedsim.plugins.extension_point import given_to


@dataclass(frozen=True, eq=False)
class _Begun:
    """What a lane's clients knew before they trained, and what each half shifted their gradients by."""

    clients: Ids
    before: Before
    shifts: Sequence[Rows | None]


class Halves:
    """The client halves of one node, with the memories that are theirs."""

    def __init__(self, halves: Sequence[ClientHalf], trainer: Trainer, memories: Mapping[str, Memory]) -> None:
        self.parts, self._trainer, self._memories = halves, trainer, memories
        self.there = bool(halves)
        self._looks = any(half.gradients for half in halves)
        self._informed = any(half.informed for half in halves)
        self._begun: dict[int, _Begun] = {}
        self._last: _Begun | None = None
        self.names = tuple(name for half in halves for name in half.memories)
        assert len(set(self.names)) == len(self.names), f"one name, one memory: {self.names}"

    def given(self, task: Task) -> Callable[[Ids], Given] | None:
        """Return what tells a lane's clients what to train with beside the model; None when that is nothing."""
        self._begun, self._last = {}, None
        if not self.parts and task.order.empty:
            return None

        def given(clients: Ids) -> Given:
            lane = self._look(task, clients)
            parts = [half.begin(given_to(half, lane)) for half in self.parts]
            if len(clients):
                # lanes may all begin before one is done; the first client tells them apart
                self._begun[int(clients[0])] = _Begun(clients, lane, [part.shift for part in parts])
            shifts = [part.shift for part in parts if part.shift is not None]
            starts = [part.start for part in parts if part.start is not None]
            assert len(starts) <= 1, "a client starts at one place"
            shift = None if not shifts else _float32(shifts[0] if len(shifts) == 1 else sum(shifts[1:], shifts[0]))
            start = _float32(starts[0]) if starts else None
            pace = next((part.pace for part in parts if part.pace is not None), None)
            return Given(shift, start, task.order.pull, task.order.rate, pace=pace)

        return given

    def made(self, task: Task, lane: LaneResult, computed: Rows) -> dict[str, Rows]:
        """Return what the clients of a lane remember, and other vectors of theirs, by name: (C, d) float32.

        `computed` are the deltas (C, d) before they were sent; those of the lane are what the server has read.
        """
        if not self.parts:
            return {}
        begun = self._begun.pop(int(lane.clients[0]), None)
        if begun is None or not _same(begun.clients, lane.clients):  # somebody of the lane did not deliver
            begun = _Begun(lane.clients, self._look(task, lane.clients), [None] * len(self.parts))
        self._last, before, shifts = begun, begun.before, begun.shifts
        way = task.order.rate * self._trainer.way(task.round, lane.steps)
        fisher = self._trainer.fisher(task.params, lane.deltas, lane.clients) if self._informed else None
        found: dict[str, Rows] = {}
        sent = {one.of for one in task.sums.values() if isinstance(one, LinearSum)}
        for half, shift in zip(self.parts, shifts, strict=True):
            # what is sent itself is of what a client did; what is not, the server knows from the delta that it has read
            deltas = computed if sent.intersection(half.memories) else lane.deltas
            kept = half.remember(*given_to(half, (before, Trained(deltas, lane.steps, way, shift, fisher))))
            found |= {name: _float32(rows) for name, rows in kept.items()}
        missing = set(self.names) - set(found)
        assert not missing, f"a client half keeps {sorted(missing)} and says nothing of it after training"
        return found

    def read(self, name: str, clients: Ids) -> tuple[npt.NDArray[np.int64], Rows]:
        """Return a memory as `Memory.read` does: places (into `clients`) of those who have one, and their rows."""
        # the lane that has just trained: its rows were read before it did
        if self._last is not None and name in self._last.before.own and _same(self._last.clients, clients):
            return np.arange(len(clients)), self._last.before.own[name]
        return self._memories[name].read(clients)

    def known(self, name: str) -> Rows | None:
        """Return what the server has of a vector of the lane that has just trained; None where nobody remembers it."""
        half = next((half for half in self.parts if name in half.memories), None)
        return None if half is None or self._last is None else _float32(half.known(self._last.before)[name])

    def _look(self, task: Task, clients: Ids) -> Before:
        own, seen = {}, np.zeros(len(clients), bool)
        for name in self.names:
            places, rows = self._memories[name].read(clients)
            own[name], seen[places] = _spread(rows, places, len(clients)), True
        here = np.searchsorted(task.clients, clients)
        return Before(
            round=task.round,
            params=task.params[: self._trainer.layout.size],
            own=own,
            seen=seen,
            shared=task.order.shared,
            numbers={name: each[here] for name, each in task.order.numbers.items()},
            rate=task.order.rate * self._trainer.rate(task.round),
            gradient=self._trainer.gradient(task.params, clients, task.round) if self._looks else None,
        )


def _same(some: Ids, others: Ids) -> bool:
    return some is others or np.array_equal(some, others)


def _spread(rows: Rows, places: npt.NDArray[np.int64], count: int) -> Rows:
    """Return rows at their places among `count`, zeros elsewhere."""
    if len(places) == count:
        return rows
    found = np.zeros((count, rows.shape[1]), np.float32)
    found[places] = rows
    return found


def _float32(rows: Rows) -> Rows:
    return rows.astype(np.float32, copy=False)
