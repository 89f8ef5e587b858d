"""Check that tuning leaves no method of the first comparison far below its best pair of rates.

    python -m benchmarks.first_comparison [--seed SEED]

The protocol was fixed before it ran:

- Each method is tuned as `fedsim compare` tunes it, and its choice is trained on the ten final seeds.
- The grid has the choice's neighbors: either rate halved or doubled, or one halved and the other doubled. A neighbor
  that leads by more than a point adds its own.
- A pair that cannot be the best is dropped: before it trains if its trials trail the choice's by ten points, after two
  seeds if it trails by three points, and after four or more if it trails at all.
- The *gap* is the best pair's mean test accuracy on the ten seeds, less the choice's. The goal is at most two points.

It trains the runs of the study without their files, and takes about two minutes.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from dataclasses import replace
from math import isfinite
from pathlib import Path
from statistics import fmean

import numpy as np

from benchmarks.report import table
from benchmarks.tuning import train_curve
from fedsim.analysis.run_result import RunResult
from fedsim.analysis.tuning import GridSearchResults
from fedsim.analysis.views.table import format_settings
from fedsim.clients.reproducible_numerics import set_reproducible_numerics
from fedsim.core import ClientData, NonFiniteError
from fedsim.metrics.catalog import MetricCatalog
from fedsim.metrics.collapse import Ends, find_collapsed_seeds
from fedsim.scenario import Scenario, load
from fedsim.study.comparison.compare import plan_comparison
from fedsim.study.comparison.seeds import choose_seeds
from fedsim.study.execution.run_execution import PlannedRun
from fedsim.study.tuning.planning import MethodSearch
from fedsim.study.tuning.searches.space import Point
from fedsim.study.tuning.tuning_options import read_tuning_request
from fedsim.study.tuning.tuning_runs import TuningProgress, run_searches

SCENARIO = Path(__file__).parents[1] / "scenarios/first-comparison.yaml"
METRIC = "test_accuracy"
_data: dict[tuple[int, float | None], ClientData] = {}


def train(scenario: Scenario) -> dict[int, float]:
    key = scenario.seed, scenario.validation
    if key not in _data:
        _data[key] = scenario.load_data()
    unmeasured = replace(scenario, evaluate=replace(scenario.evaluate, update_variance=False))
    return train_curve(unmeasured, _data[key], METRIC)


def run_trials(batch: Sequence[PlannedRun]) -> list[RunResult]:
    results = []
    for run in batch:
        curve = train(run.scenario)
        final = curve[run.scenario.rounds]
        if isfinite(final):
            summary = {"rounds": run.scenario.rounds, "final": {METRIC: final}}
            results.append(RunResult(Path(), "completed", summary, curves={METRIC: ([*curve], [*curve.values()])}))
        else:
            results.append(RunResult(Path(), "diverged", {}, NonFiniteError.exit_code, curves={}))
    return results


def check_method(search: MethodSearch, tuning: GridSearchResults, seeds: Sequence[int]) -> list[str]:
    """Return a method's cells in the table."""
    trials = {tuple(trial.values.values()): trial for trial in tuning.rank_trials(search.label)}
    choice = next(iter(trials))
    curves = [train(replace(search.build_candidate(choice).comparison_scenario, seed=seed)) for seed in seeds]
    ends = [Ends(curve[0], curve[max(curve)], max(curve.values())) for curve in curves]
    chosen = np.nan_to_num([run.after for run in ends])

    def measure_lead(point: Point) -> float:
        if point in trials and not trials[point].results[0] > trials[choice].results[0] - 0.1:
            return -1.0
        scenario = search.build_candidate(point).comparison_scenario
        scenario = replace(scenario, evaluate=replace(scenario.evaluate, every=scenario.rounds))
        leads: list[float] = []
        for seed, own in zip(seeds, chosen, strict=True):
            leads.append(np.nan_to_num(train(replace(scenario, seed=seed))[scenario.rounds]) - own)
            if (len(leads) >= 2 and fmean(leads) < -0.03) or (len(leads) >= 4 and fmean(leads) < 0):
                break
        return fmean(leads)

    leads = {choice: 0.0}
    pending = search.space.list_near(choice)
    for point in pending:
        if point not in leads:
            leads[point] = measure_lead(point)
            if leads[point] > 0.01:
                pending.extend(search.space.list_near(point))
    best = max(leads, key=leads.__getitem__)
    margin = tuning.margins[search.label]
    return [
        format_settings(search.name_values(choice)),
        str(sum(len(trial.results) for trial in trials.values())),
        "unknown" if margin is None else f"{margin:.3f}",
        f"{chosen.mean():.3f}",
        f"{chosen.min():.3f}",
        str(len(find_collapsed_seeds(METRIC, dict(enumerate(ends)), MetricCatalog()))),
        format_settings(search.name_values(best)),
        f"{100 * leads[best]:.1f}",
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=0, help="the scenario's seed")
    scenario = load(SCENARIO, [f"seed={parser.parse_args().seed}"])
    set_reproducible_numerics()
    seeds = choose_seeds(scenario, None)
    (part,) = plan_comparison(scenario, seeds, None, None, read_tuning_request(scenario), loads_data=True).parts
    assert part.grid is not None
    progress = TuningProgress(part.grid, last=1)
    run_searches([progress], run_trials)
    tuning = progress.summarize()[0]
    rows = [[part.names[label], *check_method(search, tuning, seeds)] for label, search in part.grid.searches.items()]
    header = ["Method", "Choice", "Trials", "Margin", "Accuracy", "Worst seed", "Collapsed", "Best pair", "Gap"]
    print(table(header, rows))


if __name__ == "__main__":
    main()
