"""Draw curves with confidence bands and paired differences with matplotlib.

Matplotlib is imported on first use. No window is opened and pyplot's global state is not used.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import ceil
from textwrap import fill
from typing import TYPE_CHECKING

import numpy as np

from fedsim.analysis.pictures.canvas import create_figure, render_png
from fedsim.analysis.render.palette import get_line_style
from fedsim.analysis.results.confidence_bands import ConfidenceBand, describe_bands
from fedsim.analysis.results.methods import Method
from fedsim.analysis.results.paired_statistics import PairedDifference
from fedsim.metrics.registry import format_unit, get_display_name, get_metric_definition, get_metric_or_placeholder
from fedsim.system.plot_style import AXIS_COLOR, STYLE, label_log_axis_with_plain_numbers

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

GRID_COLOR = "#E8E8E8"


@dataclass(frozen=True)
class AxisOptions:
    """How to draw an axis. `ticks` holds labels by position. Other fields that are None are chosen from the data."""

    label: str | None = None
    limits: tuple[float, float] | None = None
    ticks: Mapping[float, str] | None = None
    is_log: bool | None = None


@dataclass(frozen=True)
class MetricSubplot:
    """One subplot of a figure, which shows a metric over the rounds with one curve per strategy.

    `target` is an optional metric value to reach, drawn as a horizontal line. `setting` names the runs that the
    subplot shows if other subplots show other runs. `styles` holds the curves' styles by label. Subplots of one
    metric and `dataset` share their y axis. `averaged` says which of a run's evaluations give a point. `notes`
    end the caption.
    """

    title: str
    curves: Mapping[str, ConfidenceBand]
    metric: str
    target: float | None = None
    x_axis: str = "round"
    setting: str = ""
    styles: Mapping[str, int] = field(default_factory=dict)
    in_percent: bool = False
    x: AxisOptions = AxisOptions()
    y: AxisOptions = AxisOptions()
    dataset: frozenset[tuple[str, str]] = frozenset()
    averaged: str = ""
    notes: tuple[str, ...] = ()

    @property
    def x_label(self) -> str:
        """The title of the x axis."""
        return get_display_name(self.x_axis) if self.x.label is None else self.x.label

    @property
    def unit(self) -> str:
        """The unit to print on the y axis, or an empty string if the plotted metric has no unit."""
        return "%" if self.in_percent else format_unit(self.metric)

    @property
    def positive_y_range(self) -> tuple[float, float]:
        """The lowest and the highest positive y value of the plotted curves, or (0, 0) if no value is positive."""
        means = np.concatenate([np.zeros(0), *(curve.mean[curve.mean > 0] for curve in self.curves.values())])
        return (float(means.min()), float(means.max())) if len(means) else (0.0, 0.0)

    @property
    def log_y_axis_lower_limit(self) -> float | None:
        """The y value at which a subplot's confidence bands are cut off on a log axis, or None if the axis is linear.

        A log axis is used for a metric to minimize, such as a loss, if the largest plotted mean is more than 5 times
        the smallest.
        """
        low, high = self.positive_y_range
        if self.y.is_log is not None:
            return low / 3 if self.y.is_log else None
        return low / 3 if get_metric_or_placeholder(self.metric).better == "lower" and high > 5 * low > 0 else None


@dataclass(frozen=True)
class ForestPlot:
    """A forest plot: paired differences to a baseline by label, each drawn as a dot with its confidence interval."""

    title: str
    rows: Mapping[str, PairedDifference]


Chart = MetricSubplot | ForestPlot


def list_curve_labels(panels: Sequence[Chart]) -> list[str]:
    """Return the distinct curve labels of all subplots, in order."""
    return list(dict.fromkeys(label for panel in panels if isinstance(panel, MetricSubplot) for label in panel.curves))


def collect_styles(panels: Sequence[Chart]) -> dict[str, int]:
    """Return the style of each legend entry. Labels without a style of their own get the first free ones."""
    given = {label: k for panel in panels if isinstance(panel, MetricSubplot) for label, k in panel.styles.items()}
    labels = list_curve_labels(panels)
    free = (k for k in range(len(labels) + len(given)) if k not in given.values())
    return {label: given[label] if label in given else next(free) for label in labels}


def describe_panel_bands(panels: Sequence[Chart], width: int | None = None) -> str:
    """Return the caption that says what a figure averages, and names its bands, in lines of `width` characters."""
    subplots = [panel for panel in panels if isinstance(panel, MetricSubplot)]
    bands = describe_bands(curve for panel in subplots for curve in panel.curves.values())
    notes = dict.fromkeys(note for panel in subplots for note in panel.notes)
    parts = [*filter(None, [*dict.fromkeys(panel.averaged for panel in subplots), bands, *notes])]
    caption = "; ".join(parts)
    return caption if width is None or len(caption) <= width else ";\n".join(fill(part, width) for part in parts)


def name_methods(panels: Sequence[Chart], methods: Mapping[str, Method]) -> list[Chart]:
    """Return the subplots with the methods' names and styles in place of their labels."""
    names = {label: method.name for label, method in methods.items()}
    styles = {method.name: method.style for method in methods.values()}
    renamed: list[Chart] = []
    for panel in panels:
        if isinstance(panel, MetricSubplot):
            curves = {names.get(label, label): curve for label, curve in panel.curves.items()}
            renamed.append(replace(panel, curves=curves, styles=styles))
        else:
            title, to, baseline = panel.title.partition("difference to ")
            rows = {names.get(label, label): row for label, row in panel.rows.items()}
            renamed.append(ForestPlot(title + to + names.get(baseline, baseline), rows))
    return renamed


def share_axes(drawn: Sequence[tuple[Axes, Chart]]) -> None:
    """Give the subplots that show one metric on one dataset the same axes."""
    by_metric: dict[object, list[Axes]] = {}
    for axes, panel in drawn:
        if isinstance(panel, MetricSubplot) and panel.setting:
            by_metric.setdefault((panel.metric, panel.dataset), []).append(axes)
    for first, *others in by_metric.values():
        x, y = np.array([(axes.get_xlim(), axes.get_ylim()) for axes in (first, *others)]).swapaxes(0, 1)
        for axes in others:
            axes.sharex(first)
            axes.sharey(first)
        first.set(xlim=(x.min(), x.max()), ylim=(y.min(), y.max()))


def render_panels_png(title: str, panels: Sequence[Chart]) -> bytes:
    """Draw a grid of subplots with a title and a shared legend, and return it as PNG bytes."""
    from matplotlib import rc_context

    figure = create_figure(1, 1)
    draw_panel_grid(figure, title, panels)
    with rc_context(STYLE):
        return render_png(figure, {"Title": title})


def draw_panel_grid(figure: Figure, title: str, panels: Sequence[Chart]) -> None:
    """Draw a grid of subplots with a shared legend into an empty matplotlib figure, and resize the figure to fit."""
    from matplotlib import rc_context
    from matplotlib.lines import Line2D

    labels = collect_styles(panels)
    columns = 1 if len(panels) == 1 else 2 if len(panels) in (2, 4) else 3
    rows = max(1, ceil(len(panels) / columns))
    longest = max(map(len, labels), default=0)
    legend_columns = max(
        1, min(4, int(5.4 * columns / (0.6 + 0.075 * longest)))
    )  # inches per line sample and per character
    legend_rows = ceil(len(labels) / legend_columns)
    height = 3.55 * rows + 0.6 + 0.24 * legend_rows
    caption = describe_panel_bands(panels, 70 * columns)  # The title is on its left.
    with rc_context(STYLE):
        figure.set_size_inches(5.4 * columns, height)
        top = 1 - (0.5 + 0.24 * legend_rows) / height
        figure.set_layout_engine("constrained", w_pad=0.13, h_pad=0.12, rect=(0, 0, 1, top))
        figure.text(0.013, 1 - 0.13 / height, title, ha="left", va="top", fontsize=14, fontweight="bold")
        figure.text(0.987, 1 - 0.17 / height, caption, ha="right", va="top", fontsize=8)
        handles = [Line2D([], [], lw=2, **get_line_style(style)) for style in labels.values()]
        figure.legend(
            handles,
            list(labels),
            loc="upper left",
            ncols=legend_columns,
            bbox_to_anchor=(0.006, 1 - 0.4 / height),
            handlelength=2.6,
            columnspacing=1.8,
            fontsize=9.5,
        )
        for index, panel in enumerate(panels):
            axes = figure.add_subplot(rows, columns, index + 1)
            if isinstance(panel, MetricSubplot):
                draw_curves(axes, panel, labels)
            else:
                draw_forest_plot(axes, panel, labels)
        share_axes(list(zip(figure.axes, panels, strict=True)))


def draw_curves(
    axes: Axes, panel: MetricSubplot, labels: Sequence[str] | Mapping[str, int], scale: float = 1.0
) -> None:
    """Draw mean curves and their confidence bands on matplotlib axes. `scale` multiplies line and marker sizes."""
    from matplotlib.ticker import EngFormatter, MaxNLocator, NullLocator

    log_floor = panel.log_y_axis_lower_limit
    for label, curve in panel.curves.items():
        style = get_line_style(_get_style(labels, label, 0))
        # Zero cannot be shown on a log axis.
        mean = np.where(curve.mean > 0, curve.mean, np.nan) if log_floor else curve.mean
        if np.isfinite(curve.high).any():
            low = np.maximum(curve.low, log_floor) if log_floor else curve.low
            axes.fill_between(curve.rounds, low, curve.high, color=style["color"], alpha=0.16, lw=0)
            if len(curve.rounds) == 1:  # A band around one point has no area.
                axes.vlines(curve.rounds, low, curve.high, color=style["color"], lw=scale)
        marker = "o" if len(curve.rounds) <= 3 or panel.x.ticks else ""  # A short curve is hard to see without.
        axes.plot(curve.rounds, mean, lw=1.7 * scale, marker=marker, ms=4 * scale, **style)
    if panel.target is not None:
        axes.axhline(panel.target, color=AXIS_COLOR, lw=1, ls=":")
        axes.annotate(
            f"target {panel.target:.10g}",
            (0.012, panel.target),
            xycoords=("axes fraction", "data"),
            xytext=(0, 3),
            textcoords="offset points",
            color="#6A6A6A",
            fontsize="small",
        )
    if log_floor:
        _set_log_y_axis(axes, panel)
    axes.set(title=panel.title, xlabel=panel.x_label, ylabel=panel.unit if panel.y.label is None else panel.y.label)
    if get_metric_or_placeholder(panel.metric).is_count and not log_floor:
        axes.yaxis.set_major_locator(MaxNLocator(integer=True))
    axes.xaxis.set_major_locator(MaxNLocator(integer=panel.x_axis == "round", nbins=7))
    if needs_log_x_axis(panel) if panel.x.is_log is None else panel.x.is_log:
        axes.set_xscale("log", nonpositive="mask")
        label_log_axis_with_plain_numbers(axes.xaxis)
    if panel.x_axis != "round" and get_metric_or_placeholder(panel.x_axis).unit == "bytes":
        axes.xaxis.set_major_formatter(EngFormatter("B", sep=" "))
    if panel.x.ticks:
        axes.set_xticks(list(panel.x.ticks), list(panel.x.ticks.values()))
        axes.xaxis.set_minor_locator(NullLocator())
    axes.margins(x=0.08 if panel.x.ticks else 0.01)
    if panel.x.limits is not None:
        axes.set_xlim(panel.x.limits)
    if panel.y.limits is not None:
        axes.set_ylim(panel.y.limits)
    axes.grid(axis="y", color=GRID_COLOR, lw=0.8)
    axes.set_axisbelow(True)


def _get_style(labels: Sequence[str] | Mapping[str, int], label: str, default: int) -> int:
    if label not in labels:
        return default
    return labels[label] if isinstance(labels, Mapping) else labels.index(label)


def needs_log_x_axis(panel: MetricSubplot) -> bool:
    """Return whether the curves end at such different x values that the x axis should be logarithmic."""
    ends = [float(curve.rounds[-1]) for curve in panel.curves.values() if len(curve.rounds)]
    if get_metric_definition(panel.x_axis) is None:  # The axis is a property of the clients, such as p_i.
        starts = [float(curve.rounds[0]) for curve in panel.curves.values() if len(curve.rounds)]
        return max(ends, default=0) > 20 * min(starts, default=0) > 0
    return panel.x_axis != "round" and max(ends, default=0) > 5 * min(ends, default=0) > 0


def _set_log_y_axis(axes: Axes, panel: MetricSubplot) -> None:
    """Make a plot's y axis logarithmic, starting slightly below the lowest mean curve, with plain tick labels."""
    from matplotlib.ticker import LogLocator, NullFormatter

    low, high = panel.positive_y_range
    axes.set_yscale("log")
    label_log_axis_with_plain_numbers(axes.yaxis)
    axes.set_ylim(bottom=low / 1.35)
    if high / low < 100:
        axes.yaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
        axes.yaxis.set_minor_formatter(NullFormatter())


def draw_forest_plot(
    axes: Axes, panel: ForestPlot, labels: Sequence[str] | Mapping[str, int], scale: float = 1.0
) -> None:
    """Draw each strategy's difference to the baseline as a dot with a confidence interval, one per row."""
    from matplotlib.patheffects import withStroke

    count = len(panel.rows)
    axes.axvline(0, color=AXIS_COLOR, lw=1)
    for row, (label, difference) in enumerate(panel.rows.items()):
        color = get_line_style(_get_style(labels, label, row))["color"]
        axes.plot([difference.low, difference.high], [row, row], color=color, lw=2.4 * scale, solid_capstyle="round")
        filled = color if difference.sign_if_significant else "white"
        axes.plot([difference.mean], [row], ls="", marker="o", ms=7.5 * scale, mfc=filled, mec=color, mew=1.8 * scale)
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
    axes.set(title=panel.title, xlabel="mean over seeds with 95 % interval; filled: the interval excludes zero")
    axes.margins(x=0.08)
    axes.grid(axis="x", color=GRID_COLOR, lw=0.8)
    axes.set_axisbelow(True)
