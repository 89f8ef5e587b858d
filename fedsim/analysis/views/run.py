"""The pictures of single runs: who took part, who is in which cluster, and who gossips with whom."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np

from fedsim.analysis.results.participation import compute_participation_grid
from fedsim.analysis.results.vectors import ClientClusterAssignments, read_client_graph
from fedsim.analysis.views.chart import MAX_LABELED_CLIENTS, AxisOptions, Diagram, HeatMap, Picture
from fedsim.store.database import RunRow, Store

MAX_HEAT_MAPS = 4
"""The maximum number of participation or cluster heat maps in a report."""
MAX_GRAPHS = 8


def chart_participation(store: Store, runs: Mapping[str, RunRow]) -> list[Picture]:
    """Return which clients took part in which rounds. Runs with the same participants share a map."""
    grids: dict[str, dict[str, Any]] = {}
    for name, row in runs.items():
        grid = compute_participation_grid(store, row.run, row.num_clients, first=1, last=10**9, rows=100, columns=240)
        if grid["share"] and grid not in grids.values() and len(grids) < MAX_HEAT_MAPS:
            grids[name] = grid
    return [
        HeatMap(
            f"Participation: {name}" if len(grids) > 1 else "Participation",
            np.array(g["share"]),
            g["rounds"],
            g["clients"],
        )
        for name, g in grids.items()
    ]


def chart_clusters(name: str, assignments: ClientClusterAssignments) -> Iterator[Picture]:
    """Yield the dendrogram, if any, and each client's cluster over the rounds.

    Clients are ordered like the dendrogram's leaves, or otherwise by their final cluster.
    """
    from scipy.cluster.hierarchy import dendrogram

    order = np.argsort(assignments.cluster_ids[:, -1], kind="stable")
    if tree := dendrogram(assignments.linkage, no_plot=True) if len(assignments.linkage) else None:
        # Clients that are not in the dendrogram come last.
        order = np.concatenate([assignments.leaves[tree["leaves"]], np.setdiff1d(order, assignments.leaves)])
    names = map(str, order) if len(order) <= MAX_LABELED_CLIENTS else ()
    y = AxisOptions("client", (len(order) - 0.5, -0.5), dict(enumerate(names)))
    if tree:
        # SciPy puts leaf k at 10 k + 5.
        lines = np.stack([tree["dcoord"], np.array(tree["icoord"]) / 10 - 0.5], axis=-1)
        yield Diagram(f"Ward's linkage: {name}", list(lines), AxisOptions("distance"), y)
    edges = [min(1, assignments.rounds[0]), *(assignments.rounds + 1)]
    yield HeatMap(f"Clusters: {name}", assignments.cluster_ids[order], edges, range(len(order) + 1), y)


def chart_graphs(store: Store, runs: Mapping[str, RunRow]) -> Iterator[Diagram]:
    """Yield the communication graph of each gossip run. Graphs of the same metric share their color scale."""
    graphs = [(name, graph) for name, row in runs.items() if (graph := read_client_graph(store, row.run))][:MAX_GRAPHS]
    for name, graph in graphs:
        alike = [s for _, other in graphs if other.metric == graph.metric for s in other.scores if s is not None]
        alike.sort(reverse=graph.metric != "accuracy")
        scale = AxisOptions(f"test {graph.metric} of the client's model", (alike[0], alike[-1]) if alike else None)
        nodes = list(zip(graph.x, graph.y, graph.scores, strict=True))
        lines = [[nodes[end][:2] for end in edge] for edge in graph.edges]
        yield Diagram(f"{name}, round {graph.round}", lines, nodes=nodes, scale=scale)
