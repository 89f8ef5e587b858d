"""Draw cluster membership: the dendrogram of the clients, and a clients x rounds map."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.analysis.figures import COLOURS
from fedsim.analysis.pictures.canvas import create_figure, render_png
from fedsim.store.database import Store
from fedsim.system.plot_style import INK


@dataclass(frozen=True)
class ClusterAssignments:
    """The cluster assignments of a run.

    Attributes
    ----------
    rounds : (R,) the evaluated rounds.
    of : (N, R) the cluster of each client in each of these rounds.
    leaves, joined : the client ids and the SciPy linkage matrix of the last hierarchical clustering. Empty if none.
    """

    rounds: npt.NDArray[np.int64]
    of: npt.NDArray[np.int64]
    leaves: npt.NDArray[np.int64]
    joined: npt.NDArray[np.float64]


def read_cluster_assignments(store: Store, run: str) -> ClusterAssignments | None:
    """Read the cluster assignments of a run. Returns None if the run always had a single model."""
    found = store.vectors(run, "cluster")
    if not found or all((one == 0).all() for one in found.values()):
        return None
    trees, leaves = store.vectors(run, "cluster_tree"), store.vectors(run, "cluster_leaves")
    last = max(trees, default=0)
    joined = trees[last].reshape(-1, 4) if last else np.zeros((0, 4))
    of = np.stack([*found.values()], axis=1).astype(np.int64)
    return ClusterAssignments(np.array([*found]), of, leaves.get(last, np.zeros(0, np.int64)), joined)


def draw_clusters(drawn: Sequence[tuple[str, ClusterAssignments]], width: float) -> bytes:
    """Return a PNG with each run's dendrogram, if it has one, next to its cluster assignments by round.

    Clients are ordered like the dendrogram's leaves, or otherwise by their final cluster.
    """
    from matplotlib.colors import ListedColormap
    from matplotlib.ticker import MaxNLocator

    figure = create_figure(width, 3.4 * len(drawn))
    figure.set_layout_engine("constrained", w_pad=0.13, h_pad=0.12)
    grid = figure.add_gridspec(len(drawn), 2)
    for place, (label, found) in enumerate(drawn):
        title = f": {label}" if len(drawn) > 1 else ""
        order = np.argsort(found.of[:, -1], kind="stable")
        if len(found.joined):
            order = found.leaves[_draw_dendrogram(figure.add_subplot(grid[place, 0]), found, f"Ward's linkage{title}")]
            # clients that the tree lacks come last
            order = np.concatenate([order, np.setdiff1d(np.arange(len(found.of)), order)])
        axes = figure.add_subplot(grid[place, 1] if len(found.joined) else grid[place, :])
        count = int(found.of.max()) + 1
        colours = ListedColormap([COLOURS[k % len(COLOURS)] for k in range(count)])
        axes.imshow(found.of[order], aspect="auto", interpolation="nearest", cmap=colours, vmin=-0.5, vmax=count - 0.5)
        axes.set_title(f"Clusters{title}", loc="left", fontsize=11, fontweight="bold", parse_math=False)
        axes.set(xlabel="round", ylabel="client")
        if len(order) <= 40:
            axes.set_yticks(range(len(order)), [str(client) for client in order], fontsize=7)
        else:
            axes.set_yticks([])
        axes.xaxis.set_major_locator(MaxNLocator(integer=True))
        axes.xaxis.set_major_formatter(partial(_format_round_tick, found.rounds))
        for cluster in range(count):
            axes.plot([], [], "s", color=colours(cluster), label=f"cluster {cluster}")
        if count <= len(COLOURS):
            axes.legend(loc="upper left", bbox_to_anchor=(1.0, 1.0), frameon=False, fontsize=8)
    return render_png(figure)


def _format_round_tick(rounds: npt.NDArray[np.int64], at: float, _: int | None = None) -> str:
    return str(rounds[int(at)]) if 0 <= at < len(rounds) and at == int(at) else ""


def _draw_dendrogram(axes: Any, found: ClusterAssignments, title: str) -> npt.NDArray[np.int64]:
    """Draw the dendrogram and return its leaves from top to bottom."""
    from scipy.cluster.hierarchy import dendrogram

    few = len(found.leaves) <= 40
    drawn = dendrogram(
        found.joined,
        ax=axes,
        orientation="left",
        labels=[str(client) for client in found.leaves] if few else None,
        no_labels=not few,
        leaf_font_size=7,
        link_color_func=lambda _: INK,
    )
    axes.set_title(title, loc="left", fontsize=11, fontweight="bold", parse_math=False)
    axes.set(xlabel="distance", ylabel="client")
    return np.array(drawn["leaves"][::-1], np.int64)  # SciPy lists the leaves from the bottom.
