"""Compare strategies: run each one on every seed, with the same data and the same available clients."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from hashlib import sha256
from pathlib import Path
from typing import Any, SupportsIndex

from fedsim.analysis.comparison import Comparison
from fedsim.analysis.comparison_files import REPORT_LIBRARIES, write_comparison_files
from fedsim.analysis.comparison_grid import SETTINGS_FOLDER, ComparisonGrid, write_grid_files
from fedsim.analysis.publish import write_study_figure
from fedsim.analysis.results.compared import ComparedRun
from fedsim.analysis.results.methods import Preparation, assign_styles
from fedsim.analysis.results.participation import do_runs_differ_in_participants
from fedsim.analysis.results.search_maps import write_board
from fedsim.analysis.results.study_plan import Design, PlanEntry, read_plan, write_plan
from fedsim.analysis.results.target import TargetMetricValue
from fedsim.analysis.run_result import NOT_RUN, RunResult
from fedsim.analysis.tuning import GridSearchResults, describe_preparation, get_margin, summarize_tuning
from fedsim.core import ScenarioError, Strategy
from fedsim.core.config.input_files import HashedInputFile
from fedsim.core.config.key_aliases import replace_key_aliases
from fedsim.core.strategy_traits import read_traits
from fedsim.core.wording import count_noun
from fedsim.models.lora import find_lora
from fedsim.run_folder.discovery import TUNING_FOLDER
from fedsim.scenario import Scenario, Variant, hash_input_files, slugify, to_mapping
from fedsim.scenario.auto import get_supplied_keys, log_choices
from fedsim.scenario.error_messages import did_you_mean
from fedsim.scenario.lost_values import warn_of_lost_values
from fedsim.scenario.scenario import Setting
from fedsim.store.missing_rounds import update_stored_plan
from fedsim.store.service_sink import send_study_plan
from fedsim.study.checks import check_study
from fedsim.study.comparison.client_weights import note_equal_client_weights
from fedsim.study.comparison.collapsed_choices import mark_collapsed_choices
from fedsim.study.comparison.compared_methods import name_entries
from fedsim.study.comparison.references import match_cohort, score_on_same_rows
from fedsim.study.comparison.seeds import choose_seeds, warn_of_unused_seeds
from fedsim.study.comparison.strategy_lists import (
    find_explicitly_set_keys,
    get_compared_methods_by_label,
    list_auto_entries,
    merge_scenario_errors,
    replace_strategy,
)
from fedsim.study.comparison.study_progress import StudyProgress
from fedsim.study.comparison.tuning_watch import TuningWatch, WatchedSetting
from fedsim.study.execution.run_execution import (
    JobsByIndex,
    PlannedRun,
    SequentialScenarioRunner,
    hash_scenario_sections,
    lock_study_folder,
)
from fedsim.study.execution.run_warnings import UNCOUNTED, attribute_warnings
from fedsim.study.execution.runner import StudyRunner
from fedsim.study.execution.workers import WorkerPool, validate_runs_in_worker
from fedsim.study.score_choice import complete_target, tune_for
from fedsim.study.shared_metrics import share_metrics, warn_of_different_definitions
from fedsim.study.tuning.failures import name_trial
from fedsim.study.tuning.held_out import SplitFixer, reject_leaking_trials
from fedsim.study.tuning.optimized_metric import (
    check_metric_is_reported,
    check_ranked_metric,
    keep_budgets,
    reject_untrained_score,
    warn_if_undefined,
)
from fedsim.study.tuning.planning import TuningGrid, build_tuning_grid, free_default_options
from fedsim.study.tuning.tuning_options import HyperparameterTuningOptions, list_setting_keys, read_tuning_request
from fedsim.study.tuning.tuning_runs import TuningProgress, run_searches
from fedsim.system.signals import StopSignals, get_stop_signals

log = logging.getLogger(__name__)
RunCallback = Callable[[ComparedRun], None]


@dataclass
class _SettingPlan:
    """What a comparison runs in one setting. The dicts are by label, and tuning replaces `scenarios`."""

    setting: Setting
    entries: dict[str, Any]
    scenarios: dict[str, Scenario]
    input_hashes: dict[str, tuple[HashedInputFile, ...]]
    names: dict[str, str]
    grid: TuningGrid | None
    tuning: GridSearchResults | None = None
    stops_on_scores: bool = True

    def plan_runs(self, seeds: Sequence[int]) -> list[tuple[str, PlannedRun]]:
        """Return each entry's label and run for each seed, ordered by seed."""
        runs = (
            PlannedRun(
                f"{label}-seed{seed}",
                replace(
                    scenario, seed=seed, stop=scenario.stop if self.stops_on_scores else keep_budgets(scenario.stop)
                ),
                self.input_hashes[label],
                entry=label,
                setting=self.setting.name,
            )
            for seed in seeds
            for label, scenario in self.scenarios.items()
        )
        return [(run.entry, run) for run in runs]

    def is_tuned(self, label: str) -> bool:
        return self.tuning is not None and label in self.tuning.best_settings_by_method

    def announce(self, callback: RunCallback | None) -> RunCallback:
        """Wrap a callback, so that the labels it gets name the setting."""
        suffix = f", {self.setting.label}" if self.setting.values else ""
        return lambda run: callback(replace(run, label=run.label + suffix)) if callback else None


def compare(
    scenario: Scenario,
    *,
    seeds: SupportsIndex | Iterable[SupportsIndex] | None = None,
    out: str | Path | None = None,
    baseline: str | None = None,
    target: TargetMetricValue | None = None,
    metric: str | None = None,
    last: int = 1,
    extra_metrics: Sequence[str] = (),
    tune: HyperparameterTuningOptions | None = None,
    overwrite: bool = False,
    parallel: int | None = None,
    signals: StopSignals | None = None,
    on_result: RunCallback | None = None,
    on_progress: Callable[[str], None] | None = None,
    progress: StudyProgress | None = None,
) -> Comparison | ComparisonGrid:
    """Run the strategies under `compare:` with the same client availability, and write tables and figures.

    The results are bitwise identical for all values of `parallel`.

    Parameters
    ----------
    scenario : a scenario whose `compare:` section lists strategies and variants. They run in each setting of `across:`.
    seeds : the number of seeds, counted up from the scenario's seed, or a list. The default is its `seeds`, or 5.
    out : the output folder. The default is under `runs/`.
    baseline : the label of the strategy that the others are compared with. The default is the first.
    target : a metric value, for reporting what it costs each strategy to reach it. The default is `stop.target`.
    metric : the main metric. Tuning follows it if it is a score on held-out data, and `tune` names no other.
    last : the number of final evaluations to average.
    extra_metrics : metrics to report in addition to the usual ones.
    tune : hyperparameters to tune first, on held-out training data and separate seeds. The default is the scenario's
        `tune:`. Its `validation:` then applies only to tuning.
    overwrite : whether to repeat runs that already finished in `out` or in another study.
    parallel : the number of worker processes. The default uses up to all cores.
    signals : the interrupt handler.
    on_result, on_progress : callbacks for each finished run and for progress messages.
    progress : shows the phase, the methods' best trials and the remaining time.

    Returns
    -------
    The runs and their statistics: a `Comparison`, or with `across:` one for each setting in a `ComparisonGrid`.

    Raises
    ------
    ScenarioError : some strategies do not fit the scenario. All are reported before any run starts.
    Stopped : the study was interrupted. The same call reuses the finished runs.
    """
    origin = scenario.origin
    if scenario.sweep or (origin is not None and origin.search is not None):
        log.warning(
            "sweep: is ignored by `fedsim compare`; run it with `fedsim sweep`, or list settings under `across:`"
        )
    tune = tune or read_tuning_request(scenario)
    if tune is None and scenario.card is not None and scenario.card.tune is not None:
        log.warning("card.tune: is ignored by `fedsim compare`; move it to a section `tune`, or use `fedsim reproduce`")
    compared_seeds = choose_seeds(scenario, seeds)
    signals = signals or get_stop_signals()
    target = get_stop_target(scenario) if target is None else complete_target(target, scenario, metric)
    tune = tune_for(metric, tune)
    if metric is not None:
        extra_metrics = (*extra_metrics, metric)
    with open_comparison(scenario, "compare", compared_seeds, out, tune, baseline, target, metric) as (study, folder):
        runner = StudyRunner(
            folder,
            parallel,
            overwrite,
            signals,
            on_progress,
            copies=True,
            preload=REPORT_LIBRARIES,
            progress=progress,
        )
        return write_results(scenario, folder, run_comparison(study, runner, last, extra_metrics, on_result))


@contextmanager
def open_comparison(
    scenario: Scenario,
    command: str,
    seeds: tuple[int, ...],
    out: str | Path | None,
    tune: HyperparameterTuningOptions | None,
    baseline: str | None = None,
    target: TargetMetricValue | None = None,
    metric: str | None = None,
) -> Iterator[tuple[ComparisonPlan, Path]]:
    """Plan a comparison and lock its folder, whose default name begins with the `command`."""
    if metric is not None:
        untuned = plan_comparison(scenario, seeds[:1], baseline, None, None)
        check_ranked_metric("--metric", metric, [run.scenario for run in untuned.list_runs()])

    plan = replace(plan_comparison(scenario, seeds, baseline, target, tune, loads_data=True), metric=metric)
    runs = plan.list_runs()
    warn_of_lost_values(scenario, "compare", {} if tune is None else tune.all_axes)
    warn_of_unused_seeds(scenario, seeds)
    warn_of_different_definitions(run.scenario for run in runs)
    check_study(scenario, (run.scenario for run in runs))
    with lock_study_folder(out, f"{command}-{slugify(scenario.name)}", runs) as folder:
        yield plan, folder


@dataclass(frozen=True)
class ComparisonPlan:
    """A comparison that has been checked, with a part for each setting."""

    scenario: Scenario
    seeds: tuple[int, ...]
    parts: list[_SettingPlan]
    baseline: str
    target: TargetMetricValue | None
    metric: str | None = None

    def list_runs(self) -> list[PlannedRun]:
        """Return the compared runs, which tuning may still change, and then the first trials."""
        compared = [run for part in self.parts for _, run in part.plan_runs(self.seeds)]
        return compared + [run for part in self.parts if part.grid is not None for run in part.grid.planned_runs]

    def predict_runs(self, recall: Callable[[PlannedRun], RunResult | None], last: int) -> list[PlannedRun]:
        """Return all runs as far as recorded results decide them. An open search counts with its whole budget."""
        absent = RunResult(Path(), NOT_RUN)
        runs = []
        for part in self.parts:
            if part.grid is not None:
                progress = TuningProgress(part.grid, last)
                run_searches([progress], lambda batch: [recall(run) or absent for run in batch])
                part = replace(part, scenarios=part.scenarios | progress.choose_scenarios())
                runs += [trial.run for trial in progress.trials]
                for label in progress.unfinished:
                    own = [trial for trial in progress.trials if trial.run.entry == label]
                    missing = next(trial.run for trial in own if trial.outcome is absent)
                    if progress.grid.budget is not None:
                        most = progress.grid.count_trials(label) * progress.grid.request.num_seeds
                        runs += [missing] * (most - len(own))
            runs += [run for _, run in part.plan_runs(self.seeds)]
        return runs


def list_settings(scenario: Scenario) -> tuple[Setting, ...]:
    """Return the settings under `across:`, or else one without a name."""
    origin = scenario.origin
    return (origin.settings if origin is not None else ()) or (Setting(values={}, scenario=scenario),)


def plan_comparison(
    scenario: Scenario,
    seeds: tuple[int, ...],
    baseline: str | None,
    target: TargetMetricValue | None,
    tune: HyperparameterTuningOptions | None,
    *,
    loads_data: bool = False,
    keeps_client_splits: bool = False,
) -> ComparisonPlan:
    """Build and check the scenario of each entry in each setting.

    A plan that will run needs `loads_data`, or tuning takes a custom dataset to have a test set of its own.
    """
    splits = SplitFixer(loads_data, keeps_client_splits=keeps_client_splits)
    others = [setting.scenario for setting in list_settings(scenario) if setting.values]
    parts = [
        _plan_setting(setting, seeds, target, tune, list_setting_keys(scenario, setting), splits, others)
        for setting in list_settings(scenario)
    ]
    return ComparisonPlan(scenario, seeds, parts, _find_baseline_strategy(baseline, parts[0]), target)


def run_comparison(
    study: ComparisonPlan, runner: StudyRunner, last: int, extra_metrics: Sequence[str], on_result: RunCallback | None
) -> dict[str, Comparison]:
    """Tune and run the entries, and return the comparison in each setting by its label."""
    parts = study.parts
    for part in parts:
        # `auto` may refuse the data, which must not wait for the tuning of its rivals.
        autos = {label: run for label, run in part.scenarios.items() if get_supplied_keys(run) is not None}
        if autos and part.grid is not None:
            with SequentialScenarioRunner(runner.signals) as validator:
                _validate_scenarios_with_data(validator, study.seeds[0], autos, part.input_hashes)
    predicted = study.predict_runs(lambda _: None, last)
    if any(part.grid is not None and part.grid.request.budget for part in parts):
        runner = runner.expecting(predicted)
    with WorkerPool() as pool:
        runner = replace(runner, pool=pool)
        _tune(study, runner, last, on_result)
        return _run_seeds(study, runner, last, extra_metrics, on_result)


def _run_seeds(
    study: ComparisonPlan, runner: StudyRunner, last: int, extra_metrics: Sequence[str], on_result: RunCallback | None
) -> dict[str, Comparison]:
    scenario = study.scenario
    parts = study.parts
    folder = runner.folder
    plan = [(part, label, run) for part in parts for label, run in part.plan_runs(study.seeds)]
    runs = [run for _, _, run in plan]
    styles: dict[str, int] = {}
    folders: list[Path] = []
    results: dict[int, ComparedRun] = {}
    next_to_report = 0

    def record(index: int, outcome: RunResult) -> None:
        nonlocal next_to_report
        _, label, run = plan[index]
        results[index] = ComparedRun(label, run.scenario.seed, outcome)
        while next_to_report in results:  # Report the results in the planned order.
            plan[next_to_report][0].announce(on_result)(results[next_to_report])
            next_to_report += 1

    def start(finished: dict[int, RunResult], jobs: JobsByIndex) -> None:
        # A tuned entry has shown in its trials that its data and model load.
        untried = [run for part, label, run in plan if run.scenario.seed == study.seeds[0] and not part.is_tuned(label)]
        if (
            jobs
            and untried
            and not validate_runs_in_worker(untried, jobs, runner.parallel, runner.signals, REPORT_LIBRARIES)
        ):
            with SequentialScenarioRunner(runner.signals) as validator:
                for part in parts:
                    _validate_scenarios_with_data(validator, study.seeds[0], part.scenarios, part.input_hashes)
        folders[:] = [(finished.get(index) or jobs[index]).folder for index in range(len(plan))]
        styles.update(_record_plan(folder, dict(zip(folders, plan, strict=True)), study, last))
        for index, result in finished.items():
            record(index, result)

    runner.announce(runs, "Final runs" if any(part.tuning for part in parts) else "Runs")
    runner.run(runs, start, record)
    outcomes = ((run.scenario, results[index].outcome) for index, run in enumerate(runs))
    note_equal_client_weights(scenario, outcomes, runner.on_progress)
    comparisons = {}
    tunings = [part.tuning for part in parts]
    for part in parts:
        entries = tuple(results[index] for index in range(len(plan)) if plan[index][0] is part)
        name = scenario.name
        if part.setting.values:
            name = f"{name}: {part.setting.label}"
        comparison = Comparison(
            name,
            _locate_setting(folder, part.setting),
            {label: run.strategy for label, run in part.scenarios.items()},
            study.baseline,
            study.seeds,
            entries,
            study.target,
            last,
            _check_equal_conditions(part, entries, study.baseline),
            tuple(extra_metrics),
            part.tuning,
            part.names,
            styles,
            _requested_metric=study.metric,
        )
        comparisons[part.setting.label] = mark_collapsed_choices(comparison)
        part.tuning = comparisons[part.setting.label].tuning
    if tunings != [part.tuning for part in parts]:
        _record_plan(folder, dict(zip(folders, plan, strict=True)), study, last)
    # Only the finished runs show whether their participants differed.
    notes = [comparisons[part.setting.label].difference_notes.get(label, "") for part, label, _ in plan]
    if any(notes):
        planned = read_plan(folder)
        noted = zip(folders, notes, strict=True)
        write_plan(folder, {path.name: replace(planned[path.name], conditions=note) for path, note in noted})
    if scenario.metrics.store is not None:
        update_stored_plan(scenario.metrics.store, folders)
    send_study_plan(folder, scenario.metrics.service, scenario.metrics.token_env)
    return comparisons


def _tune(study: ComparisonPlan, runner: StudyRunner, last: int, on_result: RunCallback | None) -> None:
    """Run the trials of all settings in a subfolder of the study, and give each method its best values."""
    parts = study.parts
    searches = {part.setting.name: (part, TuningProgress(part.grid, last)) for part in parts if part.grid is not None}
    in_subfolder = replace(runner, folder=runner.folder / TUNING_FOLDER)
    grids = [progress.grid for _, progress in searches.values()]
    if not grids:
        write_board(runner.folder, None)
        return
    in_subfolder.folder.mkdir(exist_ok=True)
    for caveat in dict.fromkeys(caveat for grid in grids for caveat in grid.caveats):
        log.warning("tune: %s", caveat)
    watched = {
        name: WatchedSetting(part.setting.label, part.names, _locate_setting(runner.folder, part.setting), progress)
        for name, (part, progress) in searches.items()
    }
    final_runs = [run for part in parts for _, run in part.plan_runs(study.seeds)]
    watch = TuningWatch(watched, runner, study.scenario.metrics, final_runs)

    def execute(runs: Sequence[PlannedRun]) -> list[RunResult]:
        def start(finished: dict[int, RunResult], jobs: JobsByIndex) -> None:
            watch.start(finished, jobs)
            reused = [index for index, outcome in finished.items() if outcome.status != NOT_RUN]
            note = f", {len(reused)} of them finished before" if reused else ""
            if runner.progress is None and (selected := [*reused, *jobs]):
                keys = dict.fromkeys(key for index in jobs or reused for key in runs[index].trial or ())
                runner.report(f"tuning {', '.join(keys)}: {count_noun(len(selected), 'run')}{note}")

        def record(index: int, outcome: RunResult) -> None:
            watch.record(index, outcome)
            run = runs[index]
            on_validation = run.scenario.validation is not None
            announce = searches[run.setting][0].announce(on_result)
            announce(ComparedRun(name_trial(run), run.scenario.seed, outcome, on_validation=on_validation))

        return in_subfolder.run(runs, start, record)

    with watch.noting_interruption():
        run_searches([progress for _, progress in searches.values()], execute, watch.begin_batch)
    tunings = {}
    for name, (part, progress) in searches.items():
        tuning, best = progress.summarize()
        tunings[name] = replace(tuning, _names=part.names)
        part.scenarios |= best
    watch.finish(tunings)
    for name, (part, progress) in searches.items():
        part.tuning = tunings[name]
        outcomes = (trial.outcome for trial in progress.trials if trial.run.entry not in part.tuning.metrics)
        warn_if_undefined(progress.grid.request.name_option("metric"), progress.metric, outcomes)
        # What a card's records chose is no news, and is in its tables.
        tried = {trial.run.entry for trial in progress.trials if trial.outcome.curves is None}
        recorded = {trial.run.entry for trial in progress.trials} - tried
        for line in summarize_tuning(part.tuning, part.names, without=recorded):
            runner.report(f"{part.setting.label}: {line}" if part.setting.label else line)


def _plan_setting(
    setting: Setting,
    seeds: Sequence[int],
    target: TargetMetricValue | None,
    tune: HyperparameterTuningOptions | None,
    setting_keys: Sequence[str],
    splits: SplitFixer,
    others: Sequence[Scenario],
) -> _SettingPlan:
    """Build and check the scenario of each entry in one setting."""
    scenario = setting.scenario
    if tune is not None:
        tune = replace(tune, fixed_keys=(*tune.fixed_keys, *setting.values))
    tuned_keys = [] if tune is None else [*tune.all_axes, *map(replace_key_aliases, tune.all_axes)]
    if tune is not None and (varied := [key for key in tuned_keys if key in setting.values]):
        raise ScenarioError(
            f"{tune.name_option()}: {varied[0]} is also an axis of `across`; remove it from one of them"
        )
    entries = get_compared_methods_by_label(scenario, [key.removeprefix("strategy.") for key in tuned_keys])
    scenarios = share_metrics(_build_compared_scenarios(scenario, entries), others)
    scenarios = score_on_same_rows(scenarios, is_tuned=tune is not None)
    scenarios = splits.fix_all(scenarios, is_tuned=tune is not None)
    written = find_explicitly_set_keys(scenario, entries)
    scenarios = match_cohort(scenario, scenarios, written, {} if tune is None else tune.all_axes)
    autos = list_auto_entries(scenario, entries)
    log_choices(autos.values())
    grid = None
    if tune is not None:
        changed = find_explicitly_set_keys(replace(scenario, origin=None), entries)
        kept = free_default_options(tune, scenarios, written, changed)
        grid = build_tuning_grid(tune, scenarios, kept, seeds, setting_keys, autos)
        reject_leaking_trials(grid)
        # A method whose clients are scored is tuned on their scores instead.
        unscored = (point.tuning_scenario for point in grid.points if point.tuning_scenario.evaluate.clients is None)
        reject_untrained_score(grid.request.name_option("metric"), grid.request.metric, unscored)
        caveats = [caveat for label in grid.searches for caveat in splits.list_caveats(scenarios[label])]
        caveats += [caveat for search in grid.searches.values() for caveat in search.list_caveats()]
        grid = replace(grid, setting=setting.name, caveats=tuple(dict.fromkeys(caveats)))
        # The validation split is only for tuning. The compared runs train on all data.
        scenarios = {label: replace(run, validation=None) for label, run in scenarios.items()}
    input_hashes = {label: hash_input_files(run) for label, run in scenarios.items()}
    if target is not None and target.metric:
        check_ranked_metric("--target", target.metric, scenarios.values(), target.level)
    if grid is not None and grid.request.metric is not None:
        trials = (point.tuning_scenario for point in grid.points)
        check_metric_is_reported(grid.request.name_option("metric"), grid.request.metric, trials)
    names = name_entries(scenario, entries, scenarios, tuned_keys, setting.values)
    return _SettingPlan(setting, entries, scenarios, input_hashes, names, grid)


def _locate_setting(study: Path, setting: Setting) -> Path:
    """Return the folder with a setting's tables and figures."""
    if not setting.values:
        return study
    # Different values can have the same ASCII form.
    name = f"{slugify('-'.join(setting.values.values()))}-{sha256(setting.label.encode()).hexdigest()[:6]}"
    return study / SETTINGS_FOLDER / name


def _record_plan(
    study: Path, runs: Mapping[Path, tuple[_SettingPlan, str, PlannedRun]], plan: ComparisonPlan, last: int
) -> dict[str, int]:
    """Write the study's plan, and return the methods' curve styles. Those of earlier calls stay as they are."""
    earlier = {entry.method: entry.style for entry in read_plan(study).values()}
    styles = assign_styles((part.names[label] for part, label, _ in runs.values()), earlier)
    target = "" if plan.target is None else str(plan.target)
    entries = {}
    prepared: dict[tuple[str, str], Preparation] = {}
    for folder, (part, label, run) in runs.items():
        name = part.names[label]
        place = (label, part.setting.label)
        if place not in prepared:
            prepared[place] = describe_preparation(label, run.scenario.strategy, part.tuning)
        entry = PlanEntry(name, styles[name], part.setting.values, run.scenario.seed, label == plan.baseline)
        entry = replace(entry, preparation=prepared[place], margin=get_margin(part.tuning, label))
        entries[folder.name] = replace(entry, metric=plan.metric or "", target=target, design=Design(last))
    write_plan(study, entries)
    return styles


def _check_equal_conditions(part: _SettingPlan, entries: Sequence[ComparedRun], baseline: str) -> dict[str, str]:
    """Assert that the strategies saw the same clients, and return a note for each variant that differs otherwise."""
    strategies = [label for label, entry in part.entries.items() if not isinstance(entry, Variant)]
    if part.setting.scenario.buffered_server is None:  # A buffered schedule also depends on how much a strategy sends.
        _assert_same_client_availability([entry for entry in entries if entry.label in strategies])
    reference = baseline if baseline in strategies or not strategies else strategies[0]
    return _describe_setting_differences(part.scenarios, part.input_hashes, entries, reference)


def write_results(
    scenario: Scenario, folder: Path, comparisons: Mapping[str, Comparison]
) -> Comparison | ComparisonGrid:
    """Write the tables and figures of each setting, and those of all settings together."""
    for comparison in comparisons.values():
        comparison.folder.mkdir(parents=True, exist_ok=True)
        write_comparison_files(comparison)
    if "" not in comparisons:
        grid = ComparisonGrid(scenario.name, folder, comparisons, scenario.figure)
        write_grid_files(grid)
        return grid
    if scenario.figure is not None:
        write_study_figure(folder, [entry.outcome for entry in comparisons[""].entries], scenario.figure)
    return comparisons[""]


def get_stop_target(scenario: Scenario) -> TargetMetricValue | None:
    """Return the target of a scenario's section `stop`, if it has one."""
    stop = scenario.stop
    if stop is None or stop.metric is None or stop.target is None:
        return None
    return TargetMetricValue(stop.metric, stop.target)


def _find_baseline_strategy(requested: str | None, part: _SettingPlan) -> str:
    """Return the label of the baseline strategy, given its label or unique name. The default is the first strategy."""
    rules = {label: scenario.strategy for label, scenario in part.scenarios.items()}
    if requested is None or requested in rules:
        return requested or next(iter(rules))
    if replace_key_aliases(requested) in rules:
        return replace_key_aliases(requested)
    named = [label for label, name in part.names.items() if name == requested]
    named = named or [label for label, rule in rules.items() if read_traits(rule).name == requested]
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
    shared = _hash_sections_that_must_match(scenarios[reference], input_hashes[reference])
    notes = dict[str, str]()
    for label, scenario in scenarios.items():
        hashes = _hash_sections_that_must_match(scenario, input_hashes[label])
        differences = [note for key, note in DIFFERENCE_NOTES.items() if hashes[key] != shared[key]]
        seeds = [seed for name, seed in runs if name == label]
        # To do without the federation is what a reference is for.
        is_federated = not (scenario.reference or scenarios[reference].reference)
        if is_federated and any(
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
    if scenario.task is not None and scenario.task.positive is not None:
        # The order of the classes decides how they are split.
        settings["data"] = {**settings["data"], "task.positive": scenario.task.positive}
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
    scenarios = {}
    errors = []
    for label, rule in rules.items():
        try:
            scenarios[label] = rule.scenario if isinstance(rule, Variant) else _build_entry(scenario, rule, label)
        except ScenarioError as error:
            errors.append((label, error))
    if errors:
        raise merge_scenario_errors(errors)
    return scenarios


def _build_entry(scenario: Scenario, rule: Strategy, label: str) -> Scenario:
    """Return a strategy's scenario, without the probe if that cannot measure it."""
    if scenario.probe is not None:
        with suppress(ScenarioError):
            return replace_strategy(scenario, rule, label)
    return replace_strategy(replace(scenario, probe=None), rule, label)


@attribute_warnings(UNCOUNTED)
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
        # Under `pace: ready`, each strategy reaches other times of the log.
        if summary.get("virtual_s", {}).get("pace") == "ready":
            continue
        if schedule := summary.get("schedule_hash"):
            key = (entry.seed, int(summary["rounds"]))
            first = hashes.setdefault(key, schedule)
            assert first == schedule, f"seed {entry.seed}: {entry.label} saw different availability"
