"""Display results in a Jupyter notebook, as self-contained HTML and matplotlib figures."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from matplotlib.figure import Figure

from fedsim.analysis.render.html import render_html
from fedsim.analysis.render.layout import draw_screen_figure
from fedsim.analysis.results.grouped import Results
from fedsim.analysis.results.run_set import RunSet
from fedsim.analysis.views.chart import name_methods
from fedsim.analysis.views.comparison import plot_metric
from fedsim.analysis.views.table import Table
from fedsim.metrics.declarations import select_metrics
from fedsim.metrics.forecast_summary import FORECAST, describe_naive_forecast
from fedsim.metrics.main_metric import get_score
from fedsim.metrics.registry import MAIN_METRICS, format_unit
from fedsim.metrics.summary_types import Summary
from fedsim.metrics.validity import NOT_MEASURED, is_measured
from fedsim.run_folder.reader import read_scenario_text
from fedsim.store.run_folders import describe_run

if TYPE_CHECKING:
    import pandas as pd


def _open(summary: Summary, folder: Path) -> RunSet:
    return RunSet(None, [describe_run(folder, summary, *read_scenario_text(folder))])


def plot_run(summary: Summary, rounds: pd.DataFrame) -> Figure:
    """Return a matplotlib figure of one run's test metrics and training loss over the rounds."""
    runs = _open(summary, Path(summary.get("folder", "")))
    for metric, rows in rounds.groupby("metric"):
        runs.add_curves({(summary["run"], str(metric)): (rows["round"].to_numpy(), rows["value"].to_numpy())})
    results = Results(runs, {"": runs.runs}, any_data=True)
    metrics = [*MAIN_METRICS, *select_metrics(summary.get("final", {}), "table", runs.define), "train_loss"]
    if score := get_score(summary):
        metrics.insert(0, score)
    bands = {name: results.compute_bands(name, "none", len(rounds)) for name in metrics if is_measured(name, summary)}
    panels = [plot_metric(results, name, curves) for name, curves in bands.items() if curves]
    return draw_screen_figure(str(summary.get("name", "")), name_methods(panels, results.methods))


def render_run_html(run: str, folder: str, summary: Summary) -> str:
    """Return an HTML table with a run's id, strategy, seed, status and final metrics."""
    facts = {"run": run, **{name: summary.get(name) for name in ("strategy", "seed", "clients", "rounds", "status")}}
    facts |= {"reason": summary.get("reason"), "folder": folder}
    if parent := summary.get("parent"):
        facts["branch of"] = f"{parent['run']}, after round {parent['round']}"
    rows = [(name, str(value)) for name, value in facts.items() if value is not None]
    catalog = _open(summary, Path(folder)).catalog
    for name, value in summary.get("final", {}).items():
        if name != "round":
            unit = format_unit(name, catalog.define(name))
            text = f"{float(value):.5g} {unit}".rstrip() if is_measured(name, summary) else NOT_MEASURED
            rows.append((catalog.get_title(name), text))
    if baseline := describe_naive_forecast(summary.get(FORECAST)):
        rows.append(("baseline", baseline))
    return render_html(Table(str(summary.get("name", "")), ("", ""), tuple(rows)))
