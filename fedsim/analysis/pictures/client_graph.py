"""Draw the communication graphs of gossip runs, with each client colored by its score."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from fedsim.analysis.pictures.canvas import create_figure, render_png
from fedsim.analysis.results.vectors import ClientGraph

MAX_LABELED_CLIENTS = 40


def draw_client_graphs(runs: Sequence[tuple[str, ClientGraph]], width: float) -> bytes:
    """Return a PNG with one graph for each labeled run. Graphs of the same metric share their color scale."""
    from matplotlib import colormaps
    from matplotlib.collections import LineCollection

    columns = min(2, len(runs))
    rows = -(-len(runs) // columns)
    figure = create_figure(width, 4.4 * rows)
    figure.set_layout_engine("constrained", w_pad=0.13, h_pad=0.12)
    for index, (label, graph) in enumerate(runs):
        axes = figure.add_subplot(rows, columns, index + 1)
        points = np.column_stack([graph.x, graph.y])
        lines = [points[list(edge)] for edge in graph.edges]
        axes.add_collection(
            LineCollection(lines, colors="0.75", linewidths=min(1.0, 400 / (len(lines) + 400)), zorder=1)
        )
        alike = [s for _, other in runs if other.metric == graph.metric for s in other.scores if s is not None]
        has_labels = len(points) <= MAX_LABELED_CLIENTS
        dots = axes.scatter(
            graph.x,
            graph.y,
            s=90 if has_labels else 30,
            c=np.array(graph.scores, float),
            cmap=colormaps["viridis" if graph.metric == "accuracy" else "viridis_r"].with_extremes(bad="white"),
            vmin=min(alike, default=0.0),
            vmax=max(alike, default=1.0),
            edgecolors="0.4",
            linewidths=0.5,
            plotnonfinite=True,
            zorder=2,
        )
        for client, (x, y) in enumerate(points.tolist() if has_labels else ()):
            axes.annotate(str(client), (x, y), (0, 6), textcoords="offset points", ha="center", fontsize=7)
        title = f"{label if len(runs) > 1 else 'Communication graph'}, round {graph.round}"
        axes.set_title(title, loc="left", fontsize=11, fontweight="bold", parse_math=False)
        axes.set_aspect("equal", adjustable="datalim")
        axes.margins(0.08)
        axes.set_axis_off()
        figure.colorbar(dots, ax=axes, shrink=0.75, label=f"test {graph.metric} of the client's model")
    return render_png(figure)
