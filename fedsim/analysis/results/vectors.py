"""Read what a run recorded about each client: its scores, its cluster, and its neighbors in gossip."""

from __future__ import annotations

import json
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

import numpy as np
import numpy.typing as npt
from sqlalchemy import ColumnElement, func, select

from fedsim.metrics.client_scores import CLIENTS, PREFIX, ClientScores
from fedsim.metrics.event_json import array_from_bytes
from fedsim.metrics.measured.gossip import GRAPH_RECEIVERS as RECEIVERS
from fedsim.metrics.measured.gossip import GRAPH_SENDERS as SENDERS
from fedsim.metrics.measured.gossip import MAX_DRAWN_CLIENTS
from fedsim.store import schema
from fedsim.store.database import RunRow, Store
from fedsim.store.run_folders import read_records

Edges = tuple[tuple[int, int], ...]
SCORES = {"node_accuracy": "accuracy", "node_loss": "loss"}
"""The recorded vectors that can color the clients, in order of preference, each with its metric."""


@dataclass(frozen=True)
class ClientGraph:
    """The graph of a run's latest evaluated round.

    Attributes
    ----------
    edges : the pairs of neighbors, without their direction.
    x, y : each client's position.
    scores : the `metric` of each client's own model on the test set; None if it was not evaluated or is not finite.
    """

    round: int
    metric: str
    edges: Edges
    x: tuple[float, ...]
    y: tuple[float, ...]
    scores: tuple[float | None, ...]


def read_client_graph(store: Store, run: str) -> ClientGraph | None:
    """Return a run's graph, or None if it recorded none."""
    last, vectors = _read_latest(store, run, SENDERS, schema.blobs.c.name.in_([SENDERS, RECEIVERS, *SCORES]))
    name = next((name for name in SCORES if name in vectors), None)
    if name is None or RECEIVERS not in vectors:
        return None
    # Any program can post vectors to the service.
    scores, senders, receivers = (vectors[key].reshape(-1).tolist() for key in (name, SENDERS, RECEIVERS))
    clients = range(len(scores))
    if not 0 < len(scores) <= MAX_DRAWN_CLIENTS or not all(end in clients for end in senders + receivers):
        return None
    edges = tuple(sorted({(int(min(pair)), int(max(pair))) for pair in zip(senders, receivers, strict=False)}))
    x, y = zip(*_place_clients(len(scores), edges), strict=True)
    finite = tuple(float(score) if np.isfinite(score) else None for score in scores)
    return ClientGraph(last, SCORES[name], edges, x, y, finite)


@lru_cache(maxsize=16)
def _place_clients(count: int, edges: Edges) -> list[list[float]]:
    import networkx as nx

    graph = nx.empty_graph(count)
    graph.add_edges_from(edges)
    # Kamada and Kawai's layout needs the length of a path between any two clients.
    has_shape = count > 2 and nx.is_connected(graph) and nx.density(graph) < 0.5
    positions = nx.kamada_kawai_layout(graph) if has_shape else nx.circular_layout(graph)
    return [np.round(positions[client], 4).tolist() for client in range(count)]


def read_client_scores(store: Store, run: str) -> tuple[int, ClientScores] | None:
    """Return the round and the scores of a run's latest per-client evaluation, or None if it has none."""
    last, vectors = _read_latest(store, run, CLIENTS, schema.blobs.c.name.startswith(PREFIX, autoescape=True))
    scores = ClientScores.from_named_arrays(vectors) if vectors else None
    return None if scores is None else (last, scores)


def read_folder_client_scores(row: RunRow) -> tuple[int, ClientScores] | None:
    """Return `read_client_scores` of a run that no database has up to date."""
    for record in read_records([row], None):
        for round, vectors in sorted(record.vectors.items(), reverse=True):
            if scores := ClientScores.from_named_arrays({k: v for k, v in vectors.items() if k.startswith(PREFIX)}):
                return round, scores
    return None


def _read_latest(store: Store, run: str, name: str, wanted: ColumnElement[bool]) -> tuple[int, dict[str, Any]]:
    """Return the last round that has the vector `name`, and that round's `wanted` vectors."""
    blobs = schema.blobs.c
    with store.read_connection() as connection:
        last = connection.execute(select(func.max(blobs.round)).where(blobs.run == run, blobs.name == name)).scalar()
        query = select(blobs.name, blobs.dtype, blobs.shape, blobs.data).where(blobs.run == run, blobs.round == last)
        rows = connection.execute(query.where(wanted)).all()
    return last or 0, {name: array_from_bytes(dtype, json.loads(shape), data) for name, dtype, shape, data in rows}


@dataclass(frozen=True)
class ClientClusterAssignments:
    """The cluster that each client belonged to over the rounds of a clustered federated learning run.

    Attributes
    ----------
    rounds : (R,) the evaluated rounds.
    cluster_ids : (N, R) the cluster of each client in each of these rounds; -1 for a held-out client.
    leaves, linkage : the client ids and the SciPy linkage matrix of the last hierarchical clustering. Empty if none.
    """

    rounds: npt.NDArray[np.int64]
    cluster_ids: npt.NDArray[np.int64]
    leaves: npt.NDArray[np.int64]
    linkage: npt.NDArray[np.float64]


def read_cluster_assignments(store: Store, run: str) -> ClientClusterAssignments | None:
    """Read each client's cluster per round from the results database. Returns None if the run had a single model."""
    by_round = store.vectors(run, "cluster")
    if not by_round or all((clusters <= 0).all() for clusters in by_round.values()):
        return None
    trees = store.vectors(run, "cluster_tree")
    leaves = store.vectors(run, "cluster_leaves")
    last = max(trees, default=0)
    linkage = trees[last].reshape(-1, 4) if last else np.zeros((0, 4))
    cluster_ids = np.stack([*by_round.values()], axis=1).astype(np.int64)
    return ClientClusterAssignments(
        np.array([*by_round]), cluster_ids, leaves.get(last, np.zeros(0, np.int64)), linkage
    )
