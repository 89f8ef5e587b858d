"""The dashboard's table and scatter plot of what it costs to reach a target."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from fedsim.analysis.render.dashboard import render_json, render_scatter
from fedsim.analysis.results.compared import TargetMetricValue
from fedsim.analysis.results.measures import parse_amount
from fedsim.analysis.results.run_set import RunSet
from fedsim.analysis.results.target_costs import TargetCosts, group_by_setting
from fedsim.analysis.views.target import build_target_table, plot_target_costs
from fedsim.core import ScenarioError
from fedsim.metrics.registry import get_target_bounds
from fedsim.store.database import Store


def build_target_page(store: Store, ids: Sequence[str], target: str) -> dict[str, Any]:
    """Return the costs of `target`, or else of the runs' own target. Raise ScenarioError if it is invalid."""
    runs = RunSet(store, store.runs(ids))
    runs.runs.sort(key=lambda run: (run.position, run.row.started))
    target = target.strip() or _find_own_target(runs)
    if not target:
        return {"target": "", "table": None, "charts": []}
    name, value = parse_amount(target, "target", "test_accuracy=0.9")
    metric = runs.check_metric(name or runs.find_main_metric("target"), "target")
    low, high = get_target_bounds(metric, runs.catalog)
    if runs.catalog.define(metric).better is None:
        raise ScenarioError(f"target: neither higher nor lower {metric} is better; choose a score or a loss")
    if not low <= value <= high:
        raise ScenarioError(f"target: {metric} lies between {low:g} and {high:g}, got {value:g}")
    costs = TargetCosts(group_by_setting(runs), TargetMetricValue(metric, value))
    plot = plot_target_costs(costs)
    return {
        "target": f"{metric}={value}",
        "table": render_json(build_target_table(costs)),
        "charts": [] if plot is None else [render_scatter(plot)],
    }


def _find_own_target(runs: RunSet) -> str:
    for run in runs.runs:
        if run.entry and run.entry.is_current and run.entry.target:
            return str(run.entry.target)
        if value := run.get_value("stop.target"):
            return f"{run.get_value('stop.metric')}={value}"
    return ""
