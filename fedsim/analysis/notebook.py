"""Display results in a Jupyter notebook, as self-contained HTML and matplotlib figures."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

from matplotlib.figure import Figure

from fedsim.analysis.render.html import render_html
from fedsim.analysis.render.layout import draw_screen_figure
from fedsim.analysis.results.confidence_bands import compute_confidence_band
from fedsim.analysis.views.chart import Chart, MetricSubplot
from fedsim.analysis.views.table import Table
from fedsim.metrics.declarations import read_declaration, select_metrics
from fedsim.metrics.registry import MAIN_METRICS, format_unit, get_display_name, get_metric_bounds
from fedsim.metrics.validity import NOT_MEASURED, is_measured

if TYPE_CHECKING:
    import pandas as pd


def plot_run(summary: Mapping[str, Any], rounds: pd.DataFrame) -> Figure:
    """Return a matplotlib figure of one run's test metrics and training loss over the rounds."""
    reported = set(rounds["metric"])
    define = partial(read_declaration, summaries=[summary])
    named = select_metrics(summary.get("final", {}), "table", define)
    panels: list[Chart] = []
    for metric in dict.fromkeys([*MAIN_METRICS, *named, "train_loss"]):
        if metric not in reported or not is_measured(metric, summary):
            continue
        rows = rounds[rounds["metric"] == metric].sort_values("round")
        curve = compute_confidence_band([(rows["round"].to_numpy(), rows["value"].to_numpy())]).clip_to_range(
            *get_metric_bounds(metric)
        )
        if len(curve.rounds):
            curves = {str(summary.get("strategy", "")): curve}
            panels.append(MetricSubplot(get_display_name(metric, define(metric)), curves, metric))
    return draw_screen_figure(str(summary.get("name", "")), panels)


def render_run_html(run: str, folder: str, summary: Mapping[str, Any]) -> str:
    """Return an HTML table with a run's id, strategy, seed, status and final metrics."""
    facts = {"run": run, **{name: summary.get(name) for name in ("strategy", "seed", "clients", "rounds", "status")}}
    facts |= {"reason": summary.get("reason"), "folder": folder}
    rows = [(name, str(value)) for name, value in facts.items() if value is not None]
    for name, value in summary.get("final", {}).items():
        if name != "round":
            text = f"{float(value):.5g} {format_unit(name)}".rstrip() if is_measured(name, summary) else NOT_MEASURED
            rows.append((get_display_name(name, read_declaration(name, [summary])), text))
    return render_html(Table(str(summary.get("name", "")), ("", ""), tuple(rows)))
