"""Draw one chart on Matplotlib axes."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from math import ceil
from textwrap import fill
from typing import Any

import numpy as np
from matplotlib import colormaps
from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.collections import LineCollection, PolyCollection
from matplotlib.colors import ListedColormap, PowerNorm
from matplotlib.patches import Patch, Rectangle
from matplotlib.patheffects import withStroke
from matplotlib.ticker import EngFormatter, LogLocator, MaxNLocator, NullLocator

from fedsim.analysis.render.fonts import make_legible, spell
from fedsim.analysis.render.palette import AREA_COLORS, AXIS_COLOR, COLORS, GRID_COLOR, TEXT_COLOR, get_line_style
from fedsim.analysis.views.chart import (
    MAX_LABELED_CLIENTS,
    AxisOptions,
    Boxes,
    Diagram,
    ForestPlot,
    HeatMap,
    Level,
    Line,
    MetricSubplot,
    Picture,
    Plot,
    TileMap,
    needs_log_x_axis,
    shorten_names,
)
from fedsim.system.terminal import escape_control_characters

MAX_LABEL_LENGTH = 40
_HALO = [withStroke(linewidth=3, foreground="white")]


def draw_chart(axes: Axes, panel: Picture, styles: Mapping[str, int], scale: float = 1.0) -> None:
    """Draw a chart. `styles` are by the curves' labels, and `scale` multiplies line and marker sizes."""
    letters = max(50, int(11 * axes.bbox.width / axes.figure.dpi))
    axes.set(title=fill(spell(escape_control_characters(panel.title)), letters), axisbelow=True)
    match panel:
        case ForestPlot():
            _draw_forest_plot(axes, panel, styles, scale)
            return
        case MetricSubplot():
            _draw_curves(axes, panel, styles, scale)
        case TileMap():
            _draw_tiles(axes, panel)
        case HeatMap():
            _draw_heat_map(axes, panel)
        case Diagram():
            _draw_diagram(axes, panel)
        case Plot():
            _draw_plot(axes, panel, letters)
    for axis, set_limits, options in ((axes.xaxis, axes.set_xlim, panel.x), (axes.yaxis, axes.set_ylim, panel.y)):
        if options.label is not None:
            axis.set_label_text(options.label)
        if options.is_count:
            axis.set_major_locator(MaxNLocator("auto", integer=True, steps=[1, 2, 5, 10], min_n_ticks=1))
        if options.ticks is not None:
            axis.set_ticks(list(options.ticks), _fit_labels(options.ticks.values()))
            axis.set_minor_locator(NullLocator())
            if len(options.ticks) > 8:
                axis.set_tick_params(labelsize=7)
        if options.limits is not None:
            set_limits(options.limits)


def _fit_labels(labels: Iterable[str], length: int = MAX_LABEL_LENGTH) -> list[str]:
    return shorten_names([*map(spell, labels)], length)


def share_axes(drawn: Sequence[tuple[Axes, Picture]]) -> None:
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


def _draw_curves(axes: Axes, panel: MetricSubplot, styles: Mapping[str, int], scale: float) -> None:
    """Draw mean curves and their confidence bands on matplotlib axes. `scale` multiplies line and marker sizes."""
    log_floor = panel.log_y_axis_lower_limit
    for label, curve in panel.shown.items():
        style = get_line_style(styles.get(label, 0))
        # Zero cannot be shown on a log axis.
        mean = np.where(curve.mean > 0, curve.mean, np.nan) if log_floor else curve.mean
        if np.isfinite(curve.high).any():
            low = np.maximum(curve.low, log_floor) if log_floor else curve.low
            axes.fill_between(curve.rounds, low, curve.high, color=style["color"], alpha=0.16, lw=0, label=label)
            if len(curve.rounds) == 1:  # A band around one point has no area.
                axes.vlines(curve.rounds, low, curve.high, color=style["color"], lw=scale, label=label)
        marker = "o" if len(curve.rounds) <= 3 or panel.x.ticks else ""  # A short curve is hard to see without.
        axes.plot(curve.rounds, mean, lw=1.7 * scale, marker=marker, ms=4 * scale, label=label, **style)
    if panel.target is not None:
        axes.axhline(panel.target, color=AXIS_COLOR, lw=1, ls=":")
        ground = {"facecolor": "white", "alpha": 0.8, "lw": 0, "pad": 0.5}  # Curves may cross the label.
        text = f"target {panel.target:.10g}"
        _write_above(axes, text, panel.target, 3, color="#6A6A6A", fontsize="small", bbox=ground)
    if log_floor:
        _set_log_y_axis(axes, panel)
    axes.set(xlabel=panel.x_label, ylabel=fill(escape_control_characters(panel.y_label), 36))
    if panel.catalog.define(panel.metric).is_count and not log_floor:
        axes.yaxis.set_major_locator(MaxNLocator(integer=True))
    axes.xaxis.set_major_locator(MaxNLocator(integer=panel.x_axis == "round", nbins=7, steps=[1, 2, 5, 10]))
    if needs_log_x_axis(panel) if panel.x.is_log is None else panel.x.is_log:
        _set_log_scale(axes, "x")
    if panel.x_axis != "round" and panel.catalog.define(panel.x_axis).unit == "bytes":
        axes.xaxis.set_major_formatter(EngFormatter("B", sep=" "))
    axes.margins(x=0.08 if panel.x.ticks else 0.01)
    axes.grid(axis="y", color=GRID_COLOR, lw=0.8)


def _write_above(axes: Axes, text: str, y: float, points: float, **font: Any) -> None:
    axes.annotate(text, (0.012, y), (0, points), ("axes fraction", "data"), "offset points", **font)


def _set_log_scale(axes: Axes, name: str) -> None:
    """Make an axis logarithmic, with plain numbers, because fedsim's plot style does not render TeX labels."""
    axis = getattr(axes, f"{name}axis")
    # A curve's start at x = 0 is left out, while a bar from y = 0 reaches the edge.
    getattr(axes, f"set_{name}scale")("log", nonpositive="mask" if name == "x" else "clip")

    def format_minor_tick(value: float, _: int) -> str:
        low, high = axis.get_view_interval()
        # One labeled power of ten does not show the scale.
        powers = sum(low <= tick <= high for tick in axis.get_majorticklocs())
        return str(axis.get_major_formatter()(value)) if powers < 2 and f"{value:e}"[0] in "25" else ""

    axis.set_major_formatter(lambda value, _: f"{value:g}")
    axis.set_minor_formatter(format_minor_tick)


def _set_log_y_axis(axes: Axes, panel: MetricSubplot) -> None:
    """Make a plot's y axis logarithmic, starting slightly below the lowest mean curve, with plain tick labels."""
    low, high = panel.positive_y_range
    _set_log_scale(axes, "y")
    axes.set_ylim(bottom=low / 1.35)
    if high / low < 100:
        axes.yaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
    axes.yaxis.set_minor_locator(NullLocator())


def _draw_forest_plot(axes: Axes, panel: ForestPlot, styles: Mapping[str, int], scale: float) -> None:
    """Draw each strategy's difference to the baseline as a dot with a confidence interval, one per row."""
    count = len(panel.rows)
    size = "x-small" if scale < 1 and max(map(len, panel.rows), default=0) > 32 else "medium"
    axes.axvline(0, color=AXIS_COLOR, lw=1)
    names = _fit_labels(panel.rows, 54)
    for row, (label, difference) in enumerate(panel.rows.items()):
        color = get_line_style(styles.get(label, row))["color"]
        axes.plot([difference.low, difference.high], [row, row], color=color, lw=2.4 * scale, solid_capstyle="round")
        filled = color if difference.sign_if_significant else "white"
        axes.plot([difference.mean], [row], ls="", marker="o", ms=7.5 * scale, mfc=filled, mec=color, mew=1.8 * scale)
        _write_above(axes, names[row], row, 6 * scale, va="bottom", fontsize=size, path_effects=_HALO)
    axes.set_yticks([])
    axes.set_ylim(count - 0.5, -0.75)
    axes.spines["left"].set_visible(False)
    axes.set(xlabel=panel.legend)
    axes.margins(x=0.08)
    axes.grid(axis="x", color=GRID_COLOR, lw=0.8)


def _draw_tiles(axes: Axes, panel: TileMap) -> None:
    size = min(8.5, 70 / len(panel.x.ticks or [0]))
    for (x, y), tile in panel.tiles.items():
        color = AXIS_COLOR if tile.style is None else get_line_style(tile.style)["color"]
        square = partial(Rectangle, (x - 0.49, y - 0.49), 0.98, 0.98, in_layout=False)
        axes.add_artist(square(facecolor=color, alpha=tile.strength, lw=0))
        if tile.is_hatched:
            axes.add_artist(square(fill=False, edgecolor=color, hatch="///", lw=0, alpha=0.55))
        if tile.is_framed:
            axes.add_artist(square(fill=False, edgecolor=COLORS[4], lw=2.5, clip_on=False, zorder=3))
        ink = "white" if tile.strength > 0.75 else "black"
        axes.text(x, y, tile.text, ha="center", va="center", fontsize=size, color=ink, in_layout=False)
        if tile.marks:
            axes.text(x + 0.45, y - 0.45, tile.marks, ha="right", va="bottom", fontsize=7, path_effects=_HALO)
    for place, name in panel.names.items():
        axes.text(*place, name, ha="center", va="center", fontsize=8.5, fontweight="bold", path_effects=_HALO)
    axes.tick_params(length=0)


def _draw_heat_map(axes: Axes, panel: HeatMap) -> None:
    colors: dict[str, Any] = {"cmap": "Blues", "vmin": 0, "vmax": float(panel.values.max()) or 1}
    if panel.values.dtype.kind == "i":
        own = [COLORS[k % len(COLORS)] for k in range(panel.values.max() + 1)]
        colors = {"cmap": ListedColormap(own), "vmin": -0.5, "vmax": len(own) - 0.5}
        if len(own) <= len(COLORS):
            handles = [Patch(color=color, label=f"cluster {k}") for k, color in enumerate(own)]
            axes.legend(handles=handles, loc="upper left", bbox_to_anchor=(1.0, 1.0), fontsize=8)
    edges = np.array(panel.rounds) - 0.5, np.array(panel.clients) - 0.5
    image = axes.pcolorfast(*edges, np.ma.masked_less(panel.values, 0), **colors)
    _explain_colors(axes, image, panel.scale)
    axes.hlines(panel.borders, edges[0][0], edges[0][-1], color=COLORS[4], lw=1.4)
    axes.invert_yaxis()
    axes.locator_params(integer=True)


def _draw_diagram(axes: Axes, panel: Diagram) -> None:
    width = 400 / (len(panel.lines) + 400)
    axes.add_collection(LineCollection(panel.lines, colors="0.75" if panel.nodes else TEXT_COLOR, lw=width, zorder=1))
    axes.margins(0.08)
    if not panel.nodes:
        return
    x, y, scores = np.array(panel.nodes, float).T
    worst, best = panel.scale.limits or (0, 1)
    ramp = colormaps["viridis" if worst <= best else "viridis_r"].with_extremes(bad="white")
    has_labels = len(x) <= MAX_LABELED_CLIENTS
    dots = axes.scatter(x, y, 90 if has_labels else 30, scores, cmap=ramp, edgecolors="0.4", lw=0.5, plotnonfinite=True)
    dots.set_clim(min(worst, best), max(worst, best))
    for client in range(len(x) if has_labels else 0):
        axes.annotate(str(client), (x[client], y[client]), (0, 6), textcoords="offset points", ha="center", fontsize=7)
    axes.set_aspect("equal", adjustable="datalim")
    axes.set_axis_off()
    _explain_colors(axes, dots, panel.scale)


def _explain_colors(axes: Axes, drawn: Any, scale: AxisOptions) -> None:
    if scale.label:
        ticks = MaxNLocator(5, integer=scale.is_count)
        axes.figure.colorbar(drawn, ax=axes, pad=0.015, label=scale.label, ticks=ticks)


def _draw_plot(axes: Axes, panel: Plot, letters: int) -> None:
    """Draw the marks, below a legend that is about as wide as so many `letters`."""
    for name, options in (("x", panel.x), ("y", panel.y)):
        if options.is_log:
            _set_log_scale(axes, name)
    legend: dict[str, Artist] = {}
    for mark in panel.marks:
        match mark:
            case Line():
                legend[mark.label] = _draw_line(axes, mark)
            case Boxes():
                legend[mark.label] = _draw_boxes(axes, mark, panel.scale)
            case Level():
                draw = axes.axvline if mark.axis == "x" else axes.axhline
                legend[mark.label] = draw(mark.value, color=TEXT_COLOR, lw=1.1, ls=":")
    axes.margins(x=0.02)
    if named := [mark for mark in panel.marks if isinstance(mark, Line) and mark.texts]:
        _name_points(axes, named)
    axes.grid(axis="x" if panel.y.ticks else "y", color=GRID_COLOR, lw=0.8)
    legend.pop("", None)
    if legend:
        labels = _fit_labels(legend, letters - 4)
        columns = ceil(len(legend) / ceil(sum(len(label) + 4 for label in labels) / letters))
        gaps: dict[str, Any] = {"borderpad": 0.2, "labelspacing": 0.3, "columnspacing": 1.2, "handlelength": 1.4}
        axes.legend([*legend.values()], labels, loc=(0, 1.01), ncols=columns, fontsize=8.5, **gaps)
        axes.set_title(axes.get_title("left"), pad=10 + 12 * ceil(len(legend) / columns))


def _name_points(axes: Axes, lines: Sequence[Line]) -> None:
    """Write each point's name beside it, unless it would cover another name on all four sides."""
    axes.margins(0.12)
    axes.autoscale_view()
    written: list[Any] = []
    for line in lines:
        for x, y, text in zip(np.ravel(line.x), np.ravel(line.y), line.texts, strict=True):
            for dx, dy in ((4, 3), (4, -9), (-4, 3), (-4, -9)):
                side = "left" if dx > 0 else "right"
                label = axes.annotate(text, (x, y), (dx, dy), textcoords="offset points", ha=side, fontsize=7)
                make_legible(label)
                box = label.get_window_extent()
                if not box.count_overlaps(written):
                    label.set_color(get_line_style(line.style or 0)["color"])
                    written.append(box)
                    break
                label.remove()


def _draw_line(axes: Axes, line: Line) -> Artist:
    style: dict[str, Any] = {"color": AXIS_COLOR} if line.style is None else get_line_style(line.style)
    if line.band is not None:
        axes.fill_between(line.x, *line.band, color=style["color"], alpha=0.16, lw=0)
    if line.marker or np.size(line.x) == 1:
        style |= {"ls": "", "marker": line.marker or ".", "ms": 6 if np.size(line.x) <= 200 else 3}
        style |= {"fillstyle": "full" if line.marker == "." else "none", "clip_on": False, "in_layout": False}
    return axes.plot(line.x, line.y, lw=1.3, **style)[0]


def _draw_boxes(axes: Axes, boxes: Boxes, scale: AxisOptions) -> Artist:
    x, width, y, height = map(np.ravel, np.broadcast_arrays(boxes.left, boxes.width, boxes.bottom, boxes.height))
    corners: Any = np.array([[x, x + width, x + width, x], [y, y, y + height, y + height]]).T
    color = "0.75" if boxes.style is None else AREA_COLORS[boxes.style]
    drawn = PolyCollection(corners, facecolors=color, edgecolors="white", lw=0.5 * boxes.has_edges, snap=True)
    drawn.sticky_edges.y.append(0)
    axes.add_collection(drawn)
    if boxes.shades is not None:
        # Unlike a logarithm, a root spreads small values and keeps 0.
        drawn.set(array=boxes.shades, norm=PowerNorm(0.5 if scale.is_log else 1, 0, max(1, np.max(boxes.shades))))
        _explain_colors(axes, drawn, scale)
    for center, text in zip(corners.mean(axis=1), boxes.texts, strict=False):
        axes.annotate(text, center, ha="center", va="center", fontsize=8, path_effects=_HALO)
    return drawn
