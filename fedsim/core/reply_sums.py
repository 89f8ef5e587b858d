"""Add up the nodes' large sums as they arrive, so that the driver holds one of them at a time.

On a GPU, sums of any size are added. Only their total is downloaded, and only if the server is elsewhere.

With several processes, each node's sum is downloaded separately, because the sums must be added in the same order to
give the same bits.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace

import numpy as np

from fedsim.core.aggregation_requests import BUFFERS, LinearSum, Vector
from fedsim.core.messages import Reply, Task
from fedsim.core.unfinished_sums import add_sum, finish_sum

MAX_HELD_BYTES = 128 << 20
"""If the sums of a round's replies are larger than this in total, they are added as they arrive."""


def list_sums_to_add_on_arrival(tasks: Mapping[int, Task], size: int, *, on_gpu: bool = False) -> list[str]:
    """Return the names of the sums to add as they arrive, for a model of `size` parameters."""
    requests = next(iter(tasks.values())).sums if tasks else {}
    if not on_gpu and 8 * size * len(requests) * len(tasks) <= MAX_HELD_BYTES:
        return []
    return [name for name, request in requests.items() if isinstance(request, LinearSum) and request.of != BUFFERS]


def add_sums_on_arrival(replies: Iterable[Reply], names: list[str], *, stay_on_gpu: bool = False) -> list[Reply]:
    """Read the replies in node order. The first one gets the totals of the named sums, and the others lose them.

    `combine_node_replies` then returns the same bits as for the original replies.

    >>> replies = (Reply(node, 1, np.array([node]), {"update": np.ones(2)}) for node in range(3))
    >>> [(dict(reply.sums), reply.added_bytes) for reply in add_sums_on_arrival(replies, ["update"])]
    [({'update': array([3., 3.])}, 0), ({}, 16), ({}, 16)]
    """
    if not names:
        return list(replies)
    totals: dict[str, Vector] = {}
    kept: list[Reply] = []
    for reply in replies:
        # A host that had the whole round may have added the sums already.
        for name in reply.sums.keys() & names:
            totals[name] = add_sum(totals.get(name), reply.sums[name])
        # The other sums may lie in a host's shared memory, which its next reply overwrites.
        others = {name: np.array(total) for name, total in reply.sums.items() if name not in names}
        added_bytes = sum(totals[name].nbytes for name in names) if kept else 0
        scalars = tuple(map(np.array, reply.scalars))
        kept.append(replace(reply, clients=reply.clients.copy(), sums=others, scalars=scalars, added_bytes=added_bytes))
        del reply  # Free the sums before the next ones are computed.
    if kept:
        finished = {name: totals[name] if stay_on_gpu else finish_sum(totals[name]) for name in names}
        kept[0] = replace(kept[0], sums=finished | dict(kept[0].sums))
    return kept
