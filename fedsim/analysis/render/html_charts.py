"""Charts as HTML. The lines are an SVG that stretches with the page; the labels are HTML and keep their size.

SVG coordinates run from 0 to 1000 on both axes, with y pointing down. `page.js` converts them back for tooltips.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from html import escape
from math import ceil, floor, log10
from typing import Any

import numpy as np

from fedsim.analysis.render.palette import split_style
from fedsim.analysis.results.confidence_bands import ConfidenceBand, Vector
from fedsim.analysis.results.digits import format_number
from fedsim.analysis.views.cells import format_difference_with_interval
from fedsim.analysis.views.chart import ForestPlot, MetricSubplot


@dataclass(frozen=True)
class ChartAxis:
    """An axis of an HTML chart that covers the values from `low` to `high`, on a logarithmic scale if `log` is True.

    The two limits are finite and distinct. On a logarithmic scale, they are also positive.
    """

    low: float
    high: float
    log: bool = False
    integer_ticks: bool = False
    """Whether ticks are restricted to integers."""

    @classmethod
    def from_values(
        cls, values: Vector, *, log: bool = False, integer_ticks: bool = False, margin: float = 0.04
    ) -> ChartAxis:
        """Return an axis that covers the finite `values` with a small margin."""
        finite = values[np.isfinite(values)]
        low, high = (float(finite.min()), float(finite.max())) if len(finite) else (0.0, 1.0)
        if log:
            return cls(low / 1.15, high * 1.15, True, integer_ticks)
        padding = 0.5
        if margin:
            padding = margin * (high - low) or 0.5 * abs(high) or padding
        return cls(low - padding, high + padding, False, integer_ticks)

    def place(self, values: Any) -> Vector:
        """Map data values to positions along a chart's axis: 0 at its low end and 1 at its high end."""
        points = np.asarray(values, np.float64)
        limits = np.array([self.low, self.high])
        if self.log:
            with np.errstate(divide="ignore", invalid="ignore"):
                points = np.log10(points)
                limits = np.log10(limits)
        return np.asarray((points - limits[0]) / (limits[1] - limits[0]), np.float64)

    def compute_ticks(self, max_ticks: int = 6) -> list[tuple[float, str]]:
        """Return the position (0 to 1) and the label of each tick on a chart's axis.

        >>> ChartAxis(0, 1).compute_ticks(4)
        [(0.0, '0'), (0.25, '0.25'), (0.5, '0.5'), (0.75, '0.75'), (1.0, '1')]
        >>> [text for _, text in ChartAxis(0.9, 30, log=True).compute_ticks()]
        ['1', '2', '5', '10', '20']
        """
        from matplotlib.ticker import MaxNLocator

        if self.log:
            decades = range(floor(log10(self.low)), ceil(log10(self.high)) + 1)
            steps = (1, 2, 5) if self.high / self.low < 100 else (1,)
            ticks = [step * 10.0**decade for decade in decades for step in steps]
        else:
            locator = MaxNLocator(max_ticks, steps=[1, 2, 2.5, 5, 10], integer=self.integer_ticks)
            ticks = [float(value) for value in locator.tick_values(self.low, self.high)]
        # A tick at the end of the axis may lie outside it by a rounding error.
        inside = [value for value in ticks if self.low <= value * (1 + 1e-12) and value <= self.high * (1 + 1e-12)]
        return [(round(float(self.place(value)), 6), _format_tick(value)) for value in inside]


def _format_tick(value: float) -> str:
    """Format a tick label, with the suffixes M, G and T for large numbers.

    >>> [_format_tick(value) for value in (0.1 + 0.2, 1500, 2_000_000, 1e-7, -0.0)]
    ['0.3', '1,500', '2M', '1e-07', '0']
    """
    if abs(value) >= 1e6:
        unit, letter = next(
            (size, letter) for size, letter in ((1e12, "T"), (1e9, "G"), (1e6, "M")) if abs(value) >= size
        )
        return f"{value / unit:.6g}{letter}"
    return f"{value + 0.0:,.0f}" if value == int(value) else f"{value:.6g}"  # -0.0 + 0.0 is 0.0


def format_style(style: int) -> str:
    """Return the attribute that gives an element a curve's color and dash."""
    return 'style="--c:var(--c{});--dash:var(--d{})"'.format(*split_style(style))


def render_line_chart_html(panel: MetricSubplot, labels: Mapping[str, int]) -> str:
    """Return an HTML line chart of mean curves with confidence bands. `labels` holds each curve's style."""
    log_floor = panel.log_y_axis_lower_limit
    drawn = {
        label: _drop_nonpositive_curve_points(curve) if log_floor else curve for label, curve in panel.curves.items()
    }
    x = ChartAxis.from_values(
        np.concatenate([c.rounds for c in drawn.values()]), integer_ticks=panel.x_axis == "round", margin=0.0
    )
    values = [c.mean for c in drawn.values()]
    if not log_floor:
        values += [end for c in drawn.values() for end in (c.low, c.high)]
    y = ChartAxis.from_values(
        np.concatenate([*values, [] if panel.target is None else [panel.target]]),
        log=bool(log_floor),
        integer_ticks=panel.catalog.define(panel.metric).is_count and not log_floor,
    )
    shapes = []
    for label, curve in drawn.items():
        k = labels[label]
        if np.isfinite(curve.high).any():
            finite = np.isfinite(curve.high)
            low = np.maximum(curve.low, y.low) if log_floor else curve.low
            # The band's outline runs forward along the top and back along the bottom.
            outline_x = np.concatenate([curve.rounds[finite], curve.rounds[finite][::-1]])
            outline_y = np.concatenate([np.minimum(curve.high, y.high)[finite], low[finite][::-1]])
            outline = _format_svg_points(x.place(outline_x), y.place(outline_y))
            shapes.append(f'<polygon class="s{k}" {format_style(k)} points="{outline}"/>')
        points = _format_svg_points(x.place(curve.rounds), y.place(curve.mean))
        shapes.append(f'<polyline class="s{k}" {format_style(k)} data-label="{escape(label)}" points="{points}"/>')
    if panel.target is not None:
        target_y = 1000 * (1 - float(y.place(panel.target)))
        shapes.append(f'<line class="target" x1="0" x2="1000" y1="{target_y:.1f}" y2="{target_y:.1f}"/>')
    limits = f"{x.low!r} {x.high!r} {y.low!r} {y.high!r} {'log' if y.log else 'linear'}"
    ticks = _render_ticks(y, "y", "bottom") + _render_ticks(x, "x", "left")
    unit = f"<p class='unit'>{escape(panel.y_label)}</p>" if panel.unit else ""
    body = (
        f'<div class="plot" data-ends="{limits}" data-over="{escape(panel.x_label)}">'
        f"{_render_grid_lines(y)}"
        f'<svg viewBox="0 0 1000 1000" preserveAspectRatio="none" aria-hidden="true">{"".join(shapes)}</svg>'
        f'{ticks}</div><p class="across">{escape(panel.x_label)}</p>'
    )
    return _wrap_in_html_figure(panel.title, unit + body, "Line chart; the final values are in the tables below")


def render_forest_plot(panel: ForestPlot, labels: Mapping[str, int]) -> str:
    """Return an HTML chart with each strategy's difference to the baseline as a dot with its interval."""
    ends = [end for row in panel.rows.values() for end in (row.low, row.mean, row.high)]
    x = ChartAxis.from_values(np.array([0.0, *ends]))
    zero = 100 * float(x.place(0.0))
    rows = []
    for row, (label, difference) in enumerate(panel.rows.items()):
        k = format_style(labels.get(label, row))
        low, mean, high = (100 * float(x.place(value)) for value in (difference.low, difference.mean, difference.high))
        bar = f'<i class="bar" style="left:{low:.2f}%;width:{high - low:.2f}%"></i>' if np.isfinite(high - low) else ""
        dot = f'<b class="{"full" if difference.sign_if_significant else "open"}" style="left:{mean:.2f}%"></b>'
        description = f"{format_difference_with_interval(difference)}, p = {format_number(difference.p_value, '.2g')}"
        rows.append(f'<li {k} title="{escape(description)}"><span>{escape(label)}</span>{bar}{dot}</li>')
    ticks = _render_ticks(x, "x", "left")
    body = (
        f'<div class="forest"><i class="zero" style="left:{zero:.2f}%"></i><ul>{"".join(rows)}</ul>{ticks}</div>'
        f'<p class="across">{panel.legend}</p>'
    )
    return _wrap_in_html_figure(panel.title, body, "Paired differences; the values are in a table below")


def _wrap_in_html_figure(title: str, body: str, description: str) -> str:
    name = escape(title)
    return (
        f'<figure class="card chart" aria-label="{name}. {description}"><figcaption>{name}</figcaption>{body}</figure>'
    )


def _drop_nonpositive_curve_points(curve: ConfidenceBand) -> ConfidenceBand:
    positive = curve.mean > 0
    return ConfidenceBand(*(getattr(curve, name)[positive] for name in ("rounds", "mean", "low", "high", "count")))


def _format_svg_points(x_positions: Vector, y_positions: Vector) -> str:
    finite = np.isfinite(x_positions) & np.isfinite(y_positions)
    pairs = zip((1000 * x_positions[finite]).tolist(), (1000 * (1 - y_positions[finite])).tolist(), strict=True)
    return " ".join(f"{x:.1f},{y:.1f}" for x, y in pairs)


def _render_grid_lines(y: ChartAxis) -> str:
    return "".join(f'<i style="bottom:{100 * position:.2f}%"></i>' for position, _ in y.compute_ticks())


def _render_ticks(axis: ChartAxis, name: str, side: str) -> str:
    return "".join(f'<span class="{name}" style="{side}:{at:.2%}">{text}</span>' for at, text in axis.compute_ticks())
