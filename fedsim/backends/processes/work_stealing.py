"""Balance the load by moving clients from a busy worker process (host) to an idle one, with bitwise identical results.

Clients are normally assigned to hosts in fixed groups (nodes). That splits a small cohort unevenly: with two hosts, ten
clients split six to four or worse in three rounds out of four. If clients train one at a time and store nothing, a
node's sum is ((t_1 + t_2) + t_3) + ..., with one term per client. The last clients can then run as separate tasks on
any host. Each reply is one term, and the main process adds the terms in the node's order.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from itertools import groupby

import numpy as np
import numpy.typing as npt

from fedsim.core import Reply, Task
from fedsim.core.aggregation_requests import add_training_statistics, join_partial_replies
from fedsim.core.contracts import Ids

ClientCostFunction = Callable[[Ids], npt.NDArray[np.int64]]
"""Returns the number of examples that each of the given clients processes in a round."""
AssignedTask = tuple[int, int, Task]
"""A host, a node, and the part of the node's task that this host runs."""

REPLY_COST = 16
"""Sending one more reply takes about as long as training on this many examples. Both grow with the model's size."""
MAX_STOLEN_CLIENTS = 4
"""The most clients that a host takes over in a round. Each needs a float64 reply of the model's size."""


def balance_clients_across_workers(
    tasks: Mapping[int, Task], host_of: Mapping[int, int], hosts: int, cost: ClientCostFunction
) -> list[AssignedTask]:
    """Move clients from the busiest worker process (host) to the least busy one as long as this shortens the round.

    `tasks` holds the training task of each node (group of clients). Moving a client splits its node's task into pieces.
    Return one (host, node, task) triple per piece, sorted by node and then by the order of the node's clients.

    >>> tasks = {node: Task(1, np.zeros(1), np.array(ids), {}) for node, ids in {0: [0, 2, 4, 6, 8], 1: [1]}.items()}
    >>> pieces = balance_clients_across_workers(tasks, {0: 0, 1: 1}, 2, lambda clients: np.full(len(clients), 100))
    >>> [(host, task.clients.tolist()) for host, _, task in pieces]
    [(0, [0, 2, 4]), (1, [6]), (1, [8]), (1, [1])]
    """
    client_costs = {node: cost(task.clients).tolist() for node, task in tasks.items()}
    helpers: dict[int, list[int]] = {node: [] for node in tasks}
    load = [sum(sum(client_costs[node]) for node in tasks if host_of[node] == host) for host in range(hosts)]
    splittable = [
        node for node, task in tasks.items() if task.all_clients is None
    ]  # A sum over all memories cannot be split.
    quota = [MAX_STOLEN_CLIENTS] * hosts
    while any(quota):
        busy = max(range(hosts), key=load.__getitem__)
        idle = min((host for host in range(hosts) if quota[host]), key=load.__getitem__)
        last = {
            node: client_costs[node][-1] for node in splittable if host_of[node] == busy and len(client_costs[node]) > 1
        }
        candidates = [
            node for node, examples in last.items() if REPLY_COST < examples < load[busy] - load[idle] - REPLY_COST
        ]
        if not candidates:
            break
        node = max(candidates, key=last.__getitem__)
        load[busy] -= client_costs[node].pop()
        load[idle] += last[node] + REPLY_COST
        quota[idle] -= 1
        helpers[node].insert(0, idle)
    pieces = []
    for node, task in tasks.items():
        count = len(client_costs[node])
        pieces.append((host_of[node], node, _select_task_clients(task, np.arange(count)) if helpers[node] else task))
        pieces += [
            (host, node, _select_task_clients(task, np.array([position])))
            for position, host in enumerate(helpers[node], count)
        ]
    return pieces


def _select_task_clients(task: Task, positions: Ids) -> Task:
    """Return a copy of a training task that has only the clients at the given positions."""
    sums = {name: request.select_clients(positions) for name, request in task.sums.items()}
    return replace(
        task, clients=task.clients[positions], sums=sums, instructions=task.instructions.select_clients(positions)
    )


def merge_split_task_replies(replies: Iterable[Reply]) -> list[Reply]:
    """Combine the replies to tasks that were split for load balancing into one reply per node.

    `replies` must be in the order of the tasks that `balance_clients_across_workers` returned.
    """
    merged = []
    for _, (combined, *rest) in groupby(replies, lambda reply: reply.node):
        for piece in rest:
            combined = replace(
                combined,
                clients=np.concatenate([combined.clients, piece.clients]),
                sums={name: join_partial_replies(total, piece.sums[name]) for name, total in combined.sums.items()},
                statistics=add_training_statistics(combined.statistics, piece.statistics),
                failures=combined.failures + piece.failures,
                seconds=add_training_statistics(combined.seconds, piece.seconds),
            )
        merged.append(combined)
    return merged
