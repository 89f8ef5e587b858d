"""Curves and tables over simulated seconds and client updates."""

from pathlib import Path

import numpy as np
import pytest

import fedsim
from fedsim.analysis.frames import open_database_for_reading
from fedsim.analysis.report import build_report
from fedsim.analysis.results.grouped import Results
from fedsim.analysis.results.run_set import RunSet
from fedsim.analysis.views.budgets import add_time_and_update_count_plots, build_budget_curves
from fedsim.analysis.views.chart import MetricSubplot
from fedsim.analysis.views.clients import build_staleness_panels
from fedsim.analysis.views.comparison import build_comparison_tables
from fedsim.analysis.views.curves import MetricCurvesFigure
from fedsim.scenario.figure import Figure
from fedsim.store.run_folders import describe_run


def make_run(rounds, seconds, cohort):
    """Return a run whose accuracy is one hundredth of its simulated time."""
    trained = np.arange(1, rounds + 1)
    every = np.arange(rounds + 1)
    return {
        "test_accuracy": (every, every * seconds / 100),
        "test_loss": (every, 1 - every * seconds / 100),
        "virtual_s": (trained, trained * seconds),
        "cohort_size": (trained, np.full(rounds, cohort)),
    }


RUNS = {
    "rounds": {1: make_run(4, 10.0, 5), 2: make_run(2, 30.0, 5)},
    "steps": {s: make_run(50, 1.0, 1) for s in (1, 2)},
}


def collect(without=""):
    seeds = {f"{label} {seed}": run for label, runs in RUNS.items() for seed, run in runs.items()}
    summaries = ({"run": name, "seed": int(name[-1]), "status": "completed"} for name in seeds)
    runs = RunSet(None, [describe_run(Path("none"), summary) for summary in summaries])
    runs.add_curves({(name, m): curve for name, run in seeds.items() for m, curve in run.items() if m != without})
    return Results(runs, {"rounds": runs.runs[:2], "steps": runs.runs[2:]})


def test_seeds_are_averaged_at_equal_times_and_not_in_equal_rounds():
    time, updates = build_budget_curves("test_accuracy", collect())
    curve = time.build_mean_curves_plot().curves["rounds"]
    assert curve.rounds[-1] == 40
    np.testing.assert_allclose([curve.low, curve.high], [curve.rounds / 100] * 2, atol=1e-12)
    assert (time.max_budget_reached_by_all_runs, updates.max_budget_reached_by_all_runs) == (40, 10)
    # After 10 updates, the seeds of `rounds` are at 20 and 60 seconds, and those of `steps` at 10.
    assert [row[1].split()[0] for row in updates.tabulate_at_equal_budget("rounds").rows] == ["0.400", "0.100"]
    costs = time.tabulate_cost_to_target("rounds", 0.45).rows
    assert [(row[1].split()[0], row[2]) for row in costs] == [("60.0", "1/2"), ("45.0", "2/2")]


def test_runs_of_very_different_lengths_are_not_drawn_over_rounds():
    panels = [MetricSubplot(name, {}, name) for name in ("test_accuracy", "test_loss")]
    arranged = add_time_and_update_count_plots(panels, "test_accuracy", collect())
    assert [(panel.metric, panel.x_axis) for panel in arranged] == [
        ("test_accuracy", "virtual_s"),
        ("test_accuracy", "client_updates"),
        ("test_loss", "virtual_s"),
    ]


def test_run_without_simulated_time_has_no_budgets():
    assert build_budget_curves("test_accuracy", collect(without="virtual_s")) == []


def test_the_distribution_of_staleness_follows_from_percentiles():
    summary = {"staleness": {"percentiles": [0] * 26 + [3] * 74 + [9]}}
    (panel,) = build_staleness_panels({"buffered": [summary], "rounds": [{}]})
    assert [*panel.curves] == ["buffered"]
    curve = panel.curves["buffered"]
    assert (curve.rounds.tolist(), curve.mean.tolist()) == ([0, 3, 9], [0.25, 0.99, 1.0])


@pytest.mark.slow
@pytest.mark.usefixtures("quick_studies")
def test_comparisons_reports_and_figures_use_the_axes(tmp_path):
    scenario = {
        "name": "clock",
        "rounds": 4,
        "data": {"dataset": "quadratic", "centers": [[0.0], [4.0]]},
        "model": {"name": "point", "init": [9.0]},
        "client": {"local_steps": 2, "lr": 0.1},
        "devices": {"steps_per_s": [2.0, 1.0], "up_bytes_per_s": 1e12, "down_bytes_per_s": 1e12},
    }
    found = fedsim.compare(scenario, ["fedavg", "mifa"], seeds=2, out=tmp_path, parallel=1)
    assert [curves.max_budget_reached_by_all_runs for curves in found.curves_by_time_and_updates] == pytest.approx(
        [8.0, 8.0]
    )
    assert sum("after 8 simulated seconds" in table.title for table in build_comparison_tables(found)) == 1
    with open_database_for_reading(tmp_path) as store:
        rows = tuple(store.runs([entry.outcome.summary["run"] for entry in found.entries]))
        for panels in (found.panels, build_report(store, rows).panels):
            assert {"virtual_s", "client_updates"} <= {getattr(panel, "x_axis", None) for panel in panels}
        (panel,) = MetricCurvesFigure(store, rows, Figure(x="client_updates")).panels
    assert [curve.rounds[-1] for curve in panel.curves.values()] == [8, 8]
