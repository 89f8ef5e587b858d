"""Plot a partition: client sizes above, and stacked label shares below, with clients sorted by their main label."""

from __future__ import annotations

import io
from itertools import pairwise
from typing import TYPE_CHECKING

import numpy as np
import numpy.typing as npt

from fedsim.data.partition_summary import PartitionSummary

if TYPE_CHECKING:
    from matplotlib.axes import Axes

# Paul Tol's "muted" scheme, which is safe for color-blind readers.
_COLORS = (
    *("#332288", "#88CCEE", "#44AA99", "#117733", "#999933"),
    *("#DDCC77", "#CC6677", "#882255", "#AA4499", "#C3C3C3"),
)
_TEXT_COLOR, _MUTED_COLOR = "#333333", "#8A8A8A"
_MAX_BARS = 200
"""The maximum number of bars in the plot. With more clients, adjacent clients share a bar."""

Floats = npt.NDArray[np.float64]


def plot_partition(summary: PartitionSummary, title: str, subtitle: str) -> bytes:
    """Plot each client's size and label distribution as a PNG. With over 200 clients, a bar averages several."""
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    order = _sort_clients(summary)
    bars = min(len(order), _MAX_BARS)
    edges = np.linspace(0, len(order), bars + 1).round().astype(np.int64)
    shares = np.add.reduceat(summary.label_shares[order], edges[:-1]) / np.diff(edges)[:, None]
    sizes = summary.num_examples[summary.sampled_clients][order]

    figure = Figure(figsize=(10, 5.6), dpi=160, facecolor="white")
    FigureCanvasAgg(figure)
    grid = figure.add_gridspec(
        nrows=2,
        ncols=2,
        height_ratios=(1, 2.6),
        width_ratios=(40, 1),
        hspace=0.09,
        wspace=0.025,
        left=0.075,
        right=0.905,
        top=0.855,
        bottom=0.095,
    )
    above, below, overall = (figure.add_subplot(cell) for cell in (grid[0, 0], grid[1, 0], grid[1, 1]))
    shown = title if len(title) <= 70 else f"{title[:69]}…"
    figure.text(0.075, 0.945, shown, fontsize=14, fontweight="bold", color=_TEXT_COLOR, parse_math=False)
    figure.text(0.075, 0.9, subtitle, fontsize=9.5, color=_MUTED_COLOR, parse_math=False)

    colors = _choose_colors(shares.shape[1])
    _plot_client_sizes(above, sizes, edges)
    _plot_label_shares(below, shares, edges, colors)
    _plot_label_shares(overall, summary.overall_label_shares[None], np.array([0, 1]), colors)
    for axes in (above, below, overall):
        _style_axes(axes)
    below.set_ylabel("share of each label", color=_TEXT_COLOR)
    below.set_xlabel(_format_x_label(summary, bars), color=_TEXT_COLOR)
    _label_client_axis(below, summary.sampled_clients[order])
    overall.set_yticks([])
    overall.set_xticks([0.5], ["all"])
    _draw_legend(overall, summary.overall_label_shares, colors)
    figure.align_ylabels((above, below))
    file = io.BytesIO()
    figure.savefig(file, format="png", metadata={"Software": None})
    return file.getvalue()


def _sort_clients(summary: PartitionSummary) -> npt.NDArray[np.int64]:
    """Order the clients for the partition plot: by their most frequent label, then by its descending share."""
    shares = summary.label_shares
    return np.lexsort((-shares.max(axis=1), shares.argmax(axis=1)))


def _choose_colors(labels: int) -> list[str]:
    if labels <= len(_COLORS):
        return list(_COLORS[:labels])
    from matplotlib import colormaps
    from matplotlib.colors import to_hex

    return [to_hex(colormaps["viridis"](k / (labels - 1))) for k in range(labels)]


def _plot_client_sizes(axes: Axes, sizes: npt.NDArray[np.int64], edges: npt.NDArray[np.int64]) -> None:
    median = [float(np.median(sizes[a:b])) for a, b in pairwise(edges.tolist())]
    width = np.diff(edges) * (0.84 if len(edges) <= 101 else 1.0)
    axes.bar((edges[:-1] + edges[1:]) / 2, median, width=width, color="#5B6C8F")
    if len(sizes) > len(median):  # Bars hold several clients, so also show the largest of each.
        axes.stairs(np.maximum.reduceat(sizes, edges[:-1]), edges, color=_MUTED_COLOR, linewidth=0.8)
    if sizes.max() > 30 * np.median(sizes):
        axes.set_yscale("log")
        axes.minorticks_off()
    axes.set_xlim(0, len(sizes))
    axes.set_xticks([])
    axes.set_ylabel("examples", color=_TEXT_COLOR)


def _plot_label_shares(axes: Axes, shares: Floats, edges: npt.NDArray[np.int64], colors: list[str]) -> None:
    tops = np.zeros((shares.shape[1] + 1, len(edges)))
    tops[1:, :-1] = np.cumsum(shares, axis=1).T
    tops[:, -1] = tops[:, -2]  # A step plot needs its last value twice.
    for label, color in enumerate(colors):
        axes.fill_between(edges, tops[label], tops[label + 1], step="post", color=color, linewidth=0)
    if 1 < len(shares) <= 100:
        gap = 0.16 * 0.875 * 72 * 9.2 / len(shares)  # the same gap as between the bars above, in points
        axes.vlines(edges, 0, 1, color="white", linewidth=min(gap, 3))
    axes.set_xlim(0, edges[-1])
    axes.set_ylim(0, 1)


def _label_client_axis(axes: Axes, clients: npt.NDArray[np.int64]) -> None:
    if len(clients) <= 50:
        axes.set_xticks(np.arange(len(clients)) + 0.5, [str(c) for c in clients], fontsize=7.5)
        axes.tick_params(axis="x", length=0)
    else:
        axes.set_xticks([])


def _format_x_label(summary: PartitionSummary, bars: int) -> str:
    shown, total = len(summary.sampled_clients), len(summary.num_examples)
    which = "clients" if shown == total else f"{shown:,} of {total:,} clients"
    text = f"{which}, ordered by main label"
    if bars == shown:
        return text
    return f"{text}; each bar is the mean of about {shown / bars:.0f} (line above: the largest)"


def _style_axes(axes: Axes) -> None:
    for side in ("top", "right", "left", "bottom"):
        axes.spines[side].set_visible(False)
    axes.tick_params(colors=_MUTED_COLOR, labelsize=8.5, length=2)


def _draw_legend(axes: Axes, overall: Floats, colors: list[str]) -> None:
    """Write the class labels beside the bar of the overall label distribution. If there are many, skip some."""
    middles = np.cumsum(overall) - overall / 2
    step = -(-len(colors) // 20)
    shown = [k for k in range(0, len(colors), step) if overall[k] > 0]
    for label, height in zip(shown, _space_out_legend_labels(middles[shown], 0.042), strict=True):
        axes.text(1.45, height, str(label), va="center", fontsize=8.5, color=_TEXT_COLOR, clip_on=False)
    axes.text(1.45, 1.02, "label", va="bottom", fontsize=8.5, color=_MUTED_COLOR, clip_on=False)


def _space_out_legend_labels(heights: Floats, min_gap: float) -> Floats:
    """Return vertical positions for text labels that are at least `min_gap` apart and stay inside the plot."""
    moved = heights.copy()
    for k in range(1, len(moved)):
        moved[k] = max(moved[k], moved[k - 1] + min_gap)
    for k in range(len(moved) - 1, -1, -1):
        moved[k] = min(moved[k], 0.985 - min_gap * (len(moved) - 1 - k))
    return moved
