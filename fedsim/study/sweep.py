"""Hyperparameter sweeps: run the grid or the search in a scenario's `sweep:` section."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import product
from math import nan
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedsim.analysis.publish import write_study_figure
from fedsim.analysis.render.text import render_csv
from fedsim.analysis.results.facts import Settings
from fedsim.analysis.results.paired_statistics import ConfidenceInterval, compute_t_confidence_interval
from fedsim.analysis.results.run_set import RecordedRun, RunSet
from fedsim.analysis.results.run_sources import read_run_folders
from fedsim.analysis.results.target import TargetMetricValue
from fedsim.analysis.results.target_costs import TargetCosts, describe_groups
from fedsim.analysis.run_result import RunResult
from fedsim.analysis.target_files import write_target_files
from fedsim.analysis.views.table import format_settings
from fedsim.core import ScenarioError
from fedsim.core.addresses import hide_known_secrets, hide_option
from fedsim.core.wording import count_noun
from fedsim.engine.trained.unseen_tests import keep_tests_unseen
from fedsim.metrics.summary_types import Summary
from fedsim.metrics.validity import NOT_MEASURED, is_measured
from fedsim.scenario import Scenario, expand_sweep, slugify
from fedsim.scenario.auto import log_choices
from fedsim.scenario.lost_values import warn_of_lost_values
from fedsim.scenario.paper_names import find_method_parts, format_method_name
from fedsim.scenario.raw_scenario import Overrides
from fedsim.study.checks import check_study
from fedsim.study.comparison.client_weights import note_equal_client_weights
from fedsim.study.comparison.compare import get_stop_target
from fedsim.study.comparison.strategy_lists import load_scenario_with_strategies
from fedsim.study.execution.run_execution import (
    JobsByIndex,
    PlannedRun,
    lock_study_folder,
)
from fedsim.study.execution.runner import StudyRunner
from fedsim.study.score_choice import complete_target
from fedsim.study.shared_metrics import share_metrics, warn_of_different_definitions
from fedsim.study.sweep_trials import (
    ProposedRun,
    SearchTrialScorer,
    TrialGenerator,
    generate_trials,
    hold_out_for_search,
)
from fedsim.study.tuning.optimized_metric import check_ranked_metric, warn_if_undefined
from fedsim.system.owned_files import write_outputs
from fedsim.system.signals import StopSignals, get_stop_signals

if TYPE_CHECKING:
    import pandas as pd

CSV_FILE = "sweep.csv"


@dataclass(frozen=True)
class SweepRun:
    """One run of a hyperparameter sweep: its hyperparameter values, scenario, output folder and result.

    The result is None until the run has been executed.
    """

    values: Mapping[str, Any]
    scenario: Scenario
    folder: Path
    outcome: RunResult | None = None

    @property
    def settings_text(self) -> str:
        """The values of the swept keys in this run as text, such as `strategy.beta=0.5, seed=1`."""
        return format_settings(self.values)


@dataclass(frozen=True)
class Sweep:
    """The result of `fedsim.sweep`: the runs of a hyperparameter grid or search, with their settings and metrics.

    Attributes
    ----------
    folder : the sweep's folder, with one subfolder per run.
    points : the runs in grid order, with the last key varying fastest. Each has its swept `values`.
    scorer : the scores of a search's trials. None for a grid.

    Examples
    --------
    ::

        result = fedsim.sweep("scenario.yaml", sweep={"client.lr": [0.01, 0.1]})
        result.table[["client.lr", "test_accuracy"]]
    """

    folder: Path
    points: tuple[SweepRun, ...]
    scorer: SearchTrialScorer | None = None
    _target: TargetMetricValue | None = field(default=None, kw_only=True)

    @cached_property
    def _settings(self) -> Settings:
        rows = zip(read_run_folders(point.folder for point in self.points), self.points, strict=True)
        # A run that failed at its start has not recorded its seed.
        runs = RunSet(None, [replace(row, seed=point.scenario.seed) for row, point in rows])
        names: dict[str, str] = {}
        groups: dict[str, dict[str, list[RecordedRun]]] = {}
        for point, run in zip(self.points, runs.runs, strict=True):
            values = {key: value for key, value in point.values.items() if key != "seed"}
            text = format_settings(values)
            # Different values can have the same short text.
            setting = names.setdefault(repr(values), f"{text} #{len(names) + 1}" if text in groups else text)
            method = format_method_name(find_method_parts(point.scenario), without=values)
            groups.setdefault(setting, {}).setdefault(method, []).append(run)
        return describe_groups(runs, groups)

    @cached_property
    def _costs(self) -> TargetCosts | None:
        if self._target is None:
            return None
        return TargetCosts(self._settings, self._target)

    @property
    def failed(self) -> list[SweepRun]:
        """The sweep's runs that failed. In a hyperparameter search, a diverged trial does not count as a failure."""
        passed = () if self.scorer is None else ("diverged",)
        ended = ((point, point.outcome) for point in self.points if point.outcome is not None)
        return [point for point, outcome in ended if outcome.exit_code and outcome.status not in passed]

    @property
    def best(self) -> dict[str, Any] | None:
        """The hyperparameter values of a search's best trial. None for a grid, or if no trial finished."""
        number = None if self.scorer is None else self.scorer.best_trial
        values = next((point.values for point in self.points if point.values.get("trial") == number), None)
        if number is None or values is None:
            return None
        return {key: value for key, value in values.items() if key not in ("trial", "seed")}

    @property
    def rerun_reasons(self) -> tuple[str, ...]:
        """The reasons why the sweep retrained runs already in its output folder, such as a changed input file."""
        reasons = (point.outcome.rerun_reason for point in self.points if point.outcome is not None)
        return tuple(dict.fromkeys(reason for reason in reasons if reason))

    @property
    def exit_code(self) -> int:
        """The process exit code for a hyperparameter sweep: 0 if no run failed, otherwise the highest code."""
        return max((point.outcome.exit_code for point in self.failed if point.outcome is not None), default=0)

    @property
    def table(self) -> pd.DataFrame:
        """A DataFrame with one row per run: its swept values, its status and its final metrics as recorded."""
        import pandas as pd

        rows = pd.DataFrame([_build_run_result_row(point) for point in self.points])
        if self.scorer is not None:
            rows.insert(1, "ended", rows["trial"].map(self.get_trial_status))
        return rows

    def get_trial_status(self, trial: int) -> str:
        """Return the status of one trial of a hyperparameter search.

        The status is `finished`, `pruned`, `diverged`, `undefined`, `failed`, or `not judged` without a score yet. A
        pruned trial was stopped early, so its metrics are not comparable with those of finished trials.
        """
        score = None if self.scorer is None else self.scorer.trials.get(trial)
        return "not judged" if score is None else score.status

    def __repr__(self) -> str:
        axes = ", ".join(dict.fromkeys(key for point in self.points for key in point.values))
        return f"Sweep({count_noun(len(self.points), 'run')} over {axes}; {self.folder})"

    def _repr_html_(self) -> str:
        table = self.table.astype(object)
        for index, point in enumerate(self.points):
            for name in _collect_final_metrics(point):
                if point.outcome is not None and not is_measured(name, point.outcome.summary):
                    table.loc[index, name] = NOT_MEASURED
        return str(table.to_html(index=False, float_format="{:.4g}".format))

    def average_over_seeds(self) -> list[tuple[dict[str, Any], int, dict[str, ConfidenceInterval]]]:
        """Average a sweep's final metrics over the seeds, for each combination of the other swept values.

        Returns
        -------
        For each combination: its values, the number of successful runs, and each metric's
        mean with its confidence interval. A score of an untrained global model is NaN.
        """
        groups: dict[str, list[SweepRun]] = {}
        for point in self.points:
            others = {key: value for key, value in point.values.items() if key != "seed"}
            groups.setdefault(repr(others), []).append(point)
        averages = []
        for points in groups.values():
            others = {key: value for key, value in points[0].values.items() if key != "seed"}
            finals = [point.outcome.measured for point in points if point.outcome and not point.outcome.exit_code]
            names = list(dict.fromkeys(name for final in finals for name in final if name != "round"))
            means = {name: compute_t_confidence_interval([final.get(name, nan) for final in finals]) for name in names}
            averages.append((others, sum(bool(final) for final in finals), means))
        return averages


def sweep(
    source: str | os.PathLike[str] | Mapping[str, Any] | Scenario,
    overrides: Overrides = (),
    *,
    out: str | Path | None = None,
    parallel: int | None = None,
    overwrite: bool = False,
    signals: StopSignals | None = None,
    on_result: Callable[[SweepRun], None] | None = None,
    on_progress: Callable[[str], None] | None = None,
    target: TargetMetricValue | None = None,
) -> Sweep:
    """Run every combination of a scenario's `sweep:` values, or the trials of its search.

    A failed run does not stop the others. Finished runs in `out` are reused and interrupted ones are resumed, unless
    `overwrite` is set. The other keyword arguments are as in `compare`.

    Raises
    ------
    ScenarioError : some combinations are invalid. All are reported before any run starts.
    Stopped : the sweep was interrupted. All runs and sweep.csv have been saved.
    """
    scenario = load_scenario_with_strategies(source, None, overrides)
    warn_of_lost_values(scenario, "sweep")
    search = scenario.origin.search if scenario.origin is not None else None
    scorer = None if search is None else SearchTrialScorer(search.options.metric)
    if search is None or scorer is None:
        batches: TrialGenerator = _yield_all_grid_runs(_expand_hyperparameter_grid(scenario, source, overrides))
    else:
        base = hold_out_for_search(scenario, search)
        batches = generate_trials(base, search, scorer)
    naming = batch = next(batches)  # The folder's name is derived from the first batch.
    # Name the folder after a full batch, so that a later call with more trials finds the same folder.
    if search is not None and search.options.trials < search.options.batch:
        filled = replace(search, options=replace(search.options, trials=search.options.batch))
        naming = next(generate_trials(base, filled, SearchTrialScorer(search.options.metric)))
    plan = [PlannedRun.from_scenario(format_settings(values), run_scenario) for values, run_scenario in naming]
    varied = [*(scenario.sweep or ()), *(() if search is None else search.search_space)]
    check_study(scenario, (run.scenario for run in plan), varied)
    log_choices(run.scenario for run in plan)
    if target is not None:
        target = complete_target(target, plan[0].scenario)
        if target.metric:
            check_ranked_metric("--target", target.metric, [run.scenario for run in plan], target.level)
    points: list[SweepRun] = []
    with lock_study_folder(out, f"sweep-{slugify(scenario.name)}", plan) as folder:
        signals = signals or get_stop_signals()
        runner = StudyRunner(folder, parallel, overwrite, signals, on_progress, allow_in_process=False)
        try:
            with suppress(StopIteration):
                while True:
                    batch = batches.send(_execute_batch_of_runs(batch, runner, points, on_result))
        finally:
            result = Sweep(folder, tuple(points), scorer, _target=target or get_stop_target(scenario))
            write_outputs(folder, {CSV_FILE: render_csv(result.table)})
        outcomes = ((point.scenario, point.outcome) for point in points if point.outcome is not None)
        note_equal_client_weights(scenario, outcomes, on_progress)
        ended = [point.outcome for point in points if point.outcome is not None]
        if scorer is not None and scorer.metric is not None:
            warn_if_undefined("sweep.metric", scorer.metric, ended)
        write_target_files(folder, scenario.name, result._costs)
        if scenario.figure is not None:
            write_study_figure(folder, ended, scenario.figure)
    return result


def _execute_batch_of_runs(
    batch: Sequence[ProposedRun],
    runner: StudyRunner,
    points: list[SweepRun],
    on_result: Callable[[SweepRun], None] | None,
) -> list[RunResult]:
    """Execute a group of a hyperparameter sweep's runs and return their results.

    The runs are appended to `points`, the list of all the sweep's runs, and updated there as they finish.
    """
    plan = [PlannedRun.from_scenario(format_settings(values), scenario) for values, scenario in batch]
    offset = len(points)

    def record(index: int, outcome: RunResult) -> None:
        points[offset + index] = replace(points[offset + index], outcome=outcome)
        if on_result is not None:
            on_result(points[offset + index])

    def start(finished: dict[int, RunResult], jobs: JobsByIndex) -> None:
        for index, (values, _) in enumerate(batch):
            folder = (finished.get(index) or jobs[index]).folder
            points.append(SweepRun(values, plan[index].scenario, folder, finished.get(index)))
        for index in sorted(finished):
            record(index, finished[index])

    return runner.run(plan, start, record)


def _yield_all_grid_runs(grid: list[ProposedRun]) -> TrialGenerator:
    yield grid


def _expand_hyperparameter_grid(
    base: Scenario, source: str | os.PathLike[str] | Mapping[str, Any] | Scenario, overrides: Overrides
) -> list[ProposedRun]:
    """Return the hyperparameter values and the scenario for every combination in a sweep's grid."""
    if base.sweep is None:
        raise ScenarioError("the scenario has no `sweep:`; write for instance sweep: {seed: [1, 2, 3]}")
    values = [dict(zip(base.sweep, combination, strict=True)) for combination in product(*base.sweep.values())]
    grid = []
    runs = keep_tests_unseen(expand_sweep(source, overrides), is_study=True)
    for combination, scenario in zip(values, runs, strict=True):
        # A run's name includes its values except the seed, so that plots distinguish settings and average over seeds.
        others = {key: value for key, value in combination.items() if key not in ("seed", "name")}
        name = f"{scenario.name}: {format_settings(others)}"[:200] if others else scenario.name
        grid.append((combination, replace(scenario, name=name)))
    scenarios = dict(enumerate(scenario for _, scenario in grid))
    warn_of_different_definitions(scenarios.values())
    return [*zip(values, share_metrics(scenarios).values(), strict=True)]


def _collect_final_metrics(point: SweepRun) -> dict[str, float]:
    final = point.outcome.final.items() if point.outcome is not None and not point.outcome.exit_code else ()
    return {name: float(value) for name, value in final if name != "round"}


def _build_run_result_row(point: SweepRun) -> dict[str, Any]:
    outcome = point.outcome
    summary: Summary = outcome.summary if outcome is not None else {}
    shown = {key: hide_option(key, value) for key, value in point.values.items()}
    row: dict[str, Any] = {
        key: value if isinstance(value, int | float) else hide_known_secrets(str(value)) for key, value in shown.items()
    }
    row |= {
        "status": outcome.status if outcome is not None else "not run",
        "exit_code": outcome.exit_code if outcome is not None else None,
        "rounds_done" if "rounds" in row else "rounds": summary.get("rounds"),
    }
    row |= _collect_final_metrics(point)
    row |= {name: summary.get(name) for name in ("run", "scenario_hash", "schedule_hash", "params_sha256")}
    return row | {"folder": point.folder.name, "error": outcome.error if outcome is not None else ""}
