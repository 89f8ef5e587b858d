"""Find what absence costs each method: compare the methods, and repeat each run on shuffles of its own schedule."""

from __future__ import annotations

import csv
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from fedsim.analysis.comparison import Comparison
from fedsim.analysis.comparison_files import JSON_FILE
from fedsim.analysis.comparison_grid import SETTINGS_FOLDER
from fedsim.analysis.explanation import IGNORED_STOPS, Explanation, collect_explanation, write_explanation_files
from fedsim.analysis.results.study_plan import read_plan, write_plan
from fedsim.analysis.results.target import parse_target
from fedsim.analysis.run_result import NOT_RUN, RunResult
from fedsim.analysis.tuning import TUNING_FILE
from fedsim.core import ScenarioError
from fedsim.core.config.input_files import resolve_path
from fedsim.metrics.registry import explain_unrankable_metric
from fedsim.participation.schedules.shuffles import ACTUAL, FULL, SHUFFLED_CLIENTS, SHUFFLED_ROUNDS
from fedsim.run_folder.discovery import read_replaced_runs
from fedsim.scenario import Scenario, add_source_locations, slugify
from fedsim.study.comparison.compare import ComparisonPlan, open_comparison, plan_comparison, run_comparison
from fedsim.study.comparison.shuffled_runs import ActualRun, explain_lost_metric, list_obstacles
from fedsim.study.comparison.study_progress import StudyProgress
from fedsim.study.execution.run_execution import PlannedRun, open_study_folder
from fedsim.study.execution.runner import StudyRunner
from fedsim.study.score_choice import tune_for
from fedsim.study.tuning.optimized_metric import check_ranked_metric
from fedsim.study.tuning.tuning_options import HyperparameterTuningOptions, read_tuning_request
from fedsim.system.files import reporting_disk_errors
from fedsim.system.signals import get_stop_signals

SCHEDULES_FOLDER = "schedules"


def explain(
    scenario: Scenario,
    seeds: tuple[int, ...],
    *,
    full: bool = False,
    metric: str | None = None,
    last: int = 1,
    tune: HyperparameterTuningOptions | None = None,
    out: str | Path | None = None,
    overwrite: bool = False,
    parallel: int | None = None,
    on_progress: Callable[[str], None] | None = None,
    progress: StudyProgress | None = None,
) -> Explanation:
    """Train on all schedules, and write the table and the figure. `fedsim.explain` describes the arguments."""
    study_metric, study_target = _read_study_choices(out)
    metric = _check_and_choose_metric(scenario, seeds, last, metric, study_metric)
    request = tune or read_tuning_request(scenario)
    tune = tune_for(metric, request)
    schedules = [SHUFFLED_ROUNDS, SHUFFLED_CLIENTS]
    if full:
        schedules.append(FULL)
    with ExitStack() as stack:
        home = None
        if tune is not None and _would_retune(out, tune, tune_for(study_metric or None, request)):
            # New trials and runs would replace those behind the comparison's tables.
            home = stack.enter_context(open_study_folder(out, ""))
            out = home / SCHEDULES_FOLDER / f"tuned-for-{slugify(tune.metric or 'default')}"
        study, folder = stack.enter_context(open_comparison(scenario, "explain", seeds, out, tune, metric=metric))
        # The study's plan is written again, and keeps the metric, the target and the baseline that `compare` gave it.
        target = parse_target(study_target) if study_target else None
        study = replace(study, metric=study_metric or None, target=target, baseline=_find_baseline(folder, study))
        runner = StudyRunner(
            folder, parallel, overwrite, get_stop_signals(), on_progress, copies=True, progress=progress
        )
        # A run that ends on a lucky score would beat shuffles that end wherever they happen to be.
        study = replace(study, parts=[replace(part, stops_on_scores=False) for part in study.parts])
        stops = (run.stop for part in study.parts for run in part.scenarios.values())
        ignores_stops = any(stop is not None and stop.metric is not None for stop in stops)
        if ignores_stops:
            runner.report(IGNORED_STOPS)
        if home is not None:
            runner.report(f"the comparison stays as it is; the tuning for this metric and its runs go to {folder}")
        runner.report("training on the actual schedule")
        with _keeping_comparison(folder):
            actual = run_comparison(study, runner, last, [metric] if metric else [], None)
        actual = {label: replace(one, requested_target=None, _requested_metric=metric) for label, one in actual.items()}
        runner.report("training on the shuffled schedules")
        settings = {
            part.setting.name: _run_shuffles(actual[part.setting.label], part.scenarios, schedules, runner)
            for part in study.parts
        }
        explanation = collect_explanation(scenario.name, home or folder, settings, metric)
        explanation = replace(explanation, _ignores_stops=ignores_stops)
        write_explanation_files(explanation)
        return explanation


def _read_study_choices(out: str | Path | None) -> tuple[str, str]:
    """Return the metric and the target of the comparison in a folder. Each may be empty."""
    entries = {}
    # Opening the folder reports an invalid path.
    with suppress(OSError, ValueError):
        entries = {} if out is None else read_plan(resolve_path(out))
    return next(((entry.metric, entry.target) for entry in entries.values() if entry.is_current), ("", ""))


def _find_baseline(folder: Path, study: ComparisonPlan) -> str:
    names = {entry.method for entry in read_plan(folder).values() if entry.is_baseline}
    return next((label for label, name in study.parts[0].names.items() if name in names), study.baseline)


@contextmanager
def _keeping_comparison(folder: Path) -> Iterator[None]:
    """Restore the plan of a comparison, whose seeds, methods or `last` may differ, unless its runs became outdated."""
    entries = {name: entry for name, entry in read_plan(folder).items() if entry.is_current}
    replaced = read_replaced_runs(folder)
    try:
        yield
    finally:
        if entries and _list_comparisons(folder) and read_replaced_runs(folder) == replaced:
            write_plan(folder, entries)


def _list_comparisons(folder: Path) -> list[Path]:
    return [*folder.glob(JSON_FILE), *folder.glob(f"{SETTINGS_FOLDER}/*/{JSON_FILE}")]


def _would_retune(
    out: str | Path | None, tune: HyperparameterTuningOptions, study_tune: HyperparameterTuningOptions | None
) -> bool:
    """Return whether a folder holds a comparison that was not tuned for the metric of `tune`."""
    if out is None or tune == study_tune:
        return False
    results: list[Path] = []
    # Opening the folder reports an invalid path.
    with suppress(OSError, ValueError):
        results = _list_comparisons(resolve_path(out))
    # `tune` may name the metric that the comparison took by default.
    return any(_read_tuned_metrics(path.with_name(TUNING_FILE)) != {tune.metric} for path in results)


def _read_tuned_metrics(path: Path) -> set[str]:
    with suppress(OSError, ValueError, KeyError, csv.Error), path.open(encoding="utf-8", newline="") as file:
        return {row["metric"] for row in csv.DictReader(file)}
    return set()


def _check_and_choose_metric(
    scenario: Scenario, seeds: tuple[int, ...], last: int, metric: str | None, study_metric: str
) -> str | None:
    """Return `--metric`, or else the study's metric if the shuffled runs can be scored by it."""
    if last < 1:
        raise ScenarioError(f"--last: must be at least 1, got {last}")
    runs = [run for part in plan_comparison(scenario, seeds, None, None, None).parts for run in part.scenarios.values()]
    lines = (
        f"{key}: `explain` cannot shuffle the participants: {why}" for run in runs for key, why in list_obstacles(run)
    )
    if text := "\n".join(dict.fromkeys(lines)):
        raise add_source_locations(scenario, ScenarioError(text))
    if metric is not None:
        if problem := explain_unrankable_metric(metric) or explain_lost_metric(metric):
            raise ScenarioError(f"--metric: {problem}")
        return metric
    if study_metric and not explain_lost_metric(study_metric):
        # The scenario may no longer measure it.
        with suppress(ScenarioError):
            check_ranked_metric("--metric", study_metric, runs)
            return study_metric
    return None


def _run_shuffles(
    actual: Comparison, scenarios: dict[str, Scenario], schedules: Sequence[str], runner: StudyRunner
) -> dict[str, Comparison]:
    """Return the comparison on each schedule. `scenarios` are by label, with their tuned settings."""
    folder = runner.folder / SCHEDULES_FOLDER
    with reporting_disk_errors(folder):
        folder.mkdir(exist_ok=True)
    plan: dict[tuple[str, int], PlannedRun] = {}
    for index, entry in enumerate(actual.entries):
        # A run that broke off has only a part of its schedule, and absence does not affect a reference.
        if entry.outcome.exit_code or scenarios[entry.label].reference:
            continue
        run = ActualRun.read(replace(scenarios[entry.label], seed=entry.seed), entry.outcome)
        if not run.has_absences:
            continue
        for schedule in schedules:
            label = f"{schedule}-{entry.label}-seed{entry.seed}"
            plan[schedule, index] = PlannedRun.from_scenario(label, run.shuffle(schedule, folder))

    runs = list(plan.values())
    runner.announce(runs, "Shuffled runs")
    results = replace(runner, folder=folder / "runs").run(runs, lambda *_: None, lambda *_: None)
    outcomes = dict(zip(plan, results, strict=True))
    comparisons = {ACTUAL: actual}
    for schedule in schedules:
        entries = []
        for index, entry in enumerate(actual.entries):
            unshuffled = RunResult(folder, NOT_RUN, curves={}) if entry.outcome.exit_code else entry.outcome
            entries.append(replace(entry, outcome=outcomes.get((schedule, index), unshuffled)))
        comparisons[schedule] = replace(actual, entries=tuple(entries))
    return comparisons
