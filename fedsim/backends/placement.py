"""Decide which host trains which clients. No result depends on these decisions, so they may use measured times."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from heapq import heapify, heappop, heappush
from math import ceil, inf

MIN_GAIN = 0.02
"""Clients leave their node's host only if that shortens the training by this fraction."""
WAVE_BYTES, WAVE_PIECES = 64 << 20, 4
"""For each host, a wave has updates of this total size, or else this many pieces. They wait in memory until it ends."""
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


def assign_nodes_to_hosts(costs: Mapping[int, float], hosts: int) -> list[list[int]]:
    """Take the nodes in descending order of cost, and give each to the host with the lowest load so far.

    >>> assign_nodes_to_hosts({0: 5.0, 1: 1.0, 2: 3.0, 3: 1.0}, 2)
    [[0], [1, 2, 3]]
    """
    assigned: list[list[int]] = [[] for _ in range(hosts)]
    loads = [(0.0, 0, host) for host in range(hosts)]
    for node in sorted(costs, key=lambda n: (-costs[n], n)):
        load, count, host = heappop(loads)
        assigned[host].append(node)
        heappush(loads, (load + costs[node], count + 1, host))
    return [sorted(nodes) for nodes in assigned]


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
    train_s: Sequence[float], move_s: Sequence[float], homes: Sequence[int], hosts: Sequence[int]
) -> list[int]:
    """Return a host for each piece, given the seconds to train it, the seconds to move it, and its home.

    >>> place_longest_first([5, 3, 2], [0.1] * 3, [0, 0, 0], [0, 1])
    [0, 1, 1]
    >>> place_longest_first([5, 3, 2], [9.0] * 3, [0, 0, 0], [0, 1])
    [0, 0, 0]
    """

    def predict_seconds(places: Sequence[int]) -> float:
        loads, exports = dict.fromkeys(hosts, 0.0), dict.fromkeys(hosts, 0.0)
        for train, move, home, host in zip(train_s, move_s, homes, places, strict=True):
            loads[host] += train + move * (host != home)
            exports[home] += move * (host != home)
        return max(loads.values()) + max(exports.values())

    # The first plan moves few pieces, and the second is the plain rule.
    plans = [_fill_hosts(train_s, move_s, homes, hosts, limit) for limit in (sum(train_s) / len(hosts), -inf)]
    best = min(plans, key=predict_seconds)
    return best if predict_seconds(best) < (1 - MIN_GAIN) * predict_seconds(homes) else list(homes)


def _fill_hosts(
    train_s: Sequence[float], move_s: Sequence[float], homes: Sequence[int], hosts: Sequence[int], limit: float
) -> list[int]:
    """Give each piece to the host that would finish it first, or to its home if that stays below `limit` seconds."""
    loads, places = dict.fromkeys(hosts, 0.0), list(homes)
    by_load = [(0.0, host) for host in hosts]
    heapify(by_load)
    for k in sorted(range(len(places)), key=lambda k: -train_s[k]):
        while by_load[0][0] != loads[by_load[0][1]]:  # An outdated entry.
            heappop(by_load)
        least, host = by_load[0]
        if loads[homes[k]] + train_s[k] > limit and loads[homes[k]] > least + move_s[k]:
            places[k] = host
        loads[places[k]] += train_s[k] + move_s[k] * (places[k] != homes[k])
        heappush(by_load, (loads[places[k]], places[k]))
    return places


def split_into_waves(pieces: Sequence[Piece], update_bytes: int, hosts: int) -> list[list[Piece]]:
    """Split a round into waves of about equal size. A lane is in one wave, and each node's lanes stay in order."""
    at_once = max(MIN_NODES_AT_ONCE, hosts)
    total = sum(piece.clients for piece in pieces)
    count = min(ceil(total * update_bytes / (hosts * WAVE_BYTES)), len(pieces) // (hosts * WAVE_PIECES))
    waves: list[list[Piece]] = [[]]
    clients, last = 0, None
    for piece in sorted(pieces, key=lambda piece: (piece.request // at_once, piece.lane, piece.request)):
        if (piece.request, piece.lane) != last and clients * count >= total * len(waves):
            waves.append([])
        waves[-1].append(piece)
        clients, last = clients + piece.clients, (piece.request, piece.lane)
    return waves


@dataclass
class RoundCosts:
    """What training and moving clients take in a run.

    Attributes
    ----------
    example_s : the seconds to train on one example. Each round measures it again.
    update_bytes : the size of a client's update.
    call_s, bytes_per_s : the driver's time for a call to a host, and the speed at which hosts exchange arrays.
    """

    example_s: float
    update_bytes: int
    call_s: float
    bytes_per_s: float

    def measure(self, seconds: float, examples: float) -> None:
        """Record how long the hosts have trained in a round."""
        if seconds and examples:
            self.example_s = seconds / examples

    def predict_move_seconds(self, clients: int) -> float:
        """Return the time to send a piece to another host, or to receive its updates."""
        return self.call_s + clients * self.update_bytes / self.bytes_per_s

    def may_moving_pay_off(self, loads: Sequence[Sequence[int]], clients: int) -> bool:
        """Return whether to look for a better placement. `loads` has the examples of each host, by class of hosts."""
        total_s = sum(map(sum, loads)) * self.example_s
        if not total_s:
            return False
        in_place_s = max(max(group) for group in loads if group) * self.example_s
        even_s = max(sum(group) / len(group) for group in loads if group) * self.example_s
        moving_share = 2 * clients * self.update_bytes / self.bytes_per_s / total_s
        # Such a round has three more calls to each host, and the driver waits for each batch of calls.
        overhead_s = 3 * (sum(map(len, loads)) + 2) * self.call_s
        return (in_place_s - even_s) * (1 - moving_share) > overhead_s + MIN_GAIN * in_place_s

    def place(self, pieces: Sequence[Piece], hosts: Sequence[int]) -> list[int]:
        """Return one of `hosts` for each piece."""
        train_s = [piece.examples * self.example_s for piece in pieces]
        move_s = [self.predict_move_seconds(piece.clients) for piece in pieces]
        return place_longest_first(train_s, move_s, [piece.home for piece in pieces], hosts)
