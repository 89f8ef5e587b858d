"""Balance the load by moving the last clients of a node to an idle host, with bitwise identical results.

Assigning whole nodes splits a small cohort unevenly: with two hosts, ten clients split six to four or worse in three
rounds out of four. If clients train one at a time and store nothing, a node's sum is ((t_1 + t_2) + t_3) + ..., with
one term per client. The last clients can then run as separate tasks on any host. Each reply is one term, and the driver
adds the terms in the node's order.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from itertools import groupby

import numpy as np
import numpy.typing as npt

from fedsim.core import Reply, Task
from fedsim.core.contracts import Ids
from fedsim.core.sums import add, join

Cost = Callable[[Ids], npt.NDArray[np.int64]]
"""Returns the number of examples that each of the given clients processes in a round."""
Piece = tuple[int, int, Task]
"""A host, a node, and the part of the node's task that this host runs."""

REPLY_COST = 16
"""Sending one more reply takes about as long as training on this many examples. Both grow with the model's size."""
MAX_STOLEN = 4
"""The most clients that a host takes over in a round. Each needs a float64 reply of the model's size."""


def balance_load(tasks: Mapping[int, Task], host_of: Mapping[int, int], hosts: int, cost: Cost) -> list[Piece]:
    """Move clients from the busiest host to the least busy one for as long as this shortens the round.

    The pieces are returned in node order, and within a node in the order of its clients.

    >>> tasks = {node: Task(1, np.zeros(1), np.array(ids), {}) for node, ids in {0: [0, 2, 4, 6, 8], 1: [1]}.items()}
    >>> pieces = balance_load(tasks, {0: 0, 1: 1}, 2, lambda clients: np.full(len(clients), 100))
    >>> [(host, task.clients.tolist()) for host, _, task in pieces]
    [(0, [0, 2, 4]), (1, [6]), (1, [8]), (1, [1])]
    """
    kept = {node: cost(task.clients).tolist() for node, task in tasks.items()}
    given: dict[int, list[int]] = {node: [] for node in tasks}
    load = [sum(sum(kept[node]) for node in tasks if host_of[node] == host) for host in range(hosts)]
    loose = [node for node, task in tasks.items() if task.everyone is None]  # A sum over all memories cannot be split.
    quota = [MAX_STOLEN] * hosts
    while any(quota):
        busy = max(range(hosts), key=load.__getitem__)
        idle = min((host for host in range(hosts) if quota[host]), key=load.__getitem__)
        last = {node: kept[node][-1] for node in loose if host_of[node] == busy and len(kept[node]) > 1}
        worth = [
            node for node, examples in last.items() if REPLY_COST < examples < load[busy] - load[idle] - REPLY_COST
        ]
        if not worth:
            break
        node = max(worth, key=last.__getitem__)
        load[busy] -= kept[node].pop()
        load[idle] += last[node] + REPLY_COST
        quota[idle] -= 1
        given[node].insert(0, idle)
    pieces = []
    for node, task in tasks.items():
        count = len(kept[node])
        pieces.append((host_of[node], node, _select_task_clients(task, np.arange(count)) if given[node] else task))
        pieces += [
            (host, node, _select_task_clients(task, np.array([place]))) for place, host in enumerate(given[node], count)
        ]
    return pieces


def _select_task_clients(task: Task, places: Ids) -> Task:
    """Return the part of a task for the clients at these indices."""
    sums = {name: one.at(places) for name, one in task.sums.items()}
    return replace(task, clients=task.clients[places], sums=sums, order=task.order.at(places))


def merge_replies(replies: Iterable[Reply]) -> list[Reply]:
    """Combine the replies to the pieces, given in order, into one reply per node."""
    found = []
    for _, (whole, *rest) in groupby(replies, lambda reply: reply.node):
        for piece in rest:
            whole = replace(
                whole,
                clients=np.concatenate([whole.clients, piece.clients]),
                sums={name: join(total, piece.sums[name]) for name, total in whole.sums.items()},
                statistics=add(whole.statistics, piece.statistics),
                failures=whole.failures + piece.failures,
                seconds=add(whole.seconds, piece.seconds),
            )
        found.append(whole)
    return found
