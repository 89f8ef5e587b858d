"""Tables and charts as JSON, which the dashboard draws."""

from __future__ import annotations

from dataclasses import asdict
from math import isfinite
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.analysis.results.confidence_bands import ConfidenceBand, Vector
from fedsim.analysis.views.cells import CellText
from fedsim.analysis.views.chart import (
    Bars,
    Diagram,
    HeatMap,
    Line,
    MetricSubplot,
    Picture,
    Plot,
    collect_legend,
    collect_styles,
    describe_panel_bands,
)
from fedsim.analysis.views.table import Table

_AMOUNTS = ("s", "clients", "bytes", "messages", "steps", "round")
_HEAT_CAPTION = "the share of the rounds in which each client took part"
_OTHER_SHARES = ("objective_tv", "spectral_gap")


def render_json(table: Table) -> dict[str, Any]:
    """Return a table with the parts of each cell."""
    rows = []
    for row in table.rows:
        cells = [asdict(CellText(cell) if isinstance(cell, str) else cell) for cell in row[table.stub :]]
        rows.append({"names": row[: table.stub], "cells": cells})
    return {
        "row_titles": table.header[: table.stub],
        "header": [[{"text": text, "span": span} for text, span in spans] for spans in table.list_spans()],
        "rows": rows,
        "notes": [table.title, *table.notes],
    }


def render_chart(chart: Picture | Bars, points: int) -> dict[str, Any]:
    """Return a chart with at most `points` points per curve. Its values times `scale` are in the unit of `y`."""
    content: dict[str, Any]
    match chart:
        case MetricSubplot():
            content = _render_lines(chart, points)
        case Bars():
            values = to_json_list(np.array([*chart.values.values()]))
            content = {"kind": "bars", "labels": [*chart.values], "values": values, "x": chart.axis}
        case HeatMap():
            content = {
                "kind": "heat",
                "rounds": chart.rounds,
                "clients": chart.clients,
                "values": chart.values.tolist(),
            }
            content |= {"most": min(1.0, chart.values.max(initial=0) or 1.0), "caption": _HEAT_CAPTION}
        case Diagram():
            low, high = sorted(chart.scale.limits or (0, 0))
            content = {"kind": "graph", "lines": chart.lines, "nodes": chart.nodes}
            content |= {
                "percent": "accuracy" in str(chart.scale.label),
                "limits": (low if low < high else 0.0, high or 1),
            }
        case _:
            raise TypeError(f"the dashboard draws no {type(chart).__name__}")
    return {"title": chart.title, "caption": "; ".join(chart.notes)} | content


def render_scatter(plot: Plot) -> dict[str, Any]:
    """Return a plot of named points."""
    series = [asdict(mark) for mark in plot.marks if isinstance(mark, Line)]
    axes = {"x": plot.x.label, "y": plot.y.label, "log": plot.y.is_log, "log_x": plot.x.is_log}
    content = {"kind": "scatter", "title": plot.title, "caption": "median over seeds", "series": series}
    legend = [{"name": one["label"], "style": one["style"], "has_marker": bool(one["marker"])} for one in series]
    return content | axes | {"legend": [entry for entry in legend if entry["name"]]}


def _render_lines(chart: MetricSubplot, points: int) -> dict[str, Any]:
    styles = collect_styles([chart])
    curves = []
    for name, curve in chart.curves.items():
        kept = select_downsampled_indices(curve.mean, points)
        arrays = {"x": curve.rounds, "mean": curve.mean, "low": curve.low, "high": curve.high}
        about = {"name": name, "group": chart.groups.get(name, name), "style": styles[name]}
        curves.append(about | {key: to_json_list(a[kept]) for key, a in arrays.items()})
    content: dict[str, Any] = {
        "kind": "lines",
        "caption": describe_panel_bands([chart]),
        "curves": curves,
        "x": chart.x_label,
        "y": chart.y.label or chart.y_label,
        "scale": chart.scale,
        "legend": [{"name": name, "style": style} for name, style in collect_legend([chart]).items()],
        "metric": chart.metric,
        "averaged": chart.averaged,
    }
    # The axis follows the data, but stays within the values that the quantity can have.
    drawn = np.concatenate([np.zeros(0), *(curve.mean for curve in chart.curves.values())])
    is_share = (chart.in_percent or chart.metric in _OTHER_SHARES) and not (drawn > 1.001).any()
    content |= {"least": None if (drawn < 0).any() else 0, "most": 1 if is_share else None}
    return content | {"from_zero": chart.unit in _AMOUNTS, "percent": chart.in_percent, "log": bool(chart.y.is_log)}


Indices = npt.NDArray[np.int64]


def select_downsampled_indices(values: npt.NDArray[np.float64], points: int) -> Indices:
    """Downsample a curve: return the indices of its first and last values and of the extremes in between.

    At most `points` indices are returned, or 4 if `points` is smaller.

    The interior is split into equal bins, and each bin keeps its minimum and maximum, so that no spike is lost. A bin
    without a finite value keeps its first point.

    >>> select_downsampled_indices(np.array([0.0, 1.0, 9.0, 1.0, 0.0, -7.0, 0.0, 5.0]), 4).tolist()
    [0, 2, 5, 7]
    """
    count = len(values)
    if count <= max(points, 4):
        return np.arange(count)
    bins = max(1, (points - 2) // 2)
    edges = np.linspace(1, count - 1, bins + 1).astype(np.int64)
    width = int(np.diff(edges).max())
    indices = np.minimum(
        edges[:-1, None] + np.arange(width), edges[1:, None] - 1
    )  # Short bins repeat their last index.
    rows = values[indices]
    non_finite = ~np.isfinite(rows)
    low = np.where(non_finite, np.inf, rows).argmin(axis=1)
    high = np.where(non_finite, -np.inf, rows).argmax(axis=1)
    row = np.arange(bins)
    chosen = np.concatenate([[0, count - 1], indices[row, low], indices[row, high]])
    return np.unique(chosen)


def render_curve(curve: ConfidenceBand, points: int) -> dict[str, Any]:
    """Return at most `points` points of a mean curve and its band."""
    kept = select_downsampled_indices(curve.mean, points)
    arrays = {name: to_json_list(getattr(curve, name)[kept]) for name in ("mean", "low", "high", "count")}
    return {"round": curve.rounds[kept].astype(np.int64).tolist(), **arrays}


def downsample_metric_curve(series: tuple[Indices, Vector], points: int) -> dict[str, Any]:
    """Reduce a metric's curve to at most `points` points for JSON, keeping the extremes and the last point."""
    rounds, values = series
    indices = select_downsampled_indices(values, points)
    return {"round": rounds[indices].tolist(), "value": to_json_list(values[indices])}


def to_json_list(values: Vector) -> list[float | None]:
    """Convert values to a list for JSON, with None for non-finite values."""
    return [value if isfinite(value) else None for value in values.tolist()]
