"""Draw cluster membership: the dendrogram of the clients, and a clients x rounds map."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.analysis.pictures.canvas import create_figure, render_png
from fedsim.analysis.render.palette import COLORS
from fedsim.store.database import Store
from fedsim.system.plot_style import TEXT_COLOR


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
    trees, leaves = store.vectors(run, "cluster_tree"), store.vectors(run, "cluster_leaves")
    last = max(trees, default=0)
    linkage = trees[last].reshape(-1, 4) if last else np.zeros((0, 4))
    cluster_ids = np.stack([*by_round.values()], axis=1).astype(np.int64)
    return ClientClusterAssignments(
        np.array([*by_round]), cluster_ids, leaves.get(last, np.zeros(0, np.int64)), linkage
    )


def draw_client_clusters(runs: Sequence[tuple[str, ClientClusterAssignments]], width: float) -> bytes:
    """Return a PNG that shows each client's cluster over the rounds of clustered federated learning runs.

    A run's dendrogram, if any, is drawn next to it. Clients are ordered like the dendrogram's leaves, or otherwise by
    their final cluster.
    """
    from matplotlib.colors import ListedColormap
    from matplotlib.ticker import MaxNLocator

    figure = create_figure(width, 3.4 * len(runs))
    figure.set_layout_engine("constrained", w_pad=0.13, h_pad=0.12)
    grid = figure.add_gridspec(len(runs), 2)
    for index, (label, assignments) in enumerate(runs):
        title = f": {label}" if len(runs) > 1 else ""
        order = np.argsort(assignments.cluster_ids[:, -1], kind="stable")
        if len(assignments.linkage):
            order = assignments.leaves[
                _draw_dendrogram(figure.add_subplot(grid[index, 0]), assignments, f"Ward's linkage{title}")
            ]
            # Clients that are not in the dendrogram come last.
            order = np.concatenate([order, np.setdiff1d(np.arange(len(assignments.cluster_ids)), order)])
        axes = figure.add_subplot(grid[index, 1] if len(assignments.linkage) else grid[index, :])
        count = int(assignments.cluster_ids.max()) + 1
        colors = ListedColormap([COLORS[k % len(COLORS)] for k in range(count)])
        axes.imshow(
            np.ma.masked_less(assignments.cluster_ids[order], 0),
            aspect="auto",
            interpolation="nearest",
            cmap=colors,
            vmin=-0.5,
            vmax=count - 0.5,
        )
        axes.set_title(f"Clusters{title}", loc="left", fontsize=11, fontweight="bold", parse_math=False)
        axes.set(xlabel="round", ylabel="client")
        if len(order) <= 40:
            axes.set_yticks(range(len(order)), [str(client) for client in order], fontsize=7)
        else:
            axes.set_yticks([])
        axes.xaxis.set_major_locator(MaxNLocator(integer=True))
        axes.xaxis.set_major_formatter(partial(_format_round_tick, assignments.rounds))
        for cluster in range(count):
            axes.plot([], [], "s", color=colors(cluster), label=f"cluster {cluster}")
        if count <= len(COLORS):
            axes.legend(loc="upper left", bbox_to_anchor=(1.0, 1.0), frameon=False, fontsize=8)
    return render_png(figure)


def _format_round_tick(rounds: npt.NDArray[np.int64], at: float, _: int | None = None) -> str:
    return str(rounds[int(at)]) if 0 <= at < len(rounds) and at == int(at) else ""


def _draw_dendrogram(axes: Any, assignments: ClientClusterAssignments, title: str) -> npt.NDArray[np.int64]:
    """Draw the dendrogram of a hierarchical clustering of clients, and return its leaves from top to bottom."""
    from scipy.cluster.hierarchy import dendrogram

    few = len(assignments.leaves) <= 40
    drawn = dendrogram(
        assignments.linkage,
        ax=axes,
        orientation="left",
        labels=[str(client) for client in assignments.leaves] if few else None,
        no_labels=not few,
        leaf_font_size=7,
        link_color_func=lambda _: TEXT_COLOR,
    )
    axes.set_title(title, loc="left", fontsize=11, fontweight="bold", parse_math=False)
    axes.set(xlabel="distance", ylabel="client")
    return np.array(drawn["leaves"][::-1], np.int64)  # SciPy lists the leaves from the bottom.
