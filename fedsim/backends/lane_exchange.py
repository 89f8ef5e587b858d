"""A host's part in a round whose clients train on any host. `fedsim.backends.shared_round` is the driver's part.

A node keeps its clients' state. It runs the hooks before training, and hands out the arguments of `Trainer.train`. It
then uses the results as if it had computed them, in its usual order, so no bit depends on where a client trained. If a
result is missing for any reason, the node trains that lane itself, and thus also meets any error itself.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple, TypeVar

import numpy as np

from fedsim.backends.host import Host, HostAnswers, PublishedModels
from fedsim.clients.kernels import LaneResult
from fedsim.clients.lane_orders import LaneOrder, TrainedLanes, join_lane_results
from fedsim.clients.memory import Memory
from fedsim.clients.node import Node, PreparedTrainingTask
from fedsim.clients.personal.trainer import PersonalTrainer
from fedsim.clients.storage_formats import Rows
from fedsim.clients.training import Trainer
from fedsim.clients.training_timeout import enforce_deadline
from fedsim.clients.update_validation import UpdateValidatingTrainer, reraise_if_error_stops_run
from fedsim.core import Task
from fedsim.core.contracts import Ids
from fedsim.plugins.extension_point import PluginConfig

log = logging.getLogger(__name__)
T = TypeVar("T")


class Offer(NamedTuple):
    """A piece of a host's work: the positions of its request and its lane, and its numbers of clients and examples."""

    request: int
    lane: int
    clients: int
    examples: int


@dataclass(frozen=True)
class PieceOrder:
    """What a host needs to train a piece. `personal` has the clients that have stored a personal state, and these."""

    lane: LaneOrder
    personal: tuple[Ids, Rows] | None
    keeps_optimizer_state: bool


@dataclass
class _Request:
    node: Node
    content: Any
    started: PreparedTrainingTask | None
    trained: TrainedLanes
    lanes_to_add: int = 0


@dataclass(eq=False)
class _Lane:
    request: _Request
    training: UpdateValidatingTrainer
    clients: Ids
    parts: list[slice]
    order: LaneOrder | None = None
    results: list[LaneResult | None] = field(default_factory=list)


class LaneExchange:
    """The requests that a host has begun in one round, and the pieces of their training."""

    def __init__(self, host: Host, calls: Sequence[tuple[int, Any]], published: Sequence[PublishedModels]) -> None:
        self._host = host
        self._published = {node: publication for by_node in published for node, publication in by_node.items()}
        self._requests: dict[int, _Request] = {}
        self._pieces: dict[int, tuple[_Lane, slice]] = {}
        self._own_orders: dict[int, PieceOrder | None] = {}
        self._results: dict[int, LaneResult | None] = {}
        # A node's requests hold different clients, and a lane's key has its clients.
        self._trained_by_node: dict[int, TrainedLanes] = defaultdict(dict)
        self.offers: list[Offer] = []
        """The pieces, by their number."""
        for position, (index, content) in enumerate(calls):
            self._begin(position, host.nodes[index], content)

    def _begin(self, position: int, node: Node, content: Any) -> None:
        if isinstance(content, Task):
            started = node.begin_task(content)
            trainings = node.list_trainings(started)
        else:
            from fedsim.backends.flower_records import decode_node_command

            started = None
            trainings = node.list_trainings_of_command(*decode_node_command(content), self._published)
        request = self._requests[position] = _Request(node, content, started, self._trained_by_node[node.index])
        lanes = [(training, clients) for training in trainings for clients in training.list_lanes()]
        for number, (training, clients) in enumerate(lanes):
            step = 1 if _trains_clients_separately(node.trainer) else len(clients)
            lane = _Lane(request, training, clients, [slice(k, k + step) for k in range(0, len(clients), step)])
            examples = node.trainer.predict_examples_per_client(clients)
            for rows in lane.parts:
                self._pieces[len(self.offers)] = lane, rows
                self.offers.append(Offer(position, number, step, int(examples[rows].sum())))

    def hand_out(self, own: Sequence[int], moved: Sequence[int]) -> list[PieceOrder | None]:
        """Prepare the pieces of a wave, and return the orders of those that other hosts train."""
        numbers = sorted([*own, *moved])
        for lane in dict.fromkeys(self._pieces[number][0] for number in numbers):
            lane.order = _or_none(lane.training.build_lane_order, lane.clients)
        self._own_orders = {number: self._build_order(*self._pieces[number]) for number in own}
        return [self._build_order(*self._pieces[number]) for number in moved]

    def _build_order(self, lane: _Lane, rows: slice) -> PieceOrder | None:
        # A callback belongs to the hook that made it, and knows the clients by their rows in the whole lane.
        if lane.order is None or lane.order.adjustments.on_step is not None:
            return None
        node = lane.request.node
        order = lane.order.select_clients(rows)
        personal = None
        if isinstance(node.trainer, PersonalTrainer):
            positions, states = node.trainer.memory.read(order.clients)
            personal = order.clients[positions], states
        return PieceOrder(order, personal, node.keeps_optimizer_state)

    def train_own_pieces(self) -> None:
        """Train the pieces of the wave that stay on this host."""
        while self._own_orders:
            number, order = self._own_orders.popitem()
            self._results[number] = train_piece(self._host, order)

    def accept(self, results: Mapping[int, LaneResult | None]) -> None:
        """End a wave, given what the other hosts have trained."""
        self._results |= results
        for number in sorted(self._results):
            lane, _ = self._pieces.pop(number)
            lane.results.append(self._results.pop(number))
            if len(lane.results) == len(lane.parts):
                self._complete(lane)

    def _complete(self, lane: _Lane) -> None:
        request = lane.request
        results = [result for result in lane.results if result is not None]
        if lane.order is not None and len(results) == len(lane.parts):
            request.trained[lane.order.key] = join_lane_results(results)
        if request.started is not None and lane.training is request.started.delivery:
            request.lanes_to_add += 1

    def add_trained_lanes(self, positions: Iterable[int]) -> None:
        """Add the lanes of the last wave to the sums of these requests, and free their updates."""
        for request in map(self._requests.__getitem__, positions):
            if request.started is not None and request.lanes_to_add:
                request.started.delivery.trained_lanes = request.trained
                request.started.add_next_lanes(request.lanes_to_add)
                request.lanes_to_add = 0

    def finish(self, positions: Sequence[int]) -> HostAnswers:
        """Answer these requests. Their nodes train the lanes that have no result."""
        requests = [self._requests.pop(position) for position in positions]
        for request in requests:
            request.node.trained_lanes = request.trained
            if request.started is not None:
                request.started.delivery.trained_lanes = request.trained
        try:
            if tasks := [request.started for request in requests if request.started is not None]:
                return self._host.finish_tasks(tasks), {}
            calls = [(request.node.index, request.content) for request in requests]
            return self._host.run_commands(calls, [self._published])
        finally:
            for request in requests:
                request.node.trained_lanes = None


def _trains_clients_separately(trainer: Trainer) -> bool:
    """Return whether a client's result is the same, and about as fast, without the other clients of its lane."""
    # A custom personalization method sees all rows of a lane.
    is_custom = isinstance(trainer, PersonalTrainer) and isinstance(trainer.method, PluginConfig)
    return not trainer.kernel_choice.prefers_groups and not is_custom


def train_piece(host: Host, order: PieceOrder | None) -> LaneResult | None:
    """Train a piece for any node. Return None if that fails."""
    return None if order is None else _or_none(_train, host, order)


def _train(host: Host, order: PieceOrder) -> LaneResult:
    trainer = host.trainer
    clients = order.lane.clients
    timeout_s = host.plan.work.timeout_s
    if order.personal is not None and isinstance(trainer, PersonalTrainer):
        memory = Memory(trainer.personal_state_size, device=host.device)
        memory.write(*order.personal)
        memory.commit()
        trainer = trainer.with_personal_state_store(memory)
    with enforce_deadline(None if timeout_s is None else timeout_s * len(clients)):
        result = trainer.train_order(order.lane)
    if not order.keeps_optimizer_state:
        result = replace(result, optimizer_state=None)
    return result.select_clients(np.arange(len(clients)))  # The next training overwrites the kernel's arrays.


def _or_none(function: Callable[..., T], *arguments: Any) -> T | None:
    try:
        return function(*arguments)
    except Exception as error:
        reraise_if_error_stops_run(error)
        log.debug("a lane is left to its node", exc_info=True)
        return None
