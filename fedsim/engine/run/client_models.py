"""Fetch the clients' personal tensors from the nodes at the end of a run, and save them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import accumulate
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.backends.grid import NodeGrid
from fedsim.clients.training import Trainer
from fedsim.core.aggregation_requests import group_clients_by_node
from fedsim.core.contracts import Ids, Parameters
from fedsim.run_folder.formats.models import CLIENT_ID_FIELD, write_client_tensors

CHUNK_BYTES = 16 << 20
"""The maximum total size of the client models that a node builds in one call."""


def write_client_models(
    folder: Path,
    trainer: Trainer,
    grid: NodeGrid,
    models: Sequence[tuple[Parameters, Ids | None]],
    num_clients: int,
    round: int,
    names: Sequence[str],
) -> None:
    """Fetch the clients' personalized tensors from the workers, and write them to clients.npy in the run folder.

    Nothing is written if `names` lists no such tensors. `models` lists the server's models, each with the ids of the
    clients that use it. The ids are None if all clients use the same model.
    """
    if not names:
        return
    stateful = grid.call_nodes("find_personalized_clients", dict.fromkeys(range(grid.num_nodes), (round,)))
    with_state = np.sort(np.concatenate([*stateful.values()]))
    groups = []  # Each has a server model, the clients to fetch, and the ids of their records.
    for number, (params, members) in enumerate(models):
        cluster_clients = np.arange(num_clients) if members is None else members
        stateful_clients = np.intersect1d(cluster_clients, with_state)
        example = np.setdiff1d(cluster_clients, with_state)[:1]
        groups += [(params, stateful_clients, stateful_clients), (params, example, np.full(len(example), -1 - number))]
    layout = trainer.segments.full_layout
    all_names = layout.names + layout.buffers.names
    ends = dict(zip(all_names, accumulate(layout.sizes + layout.buffers.sizes), strict=True))
    sizes = dict(zip(all_names, layout.sizes + layout.buffers.sizes, strict=True))
    ranges = np.array([(ends[name] - sizes[name], ends[name]) for name in names], np.int64)
    chunk = grid.num_nodes * max(1, CHUNK_BYTES // (4 * layout.num_param_and_buffer_elements))

    def fetch(params: Parameters, clients: Ids) -> Parameters:
        positions = dict(group_clients_by_node(clients, grid.num_nodes))
        calls = {node: (params, clients[indices], round, ranges) for node, indices in positions.items()}
        rows = np.empty((len(clients), sum(sizes[name] for name in names)), np.float32)
        for node, node_rows in grid.call_nodes("read_client_tensors", calls).items():
            rows[positions[node]] = node_rows
        return rows

    def list_chunks() -> Iterator[dict[str, npt.NDArray[Any]]]:
        for params, clients, ids in groups:
            for first in range(0, len(clients), chunk):
                tensors = trainer.split_into_named_tensors(fetch(params, clients[first : first + chunk]), names)
                yield {CLIENT_ID_FIELD: ids[first : first + chunk], **tensors}

    write_client_tensors(folder, list_chunks(), sum(len(ids) for _, _, ids in groups))
