"""Compare strategies: run each one on every seed, with the same data and the same available clients."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from math import isfinite
from pathlib import Path
from typing import Any, SupportsIndex

from fedsim.analysis.comparison import ComparedRun, Comparison, TargetMetricValue
from fedsim.analysis.comparison_files import REPORT_LIBRARIES, write_comparison_files
from fedsim.analysis.curves.plot import write_study_figure
from fedsim.analysis.participation import do_runs_differ_in_participants
from fedsim.analysis.run_result import RunResult
from fedsim.core import ScenarioError
from fedsim.core.config.input_files import HashedInputFile
from fedsim.core.config.key_aliases import replace_key_aliases
from fedsim.metrics.registry import check_target_in_metric_range, explain_unrankable_metric
from fedsim.models.lora import find_lora
from fedsim.scenario import Scenario, Variant, hash_input_files, slugify, to_mapping
from fedsim.scenario.error_messages import did_you_mean
from fedsim.study.run_execution import (
    PlannedRun,
    SequentialScenarioRunner,
    estimate_max_worker_processes,
    explain_why_runs_are_repeated,
    hash_scenario_sections,
    lock_study_folder,
    split_finished_and_pending_runs,
)
from fedsim.study.search.optimized_metric import check_metric_is_reported
from fedsim.study.search.tuning import HyperparameterTuningOptions, build_tuning_grid, run_grid_search
from fedsim.study.seeds import resolve_seeds
from fedsim.study.strategy_lists import (
    find_explicitly_set_keys,
    get_compared_methods_by_label,
    merge_scenario_errors,
    replace_strategy,
)
from fedsim.study.workers import run_study_jobs, validate_runs_in_worker
from fedsim.system.signals import StopSignals, get_stop_signals

RunCallback = Callable[[ComparedRun], None]


def compare(
    scenario: Scenario,
    *,
    seeds: SupportsIndex | Iterable[SupportsIndex] = 5,
    out: str | Path | None = None,
    baseline: str | None = None,
    target: TargetMetricValue | None = None,
    last: int = 1,
    extra_metrics: Sequence[str] = (),
    tune: HyperparameterTuningOptions | None = None,
    overwrite: bool = False,
    parallel: int | None = None,
    lanes: bool = True,
    signals: StopSignals | None = None,
    on_result: RunCallback | None = None,
    on_progress: Callable[[str], None] | None = None,
) -> Comparison:
    """Run the strategies under `compare:` with the same client availability, and write tables and figures.

    The results are bitwise identical for all values of `parallel` and `lanes`.

    Parameters
    ----------
    scenario : a scenario whose `compare:` section lists strategies and variants.
    seeds : the number of seeds, counted up from the scenario's seed, or a list of seeds.
    out : the output folder. The default is under `runs/`.
    baseline : the label of the strategy that the others are compared with. The default is the first.
    target : a metric value, for reporting how long each strategy takes to reach it.
    last : the number of final evaluations to average.
    extra_metrics : metrics to report in addition to the usual ones.
    tune : hyperparameters to tune first, on held-out training data and separate seeds. The scenario's `validation:`
        then applies only to tuning.
    overwrite : whether to repeat runs that already finished in `out`.
    parallel : the number of worker processes. The default uses up to all cores.
    lanes : whether compatible runs may train their clients in shared batches.
    signals : the interrupt handler.
    on_result, on_progress : callbacks for each finished run and for progress messages.

    Returns
    -------
    The runs and their statistics.

    Raises
    ------
    ScenarioError : some strategies do not fit the scenario. All are reported before any run starts.
    Stopped : the study was interrupted. The same call reuses the finished runs.
    """
    tuned_keys = [] if tune is None else [*tune.axes, *map(replace_key_aliases, tune.axes)]
    compared = get_compared_methods_by_label(scenario, [key.removeprefix("strategy.") for key in tuned_keys])
    scenarios = _build_compared_scenarios(scenario, compared)
    rules = {label: run.strategy for label, run in scenarios.items()}
    baseline_label = _find_baseline_strategy(baseline, rules)
    seed_list = resolve_seeds(seeds, scenario.seed)
    target_problem = (
        None
        if target is None
        else explain_unrankable_metric(target.metric) or check_target_in_metric_range(target.metric, target.value)
    )
    if target_problem is not None:
        raise ScenarioError(f"--target: {target_problem}")
    grid = (
        None
        if tune is None
        else build_tuning_grid(tune, scenarios, find_explicitly_set_keys(scenario, compared), seed_list)
    )
    if grid is not None:  # The validation split is only for tuning. The compared runs train on all data.
        scenarios = {label: replace(run, validation=None) for label, run in scenarios.items()}
    input_hashes = {label: hash_input_files(run) for label, run in scenarios.items()}
    if target is not None:
        check_metric_is_reported("--target", target.metric, scenarios.values())
    if grid is not None and grid.request.metric is not None:
        check_metric_is_reported("--tune-metric", grid.request.metric, (point.tuning_scenario for point in grid.points))
    plan = _plan_runs(scenarios, input_hashes, seed_list)
    grid_runs = None if grid is None else [run for _, run in grid.planned_runs]
    all_runs = [*(run for _, run in plan), *(grid_runs or ())]
    folder_lock = lock_study_folder(out, f"compare-{slugify(scenario.name)}", all_runs, initial_runs=grid_runs)
    signals = signals or get_stop_signals()
    with (
        folder_lock as folder,
        SequentialScenarioRunner(signals, estimate_max_worker_processes(list(scenarios.values()))) as runner,
    ):
        tuning = None
        if grid is not None:
            options: Any = {"last": last, "parallel": parallel, "lanes": lanes, "overwrite": overwrite}
            tuning, best = run_grid_search(
                grid, folder, **options, signals=signals, on_result=on_result, on_progress=on_progress
            )
            scenarios |= best
            rules = {label: run.strategy for label, run in scenarios.items()}
            plan = _plan_runs(scenarios, input_hashes, seed_list)
        runs = [run for _, run in plan]
        finished, jobs = split_finished_and_pending_runs(folder, runs, overwrite=overwrite)
        if jobs and not validate_runs_in_worker(runs[: len(scenarios)], jobs, parallel, signals, REPORT_LIBRARIES):
            _validate_scenarios_with_data(runner, seed_list[0], scenarios, input_hashes)
        rerun_reasons = explain_why_runs_are_repeated(folder, runs)
        results: dict[int, ComparedRun] = {}
        next_to_report = 0

        def record(index: int, outcome: RunResult) -> None:
            nonlocal next_to_report
            label, run = plan[index]
            results[index] = ComparedRun(label, run.scenario.seed, outcome)
            while next_to_report in results:  # Report the results in the planned order.
                if on_result is not None:
                    on_result(results[next_to_report])
                next_to_report += 1

        for index, result in finished.items():
            record(index, result)

        def on_trained(index: int, outcome: RunResult) -> None:
            record(index, replace(outcome, rerun_reason=rerun_reasons[index]))

        run_study_jobs(
            jobs,
            parallel,
            lanes=lanes,
            signals=signals,
            on_result=on_trained,
            allow_in_process=True,
            preload=REPORT_LIBRARIES,
            on_progress=on_progress,
        )
        entries = [results[index] for index in range(len(plan))]
        strategy_labels = [label for label, run in compared.items() if not isinstance(run, Variant)]
        if scenario.buffered_server is None:  # A buffered schedule also depends on how much a strategy sends.
            _assert_same_client_availability([entry for entry in entries if entry.label in strategy_labels])
        notes = _describe_setting_differences(
            scenarios,
            input_hashes,
            entries,
            baseline_label if baseline_label in strategy_labels or not strategy_labels else strategy_labels[0],
        )
        comparison = Comparison(
            scenario.name,
            folder,
            rules,
            baseline_label,
            seed_list,
            tuple(entries),
            target,
            last,
            notes,
            tuple(extra_metrics),
            tuning,
        )
        write_comparison_files(comparison)
        if scenario.figure is not None:
            write_study_figure(folder, [entry.outcome for entry in entries], scenario.figure)
    return comparison


def _plan_runs(
    scenarios: Mapping[str, Scenario], input_hashes: Mapping[str, tuple[HashedInputFile, ...]], seeds: Sequence[int]
) -> list[tuple[str, PlannedRun]]:
    """Return a (label, planned run) pair for each strategy and seed of a comparison, ordered by seed."""
    return [
        (label, PlannedRun(f"{label}-seed{seed}", replace(scenario, seed=seed), input_hashes[label]))
        for seed in seeds
        for label, scenario in scenarios.items()
    ]


def parse_target_metric_value(text: str) -> TargetMetricValue:
    """Parse the option `--target METRIC=VALUE`, which sets a metric value that the compared runs should reach.

    >>> parse_target_metric_value("test_accuracy=0.9").value
    0.9
    """
    metric, equals, value = text.partition("=")
    try:
        number = float(value)
    except ValueError:
        number = float("nan")
    if not equals or not isfinite(number):
        raise ScenarioError(f"--target: write it as METRIC=VALUE, for instance test_accuracy=0.9; got {text!r}")
    return TargetMetricValue(metric.strip(), number)


def _find_baseline_strategy(requested: str | None, rules: Mapping[str, Any]) -> str:
    """Return the label of the baseline strategy, given its label or unique name. The default is the first strategy."""
    if requested is None or requested in rules:
        return requested or next(iter(rules))
    if replace_key_aliases(requested) in rules:
        return replace_key_aliases(requested)
    named = [label for label, rule in rules.items() if rule.name == requested]
    if len(named) != 1:
        choices = ", ".join(rules)
        problem = (
            f"several strategies have the name {requested!r}" if named else f"{requested!r} is not in this comparison"
        )
        raise ScenarioError(
            f"--baseline: {problem}{'' if named else did_you_mean(requested, rules)}; choose from {choices}"
        )
    return named[0]


DIFFERENCE_NOTES = {
    "data": "different data",
    "validation": "different data",
    "model": "different initial parameters",
    "task": "different loss",
    "rounds": "different number of rounds",
}
"""The scenario sections that compared strategies normally share, each with the note for a variant that differs."""


def _describe_setting_differences(
    scenarios: Mapping[str, Scenario],
    input_hashes: Mapping[str, Sequence[HashedInputFile]],
    entries: Sequence[ComparedRun],
    reference: str,
) -> dict[str, str]:
    """Return a note, such as "different data", for each method that was not compared under equal conditions.

    Each method is checked against the method labeled `reference`. The check covers the settings and the clients that
    actually took part. For example, a method that sends more data may cause more clients to miss a deadline.
    """
    runs = {(entry.label, entry.seed): entry.outcome for entry in entries}
    all_replied = all(
        scenario.devices is None and scenario.faults is None and scenario.on_client_error == "fail"
        for scenario in scenarios.values()
    )
    shared, notes = _hash_sections_that_must_match(scenarios[reference], input_hashes[reference]), dict[str, str]()
    for label, scenario in scenarios.items():
        hashes = _hash_sections_that_must_match(scenario, input_hashes[label])
        differences = [note for key, note in DIFFERENCE_NOTES.items() if hashes[key] != shared[key]]
        seeds = [seed for name, seed in runs if name == label]
        if any(
            do_runs_differ_in_participants(runs[label, seed], runs[reference, seed], all_replied=all_replied)
            for seed in seeds
        ):
            differences.append("different participants")
        if differences:
            notes[label] = ", ".join(dict.fromkeys(differences))
    return notes


def _hash_sections_that_must_match(scenario: Scenario, inputs: Sequence[HashedInputFile]) -> dict[str, str]:
    """Return a hash of each scenario section that a fair comparison keeps equal, such as the data and the model."""
    settings = to_mapping(scenario)
    settings["task"] = {"loss": (settings.get("task") or {}).get("loss")}  # Extra metrics do not affect training.
    if find_lora(scenario.model) is not None:
        # These options decide how the adapters train. The initial model is the same for all their values.
        settings["model"]["lora"] |= {"method": None, "dropout": None}
    return {
        key: hash_scenario_sections(
            {key: settings.get(key)},
            [file for file in inputs if file.key[0] == key and file.key[:2] != ("task", "metrics")],
        )
        for key in DIFFERENCE_NOTES
    }


def _build_compared_scenarios(scenario: Scenario, rules: Mapping[str, Any]) -> dict[str, Scenario]:
    scenarios, errors = {}, []
    for label, rule in rules.items():
        try:
            scenarios[label] = rule.scenario if isinstance(rule, Variant) else replace_strategy(scenario, rule, label)
        except ScenarioError as error:
            errors.append((label, error))
    if errors:
        raise merge_scenario_errors(errors)
    return scenarios


def _validate_scenarios_with_data(
    runner: SequentialScenarioRunner,
    seed: int,
    scenarios: Mapping[str, Scenario],
    input_hashes: Mapping[str, Sequence[HashedInputFile]],
) -> None:
    """Set up each compared strategy with the real dataset, to find data-dependent errors before training starts."""
    from fedsim.engine.experiment import build_experiment

    errors = []
    first = [(label, replace(scenario, seed=seed)) for label, scenario in scenarios.items()]
    runner.load_data(first[0][1], input_hashes[first[0][0]])  # Report an error in the shared data only once.
    for label, scenario in first:
        try:
            build_experiment(scenario, runner.load_data(scenario, input_hashes[label]), input_hashes[label])
        except ScenarioError as error:
            errors.append((label, error))
    if errors:
        raise merge_scenario_errors(errors)


def _assert_same_client_availability(entries: Sequence[ComparedRun]) -> None:
    """Assert that all strategies saw the same client availability for the same seed and number of rounds."""
    hashes: dict[tuple[int, int], str] = {}
    for entry in entries:
        summary = entry.outcome.summary
        if summary.get("schedule_hash"):
            key = (entry.seed, int(summary["rounds"]))
            first = hashes.setdefault(key, summary["schedule_hash"])
            assert first == summary["schedule_hash"], f"seed {entry.seed}: {entry.label} saw different availability"
