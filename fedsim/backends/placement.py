"""Decide which host trains which clients. No result depends on these decisions, so they may use measured times."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from heapq import heappop, heappush
from math import ceil, inf
from types import MappingProxyType

from fedsim.backends.host_speeds import HostSpeeds

Speeds = Mapping[int, float]
"""The relative speeds of the hosts whose speed is not 1."""
EQUAL_SPEEDS: Speeds = MappingProxyType({})
NODE_MOVE_GAIN = 1.3
"""A node with state moves only to a host that then finishes this many times as fast as its present host."""
MIN_GAIN = 0.02
"""Clients leave their node's host only if that shortens the training by this fraction."""

# For each host, a wave has updates of this total size, or else this many pieces. They wait in memory until it ends.
WAVE_BYTES = 64 << 20
WAVE_PIECES = 4

WAITING_BYTES_PER_S = 5e8
"""About how fast a host sets updates aside, and reads them again from outside the cache."""
MIN_NODES_AT_ONCE = 4
"""How many nodes add up their updates in the same waves, unless there are more hosts. Each holds its sums meanwhile."""


@dataclass(frozen=True)
class Piece:
    """Clients that one host trains in one call: a lane, or one client of a lane whose clients train one at a time.

    Attributes
    ----------
    home : the host of the clients' node.
    number : identifies the piece on that host.
    request : the position of the node's request among those of the round.
    lane : the position of the lane among those of the request.
    """

    home: int
    number: int
    request: int
    lane: int
    clients: int
    examples: int


class _Loads:
    """The seconds of work that each host has so far, with one heap for the hosts of each speed."""

    def __init__(self, hosts: Iterable[int], speeds: Speeds) -> None:
        self.seconds = dict.fromkeys(hosts, 0.0)
        self._speeds = speeds
        self._counts = dict.fromkeys(self.seconds, 0)
        self._heaps: dict[float, list[tuple[float, int, int]]] = {}
        for host in self.seconds:
            heappush(self._heaps.setdefault(speeds.get(host, 1.0), []), (0.0, 0, host))

    def predict_end(self, host: int, work: float) -> float:
        return self.seconds[host] + work / self._speeds.get(host, 1.0)

    def find_first_to_finish(self, work: float) -> int:
        for heap in self._heaps.values():
            while heap[0][1] != self._counts[heap[0][2]]:  # An outdated entry.
                heappop(heap)
        return min((heap[0][0] + work / speed, heap[0][2]) for speed, heap in self._heaps.items())[1]

    def add(self, host: int, work: float, move_s: float = 0.0) -> None:
        self.seconds[host] = self.predict_end(host, work) + move_s
        self._counts[host] += 1
        heappush(self._heaps[self._speeds.get(host, 1.0)], (self.seconds[host], self._counts[host], host))


def assign_nodes_to_hosts(
    costs: Mapping[int, float], hosts: int | Sequence[int], speeds: Speeds = EQUAL_SPEEDS
) -> list[list[int]]:
    """Take the nodes in descending order of cost, and give each to the host that would finish it first.

    >>> assign_nodes_to_hosts({0: 5.0, 1: 1.0, 2: 3.0, 3: 1.0}, 2)
    [[0], [1, 2, 3]]
    >>> assign_nodes_to_hosts({0: 5.0, 1: 1.0, 2: 3.0, 3: 1.0}, [0, 7], {0: 0.05})
    [[], [0, 1, 2, 3]]
    """
    assigned: dict[int, list[int]] = {host: [] for host in (range(hosts) if isinstance(hosts, int) else hosts)}
    loads = _Loads(assigned, speeds)
    for node in sorted(costs, key=lambda n: (-costs[n], n)):
        host = loads.find_first_to_finish(costs[node])
        assigned[host].append(node)
        loads.add(host, costs[node])
    return [sorted(nodes) for nodes in assigned.values()]


def find_node_move(
    held: Mapping[int, Sequence[int]], costs: Mapping[int, float], speeds: Speeds
) -> tuple[int, int] | None:
    """Return a node of the host that finishes last, and a clearly better host for it, if there is one.

    >>> find_node_move({0: [0, 1], 3: []}, {0: 2.0, 1: 1.0}, {}), find_node_move({0: [0], 3: []}, {0: 2.0}, {})
    ((0, 3), None)
    """
    if not held:
        return None
    loads = _Loads(held, speeds)
    for host, nodes in held.items():
        loads.add(host, sum(costs[node] for node in nodes))
    last = max(held, key=loads.seconds.__getitem__)
    for node in sorted(held[last], key=lambda n: -costs[n]):
        target = loads.find_first_to_finish(costs[node])
        if costs[node] and NODE_MOVE_GAIN * loads.predict_end(target, costs[node]) < loads.seconds[last]:
            return node, target
    return None


def split_by_speed(count: int, speeds: Sequence[float]) -> list[int]:
    """Return how many of `count` equal pieces each host gets, so that the last one finishes as early as possible.

    >>> split_by_speed(10, [1, 1, 0.5, 0.1])
    [4, 4, 2, 0]
    """
    total = sum(speeds)
    shares = [int(count * speed / total) for speed in speeds]
    for _ in range(count - sum(shares)):
        shares[min(range(len(speeds)), key=lambda host: (shares[host] + 1) / speeds[host])] += 1
    return shares


def place_longest_first(
    train_s: Sequence[float],
    move_s: Sequence[float],
    homes: Sequence[int],
    hosts: Sequence[int],
    speeds: Speeds = EQUAL_SPEEDS,
) -> list[int]:
    """Return a host for each piece, given the seconds to train it at speed 1, the seconds to move it, and its home.

    >>> place_longest_first([5, 3, 2], [0.1] * 3, [0, 0, 0], [0, 1])
    [0, 1, 1]
    >>> place_longest_first([5, 3, 2], [9.0] * 3, [0, 0, 0], [0, 1])
    [0, 0, 0]
    """

    def predict_seconds(places: Sequence[int]) -> float:
        loads = dict.fromkeys(hosts, 0.0)
        exports = dict.fromkeys(hosts, 0.0)
        for train, move, home, host in zip(train_s, move_s, homes, places, strict=True):
            transfer = 0.0 if host == home else move
            loads[host] += train / speeds.get(host, 1.0) + transfer
            exports[home] += transfer
        return max(loads.values()) + max(exports.values())

    even_s = sum(train_s) / sum(speeds.get(host, 1.0) for host in hosts)
    # The first plan moves few pieces, and the second is the plain rule.
    plans = [_fill_hosts(train_s, move_s, homes, _Loads(hosts, speeds), limit) for limit in (even_s, -inf)]
    best = min(plans, key=predict_seconds)
    return best if predict_seconds(best) < (1 - MIN_GAIN) * predict_seconds(homes) else list(homes)


def _fill_hosts(
    train_s: Sequence[float], move_s: Sequence[float], homes: Sequence[int], loads: _Loads, limit: float
) -> list[int]:
    """Give each piece to the host that would finish it first, or to its home if that stays below `limit` seconds."""
    places = list(homes)
    for k in sorted(range(len(places)), key=lambda k: -train_s[k]):
        at_home = loads.predict_end(homes[k], train_s[k])
        if at_home > limit:
            host = loads.find_first_to_finish(train_s[k])
            if at_home > loads.predict_end(host, train_s[k]) + move_s[k]:
                places[k] = host
        loads.add(places[k], train_s[k], 0.0 if places[k] == homes[k] else move_s[k])
    return places


def split_into_waves(pieces: Sequence[Piece], update_bytes: int, hosts: int) -> list[list[Piece]]:
    """Split a round into waves of about equal size. A lane is in one wave, and each node's lanes stay in order."""
    at_once = max(MIN_NODES_AT_ONCE, hosts)
    total = sum(piece.clients for piece in pieces)
    count = min(ceil(total * update_bytes / (hosts * WAVE_BYTES)), len(pieces) // (hosts * WAVE_PIECES))
    waves: list[list[Piece]] = [[]]
    clients = 0
    last = None
    for piece in sorted(pieces, key=lambda piece: (piece.request // at_once, piece.lane, piece.request)):
        if (piece.request, piece.lane) != last and clients * count >= total * len(waves):
            waves.append([])
        waves[-1].append(piece)
        clients = clients + piece.clients
        last = (piece.request, piece.lane)
    return waves


@dataclass
class RoundCosts:
    """What training and moving clients take in a run.

    Attributes
    ----------
    example_s : the seconds to train on one example at speed 1. Each round measures it again.
    update_bytes : the size of a client's update.
    call_s, bytes_per_s : the driver's time for a call to a host, and the speed at which hosts exchange arrays.
    """

    example_s: float
    update_bytes: int
    call_s: float
    bytes_per_s: float
    speeds: HostSpeeds = field(default_factory=HostSpeeds)

    def measure(self, train_s: float, seconds: Mapping[int, float], examples: Mapping[int, int]) -> None:
        """Record each host's seconds and examples in a round, and how much of all that time was training."""
        if train_s and any(examples.values()):
            self.speeds.record(seconds, examples)
            self.example_s = train_s / sum(count / self.speeds[host] for host, count in examples.items())

    def predict_move_seconds(self, clients: int) -> float:
        """Return the time to send a piece to another host, or to receive its updates."""
        return self.call_s + clients * self.update_bytes / self.bytes_per_s

    def may_moving_pay_off(self, loads: Sequence[Mapping[int, int]], clients: int) -> bool:
        """Return whether to look for a better placement. `loads` has the examples of each host, by class of hosts."""
        total_s = sum(sum(group.values()) for group in loads) * self.example_s
        if not total_s:
            return False
        speeds = self.speeds
        in_place_s = max(count / speeds[host] for group in loads for host, count in group.items()) * self.example_s
        even_s = self.example_s * max(
            sum(group.values()) / sum(speeds[host] for host in group) for group in loads if group
        )
        moving_share = 2 * clients * self.update_bytes / self.bytes_per_s / total_s
        # Such a round has three more calls to each host, and the driver waits for each batch of calls.
        overhead_s = 3 * (sum(map(len, loads)) + 2) * self.call_s
        # Each update is copied to wait for the end of its wave, also if it does not move.
        overhead_s += clients / sum(map(len, loads)) * self.update_bytes / WAITING_BYTES_PER_S
        return (in_place_s - even_s) * (1 - moving_share) > overhead_s + MIN_GAIN * in_place_s

    def place(self, pieces: Sequence[Piece], hosts: Sequence[int]) -> list[int]:
        """Return one of `hosts` for each piece."""
        train_s = [piece.examples * self.example_s for piece in pieces]
        move_s = [self.predict_move_seconds(piece.clients) for piece in pieces]
        return place_longest_first(train_s, move_s, [piece.home for piece in pieces], hosts, self.speeds.unusual)
