"""The methods that the driver calls on a host, in a worker process or a Ray actor.

Those that train also return the seconds that they took.
"""

from __future__ import annotations

import pickle
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from time import perf_counter
from typing import Any, ClassVar

from fedsim.backends.host import Host, HostSettings, PublishedModels
from fedsim.backends.host_factory import create_host
from fedsim.backends.lane_exchange import LaneExchange, Offer, train_piece
from fedsim.backends.lane_pickling import LanePickling
from fedsim.backends.processes.transport import PickledValueWithArrays, SharedMemoryPacker
from fedsim.backends.shared_memory import SharedMemoryReader
from fedsim.backends.whole_round import finish_whole_round
from fedsim.clients import gpu
from fedsim.clients.node import collect_lanes_to_train_together
from fedsim.core import ClientData, Task
from fedsim.core.errors import HostLostError
from fedsim.core.sum_memory import allocating_sums
from fedsim.core.vector_pool import VectorPool

RETAINED_PHASES = 2
"""The number of phases whose publications stay in shared memory. Other hosts may still read the previous phase."""

Parcel = PickledValueWithArrays
Answers = tuple[Any, list[Any]]
"""A parcel of replies, and the location of what the nodes publish for other hosts, if anything."""


class Worker:
    """Opens the driver's parcels for a `Host`, and packs its answers."""

    host_type: ClassVar[Callable[..., Host]] = staticmethod(create_host)
    shares_memory = True
    """Whether the driver can read this host's shared memory."""

    def __init__(self, plan: HostSettings, data: ClientData, nodes: Sequence[int]) -> None:
        self.reader = SharedMemoryReader()
        self._published: deque[SharedMemoryPacker] = deque()
        self._replies, self._orders, self._results = (SharedMemoryPacker() for _ in range(3))
        self._private_sums = VectorPool()
        self._exchange: LaneExchange | None = None
        self.host = self.host_type(plan, data, nodes)

    def report_startup(self) -> Any:
        """Confirm that this host has started, with a description of how it trains clients."""
        return self.host.trainer.describe()

    def get_gpu_name(self) -> str:
        """Return the model name of this host's GPU."""
        return gpu.get_gpu_name()

    def call_nodes(self, method: str, arguments: Mapping[int, Sequence[Any]]) -> Any:
        """Call a method on each node that has `arguments`, and return the results by node."""
        return self.host.call_nodes(method, arguments)

    def call_host(self, method: str, arguments: Parcel) -> Any:
        """Call a method of the `Host`."""
        return getattr(self.host, method)(*arguments.read(self.reader))

    def handle_all(self, calls: Parcel, *published: Any) -> tuple[Answers, float]:
        """Answer a round's requests to this host's nodes, given what the hosts published in the last phase."""
        self._exchange = None
        with self._summing_in_place():
            replies, seconds, publications = self.host.handle_all(
                calls.read(self.reader), [self._read_publications(location) for location in published]
            )
        return self._pack_answers(replies, publications), seconds

    def train_whole_round(self, calls: Parcel) -> tuple[Answers, float]:
        """Answer all tasks of a round, and add the nodes' sums here."""
        self._exchange = None
        began = perf_counter()
        with self._summing_in_place():
            started = [self.host.nodes[node].begin_task(task) for node, task in calls.read(self.reader)]
            lanes = self.host.lane_batcher.train(collect_lanes_to_train_together(started))
            replies = finish_whole_round(started, lanes)
        return self._pack_answers(replies, {}), perf_counter() - began

    def train_single_client(self, call: Parcel, client: int) -> None:
        """Train one client of a task as a trial, to find out whether it crashes this host."""
        node, request = call.read(self.reader)
        self.host.train_single_client(node, request, client)

    def begin_requests(self, calls: Parcel, *published: Any) -> tuple[list[Offer], float]:
        """Begin a shared round, and return the pieces of the nodes' training."""
        began = perf_counter()
        self._exchange = None
        self._exchange = LaneExchange(
            self.host,
            [(node, _decode(content)) for node, content in calls.read(self.reader)],
            [self._read_publications(location) for location in published],
        )
        return self._exchange.offers, perf_counter() - began

    def hand_out_pieces(
        self, own: Sequence[int], moved: Sequence[int], shares_memory: bool
    ) -> tuple[list[Parcel | None], float]:
        """Begin a wave, and return the orders of the pieces that other hosts train."""
        assert self._exchange is not None, "`begin_requests` comes first"
        began = perf_counter()
        orders = self._exchange.hand_out(own, moved)
        return self._pack_for_hosts(orders, self._orders, shares_memory), perf_counter() - began

    def train_pieces(
        self, orders: Sequence[Parcel | None], has_own: bool, shares_memory: bool
    ) -> tuple[list[Parcel | None], float]:
        """Train this host's part of a wave, and return the results of the other hosts' orders."""
        began = perf_counter()
        results = [train_piece(self.host, self._read_from_host(order)) for order in orders]
        parcels = self._pack_for_hosts(results, self._results, shares_memory)
        del results
        if has_own and self._exchange is not None:
            self._exchange.train_own_pieces()
        return parcels, perf_counter() - began

    def finish_requests(
        self, positions: Sequence[int], results: Mapping[int, Parcel | None] | None = None, later: Sequence[int] = ()
    ) -> tuple[Answers, float]:
        """End a wave if `results` are given, and answer some requests. Those at the positions `later` go on."""
        assert self._exchange is not None, "`begin_requests` comes first"
        began = perf_counter()
        with self._summing_in_place():
            if results is not None:
                self._exchange.accept({number: self._read_from_host(parcel) for number, parcel in results.items()})
                self._exchange.add_trained_lanes(later)
            replies, publications = self._exchange.finish(positions) if positions else ([], {})
        return self._pack_answers(replies, publications), perf_counter() - began

    def drop_requests(self) -> None:
        """Abandon a shared round."""
        self._exchange = None

    def _summing_in_place(self) -> AbstractContextManager[None]:
        """Let the nodes build their sums in reused memory, if possible where the driver reads them."""
        return allocating_sums(self._replies.allocate_sum if self.shares_memory else self._private_sums.take)

    def _pack_for_hosts(
        self, values: Sequence[Any], packer: SharedMemoryPacker, shares_memory: bool
    ) -> list[Parcel | None]:
        packer = packer if shares_memory else self._create_network_packer()
        try:
            parcels = packer.write_and_forget(values, LanePickling(self.host).dumps)
        except (pickle.PicklingError, TypeError):  # A hook may put anything into its adjustments.
            return [None] * len(values)
        return [None if value is None else parcel for value, parcel in zip(values, parcels, strict=True)]

    def _read_from_host(self, parcel: Parcel | None) -> Any:
        """Return another host's value, or None if that host is lost. The driver finds that out by itself."""
        try:
            return None if parcel is None else parcel.read(SharedMemoryReader(), loads=LanePickling(self.host).loads)
        except (OSError, ValueError):
            return None

    def _create_network_packer(self) -> SharedMemoryPacker:
        raise NotImplementedError("worker processes are on one machine")

    def _pack_answers(self, replies: list[Any], publications: PublishedModels) -> Answers:
        return self._pack_replies(replies), [self._publish(publications)] if publications else []

    def _pack_replies(self, replies: list[Any]) -> Any:
        return self._replies.write_and_forget([replies])[0]

    def _publish(self, publications: PublishedModels) -> Any:
        """Leave the nodes' publications where the other hosts can read them, and return their location."""
        self._published.append(SharedMemoryPacker())
        while len(self._published) > RETAINED_PHASES:
            self._published.popleft().close()
        return self._published[-1].write_and_forget([publications])[0]

    def _read_publications(self, location: Any) -> PublishedModels:
        try:
            # A new reader for each phase, because the next publications lie in other memory.
            publications: PublishedModels = location.read(SharedMemoryReader())
        except (OSError, ValueError) as error:
            raise HostLostError(
                f"cannot read the neighbors' models: the worker that held them was lost ({error})"
            ) from error
        return publications


def _decode(request: Any) -> Any:
    """Return a request as a `Task` if it is one. Only other requests need Flower."""
    if isinstance(request, Task):
        return request
    from fedsim.backends import flower_record_pickling, flower_records

    flower_record_pickling.register_record_picklers()
    return flower_records.decode_task(request) if flower_records.is_training_task(request) else request
