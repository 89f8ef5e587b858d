"""A node hosts a fixed group of clients: it trains those who take part and replies with sums, never with models."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from pathlib import Path
from time import perf_counter
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.clients.custom.kernel import Carried
from fedsim.clients.custom.states import States
from fedsim.clients.delivery import Delivery, Faults
from fedsim.clients.formats import Rows
from fedsim.clients.hooks import Halves
from fedsim.clients.kernels import LaneResult
from fedsim.clients.kernels.stream import Lane, Results
from fedsim.clients.memory import Memory
from fedsim.clients.sketch import Sketch
from fedsim.clients.training import Trainer
from fedsim.clients.uplink import WRITTEN, Uplink, UplinkPlan
from fedsim.core import ClientHalf, Reply, Task
from fedsim.core.client_hooks import NOTHING, PLAIN, Given, Order
from fedsim.core.contracts import Ids, Parameters
from fedsim.core.messages import PAYLOAD
from fedsim.core.sums import BUFFERS, DELTA, LOST, Dot, LinearSum, Totals, Vector

TAKEN = "taken"
"""The memory of how many rounds a client delivered in, where batches are carried over rounds."""
PROBE_ROWS = 64
"""Memories read at a time by a probe, or for a sum over all of them."""


class Node:
    """One Flower node: a group of clients, their trainer and their memories.

    A client that raises or delivers something not finite is named in the reply and enters neither a sum nor a memory.

    Parameters
    ----------
    memories : what the clients keep, by name; `delta` is h_i.
    halves : what clients do beside plain training; their memories are among `memories`.
    uplink : how clients send; None where vectors travel as they are.
    """

    def __init__(
        self,
        index: int,
        trainer: Trainer,
        memories: Mapping[str, Memory] | None = None,
        faults: Faults | None = None,
        timeout_s: float | None = None,
        halves: Sequence[ClientHalf] = (),
        states: States | None = None,
        uplink: UplinkPlan | None = None,
    ) -> None:
        self.index = index
        self.trainer = trainer
        self.memories = dict(memories or {})
        self.faults = faults
        self.timeout_s = timeout_s
        self.states = states
        held = trainer.layout.buffers
        if held.local and held.size:  # what each client keeps for itself of the module
            self.memories[BUFFERS] = Memory(held.size)
        if trainer.carries:
            # a memory, for one number: a message that comes twice must not count twice
            self.memories[TAKEN] = Memory(1)
        self._uplink = uplink
        self._sending: Uplink | None = None
        self._scalars: list[npt.NDArray[np.float32]] = []
        if uplink is not None and uplink.rescales:
            self.memories[WRITTEN] = Memory(1)
        self.halves = Halves(halves, trainer, self.memories)

    @property
    def memory(self) -> Memory | None:
        """The memory of deltas, h_i."""
        return self.memories.get(DELTA)

    def train(self, task: Task) -> Reply:
        """Train the task's clients and return the sums it asks for, over the clients that delivered."""
        return self.finish(self.begin(task))

    def begin(self, task: Task) -> Turn:
        """Take up a task, whose clients may train together with those of other nodes."""
        began = perf_counter()
        self._open(task.round)
        delivery = Delivery(
            self.trainer,
            self.faults,
            task.params,
            task.clients,
            task.round,
            timeout_s=self.timeout_s,
            struck=task.struck,
            **self._beside(task, task.clients),
        )
        return Turn(self, task, delivery, perf_counter() - began)

    def finish(self, turn: Turn, lanes: Iterator[LaneResult] | None = None) -> Reply:
        """Add up what a task's lanes bring, clients ascending, and return the reply; without `lanes` they train now."""
        began, task = perf_counter(), turn.task
        totals = Totals(task.sums, self.trainer.layout.size, self.trainer.layout.buffers.size)
        delivered: list[Ids] = []
        self._scalars = []
        way = None if task.order.silent else self._uplink
        self._sending = None if way is None else Uplink(way, self.memories, self.trainer.rate, task.round)
        done = turn.delivery.run(partial(self._add, task, totals, delivered), lanes)
        clients = np.concatenate(delivered) if delivered else np.zeros(0, np.int64)
        if task.everyone is not None:
            self._add_absent(task, totals, np.setdiff1d(task.everyone, clients, assume_unique=True))
        statistics: Mapping[str, float] = done.statistics
        if self._sending is not None and "clients" in statistics:  # of deltas as the server reads them
            sent = {"delta_square": self._sending.square, PAYLOAD: float(self._sending.payload)}
            statistics = {**statistics, **sent}
        return Reply(
            node=self.index,
            round=task.round,
            clients=clients,
            sums=totals.sums(),
            statistics=statistics,
            failures=done.failures,
            seconds={"train": done.train_s, "node": perf_counter() - began + turn.seconds},
            scalars=tuple(self._scalars),
        )

    def alone(self, task: Task, client: int) -> None:
        """Train one client of a task by itself and throw the result away."""
        self._open(task.round)
        one = np.array([client])
        for _ in self.trainer.lanes(task.params, one, task.round, **self._beside(task, one)):
            continue

    def probe(
        self, params: Parameters, clients: Ids, round: int, sketch: Sketch, order: Order = NOTHING
    ) -> tuple[Vector, Vector]:
        """Return what each client would send in `round`, and its memory, as sketched rows; nothing is applied.

        `order` is what would go down beside the model to these clients. Shapes (len(clients), width) both; a client
        without a memory has a row of zeros.
        """
        self._open(round)
        fresh, stale = np.zeros((len(clients), sketch.width)), np.zeros((len(clients), sketch.width))
        first = 0
        beside = self._beside(Task(round, params, clients, {}, order=order), clients)
        for lane in self.trainer.lanes(params, clients, round, **beside):
            fresh[first : first + len(lane.clients)] = sketch.apply(lane.deltas)
            first += len(lane.clients)
        for first in range(0, len(clients) if self.memory is not None else 0, PROBE_ROWS):
            assert self.memory is not None
            places, rows = self.memory.read(clients[first : first + PROBE_ROWS])
            stale[first + places] = sketch.apply(rows)
        return fresh, stale

    def lend(self, work: Callable[..., Any], *given: Any) -> Any:
        """Have some work done where this node lives."""
        return work(self, *given)

    def beside(self, index: int) -> Node:
        """Return another node, in the same place, of a run whose clients keep nothing."""
        assert not self.memories, "who keeps something lives in one place"
        return Node(
            index, self.trainer, None, self.faults, self.timeout_s, halves=self.halves.parts, uplink=self._uplink
        )

    def deltas(self, params: Parameters, clients: Ids, round: int, sketch: Sketch) -> Vector:
        """Return what plain training in `round` comes to for each client, as sketched rows (C, s); nothing is applied.

        Nothing corrects drift, by which clients are told apart. A row is not a number where a client cannot deliver.
        """
        found = np.full((len(clients), sketch.width), np.nan)

        def take(lane: LaneResult) -> None:
            found[np.searchsorted(clients, lane.clients)] = sketch.apply(lane.deltas)

        plain = None if TAKEN not in self.memories else lambda clients: replace(PLAIN, taken=self._taken(clients))
        turn = self.begin(Task(round, params, clients, {}))
        replace(turn.delivery, faults=None, given=plain).run(take)  # a question is no round: nothing is injected
        return found

    def losses(self, models: Parameters, clients: Ids) -> Vector:
        """Return the mean loss of each of k models (k, d + b) over the examples of each client: (C, k)."""
        return np.stack([self.trainer.losses(params, clients) for params in models], axis=1)

    def audit(self, weights: Vector, name: str = DELTA) -> Vector:
        """Return sum_i weights_i m_i over this node's memories of a name, summed anew."""
        assert name in self.memories, "an audit needs memories"
        return self.memories[name].weighted_sum(weights)

    def save(self, folder: Path, round: int) -> None:
        """Write what this node's clients keep, as it was after `round`, into a checkpoint's folder."""
        for part, stem in self._kept():
            part.settle(round)
            part.save(folder, stem)

    def restore(self, folder: Path | None, round: int) -> None:
        """Go back to what `save` wrote; without a folder, to the time before round 1."""
        for part, stem in self._kept():
            if folder is not None:
                part.load(folder, stem, round)
            else:
                part.clear()

    def _kept(self) -> list[tuple[Memory | States, str]]:
        """Return what clients keep on this node, and under which name it is saved."""
        kept: list[tuple[Memory | States, str]] = [(one, self._stem(name)) for name, one in self.memories.items()]
        return kept if self.states is None else [*kept, (self.states, self._stem(DELTA))]

    def _stem(self, name: str) -> str:
        return f"node-{self.index}" if name == DELTA else f"node-{self.index}.{name}"

    def _beside(self, task: Task, clients: Ids) -> dict[str, Any]:
        """Return what clients of a task train with beside the model, as `Trainer.lanes` takes it; nothing if plain."""
        beside: dict[str, Any] = {}
        if BUFFERS in self.memories:
            beside["buffers"] = self._buffers(clients)
        if self.halves.there or task.order is not NOTHING or TAKEN in self.memories:
            beside["given"] = self._given(task)
        if self.states is not None:
            beside["foreign"] = Carried(self.states.open(task.round), task.order.shared)
        return beside

    def _open(self, round: int) -> None:
        for memory in self.memories.values():
            memory.open(round)

    def _buffers(self, clients: Ids) -> Rows:
        """Return the buffers (C, b) that clients have kept, or have from the start."""
        # who has kept none begins with the module's own
        rows = np.tile(self.trainer.initial()[self.trainer.layout.size :], (len(clients), 1))
        places, known = self.memories[BUFFERS].read(clients)
        rows[places] = known
        return rows

    def _given(self, task: Task) -> Callable[[Ids], Given] | None:
        """Return what tells a lane's clients what to train with beside the model; None when that is nothing."""
        told = self.halves.given(task)
        if TAKEN not in self.memories:
            return told
        return lambda clients: replace(PLAIN if told is None else told(clients), taken=self._taken(clients))

    def _taken(self, clients: Ids) -> Ids:
        """Return in how many earlier rounds each client delivered (C,)."""
        taken = np.zeros(len(clients), np.int64)
        places, rows = self.memories[TAKEN].read(clients)
        taken[places] = rows[:, 0]
        return taken

    def _add(self, task: Task, totals: Totals, delivered: list[Ids], lane: LaneResult) -> None:
        """Add a lane to every sum, clients ascending, in float64; then note the deltas as memories."""
        delivered.append(lane.clients)
        places, computed = task.clients.searchsorted(lane.clients), lane.deltas
        if self._sending is not None:
            lane = self._sent(self._sending, task, lane)
        made = {DELTA: lane.deltas} | ({} if lane.buffers is None else {BUFFERS: lane.buffers})
        if self.halves.there:
            # coded first: memories hold what the server has read, not what was computed
            made |= self._vectors_sent(task, lane.clients, self.halves.made(task, lane, computed))
        for lost in {one.of for one in _linear(task) if one.of.startswith(LOST)} if self.memories else ():
            rows = made[lost.removeprefix(LOST)]
            made[lost] = self.memories[lost.removeprefix(LOST)].stored(lane.clients, rows) - rows
        old = self._old(task, lane.clients) if self.memories else {}
        for name, asked in task.sums.items():
            if isinstance(asked, Dot):
                totals.add_products(name, *_factors(asked, places, lane.deltas, old.get(DELTA)))
                continue
            here = places
            if asked.over == "all memories":
                assert task.everyone is not None, "a sum over all memories comes with all clients"
                here = np.searchsorted(task.everyone, lane.clients)
            memory, fresh = self.memories.get(asked.of), made[asked.of]
            if asked.stored and memory is not None:
                # as it will be read again, so that running means do not drift
                fresh = memory.stored(lane.clients, fresh)
            totals.add(name, asked.fresh[here], fresh)
            if asked.over == "cohort" and asked.stale is not None and asked.of in old:
                seen, rows = old[asked.of]
                if len(seen):
                    totals.add(name, asked.stale[here[seen]], rows)
        if self.states is not None and lane.states is not None:
            self.states.write(lane.clients, lane.states)
        if task.remember and DELTA in self.memories and not task.order.silent:  # they hold what the server has read
            self.memories[DELTA].write(lane.clients, lane.deltas)
        if self._sending is not None:
            for name, kept in self._sending.notes.items():
                self.memories[name].write(lane.clients, kept)
            self._sending.notes = {}
            if WRITTEN in self.memories:
                self.memories[WRITTEN].write(lane.clients, np.full((len(lane.clients), 1), task.round, np.float32))
        if TAKEN in self.memories:
            made[TAKEN] = (self._taken(lane.clients) + 1).astype(np.float32)[:, None]
        for name in (*self.halves.names, *(name for name in (BUFFERS, TAKEN) if name in self.memories)):
            self.memories[name].write(lane.clients, made[name])

    def _sent(self, sending: Uplink, task: Task, lane: LaneResult) -> LaneResult:
        """Return a lane with its deltas as the server reads them."""
        if lane.scalars is not None:
            sending.sent_scalars(lane.scalars, lane.deltas)
            self._scalars.extend(lane.scalars)
            return lane
        if lane.buffers is not None and any(asked.of == BUFFERS for asked in _linear(task)):
            sending.sent_whole(*lane.buffers.shape)
        return replace(lane, deltas=sending.send(DELTA, lane.clients, lane.deltas))

    def _vectors_sent(self, task: Task, clients: Ids, made: dict[str, Rows]) -> dict[str, Rows]:
        """Return the vectors of the halves, those that travel as the server reads them."""
        if self._sending is None:
            return made
        asked = {one.of for one in _linear(task)}
        return {
            name: self._sending.send(name, clients, rows, self.halves.known(name)) if name in asked else rows
            for name, rows in made.items()
        }

    def _old(self, task: Task, clients: Ids) -> dict[str, tuple[Ids, Rows]]:
        """Return the memories that sums over the cohort read, by name: places (into `clients`) and rows."""
        wanted = {DELTA} if any(isinstance(one, Dot) and one.reads for one in task.sums.values()) else set()
        wanted |= {
            one.of
            for one in task.sums.values()
            if isinstance(one, LinearSum) and one.stale is not None and one.over == "cohort"
        }
        own = self.halves.names
        return {
            name: self.halves.read(name, clients) if name in own else self.memories[name].read(clients)
            for name in wanted
            if name in self.memories
        }

    def _add_absent(self, task: Task, totals: Totals, absent: Ids) -> None:
        """Add the memories of those who did not deliver to the sums over all memories, clients ascending."""
        assert task.everyone is not None, "a sum over all memories comes with all clients"
        for name, asked in task.sums.items():
            if isinstance(asked, Dot) or asked.over == "cohort" or asked.stale is None:
                continue
            stale = asked.stale[np.searchsorted(task.everyone, absent)]
            for first in range(0, len(absent), PROBE_ROWS):
                seen, rows = self.memories[asked.of].read(absent[first : first + PROBE_ROWS])
                if len(seen):
                    totals.add(name, stale[first + seen], rows)


def _factors(asked: Dot, places: Ids, deltas: Rows, old: tuple[Ids, Rows] | None) -> tuple[Vector, Rows, Rows]:
    """Return the weights of a lane's clients in a sum of products, and the two rows that each of them multiplies."""
    seen, rows = np.arange(len(places)), deltas
    if asked.reads:  # who was never seen, or is not remembered, counts as 0
        seen, rows = old if old is not None else (seen[:0], deltas[:0])
    one, other = (rows if word == "h" else deltas[seen] for word in (asked.one, asked.other))
    return asked.weights[places[seen]], one, other


def _linear(task: Task) -> list[LinearSum]:
    return [one for one in task.sums.values() if isinstance(one, LinearSum)]


@dataclass
class Turn:
    """What a node does in a round, between the task and the reply."""

    node: Node
    task: Task
    delivery: Delivery
    seconds: float

    @cached_property
    def asked(self) -> list[Lane]:
        """The lanes to train; none where they cannot wait for company, and `finish` trains them."""
        alone, cutter = self.delivery, self.node.trainer.cutter
        if cutter is None or any(part is not None for part in (alone.timeout_s, alone.buffers, alone.foreign)):
            return []
        return cutter.cut(self.task.params, alone.alive, self.task.round, alone.given)


def lanes(turns: Iterable[Turn]) -> list[Lane]:
    """Return the lanes that some nodes ask for, to be trained together where they may be."""
    return [lane for turn in turns for lane in turn.asked]


def finished(turns: Iterable[Turn], results: Results, first: int = 0) -> Iterator[Reply]:
    """Yield the replies of nodes in their order; `results` has their lanes from number `first` on."""
    for turn in turns:
        last = first + len(turn.asked)
        yield turn.node.finish(turn, results.of(range(first, last)) if turn.asked else None)
        first = last
