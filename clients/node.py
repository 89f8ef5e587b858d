"""A node is a fixed group of clients. It trains the participants and replies with sums, never with their models.

On a GPU the updates, memories and running sums are device arrays (`fedsim.clients.device`). The code is the same, and
only the finished sums are downloaded.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from pathlib import Path
from time import perf_counter
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.clients.client_evaluation import (
    LAST_SEEN,
    build_fine_tuning_config,
    compute_trained_models,
    score_own_models,
)
from fedsim.clients.custom.kernel import CustomWorkInputs
from fedsim.clients.custom.states import ClientStateStore
from fedsim.clients.delivery import Faults, UpdateDelivery
from fedsim.clients.device import CPU, ArrayDevice
from fedsim.clients.evaluation import ChunkResults, Evaluator, Job
from fedsim.clients.formats import Rows
from fedsim.clients.hooks import ClientHooks
from fedsim.clients.kernels import LaneResult
from fedsim.clients.kernels.stream import Lane, LaneResults
from fedsim.clients.memory import Memory
from fedsim.clients.paused import PausedEntries
from fedsim.clients.personal.state import PERSONAL
from fedsim.clients.personal.trainer import PersonalTrainer
from fedsim.clients.sketch import RandomProjection
from fedsim.clients.training import Trainer
from fedsim.clients.uplink import WRITTEN, Uplink, UplinkPlan
from fedsim.core import ClientHalf, Failure, Reply, Task
from fedsim.core.client_hooks import AHEAD, NOTHING, OWN_MODEL, PLAIN, Given, Order
from fedsim.core.contracts import Ids, Parameters
from fedsim.core.messages import CARRY, PAYLOAD
from fedsim.core.sums import BUFFERS, DELTA, LOST, BatchContribution, LinearSum, Over, Total, Vector
from fedsim.models.lora import Lora
from fedsim.models.lora.factors import find_paused_entries

TAKEN = "taken"
"""The name of the per-client count of rounds with a delivered update. `client.carry_batches` needs it."""
PROBE_ROWS = 64
"""The number of stored rows that are read at a time by the probe, or for a sum over all memories."""

Totals = dict[str, Total]
"""The running total of each requested sum; None before its first term."""


class Node:
    """One Flower node: a group of clients with their trainer and their memories.

    A client that raises an error or delivers values that are not finite is reported as a failure in the reply. It
    enters neither a sum nor a memory.

    Parameters
    ----------
    memories : the clients' stored vectors by name; `delta` is h_i.
    halves : the client hooks of the rule and its correction. Their memories are among `memories`.
    states : the clients' states of custom local training.
    uplink : how clients compress what they send; None sends vectors as they are.
    device : where updates are checked, corrected and summed.
    evaluator : returns the host's evaluator, for `evaluate`.
    lora : the model's LoRA options. Their method may pause a factor in some rounds.
    """

    def __init__(
        self,
        index: int,
        trainer: Trainer,
        memories: Mapping[str, Memory] | None = None,
        faults: Faults | None = None,
        timeout_s: float | None = None,
        halves: Sequence[ClientHalf] = (),
        states: ClientStateStore | None = None,
        uplink: UplinkPlan | None = None,
        device: ArrayDevice = CPU,
        evaluator: Callable[[], Evaluator] | None = None,
        lora: Lora | None = None,
    ) -> None:
        self.index = index
        self.trainer = trainer
        self.memories = dict(memories or {})
        self.faults = faults
        self.timeout_s = timeout_s
        self.states = states
        self.device = device
        self._evaluator = evaluator
        buffers = trainer.layout.buffers
        self._lora = lora
        self._paused: PausedEntries | None = None
        if buffers.local and buffers.writable:
            self.memories[BUFFERS] = Memory(buffers.writable)
        if isinstance(trainer, PersonalTrainer) and trainer.state_size:
            self.memories[PERSONAL] = trainer.memory
        if trainer.carries:
            # The count is a Memory because a message that arrives twice must not count twice.
            self.memories[TAKEN] = Memory(1)
        self._uplink = uplink
        self._sending: Uplink | None = None
        self._scalars: list[npt.NDArray[np.float32]] = []
        if uplink is not None and uplink.rescales:
            self.memories[WRITTEN] = Memory(1)
        self.halves = ClientHooks(halves, trainer, self.memories)

    @property
    def memory(self) -> Memory | None:
        """The store that holds each client's last update, h_i."""
        return self.memories.get(DELTA)

    def train(self, task: Task) -> Reply:
        """Train the task's clients and return the requested sums over those that delivered."""
        return self.finish_task(self.begin_task(task))

    def begin_task(self, task: Task) -> StartedTask:
        """Start a task. Until `finish_task`, its clients can be trained together with those of other nodes."""
        began = perf_counter()
        task = self._open(task)
        delivery = UpdateDelivery(
            self.trainer,
            self.faults,
            task.params,
            task.clients,
            task.round,
            timeout_s=self.timeout_s,
            struck=task.struck,
            foreign=None if self.states is None else CustomWorkInputs(self.states.open(task.round), task.order.shared),
            given=self._make_input_builder(task),
            buffers=self._read_buffers(task.clients, task.params) if BUFFERS in self.memories else None,
        )
        return StartedTask(self, task, delivery, perf_counter() - began)

    def finish_task(self, turn: StartedTask, lanes: Iterator[LaneResult] | None = None) -> Reply:
        """Sum the results of a task's lanes in ascending order of clients. Without `lanes`, train them now."""
        began, task = perf_counter(), turn.task
        totals: Totals = dict.fromkeys(task.sums)
        delivered: list[Ids] = []
        self._scalars = []
        plan = None if task.order.silent else self._uplink
        paused = None if self._lora is None else find_paused_entries(self._lora, self.trainer.layout, task.round)
        self._paused = None if paused is None else PausedEntries(paused, self.device)
        active = None if paused is None else ~paused
        sent_in = self._get_sending_round(task)
        self._sending = (
            None if plan is None else Uplink(plan, self.memories, self.trainer.get_learning_rate, sent_in, active)
        )
        done = turn.delivery.run(partial(self._add, task, totals, delivered), lanes)
        clients = np.concatenate(delivered) if delivered else np.zeros(0, np.int64)
        if task.everyone is not None:
            self._add_absent(task, totals, np.setdiff1d(task.everyone, clients, assume_unique=True))
        statistics: Mapping[str, float] = done.statistics
        if self._sending is not None and "clients" in statistics:  # Report the updates as the server decodes them.
            sent = {"delta_square": self._sending.square, PAYLOAD: float(self._sending.payload)}
            statistics = {**statistics, **sent}
        lengths = self.trainer.layout.size, self.trainer.layout.buffers.size
        sums = {name: task.sums[name].finish(total, *lengths) for name, total in totals.items()}
        failures = done.failures if task.offline is None else done.failures + self._train_offline(turn, task.offline)
        return Reply(
            node=self.index,
            round=task.round,
            clients=clients,
            sums=sums,
            statistics=statistics,
            failures=failures,
            seconds={"train": done.train_s, "node": perf_counter() - began + turn.seconds},
            scalars=tuple(self._scalars),
        )

    def _train_offline(self, turn: StartedTask, clients: Ids) -> tuple[Failure, ...]:
        """Train absent clients, which send nothing, and return their failures.

        They run the strategy's client hooks only if these ask for it. Other hooks assume that the server has seen every
        change of their memories.
        """
        self._sending = None
        task = replace(turn.task, clients=clients, sums={}, order=Order(turn.task.order.shared, silent=True))
        hooked = any(half.trains_offline for half in self.halves.parts)
        delivery = replace(
            turn.delivery,
            clients=clients,
            faults=None,
            struck=(),
            given=self._make_input_builder(task) if hooked else self._add_round_counts(None),
            buffers=self._read_buffers(clients, task.params) if BUFFERS in self.memories else None,
        )
        with_hooks = partial(self._add, replace(task, everyone=None), {}, [])
        return delivery.run(with_hooks if hooked else partial(self._store_local, task.params)).failures

    def train_single_client(self, task: Task, client: int) -> None:
        """Train one client of a task and discard the result, to find out whether it crashes its host."""
        for _ in self.begin_task(task).delivery.train_unchecked(np.array([client])):
            continue

    def probe(
        self, params: Parameters, clients: Ids, round: int, sketch: RandomProjection, order: Order = NOTHING
    ) -> tuple[Vector, Vector]:
        """Return random projections (sketches) of each client's would-be update in `round` and of its stored update.

        Both have shape (len(clients), width); a client without a memory has a row of zeros. `order` is what the server
        would send to these clients with the model. Nothing is stored.
        """
        delivery = self.begin_task(Task(round, params, clients, {}, order=order)).delivery
        sketch = sketch.to_device(self.device)
        fresh, stale = np.zeros((len(clients), sketch.width)), np.zeros((len(clients), sketch.width))
        first = 0
        for lane in delivery.train_unchecked(clients):
            fresh[first : first + len(lane.clients)] = sketch.apply(lane.deltas)
            first += len(lane.clients)
        if self.memory is not None:
            for first in range(0, len(clients), PROBE_ROWS):
                places, rows = self.memory.read(clients[first : first + PROBE_ROWS])
                stale[first + places] = sketch.apply(rows)
        return fresh, stale

    def evaluate(self, job: Job, chunks: range) -> ChunkResults:
        """Run some chunks of an evaluation on this node's host."""
        assert self._evaluator is not None, "the host gives its nodes an evaluator"
        return self._evaluator().run_on_host(job, chunks)

    def client_models(self, params: Parameters, clients: Ids, round: int) -> tuple[Rows, npt.NDArray[np.bool_]]:
        """Return the whole model with which each of this node's clients (C,) is evaluated after `round`.

        A model combines `params`, the server's model (d + b,) or one per client (C, d + b), with the client's local
        buffers and personal state. The second result (C,) says which clients have either; the others get the initial
        values. The models must not be modified.
        """
        for name in (PERSONAL, BUFFERS):
            if name in self.memories:
                self.memories[name].commit_or_roll_back(round)
        seen = np.zeros(len(clients), bool)
        params = self.device.put_cached("model", params) if params.ndim == 1 else self.device.put(params)
        if BUFFERS in self.memories:
            size = self.trainer.layout.size
            shared = np.broadcast_to(params[..., :size], (len(clients), size))
            params = np.concatenate([shared, self._read_buffers(clients, params)], axis=1)
            seen[self.memories[BUFFERS].read(clients)[0]] = True
        models, has_state = self.trainer.client_models(params, clients)
        if self.states is not None:
            states = self.states.read_settled(round)
            models = self.trainer.personalize(models, clients, round, states)
            seen |= [bool(states.get(client)) for client in clients.tolist()]
        return models, seen | has_state

    def evaluate_clients(self, params: Parameters, clients: Ids, round: int, personal: bool, epochs: int) -> Vector:
        """Evaluate the own models of some of this node's clients (C,) after `round`. Nothing is stored.

        Returns
        -------
        (3, C) with NaN for what is not evaluated. Row 0 is 1 for the clients that have state, and else 0. If `personal`
        is set, row 1 has the metric of `client_models` for the server's `params`, after `epochs` of fine-tuning. Row 2
        has the metric of the model that the client last trained, if the node stores these models.
        """
        assert self._evaluator is not None, "the host gives its nodes an evaluator"
        found, last_seen = np.zeros((3, len(clients))), self.memories.get(LAST_SEEN)
        found[1:] = np.nan
        if self.states is not None:
            states = self.states.read_settled(round)
            found[0] = [bool(states.get(client)) for client in clients.tolist()]

        def get_current(group: Ids) -> Rows:
            models, found[0, clients.searchsorted(group)] = self.client_models(params, group, round)
            return models

        if personal:
            work = build_fine_tuning_config(self.trainer.work, epochs) if epochs else None
            found[1] = score_own_models(self._evaluator(), get_current, clients, work, round)
        if last_seen is not None:
            last_seen.commit_or_roll_back(round)
            stored = last_seen.contains(clients)
            found[2, stored] = score_own_models(
                self._evaluator(),
                lambda group: self.client_models(last_seen.read(group)[1], group, round)[0],
                clients[stored],
            )
        return found

    def store_last_seen(self, starts: Parameters, lane: LaneResult) -> None:
        """Store the shared part of the models that a lane has trained from `starts`, if `evaluate.last_seen` is set."""
        if LAST_SEEN in self.memories:
            self.memories[LAST_SEEN].write(lane.clients, compute_trained_models(starts, lane))

    def find_personalized_clients(self, round: int) -> Ids:
        """Return the ascending ids of the clients that have local buffers or a personal state after `round`."""
        found = np.zeros(0, np.int64)
        for name in {PERSONAL, BUFFERS}.intersection(self.memories):
            self.memories[name].commit_or_roll_back(round)
            found = np.union1d(found, np.array([client for client, _ in self.memories[name].items()], np.int64))
        if self.states is not None and self.trainer.work.work.personalizes:
            found = np.union1d(found, np.array([*self.states.read_settled(round)], np.int64))
        return found

    def read_client_tensors(self, params: Parameters, clients: Ids, round: int, ranges: Ids) -> Rows:
        """Return some entries of the clients' models; see `client_models`. `ranges` (k, 2) holds starts and ends."""
        models, _ = self.client_models(params, clients, round)
        return np.asarray(np.concatenate([models[:, first:end] for first, end in ranges.tolist()], axis=1))

    def run_function(self, work: Callable[..., Any], *given: Any) -> Any:
        """Call the function `work` on this node's host, with the node and `given` as its arguments."""
        return work(self, *given)

    def get_sibling(self, index: int) -> Node:
        """Return another node on the same host. This is only possible if the clients store nothing."""
        assert not self.memories, "a node with memories exists only once"
        common = self.trainer, None, self.faults, self.timeout_s, self.halves.parts
        return Node(index, *common, uplink=self._uplink, device=self.device, lora=self._lora)

    def deltas(self, params: Parameters, clients: Ids, round: int, sketch: RandomProjection) -> Vector:
        """Return random projections (C, s) of the clients' updates in `round`, for clustering. Nothing is stored.

        No drift correction is applied, because clusters are found by the drift. A client that fails has a row of NaN.
        """
        found, sketch = np.full((len(clients), sketch.width), np.nan), sketch.to_device(self.device)

        def take(lane: LaneResult) -> None:
            found[np.searchsorted(clients, lane.clients)] = sketch.apply(lane.deltas)

        delivery = self.begin_task(Task(round, params, clients, {})).delivery
        # Faults are injected into real rounds only.
        replace(delivery, faults=None, given=self._add_round_counts(None)).run(take)
        return found

    def losses(self, models: Parameters, clients: Ids) -> Vector:
        """Return the mean loss (C, k) of each of k models (k, d + b) on the examples of each client."""
        return np.stack([self.trainer.compute_losses(params, clients) for params in models], axis=1)

    def audit(self, weights: Vector, name: str = DELTA) -> Vector:
        """Return the weighted sum of this node's stored vectors of one name, to check the server's running mean."""
        assert name in self.memories, "an audit needs memories"
        return self.memories[name].weighted_sum(weights)

    def save(self, folder: Path, round: int) -> None:
        """Write the clients' state after `round` into a checkpoint folder."""
        for part, stem in self._list_stores():
            part.commit_or_roll_back(round)
            part.save(folder, stem)

    def restore(self, folder: Path | None, round: int) -> None:
        """Load the state that `save` wrote. Without a folder, return to the state before round 1."""
        for part, stem in self._list_stores():
            if folder is not None:
                part.load(folder, stem, round)
            else:
                part.clear()

    def _list_stores(self) -> list[tuple[Memory | ClientStateStore, str]]:
        """Return every store of client state, each with the prefix of its checkpoint file names."""
        stem = f"node-{self.index}"
        memories = [(memory, stem if name == DELTA else f"{stem}.{name}") for name, memory in self.memories.items()]
        return [*memories] if self.states is None else [*memories, (self.states, stem)]

    def _open(self, task: Task) -> Task:
        """Open the memories for the task's round, and return the task with the server's vectors on the device."""
        self._open_memories(task.round)
        if task.receivers is not None:  # A repeated task writes the same rows again.
            model, ahead = task.params[: self.memories[OWN_MODEL].size], task.order.shared.get(AHEAD)
            self.memories[OWN_MODEL].overwrite(
                task.receivers, self.device.put(model if ahead is None else model + ahead)
            )
        if not self.device.is_gpu:
            return task
        shared = {name: self.device.put_cached(f"shared {name}", vector) for name, vector in task.order.shared.items()}
        order = replace(task.order, shared=shared) if shared else task.order
        return replace(task, params=self.device.put_cached("model", task.params), order=order)

    def _open_memories(self, round: int) -> None:
        for memory in self.memories.values():
            memory.open(round)

    def _get_sending_round(self, task: Task) -> int:
        """Return the round in which the server receives a task's updates."""
        return task.round

    def _read_buffers(self, clients: Ids, params: Parameters) -> Rows:
        """Return the clients' stored buffers (C, b). A client without any starts from the module's initial ones."""
        rows = np.tile(self.trainer.create_initial_model()[self.trainer.layout.size :], (len(clients), 1))
        places, known = self.memories[BUFFERS].read(clients)
        writable = self.trainer.layout.buffers.writable
        rows[places, :writable] = known
        if writable < rows.shape[1]:  # Only the server writes the others.
            rows[:, writable:] = params[..., self.trainer.layout.size + writable :]
        return rows

    def _make_input_builder(self, task: Task) -> Callable[[Ids], Given] | None:
        """Return a function from a lane's clients to their training inputs besides the model, if there are any."""
        needs_hooks = self.halves.there or task.order is not NOTHING
        return self._add_round_counts(self.halves.make_input_builder(task) if needs_hooks else None)

    def _add_round_counts(self, build: Callable[[Ids], Given] | None) -> Callable[[Ids], Given] | None:
        """Extend a builder of training inputs with each client's number of past rounds, for `client.carry_batches`."""
        if TAKEN not in self.memories:
            return build
        return lambda ids: replace(PLAIN if build is None else build(ids), taken=self._count_past_deliveries(ids))

    def _count_past_deliveries(self, clients: Ids) -> Ids:
        """Return the number of earlier rounds in which each client delivered, (C,)."""
        taken = np.zeros(len(clients), np.int64)
        places, rows = self.memories[TAKEN].read(clients)
        taken[places] = rows[:, 0]
        return taken

    def _add(self, task: Task, totals: Totals, delivered: list[Ids], lane: LaneResult) -> None:
        """Add a lane to every requested sum, and then store what its clients keep."""
        clients = lane.clients
        delivered.append(clients)
        vectors, paused = self._collect_vectors(task, lane), self._paused
        if paused is not None:
            vectors = self._carry_paused(task, clients, vectors, paused)

        def rounded(name: str) -> Rows:
            return self.memories[name].stored(clients, vectors[name]) if name in self.memories else vectors[name]

        for lost in {one.of for one in task.sums.values() if one.of.startswith(LOST)} if self.memories else ():
            vectors[lost] = rounded(lost.removeprefix(LOST)) - vectors[lost.removeprefix(LOST)]
        places: dict[Over, Ids] = {"cohort": task.clients.searchsorted(clients)}
        if task.everyone is not None:
            places["all memories"] = task.everyone.searchsorted(clients)
        terms = BatchContribution(places, vectors, self._read_memories(task, clients), rounded, clients)
        for name, request in task.sums.items():
            totals[name] = request.add(totals[name], terms if paused is None else paused.select_terms(request, terms))
        self._store_client_state(task, lane, vectors)

    def _carry_paused(
        self, task: Task, clients: Ids, vectors: dict[str, Rows], paused: PausedEntries
    ) -> dict[str, Rows]:
        """Fill the entries that do not train in this round (as in RoLoRA) with their stored values, or with zero."""
        carried = {
            name: paused.fill(rows, self.halves.get_server_copy(name))
            for name, rows in vectors.items()
            if name != BUFFERS
        }
        if DELTA in self.memories:
            factors = task.order.numbers.get(CARRY)
            own = None if factors is None else factors[task.clients.searchsorted(clients)]
            carried[DELTA] = paused.carry(vectors[DELTA], *self.memories[DELTA].read(clients), own)
        return vectors | carried

    def _collect_vectors(self, task: Task, lane: LaneResult) -> dict[str, Rows]:
        """Return a lane's vectors by name. Those that are sent are returned as the server decodes them."""
        computed, sending = lane.deltas, self._sending
        sent = {one.vector for one in task.sums.values()}
        if sending is not None and lane.scalars is not None:
            sending.count_sent_scalars(lane.scalars, computed)
            self._scalars.extend(lane.scalars)
        elif sending is not None:
            if lane.buffers is not None and BUFFERS in sent:
                sending.count_uncompressed(len(lane.clients), self.trainer.layout.buffers.writable)
            lane = replace(lane, deltas=self.device.put(sending.send(DELTA, lane.clients, computed)))
        vectors = {DELTA: lane.deltas} | ({} if lane.buffers is None else {BUFFERS: lane.buffers})
        for name, rows in self.halves.call_remember_hooks(task, lane, computed).items():
            # Compression comes first, because memories hold what the server has received.
            if sending is not None and name in sent:
                rows = sending.send(name, lane.clients, rows, self.halves.get_server_copy(name))
            vectors[name] = self.device.put(rows)
        return vectors

    def _read_memories(self, task: Task, clients: Ids) -> dict[str, tuple[Ids, Rows]]:
        """Return the stored vectors of these clients that the task's sums need, by name."""
        wanted = {one.cohort_memory for one in task.sums.values()}
        return {
            name: self.halves.read(name, clients) if name in self.halves.names else memory.read(clients)
            for name, memory in self.memories.items()
            if name in wanted
        }

    def _store_client_state(self, task: Task, lane: LaneResult, vectors: Mapping[str, Rows]) -> None:
        """Write everything that a lane's clients keep for later rounds."""
        clients = lane.clients
        starts = task.params
        if LAST_SEEN in self.memories and OWN_MODEL in vectors:  # These clients continue from models of their own.
            starts = np.broadcast_to(starts, (len(clients), starts.shape[-1])).copy()
            starts[:, : self.trainer.layout.size] = vectors[OWN_MODEL] - lane.deltas
        self._store_local(starts, lane)
        if task.remember and DELTA in self.memories and not task.order.silent:  # h_i is what the server has received.
            self.memories[DELTA].write(clients, vectors[DELTA])
        if self._sending is not None:
            for name, kept in self._sending.notes.items():
                self.memories[name].write(clients, kept)
            self._sending.notes = {}
            if WRITTEN in self.memories:
                self.memories[WRITTEN].write(clients, np.full((len(clients), 1), self._sending.round, np.float32))
        for name in self.halves.names:
            if name in self.memories:
                self.memories[name].write(clients, vectors[name])

    def _store_local(self, starts: Parameters, lane: LaneResult) -> None:
        """Store the client state that comes from local training alone and does not depend on the strategy."""
        clients = lane.clients
        if self.states is not None and lane.states is not None:
            self.states.write(clients, lane.states)
        self.store_last_seen(starts, lane)
        if PERSONAL in self.memories and lane.personal is not None:
            self.memories[PERSONAL].write(clients, lane.personal)
        if TAKEN in self.memories:
            self.memories[TAKEN].write(clients, (self._count_past_deliveries(clients) + 1).astype(np.float32)[:, None])
        if BUFFERS in self.memories and lane.buffers is not None:
            self.memories[BUFFERS].write(clients, lane.buffers[:, : self.memories[BUFFERS].size])

    def _add_absent(self, task: Task, totals: Totals, absent: Ids) -> None:
        """Add the memories of the clients that did not deliver to the sums over all memories, in ascending order."""
        assert task.everyone is not None, "a task with a sum over all memories lists all clients"
        for name, request in task.sums.items():
            if request.over == "cohort" or (isinstance(request, LinearSum) and request.stale is None):
                continue
            places = np.searchsorted(task.everyone, absent)
            for first in range(0, len(absent), PROBE_ROWS):
                seen, rows = self.memories[request.of].read(absent[first : first + PROBE_ROWS])
                if len(seen):
                    totals[name] = request.add_absent(totals[name], absent[first + seen], places[first + seen], rows)


@dataclass
class StartedTask:
    """A node's work on one task, between `Node.begin_task` and `Node.finish_task`."""

    node: Node
    task: Task
    delivery: UpdateDelivery
    seconds: float

    @cached_property
    def batchable_lanes(self) -> list[Lane]:
        """The lanes that can be batched with those of other nodes. If empty, `Node.finish_task` does the training."""
        delivery, cutter = self.delivery, self.node.trainer.cutter
        if cutter is None or any(part is not None for part in (delivery.timeout_s, delivery.buffers, delivery.foreign)):
            return []
        return cutter.split_into_lanes(self.task.params, delivery.remaining_clients, self.task.round, delivery.given)


def collect_lanes(turns: Iterable[StartedTask]) -> list[Lane]:
    """Return the lanes of several started tasks, so that they can be trained together."""
    return [lane for turn in turns for lane in turn.batchable_lanes]


def finish_tasks(turns: Iterable[StartedTask], results: LaneResults, first: int = 0) -> Iterator[Reply]:
    """Yield the reply of each started task. The tasks' lanes are those of `results`, starting at number `first`."""
    for turn in turns:
        last = first + len(turn.batchable_lanes)
        yield turn.node.finish_task(turn, results.iterate_lanes(range(first, last)) if turn.batchable_lanes else None)
        first = last
