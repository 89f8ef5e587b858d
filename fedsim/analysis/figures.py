"""Figures of a comparison: curves with bands and paired differences, as a PNG.

Colours are those of Okabe and Ito (2008), which stay apart for colour-blind readers; dashes tell strategies apart once
more. matplotlib is loaded when something is drawn, without a window and without global state.
"""

from __future__ import annotations

import io
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import ceil
from typing import TYPE_CHECKING

import numpy as np

from fedsim.analysis.bands import Band
from fedsim.analysis.paired import Difference
from fedsim.metrics.registry import called, reported, unit_words
from fedsim.system.plot_style import SOFT, STYLE, plain_ticks

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

COLOURS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#2B2B2B", "#8A7B00")
DASHES = ("-", (0, (5, 1.5)), (0, (1, 1.2)), (0, (6, 1.5, 1, 1.5)), (0, (3, 1)), (0, (8, 2)), "-", (0, (2, 2)))
GRID = "#E8E8E8"


@dataclass(frozen=True)
class Panel:
    """Curves of one metric over rounds, or over another metric, by label; `target` is drawn as a line."""

    title: str
    curves: Mapping[str, Band]
    metric: str
    target: float | None = None
    over: str = "round"

    @property
    def unit(self) -> str:
        """What an axis says of the unit; nothing for a pure number."""
        return unit_words(self.metric)

    @property
    def range(self) -> tuple[float, float]:
        """The lowest and the highest positive mean, (0, 0) when there is none."""
        means = np.concatenate([np.zeros(0), *(curve.mean[curve.mean > 0] for curve in self.curves.values())])
        return (float(means.min()), float(means.max())) if len(means) else (0.0, 0.0)

    @property
    def floor(self) -> float | None:
        """Where bands that reach below zero end on a log axis, which is for wide ranges of what is best when least."""
        low, high = self.range
        return low / 3 if reported(self.metric).better == "lower" and high > 5 * low > 0 else None


@dataclass(frozen=True)
class Forest:
    """Paired differences to a baseline, by label: a dot and its interval each."""

    title: str
    rows: Mapping[str, Difference]


def labels_of(panels: Sequence[Panel | Forest]) -> list[str]:
    """Return every label that a curve has, in order of appearance: its place decides its colour."""
    return list(dict.fromkeys(label for panel in panels if isinstance(panel, Panel) for label in panel.curves))


def draw(title: str, panels: Sequence[Panel | Forest]) -> bytes:
    """Return the figure as a PNG."""
    from matplotlib import rc_context
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    figure = Figure()
    FigureCanvasAgg(figure)
    compose(figure, title, panels)
    file = io.BytesIO()
    with rc_context(STYLE):
        figure.savefig(file, format="png", dpi=130, metadata={"Title": title})
    return file.getvalue()


def compose(figure: Figure, title: str, panels: Sequence[Panel | Forest]) -> None:
    """Draw a grid of panels, one legend for all, into an empty figure, and give it the size that they need."""
    from matplotlib import rc_context
    from matplotlib.lines import Line2D

    labels = labels_of(panels)
    columns = 1 if len(panels) == 1 else 2 if len(panels) in (2, 4) else 3
    rows = max(1, ceil(len(panels) / columns))
    longest = max(map(len, labels), default=0)
    across = max(1, min(4, int(5.4 * columns / (0.6 + 0.075 * longest))))  # inches of a line, and of a letter
    legend_rows = ceil(len(labels) / across)
    height = 3.55 * rows + 0.6 + 0.24 * legend_rows
    with rc_context(STYLE):
        figure.set_size_inches(5.4 * columns, height)
        top = 1 - (0.5 + 0.24 * legend_rows) / height
        figure.set_layout_engine("constrained", w_pad=0.13, h_pad=0.12, rect=(0, 0, 1, top))
        figure.text(0.013, 1 - 0.13 / height, title, ha="left", va="top", fontsize=14, fontweight="bold")
        handles = [
            Line2D([], [], color=COLOURS[k % len(COLOURS)], ls=DASHES[k % len(DASHES)], lw=2)
            for k in range(len(labels))
        ]
        figure.legend(
            handles,
            labels,
            loc="upper left",
            ncols=across,
            bbox_to_anchor=(0.006, 1 - 0.4 / height),
            handlelength=2.6,
            columnspacing=1.8,
            fontsize=9.5,
        )
        for place, panel in enumerate(panels):
            axes = figure.add_subplot(rows, columns, place + 1)
            if isinstance(panel, Panel):
                draw_curves(axes, panel, labels)
            else:
                draw_forest(axes, panel, labels)


def draw_curves(axes: Axes, panel: Panel, labels: Sequence[str], scale: float = 1.0) -> None:
    """Draw the curves of a panel with their bands; `scale` is that of lines and dots."""
    from matplotlib.ticker import EngFormatter, MaxNLocator

    positive = panel.floor
    for label, curve in panel.curves.items():
        k = labels.index(label)
        colour = COLOURS[k % len(COLOURS)]
        # a log axis has no place for zero
        mean = np.where(curve.mean > 0, curve.mean, np.nan) if positive else curve.mean
        if (curve.count > 1).any():
            low = np.maximum(curve.low, positive) if positive else curve.low
            axes.fill_between(curve.rounds, low, curve.high, color=colour, alpha=0.16, lw=0)
        dots = "o" if len(curve.rounds) <= 3 else ""  # so few points make no line that one would see
        axes.plot(
            curve.rounds, mean, color=colour, ls=DASHES[k % len(DASHES)], lw=1.7 * scale, marker=dots, ms=4 * scale
        )
    if panel.target is not None:
        axes.axhline(panel.target, color=SOFT, lw=1, ls=":")
        axes.annotate(
            f"target {panel.target:.10g}",
            (0.012, panel.target),
            xycoords=("axes fraction", "data"),
            xytext=(0, 3),
            textcoords="offset points",
            color="#6A6A6A",
            fontsize="small",
        )
    if positive:
        _log_scale(axes, panel)
    axes.set(title=panel.title, xlabel=called(panel.over), ylabel=panel.unit)
    if reported(panel.metric).whole and not positive:
        axes.yaxis.set_major_locator(MaxNLocator(integer=True))
    axes.xaxis.set_major_locator(MaxNLocator(integer=panel.over == "round", nbins=7))
    if panel.over != "round" and reported(panel.over).unit == "bytes":
        axes.xaxis.set_major_formatter(EngFormatter("B", sep=" "))
    if _wide(panel):
        axes.set_xscale("log")
        plain_ticks(axes.xaxis)
    axes.margins(x=0.01)
    axes.grid(axis="y", color=GRID, lw=0.8)
    axes.set_axisbelow(True)


def _wide(panel: Panel) -> bool:
    """Whether curves over another metric end so far apart that the shorter ones would be a stroke on a linear axis."""
    ends = [float(curve.rounds[-1]) for curve in panel.curves.values() if len(curve.rounds)]
    return panel.over != "round" and max(ends, default=0) > 5 * min(ends, default=0) > 0


def _log_scale(axes: Axes, panel: Panel) -> None:
    """Make the y axis logarithmic from a little below the lowest mean, with plain numbers."""
    from matplotlib.ticker import LogLocator, NullFormatter

    low, high = panel.range
    axes.set_yscale("log")
    plain_ticks(axes.yaxis)
    axes.set_ylim(bottom=low / 1.35)
    if high / low < 100:
        axes.yaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
        axes.yaxis.set_minor_formatter(NullFormatter())


def draw_forest(axes: Axes, panel: Forest, labels: Sequence[str], scale: float = 1.0) -> None:
    """Draw paired differences, a row each; `scale` is that of lines and dots."""
    from matplotlib.patheffects import withStroke

    count = len(panel.rows)
    axes.axvline(0, color=SOFT, lw=1)
    for row, (label, found) in enumerate(panel.rows.items()):
        k = labels.index(label) if label in labels else row
        colour = COLOURS[k % len(COLOURS)]
        axes.plot([found.low, found.high], [row, row], color=colour, lw=2.4 * scale, solid_capstyle="round")
        filled = colour if found.verdict else "white"
        axes.plot([found.mean], [row], ls="", marker="o", ms=7.5 * scale, mfc=filled, mec=colour, mew=1.8 * scale)
        axes.annotate(
            label,
            (0, row),
            xycoords=("axes fraction", "data"),
            xytext=(0, 6 * scale),
            textcoords="offset points",
            va="bottom",
            fontsize="medium",
            path_effects=[withStroke(linewidth=3, foreground="white")],
        )
    axes.set_yticks([])
    axes.set_ylim(count - 0.5, -0.75)
    axes.spines["left"].set_visible(False)
    axes.set(title=panel.title, xlabel="mean over seeds with 95 % interval; filled: it leaves out zero")
    axes.margins(x=0.08)
    axes.grid(axis="x", color=GRID, lw=0.8)
    axes.set_axisbelow(True)
