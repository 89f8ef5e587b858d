"""A host that would wait takes over the last clients of another one's node, and no bit changes.

Whole nodes halve a small cohort unevenly: ten clients fall six to four or worse in three rounds of four. Where clients
train one by one and keep nothing, a node's sum is ((t_1 + t_2) + t_3) + ..., a term for each client. So its last
clients may be tasks of their own on any host: their replies are these terms, which the driver adds in the node's order.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from itertools import groupby

import numpy as np
import numpy.typing as npt

from fedsim.core import Reply, Task
from fedsim.core.contracts import Ids
from fedsim.core.sums import add

Cost = Callable[[Ids], npt.NDArray[np.int64]]
"""The examples that each of some clients goes through in a round."""
Piece = tuple[int, int, Task]
"""A host, a node, and what the host does of the node's task."""

SHIPPING = 16
"""To send one more reply takes about as long as to train on so many examples; both grow with the model."""
MOST = 4
"""Clients that a host takes over in a round at most: each is a reply of the model's size, in float64."""


def evened(tasks: Mapping[int, Task], host_of: Mapping[int, int], hosts: int, cost: Cost) -> list[Piece]:
    """Move clients from the host with most to do to the one with least, as long as the round ends sooner for it.

    Pieces are in the order of their nodes, and of a node's clients.

    >>> tasks = {node: Task(1, np.zeros(1), np.array(ids), {}) for node, ids in {0: [0, 2, 4, 6, 8], 1: [1]}.items()}
    >>> pieces = evened(tasks, {0: 0, 1: 1}, 2, lambda clients: np.full(len(clients), 100))
    >>> [(host, task.clients.tolist()) for host, _, task in pieces]
    [(0, [0, 2, 4]), (1, [6]), (1, [8]), (1, [1])]
    """
    kept = {node: cost(task.clients).tolist() for node, task in tasks.items()}
    given: dict[int, list[int]] = {node: [] for node in tasks}
    load = [sum(sum(kept[node]) for node in tasks if host_of[node] == host) for host in range(hosts)]
    loose = [node for node, task in tasks.items() if task.everyone is None]  # a sum over all memories stays whole
    room = [MOST] * hosts
    while any(room):
        busy = max(range(hosts), key=load.__getitem__)
        idle = min((host for host in range(hosts) if room[host]), key=load.__getitem__)
        last = {node: kept[node][-1] for node in loose if host_of[node] == busy and len(kept[node]) > 1}
        worth = [node for node, examples in last.items() if SHIPPING < examples < load[busy] - load[idle] - SHIPPING]
        if not worth:
            break
        node = max(worth, key=last.__getitem__)
        load[busy] -= kept[node].pop()
        load[idle] += last[node] + SHIPPING
        room[idle] -= 1
        given[node].insert(0, idle)
    pieces = []
    for node, task in tasks.items():
        count = len(kept[node])
        pieces.append((host_of[node], node, _part(task, np.arange(count)) if given[node] else task))
        pieces += [(host, node, _part(task, np.array([place]))) for place, host in enumerate(given[node], count)]
    return pieces


def _part(task: Task, places: Ids) -> Task:
    """Return a task for some of its clients."""
    sums = {name: one.at(places) for name, one in task.sums.items()}
    return replace(task, clients=task.clients[places], sums=sums, order=task.order.at(places))


def rejoined(replies: Iterable[Reply]) -> list[Reply]:
    """Return a reply for each node, of the replies to pieces in their order."""
    found = []
    for _, (whole, *rest) in groupby(replies, lambda reply: reply.node):
        for piece in rest:
            whole = replace(
                whole,
                clients=np.concatenate([whole.clients, piece.clients]),
                sums={name: total + piece.sums[name] for name, total in whole.sums.items()},
                statistics=add(whole.statistics, piece.statistics),
                failures=whole.failures + piece.failures,
                seconds=add(whole.seconds, piece.seconds),
            )
        found.append(whole)
    return found
