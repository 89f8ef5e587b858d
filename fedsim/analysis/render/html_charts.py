"""Charts as HTML. The lines are an SVG that stretches with the page; the labels are HTML and keep their size.

SVG coordinates run from 0 to 1000 on both axes, with y pointing down. `page.js` converts them back for tooltips.
"""

from __future__ import annotations

from collections.abc import Mapping
from html import escape

import numpy as np

from fedsim.analysis.render.axis import ChartAxis
from fedsim.analysis.render.palette import split_style
from fedsim.analysis.results.confidence_bands import ConfidenceBand, Vector
from fedsim.analysis.results.digits import format_number
from fedsim.analysis.views.chart import ForestPlot, MetricSubplot
from fedsim.analysis.views.table import format_difference_with_interval
from fedsim.metrics.registry import get_metric_or_placeholder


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
        integer_ticks=get_metric_or_placeholder(panel.metric).is_count and not log_floor,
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
            outline = _format_svg_points(x.map_values_to_positions(outline_x), y.map_values_to_positions(outline_y))
            shapes.append(f'<polygon class="s{k}" {format_style(k)} points="{outline}"/>')
        points = _format_svg_points(x.map_values_to_positions(curve.rounds), y.map_values_to_positions(curve.mean))
        shapes.append(f'<polyline class="s{k}" {format_style(k)} data-label="{escape(label)}" points="{points}"/>')
    if panel.target is not None:
        target_y = 1000 * (1 - float(y.map_values_to_positions(panel.target)))
        shapes.append(f'<line class="target" x1="0" x2="1000" y1="{target_y:.1f}" y2="{target_y:.1f}"/>')
    limits = f"{x.low!r} {x.high!r} {y.low!r} {y.high!r} {'log' if y.log else 'linear'}"
    unit = f"<p class='unit'>{escape(panel.unit)}</p>" if panel.unit else ""
    body = (
        f'<div class="plot" data-ends="{limits}" data-over="{escape(panel.x_label)}">'
        f"{_render_grid_lines(y)}"
        f'<svg viewBox="0 0 1000 1000" preserveAspectRatio="none" aria-hidden="true">{"".join(shapes)}</svg>'
        f'{_render_tick_labels(x, y)}</div><p class="across">{escape(panel.x_label)}</p>'
    )
    return _wrap_in_html_figure(panel.title, unit + body, "Line chart; the final values are in the tables below")


def render_forest_plot(panel: ForestPlot, labels: Mapping[str, int]) -> str:
    """Return an HTML chart that shows each strategy's difference to the baseline as a dot with a confidence interval.

    A filled dot marks a statistically significant difference.
    """
    ends = [
        0.0,
        *(end for difference in panel.rows.values() for end in (difference.low, difference.mean, difference.high)),
    ]
    x = ChartAxis.from_values(np.array(ends))
    zero, rows = 100 * float(x.map_values_to_positions(0.0)), []
    for row, (label, difference) in enumerate(panel.rows.items()):
        k = format_style(labels.get(label, row))
        low, mean, high = (
            100 * float(x.map_values_to_positions(value))
            for value in (difference.low, difference.mean, difference.high)
        )
        bar = f'<i class="bar" style="left:{low:.2f}%;width:{high - low:.2f}%"></i>' if np.isfinite(high - low) else ""
        dot = f'<b class="{"full" if difference.sign_if_significant else "open"}" style="left:{mean:.2f}%"></b>'
        description = f"{format_difference_with_interval(difference)}, p = {format_number(difference.p_value, '.2g')}"
        rows.append(f'<li {k} title="{escape(description)}"><span>{escape(label)}</span>{bar}{dot}</li>')
    ticks = "".join(
        f'<span class="x" style="left:{100 * position:.2f}%">{text}</span>' for position, text in x.compute_ticks(5)
    )
    body = (
        f'<div class="forest"><i class="zero" style="left:{zero:.2f}%"></i><ul>{"".join(rows)}</ul>{ticks}</div>'
        '<p class="across">mean over seeds with 95 % interval; filled: the interval excludes zero</p>'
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


def _render_tick_labels(x: ChartAxis, y: ChartAxis) -> str:
    y_labels = "".join(
        f'<span class="y" style="bottom:{100 * position:.2f}%">{text}</span>' for position, text in y.compute_ticks()
    )
    return y_labels + "".join(
        f'<span class="x" style="left:{100 * position:.2f}%">{text}</span>' for position, text in x.compute_ticks()
    )
