"""The dashboard's table and scatter plot of what it costs to reach a target."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from fedsim.analysis.render.dashboard import render_json, render_scatter
from fedsim.analysis.results.grouped import find_last
from fedsim.analysis.results.measures import parse_table_target
from fedsim.analysis.results.run_set import RunSet
from fedsim.analysis.results.target_costs import measure_stored_runs
from fedsim.analysis.views.target import build_target_table, plot_target_costs
from fedsim.store.database import Store


def build_target_page(store: Store, ids: Sequence[str], target: str) -> dict[str, Any]:
    """Return the costs of `target`, or else of the runs' own target. Raise ScenarioError if it is invalid."""
    runs = RunSet(store, store.runs(ids))
    runs.runs.sort(key=lambda run: (run.position, run.row.started))
    target = target.strip() or _find_own_target(runs)
    if not target:
        return {"target": "", "table": None, "charts": []}
    costs = measure_stored_runs(runs, parse_table_target(target, "target"), "target", find_last(runs.runs))
    plot = plot_target_costs(costs)
    return {
        "target": str(costs.target),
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
