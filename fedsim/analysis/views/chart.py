"""The values of `Chart`: what to draw, as data that any renderer can take."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import zip_longest
from textwrap import fill
from typing import Any, Literal

import numpy as np
import numpy.typing as npt

from fedsim.analysis.results.confidence_bands import ConfidenceBand, describe_bands
from fedsim.analysis.results.methods import Method
from fedsim.analysis.results.paired_statistics import PairedDifference
from fedsim.metrics.catalog import MetricCatalog
from fedsim.metrics.measured.time import VIRTUAL_S
from fedsim.metrics.registry import format_unit
from fedsim.metrics.time_units import TimeUnit, choose_time_unit

MAX_LABELED_CLIENTS = 40


@dataclass(frozen=True)
class AxisOptions:
    """How to draw an axis. `ticks` holds labels by position. Other fields that are None are chosen from the data."""

    label: str | None = None
    limits: tuple[float, float] | None = None
    ticks: Mapping[float, str] | None = None
    is_log: bool | None = None
    is_count: bool = False


@dataclass(frozen=True)
class MetricSubplot:
    """One subplot of a figure, which shows a metric over the rounds with one curve per strategy.

    `target` is an optional metric value to reach, drawn as a horizontal line. `setting` names the runs that the
    subplot shows if other subplots show other runs. `styles` holds the curves' styles by label. Subplots of one
    metric and `dataset` share their y axis. `averaged` says which of a run's evaluations give a point. `notes`
    end the caption. With `in_percent`, the `curves` are still fractions, and `shown` has them in percent.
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
    quantity: str = ""
    """The metric's name with its marks, if the title also names the setting."""
    catalog: MetricCatalog = field(default_factory=MetricCatalog, compare=False, repr=False)
    """The metrics as the plotted runs declare them."""
    groups: Mapping[str, str] = field(default_factory=dict)
    """The legend entry of each curve that shares one with others, as the seeds of a method do."""

    @property
    def scale(self) -> int:
        """The factor from the `curves` to the `unit`."""
        return 100 if self.in_percent else 1

    @property
    def shown(self) -> dict[str, ConfidenceBand]:
        """The curves in the `unit`."""
        scale = self.scale
        return {
            label: replace(curve, mean=scale * curve.mean, low=scale * curve.low, high=scale * curve.high)
            for label, curve in self.curves.items()
        }

    @property
    def x_label(self) -> str:
        return self.catalog.get_title(self.x_axis) if self.x.label is None else self.x.label

    @property
    def unit(self) -> str:
        return "%" if self.in_percent else format_unit(self.metric, self.catalog.define(self.metric))

    @property
    def y_label(self) -> str:
        """The metric's name with its unit, for a chart whose title says the rest."""
        name = self.quantity or self.catalog.get_title(self.metric)
        return f"{name} ({self.unit})" if self.unit else name

    @property
    def positive_y_range(self) -> tuple[float, float]:
        """The lowest and the highest positive y value of the plotted curves, or (0, 0) if no value is positive."""
        positive = [curve.mean[curve.mean > 0] for curve in self.shown.values()]
        # A curve that is zero but for rounding would flatten all others on a log axis.
        noise = 1e-12 * max((one.max(initial=0) for one in positive), default=0)
        means = np.concatenate([np.zeros(0), *(one for one in positive if (one > noise).any())])
        return (float(means.min()), float(means.max())) if len(means) else (0.0, 0.0)

    @property
    def log_y_axis_lower_limit(self) -> float | None:
        """Where a log axis cuts off the bands, or None. By default, a positive loss that spans a factor 5 gets one."""
        low, high = self.positive_y_range
        if self.y.is_log is not None:
            return low / 3 if self.y.is_log else None
        if any((curve.mean < 0).any() for curve in self.curves.values()):
            return None
        return low / 3 if self.catalog.define(self.metric).better == "lower" and high > 5 * low > 0 else None


@dataclass(frozen=True)
class ForestPlot:
    """A forest plot: paired differences to a baseline by label, each drawn as a dot with its confidence interval."""

    title: str
    rows: Mapping[str, PairedDifference]
    legend: str = "mean over seeds with 95 % interval; filled: the interval excludes zero"


@dataclass(frozen=True)
class Tile:
    """A square in the color of a style, or gray without one. `strength` is from 0 to 1. `marks` go in its corner."""

    style: int | None
    strength: float = 0.16
    text: str = ""
    marks: str = ""
    is_hatched: bool = False
    is_framed: bool = False


@dataclass(frozen=True)
class TileMap:
    """A lattice of two settings. The `tiles` and the `names` of regions are by (column, row)."""

    title: str
    x: AxisOptions
    y: AxisOptions
    tiles: Mapping[tuple[int, int], Tile]
    notes: tuple[str, ...]
    names: Mapping[tuple[float, int], str] = field(default_factory=dict)


@dataclass(frozen=True)
class HeatMap:
    """Shares or cluster numbers of shape (clients, rounds). `rounds` and `clients` are the edges of the cells.

    `borders` divide the clients. The colors are explained if `scale` has a label.
    """

    title: str
    values: npt.NDArray[Any]
    rounds: Sequence[int]
    clients: Sequence[int]
    y: AxisOptions = AxisOptions("client")
    x: AxisOptions = AxisOptions("round")
    scale: AxisOptions = AxisOptions()
    borders: Sequence[float] = ()
    notes: tuple[str, ...] = ()


@dataclass(frozen=True)
class Diagram:
    """Lines through (x, y) points, as of a tree or a graph, and `nodes` (x, y, score) whose color follows `scale`."""

    title: str
    lines: Sequence[Any]
    x: AxisOptions = AxisOptions()
    y: AxisOptions = AxisOptions()
    nodes: Sequence[tuple[float, float, float | None]] = ()
    scale: AxisOptions = AxisOptions()
    notes: tuple[str, ...] = ()


@dataclass(frozen=True)
class Bars:
    """One bar for each label. Only the dashboard draws it."""

    title: str
    values: Mapping[str, float]
    axis: str = ""
    notes: tuple[str, ...] = ()


@dataclass(frozen=True)
class Line:
    """Joined points, or separate ones with a `marker`. `band` has a lower and an upper edge. No style is gray."""

    x: npt.ArrayLike
    y: npt.ArrayLike
    label: str = ""
    style: int | None = 0
    marker: str = ""
    band: tuple[npt.ArrayLike, npt.ArrayLike] | None = None
    texts: Sequence[str] = ()
    """The name of each point."""


@dataclass(frozen=True)
class Boxes:
    """Rectangles, whose four arrays are broadcast. With `shades`, their colors follow the plot's scale."""

    left: npt.ArrayLike
    width: npt.ArrayLike
    bottom: npt.ArrayLike
    height: npt.ArrayLike
    label: str = ""
    style: int | None = 0
    shades: npt.ArrayLike | None = None
    has_edges: bool = False
    texts: Sequence[str] = ()


@dataclass(frozen=True)
class Level:
    """A reference line across a plot."""

    axis: Literal["x", "y"]
    value: float
    label: str = ""


Mark = Line | Boxes | Level


@dataclass(frozen=True)
class Plot:
    """Marks on two axes, as in a histogram or a timeline. Their labels form the plot's own legend."""

    title: str
    x: AxisOptions
    y: AxisOptions
    marks: Sequence[Mark]
    scale: AxisOptions = AxisOptions()


Chart = MetricSubplot | ForestPlot
"""What every format draws."""
Picture = Chart | TileMap | HeatMap | Diagram | Plot
"""What Matplotlib draws. A page embeds the further kinds as images."""


def label_positions(label: str, texts: Sequence[str]) -> AxisOptions:
    """Return an axis with one text for each whole number from 0."""
    return AxisOptions(label, (-0.5, max(1, len(texts)) - 0.5), dict(enumerate(texts)))


def shorten_names(names: Sequence[str], length: int) -> list[str]:
    """Cut names to a length. Those that begin alike keep the part in which they differ, or else get a number.

    >>> shorten_names(["walking up the stairs", "walking up the hill", "sitting in a parked car"], 12)
    ['walk…e stai…', 'walk…he hill', 'sitting in …']
    """
    short = [_cut(name, length) for name in names]
    for same in _group_equal(short, names):
        columns = zip_longest(*(names[k] for k in same))
        shared = next(place for place, letters in enumerate(columns) if len({*letters}) > 1)
        head = length // 3
        tail = length - head - 1
        for k in same:
            start = min(shared - tail // 3, len(names[k]) - tail)
            short[k] = f"{names[k][:head]}…{_cut(names[k][start:], tail)}"
    for same in _group_equal(short, names):
        for number, k in enumerate(same, 1):
            short[k] += f" #{number}"
    return short


def _cut(name: str, length: int) -> str:
    return name if len(name) <= length else f"{name[: length - 1]}…"


def _group_equal(short: Sequence[str], names: Sequence[str]) -> list[list[int]]:
    """Return the positions of the different names that have been cut to one text."""
    positions: dict[str, list[int]] = {}
    for k, text in enumerate(short):
        positions.setdefault(text, []).append(k)
    return [same for same in positions.values() if len({names[k] for k in same}) > 1]


def collect_styles(panels: Sequence[Picture]) -> dict[str, int]:
    """Return the style of each curve. Labels without a style of their own get the first free ones."""
    given = {label: k for panel in panels if isinstance(panel, MetricSubplot) for label, k in panel.styles.items()}
    labels = dict.fromkeys(label for panel in panels if isinstance(panel, MetricSubplot) for label in panel.curves)
    free = (k for k in range(len(labels) + len(given)) if k not in given.values())
    return {label: given[label] if label in given else next(free) for label in labels}


def collect_legend(panels: Sequence[Picture]) -> dict[str, int]:
    """Return the style of each legend entry."""
    groups = {
        label: name for panel in panels if isinstance(panel, MetricSubplot) for label, name in panel.groups.items()
    }
    return {groups.get(label, label): style for label, style in collect_styles(panels).items()}


def describe_panel_bands(panels: Sequence[Picture], width: int | None = None) -> str:
    """Return the caption that says what a figure averages, and names its bands, in lines of `width` characters."""
    subplots = [panel for panel in panels if isinstance(panel, MetricSubplot)]
    bands = describe_bands(curve for panel in subplots for curve in panel.curves.values())
    notes = dict.fromkeys(note for panel in panels for note in getattr(panel, "notes", ()))
    parts = [*filter(None, [*dict.fromkeys(panel.averaged for panel in subplots), bands, *notes])]
    caption = "; ".join(parts)
    return caption if width is None or len(caption) <= width else ";\n".join(fill(part, width) for part in parts)


def drop_notes(panels: Sequence[Chart]) -> list[Chart]:
    """Return the charts for a picture whose notes go into a caption file."""
    return [replace(panel, notes=()) if isinstance(panel, MetricSubplot) else panel for panel in panels]


def move_titles_to_axes(panels: Sequence[Chart]) -> list[Chart]:
    """Return the charts with each curve's title as its y label, so that a panel names its metric once."""
    moved: list[Chart] = []
    for panel in panels:
        if isinstance(panel, MetricSubplot) and panel.y.label is None:
            moved.append(replace(panel, title="", quantity=panel.title))
        else:
            moved.append(panel)
    return moved


def format_caption(panels: Sequence[Chart]) -> str:
    """Return a figure's caption: its panels, what it averages, and its notes, each on a line."""
    titles = "; ".join(panel.title for panel in panels)
    notes = dict.fromkeys(note for panel in panels if isinstance(panel, MetricSubplot) for note in panel.notes)
    parts = filter(None, (titles, describe_panel_bands(drop_notes(panels)), *notes))
    return "".join(f"{part}.\n" for part in parts)


def name_methods(panels: Sequence[Chart], methods: Mapping[str, Method]) -> list[Chart]:
    """Return the subplots with the methods' names and styles in place of their labels."""
    names = {label: method.name for label, method in methods.items()}
    styles = {method.name: method.style for method in methods.values()}
    renamed: list[Chart] = []
    for panel in panels:
        if isinstance(panel, MetricSubplot):
            curves = {names.get(label, label): curve for label, curve in panel.curves.items()}
            renamed.append(replace(panel, curves=curves, styles=styles))
        elif isinstance(panel, ForestPlot):
            title, to, baseline = panel.title.partition("difference to ")
            rows = {names.get(label, label): row for label, row in panel.rows.items()}
            renamed.append(replace(panel, title=title + to + names.get(baseline, baseline), rows=rows))
    return renamed


def convert_time_axes(panels: Sequence[MetricSubplot], *, x: bool = True, y: bool = True) -> list[MetricSubplot]:
    """Return the subplots with simulated seconds, on the chosen axes and in their limits, in one readable unit."""
    over_time = [panel for panel in panels if x and panel.x_axis == VIRTUAL_S]
    of_time = [panel for panel in panels if y and panel.metric == VIRTUAL_S]
    x_unit = choose_time_unit(at for panel in over_time for curve in panel.curves.values() for at in curve.rounds[-1:])
    y_unit = choose_time_unit(panel.positive_y_range[1] for panel in of_time)
    if x_unit.seconds > 1:
        panels = [_convert_x(panel, x_unit) if panel.x_axis == VIRTUAL_S else panel for panel in panels]
    if y_unit.seconds > 1:
        panels = [_convert_y(panel, y_unit) if panel.metric == VIRTUAL_S else panel for panel in panels]
    return [*panels]


def _convert_x(panel: MetricSubplot, unit: TimeUnit) -> MetricSubplot:
    curves = {label: replace(curve, rounds=curve.rounds / unit.seconds) for label, curve in panel.curves.items()}
    return replace(panel, curves=curves, x=_convert_limits(replace(panel.x, label=unit.rename(panel.x_label)), unit))


def _convert_y(panel: MetricSubplot, unit: TimeUnit) -> MetricSubplot:
    curves = {
        label: replace(one, mean=one.mean / unit.seconds, low=one.low / unit.seconds, high=one.high / unit.seconds)
        for label, one in panel.curves.items()
    }
    quantity = unit.rename(panel.quantity or panel.catalog.get_title(panel.metric))
    return replace(
        panel, title=unit.rename(panel.title), quantity=quantity, curves=curves, y=_convert_limits(panel.y, unit)
    )


def _convert_limits(axis: AxisOptions, unit: TimeUnit) -> AxisOptions:
    return replace(axis, limits=axis.limits and (axis.limits[0] / unit.seconds, axis.limits[1] / unit.seconds))


def needs_log_x_axis(panel: MetricSubplot) -> bool:
    """Return whether the curves end at such different x values that the x axis should be logarithmic."""
    ends = [float(curve.rounds[-1]) for curve in panel.curves.values() if len(curve.rounds)]
    if not panel.catalog.is_defined(panel.x_axis):  # The axis is a property of the clients, such as p_i.
        starts = [float(curve.rounds[0]) for curve in panel.curves.values() if len(curve.rounds)]
        return max(ends, default=0) > 20 * min(starts, default=0) > 0
    return panel.x_axis != "round" and max(ends, default=0) > 5 * min(ends, default=0) > 0
