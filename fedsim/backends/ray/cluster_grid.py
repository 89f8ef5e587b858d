"""The `ray` engine on a cluster whose machines come and go.

Between rounds, new hosts join, and nodes move away from hosts that are slow or whose machines Ray drains. With
`hosts: auto`, the host of a lost machine leaves the run at once, unless it is the last. A host keeps its number for the
whole run, so the numbers may have gaps.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, TypeVar

from fedsim.backends.gpus import count_hosts_that_fit_gpus
from fedsim.backends.placement import find_node_move
from fedsim.backends.ray import cluster, private
from fedsim.backends.ray.chunks import CHUNK_BYTES
from fedsim.backends.ray.grid import RayGrid
from fedsim.backends.ray.hosts import HostLeftError
from fedsim.backends.ray.reservations import Reservation, release, reserve_separately
from fedsim.backends.worker_pool import LostError
from fedsim.backends.worker_pool_grid import MAX_ATTEMPTS
from fedsim.core.errors import DiskError, FedsimError, HostLostError
from fedsim.system.signals import get_stop_signals

T = TypeVar("T")

LOOK_INTERVAL_S = 1.0
"""The driver asks Ray for changes at most this often."""
MOVING_SHARE = 0.05
"""The largest share of a run's time that goes into moving nodes to faster hosts."""


@dataclass(eq=False)
class _Newcomer:
    """A host on its way into the class with the index `group`. It has a number once its actor is starting."""

    reservation: Reservation
    group: int
    host: int | None = None


class ClusterGrid(RayGrid):
    """A `RayGrid` that follows its cluster. With `max_hosts`, it starts up to so many hosts on what is free."""

    def __init__(self, *arguments: Any, max_hosts: int | None = None, **options: Any) -> None:
        self._max_hosts = max_hosts
        self._newcomers: list[_Newcomer] = []
        self._refused_machines: set[str] = set()
        self._failed_starts: Counter[str] = Counter()
        self._draining_hosts: set[int] = set()
        self._changes: Counter[str] = Counter()
        self._resend: Callable[[], None] = lambda: None
        self._next_look = self._next_move = 0.0
        super().__init__(*arguments, is_elastic=max_hosts is not None, **options)
        if absent := [host for host in self.list_hosts() if self.hosts.actors[host] is None]:
            for host in absent:
                self._continue_without(host)
            self.replace_lost_hosts()
            self.has_lost_state = False

    def update_hosts(self, round: int) -> None:
        if time.monotonic() < self._next_look:
            return
        self.hosts.cluster.check(thoroughly=True)
        # Nobody reads the last round's publications, and their owners may leave.
        self.published = []
        self._note_draining_hosts()
        self._reserve_free_resources()
        for newcomer in list(self._newcomers):
            self._advance(newcomer)
        for host in sorted(self._draining_hosts):
            self._evacuate(host, round)
        if self.hosts.machines > 1 and time.monotonic() >= self._next_move:
            began = time.monotonic()
            self._even_out_nodes(round)
            self._next_move = began + (time.monotonic() - began) / MOVING_SHARE
        self._next_look = time.monotonic() + LOOK_INTERVAL_S

    def _note_draining_hosts(self) -> None:
        machines = private.list_draining_machines()
        for host in self.list_hosts():
            if self.hosts.machine_of[host] in machines and host not in self._draining_hosts:
                self._draining_hosts.add(host)
                self.notice(
                    f"Ray will shut down the machine of {self.hosts.name(host)}", kind="drain", host=f"host-{host}"
                )
                if host in self.hosts.optional:
                    self._request_hosts(1)

    def _reserve_free_resources(self) -> None:
        newcomers = [newcomer for newcomer in self._newcomers if newcomer.group == 0]
        room = (self._max_hosts or 0) - len(self._list_staying_hosts(0)) - len(newcomers)
        # Ray gives whatever is free to the reservations that are waiting.
        if room > 0 and all(newcomer.host is not None for newcomer in newcomers):
            free = cluster.list_free_resources(self._refused_machines)
            fitting = count_hosts_that_fit_gpus(free, self._needs["GPU"], self._classes[0].resources)
            self._request_hosts(min(room, fitting))

    def _request_hosts(self, count: int) -> None:
        needs = [{**self._needs, **self._classes[0].resources}] * count
        self._newcomers += [_Newcomer(one, 0) for one in reserve_separately(needs, self._refused_machines)]

    def _advance(self, newcomer: _Newcomer) -> None:
        """Start a newcomer's actor, or admit it if it is ready. The rounds go on meanwhile."""
        if newcomer.host is None:
            machine = newcomer.reservation.find_machine()
            if machine in self._refused_machines:
                self._look_elsewhere(newcomer)
            elif machine is not None and cluster.accepts_work(machine):
                self.nodes_by_host.append([])
                nodes = self.nodes_by_host[-1] if self.stateful else sorted(self._classes[newcomer.group].nodes)
                newcomer.host = self.hosts.add(newcomer.reservation, nodes)
            return
        try:
            if self.hosts.has_started(newcomer.host):
                self.hosts.check_object_stores(4 * self._size)
                self._check_shared_folders(newcomer.host)
                self._admit(newcomer, newcomer.host)
        except HostLeftError:
            self._look_elsewhere(newcomer)
        except (LostError, FedsimError) as error:
            self.hosts.cluster.check(thoroughly=True)
            machine = self.hosts.machine_of[newcomer.host]
            self._failed_starts[machine] += 1
            if not isinstance(error, LostError) or self._failed_starts[machine] >= MAX_ATTEMPTS:
                self._refused_machines.add(machine)
                self.notice(f"the run starts no further host on a machine: {error}", kind="host-refused")
            self._look_elsewhere(newcomer)

    def _check_shared_folders(self, host: int) -> None:
        for folder in self.shared_folders:
            # The machine may have a folder of its own at the same path, but not with this random name in it.
            with TemporaryDirectory(prefix=".", dir=folder) if isinstance(folder, Path) else nullcontext() as trial:
                if trial is not None:
                    Path(trial).chmod(Path(trial).parent.stat().st_mode)
                call = self.hosts.call(host, "transfer_node", "can_write", Path(trial) if trial else folder)
                if not self.hosts.wait_for_result_copy(call, host, "test a folder"):
                    address = cluster.find_address(self.hosts.machine_of[host])
                    raise DiskError(f"{address} cannot write to {folder}, where the hosts save their clients' state")

    def _admit(self, newcomer: _Newcomer, host: int) -> None:
        self._newcomers.remove(newcomer)
        self._failed_starts.pop(self.hosts.machine_of[host], None)
        self._hosts_by_class[newcomer.group].append(host)
        self.num_hosts += 1
        if self._is_elastic(newcomer.group):
            self.hosts.optional.add(host)
        self._changes["joined_hosts"] += 1
        self._next_move = 0.0
        address = cluster.find_address(self.hosts.machine_of[host])
        self.notice(f"host-{host} on {address} joins; hosts: {self.num_hosts}", kind="host-joined", host=f"host-{host}")

    def _look_elsewhere(self, newcomer: _Newcomer) -> None:
        self._dismiss(newcomer)
        if self._is_elastic(newcomer.group):
            self._request_hosts(1)
        else:
            self._newcomers.append(_Newcomer(newcomer.reservation, newcomer.group))

    def _dismiss(self, newcomer: _Newcomer) -> None:
        self._newcomers.remove(newcomer)
        if newcomer.host is not None:
            self.hosts.stop(newcomer.host)
        if self._is_elastic(newcomer.group):
            release([newcomer.reservation])

    def _is_elastic(self, group: int) -> bool:
        return group == 0 and self._max_hosts is not None

    def _find_group(self, host: int) -> int:
        return next(group for group, hosts in enumerate(self._hosts_by_class) if host in hosts)

    def _list_staying_hosts(self, group: int) -> list[int]:
        return [host for host in self._hosts_by_class[group] if host not in self._draining_hosts]

    def _evacuate(self, host: int, round: int) -> None:
        """Move a draining host's nodes and end it. The last host of a class trains on until another has joined."""
        heirs = self._list_staying_hosts(self._find_group(host))
        nodes = list(self.nodes_by_host[host])
        if heirs and all(self._move(node, self._choose_heir(node, heirs), round) for node in nodes):
            self._retire(host)

    def _choose_heir(self, node: int, hosts: Sequence[int]) -> int:
        def predict_time(host: int) -> float:
            return sum(self._node_costs[n] for n in (node, *self.nodes_by_host[host])) / self.costs.speeds[host]

        return min(hosts, key=predict_time)

    def _even_out_nodes(self, round: int) -> None:
        for group in range(len(self._classes)):
            held = {host: self.nodes_by_host[host] for host in self._list_staying_hosts(group)}
            while move := find_node_move(held, self._node_costs, self.costs.speeds.unusual):
                if not self._move(*move, round):
                    break

    def _move(self, node: int, target: int, round: int) -> bool:
        """Move a node with its clients' state. Return False if it has to stay."""
        source = self.host_by_node[node]
        if not self.stateful:
            self._assign(node, target)
            return True
        is_copied = self._copy_state(node, source, target, round)
        # An interruption must find the node on one host, to save it.
        with get_stop_signals().defer_signals():
            self.has_lost_state = True
            if is_copied:
                self._assign(node, target)
            self._transfer(source, "keep", self.nodes_by_host[source])
            if is_copied:
                self._transfer(target, "load", node, round)
            self._transfer(target, "keep", self.nodes_by_host[target])
            self.has_lost_state = False
        self._changes["moved_nodes"] += is_copied
        return is_copied

    def _copy_state(self, node: int, source: int, target: int, round: int) -> bool:
        try:
            sizes = self._transfer(source, "save", node, round)
            if source not in self._draining_hosts and not self._transfer(target, "has_room", sum(sizes.values())):
                return False
            for name, size in sizes.items():
                for start in range(0, max(1, size), CHUNK_BYTES):
                    self._transfer(target, "append", name, self._transfer(source, "read", name, start))
        except HostLostError:
            raise
        except FedsimError as error:
            self.hosts.cluster.check(thoroughly=True)
            self.notice(f"node {node} cannot move to host-{target}: {error}", kind="node-stays", host=f"host-{source}")
            return False
        return True

    def _transfer(self, host: int, *arguments: Any) -> Any:
        call = self.hosts.call(host, "transfer_node", *arguments)
        try:
            return self.hosts.wait_for_result_copy(call, host, "move a node")
        except LostError as lost:
            self.notice(str(lost), kind=lost.kind, host=f"host-{host}")
            self._lost.add(host)
            raise HostLostError(f"{lost}, while a node was moving") from lost

    def _assign(self, node: int, host: int) -> None:
        # The lists change in place, because the pool starts a host's replacement from them.
        self.nodes_by_host[self.host_by_node[node]].remove(node)
        self.nodes_by_host[host].append(node)
        self.nodes_by_host[host].sort()
        self.host_by_node[node] = host

    def _retire(self, host: int) -> None:
        """End a host that has no nodes, and ask Ray for a successor unless its drain notice has done so."""
        group = self._find_group(host)
        reservation = self.hosts.reservations[host]
        self.hosts.stop(host)
        if self._is_elastic(group):
            release([reservation])
            self._request_hosts(int(host not in self._draining_hosts))
        else:
            self._newcomers.append(_Newcomer(reservation, group))
        self._hosts_by_class[group].remove(host)
        self.num_hosts -= 1
        self.hosts.optional.discard(host)
        self._draining_hosts.discard(host)
        self.costs.speeds.forget(host)
        self._changes["departed_hosts"] += 1
        self.notice(
            f"the run continues without host-{host}; hosts: {self.num_hosts}", kind="host-left", host=f"host-{host}"
        )

    def _replace(self, host: int) -> bool:
        if host not in self.list_hosts():
            return False
        if not self.hosts.may_leave(host):
            # The run waits for this host, so it comes first on the next free core.
            for newcomer in [newcomer for newcomer in self._newcomers if self._is_elastic(newcomer.group)]:
                self._dismiss(newcomer)
        try:
            super()._replace(host)
        except HostLeftError:
            self._continue_without(host)
            return False
        self._draining_hosts.discard(host)
        return True

    def _continue_without(self, host: int) -> None:
        heirs = [other for other in self._hosts_by_class[0] if other != host]
        for node in list(self.nodes_by_host[host]):
            self._assign(node, self._choose_heir(node, heirs))
        self._retire(host)

    def replace_lost_hosts(self) -> None:
        """Also create the nodes that hosts have inherited. This finds the other hosts of a lost machine."""
        for attempts_left in reversed(range(self.num_hosts + 1)):
            super().replace_lost_hosts()
            with suppress(HostLostError) if attempts_left else nullcontext():
                for host in self.list_hosts():
                    self._transfer(host, "keep", self.hosts.nodes_of[host])
                return

    def _send_requests(self, round: int, requests: Mapping[str, Any], has_large_replies: bool) -> None:
        self._resend = partial(super()._send_requests, round, requests, has_large_replies)
        self._resend()

    def _receive(self, use: Callable[[Iterable[tuple[str, Any]]], T]) -> T:
        return self._despite_departures(partial(super()._receive, use), self._resend)

    def call_nodes(self, method: str, arguments: Mapping[int, Sequence[Any]]) -> dict[int, Any]:
        return self._despite_departures(partial(super().call_nodes, method, arguments))

    def call_hosts(self, method: str, arguments: Mapping[int, Sequence[Any]]) -> dict[int, Any]:
        return self._despite_departures(partial(super().call_hosts, method, arguments))

    def get_device_name(self) -> str:
        return self._despite_departures(super().get_device_name)

    def _despite_departures(self, work: Callable[[], T], resend: Callable[[], None] = lambda: None) -> T:
        """Repeat some work on the remaining hosts whenever one without client state leaves."""
        is_repeated = False
        while True:
            try:
                if is_repeated:
                    # New parcels overwrite the old ones, so the hosts must finish first.
                    calls = {host: self.hosts.call(host, "drop_requests") for host in self.list_hosts()}
                    self._wait_for_calls(calls, "finish", lambda _: ("drop_requests",))
                    resend()
                return work()
            except HostLeftError as error:
                if self.has_lost_state:
                    raise HostLostError(f"{error}, together with its clients' stored updates") from error
                is_repeated = True

    def count_placements(self) -> dict[str, int]:
        """Add how many hosts have joined and departed, and how many nodes have moved with their state, if any."""
        return super().count_placements() | +self._changes

    def close(self) -> None:
        self.hosts.reservations += [newcomer.reservation for newcomer in self._newcomers]
        super().close()
