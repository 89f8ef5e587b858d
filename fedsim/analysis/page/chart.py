"""Charts as HTML. The lines are an SVG that stretches with the page; the labels are HTML and keep their size.

SVG coordinates run from 0 to 1000 on both axes, with y pointing down. `page.js` converts them back for tooltips.
"""

from __future__ import annotations

from collections.abc import Sequence
from html import escape

import numpy as np
import numpy.typing as npt

from fedsim.analysis.bands import ConfidenceBand
from fedsim.analysis.figures import ForestPlot, Panel
from fedsim.analysis.page.axis import ChartAxis
from fedsim.metrics.registry import get_display_name, get_metric_or_placeholder

COLOURS = 8
"""The number of distinct curve styles. The colors are in `look.css` and the dash patterns in `page.css`."""
Vector = npt.NDArray[np.float64]


def render_curves(panel: Panel, labels: Sequence[str]) -> str:
    """Return the HTML for a panel's curves and bands. A label's index in `labels` determines its color."""
    least = panel.log_axis_floor
    drawn = {label: _keep_positive_points(curve) if least else curve for label, curve in panel.curves.items()}
    x = ChartAxis.from_values(
        np.concatenate([c.rounds for c in drawn.values()]), whole=panel.over == "round", margin=0.0
    )
    values = [c.mean for c in drawn.values()]
    if not least:
        values += [end for c in drawn.values() for end in (c.low, c.high)]
    y = ChartAxis.from_values(
        np.concatenate([*values, [] if panel.target is None else [panel.target]]),
        log=bool(least),
        whole=get_metric_or_placeholder(panel.metric).whole and not least,
    )
    shapes = []
    for label, curve in drawn.items():
        k = labels.index(label)
        if (curve.count > 1).any():
            there = np.isfinite(curve.high)
            low = np.maximum(curve.low, y.low) if least else curve.low
            # The band's outline runs forward along the top and back along the bottom.
            across = np.concatenate([curve.rounds[there], curve.rounds[there][::-1]])
            up = np.concatenate([np.minimum(curve.high, y.high)[there], low[there][::-1]])
            shapes.append(
                f'<polygon class="s{k} c{k % COLOURS}" '
                f'points="{_format_svg_points(x.to_positions(across), y.to_positions(up))}"/>'
            )
        points = _format_svg_points(x.to_positions(curve.rounds), y.to_positions(curve.mean))
        shapes.append(f'<polyline class="s{k} c{k % COLOURS}" data-label="{escape(label)}" points="{points}"/>')
    if panel.target is not None:
        place = 1000 * (1 - float(y.to_positions(panel.target)))
        shapes.append(f'<line class="target" x1="0" x2="1000" y1="{place:.1f}" y2="{place:.1f}"/>')
    ends = f"{x.low!r} {x.high!r} {y.low!r} {y.high!r} {'log' if y.log else 'linear'}"
    unit = f"<p class='unit'>{escape(panel.unit)}</p>" if panel.unit else ""
    body = (
        f'<div class="plot" data-ends="{ends}" data-over="{escape(get_display_name(panel.over))}">'
        f"{_render_grid_lines(y)}"
        f'<svg viewBox="0 0 1000 1000" preserveAspectRatio="none" aria-hidden="true">{"".join(shapes)}</svg>'
        f'{_tick_labels(x, y)}</div><p class="across">{escape(get_display_name(panel.over))}</p>'
    )
    return _render_figure(panel.title, unit + body, "Line chart; the final values are in the tables below")


def render_forest_plot(panel: ForestPlot, labels: Sequence[str]) -> str:
    """Return the HTML for a forest plot. A dot is filled if its interval excludes zero."""
    ends = [0.0, *(end for one in panel.rows.values() for end in (one.low, one.mean, one.high))]
    x = ChartAxis.from_values(np.array(ends))
    zero, rows = 100 * float(x.to_positions(0.0)), []
    for row, (label, one) in enumerate(panel.rows.items()):
        k = (labels.index(label) if label in labels else row) % COLOURS
        low, mean, high = (100 * float(x.to_positions(value)) for value in (one.low, one.mean, one.high))
        bar = f'<i class="bar" style="left:{low:.2f}%;width:{high - low:.2f}%"></i>' if np.isfinite(high - low) else ""
        dot = f'<b class="{"full" if one.verdict else "open"}" style="left:{mean:.2f}%"></b>'
        description = f"{one.mean:.4g} [{one.low:.4g}, {one.high:.4g}], p = {one.p_value:.3g}"
        rows.append(f'<li class="c{k}" title="{escape(description)}"><span>{escape(label)}</span>{bar}{dot}</li>')
    ticks = "".join(
        f'<span class="x" style="left:{100 * place:.2f}%">{text}</span>' for place, text in x.compute_ticks(5)
    )
    body = (
        f'<div class="forest"><i class="zero" style="left:{zero:.2f}%"></i><ul>{"".join(rows)}</ul>{ticks}</div>'
        '<p class="across">mean over seeds with 95 % interval; filled: the interval excludes zero</p>'
    )
    return _render_figure(panel.title, body, "Paired differences; the values are in a table below")


def _render_figure(title: str, body: str, description: str) -> str:
    name = escape(title)
    return (
        f'<figure class="card chart" aria-label="{name}. {description}"><figcaption>{name}</figcaption>{body}</figure>'
    )


def _keep_positive_points(curve: ConfidenceBand) -> ConfidenceBand:
    kept = curve.mean > 0
    return ConfidenceBand(*(getattr(curve, name)[kept] for name in ("rounds", "mean", "low", "high", "count")))


def _format_svg_points(across: Vector, up: Vector) -> str:
    there = np.isfinite(across) & np.isfinite(up)
    pairs = zip((1000 * across[there]).tolist(), (1000 * (1 - up[there])).tolist(), strict=True)
    return " ".join(f"{x:.1f},{y:.1f}" for x, y in pairs)


def _render_grid_lines(y: ChartAxis) -> str:
    return "".join(f'<i style="bottom:{100 * place:.2f}%"></i>' for place, _ in y.compute_ticks())


def _tick_labels(x: ChartAxis, y: ChartAxis) -> str:
    ups = "".join(
        f'<span class="y" style="bottom:{100 * place:.2f}%">{text}</span>' for place, text in y.compute_ticks()
    )
    return ups + "".join(
        f'<span class="x" style="left:{100 * place:.2f}%">{text}</span>' for place, text in x.compute_ticks()
    )
