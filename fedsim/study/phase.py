"""Phase diagrams: which strategy has the smallest update error in each setting of a two-dimensional grid.

Each setting is trained once per seed. Along that trajectory, the probe estimates every strategy's bias and variance at
the same models, stored updates and participants. Where the best strategy changes between neighboring cells, the
prediction is tested: both strategies are trained, and their final models are compared with that of full participation.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import fields, replace
from pathlib import Path
from typing import Any

import numpy as np
from sqlalchemy.exc import SQLAlchemyError

from fedsim.analysis.frames import load_run
from fedsim.analysis.phase.cells import (
    PhaseDiagramAxis,
    PhaseDiagramCell,
    UpdateBiasAndVariance,
    find_cells_where_winner_changes,
)
from fedsim.analysis.phase.files import write_phase_diagram_files
from fedsim.analysis.phase.map import PhaseMap, PredictedWinnerTest
from fedsim.analysis.results.run_set import RecordedRun
from fedsim.analysis.run_result import RunResult
from fedsim.analysis.views.phase import format_axis_value
from fedsim.core import DiskError, Problem, ScenarioError
from fedsim.core.config.serialization import serialize_config_value
from fedsim.core.contracts import Vector
from fedsim.core.run_files import SPOOL_FILE
from fedsim.core.wording import count_noun
from fedsim.engine.experiment import build_experiment
from fedsim.engine.trained.unseen_tests import keep_tests_unseen
from fedsim.metrics.output_paths import locate_database_from_summary
from fedsim.participation.processes.full import Full
from fedsim.run_folder.formats.models import read_params
from fedsim.scenario import STUDY_SECTIONS, Scenario, override, slugify
from fedsim.scenario.lost_values import warn_of_lost_values
from fedsim.server.probe import build_strategy_labels
from fedsim.store.run_folders import read_row
from fedsim.store.schema import StoreError
from fedsim.store.sink import write_spool_file_to_database
from fedsim.strategies.fedavg import FedAvg
from fedsim.study.checks import check_study
from fedsim.study.comparison.compared_methods import name_rules
from fedsim.study.comparison.strategy_lists import (
    StrategySpecs,
    get_compared_methods_by_label,
    load_scenario_with_strategies,
    replace_strategy,
)
from fedsim.study.execution.run_execution import (
    JobsByIndex,
    PlannedRun,
    compute_run_hash,
    lock_study_folder,
)
from fedsim.study.execution.runner import StudyRunner
from fedsim.study.phase_diagram_axes import restore_fractional_axis_values
from fedsim.system.signals import StopSignals, get_stop_signals

DEFAULT_STRATEGIES = "fedavg,fedau,fedvarp,mifa,fedstale:beta=0,0.5,1"
"""The strategies to compare if neither `--family` nor the scenario's `compare:` names any."""
PROBE_DRAWS = 200
ProgressCallback = Callable[[str], None]


def load_phase_scenario(
    source: Any, family: StrategySpecs | None, overrides: Sequence[str | tuple[str, Any]]
) -> Scenario:
    """Load the scenario for `fedsim phase`, with the strategies to compare listed under `compare:`.

    Raises ScenarioError with every problem in the scenario, the overrides and the strategies.
    """
    try:
        scenario = load_scenario_with_strategies(source, family, overrides)
        variants = scenario.origin.variants if scenario.origin is not None else ()
        if scenario.compare is None and not variants:
            scenario = load_scenario_with_strategies(source, DEFAULT_STRATEGIES, overrides)
    except ScenarioError as error:
        raise _attribute_error_to_cli_options(error, {"--strategies": "--family"}) from None
    if variants:
        raise ScenarioError(
            f"--family: {variants[0].name} changes scenario settings other than the strategy, but `fedsim phase` "
            "compares only strategies; remove it from the list"
        )
    return scenario


def _run_stage(runner: StudyRunner, plan: Sequence[PlannedRun], stage: str) -> list[RunResult]:
    done: set[int] = set()

    def start(finished: dict[int, RunResult], _: JobsByIndex) -> None:
        done.update(finished)
        runner.report(f"{stage}: {count_noun(len(plan), 'run')}" + (f", {len(done)} finished before" if done else ""))

    def report_each_tenth(index: int, _: RunResult) -> None:
        done.add(index)
        if len(done) * 10 // len(plan) > (len(done) - 1) * 10 // len(plan):
            runner.report(f"{stage}: {len(done)} of {len(plan)}")

    results = runner.run(plan, start, report_each_tenth)
    empty = [str(result.summary["empty"]) for result in results if result.summary.get("empty") is not None]
    for reason in dict.fromkeys(empty):
        runner.report(f"{stage}: {empty.count(reason)} of {count_noun(len(plan), 'run')} trained nothing: {reason}")
    return results


def phase(
    scenario: Scenario,
    x: PhaseDiagramAxis,
    y: PhaseDiagramAxis,
    *,
    seeds: Sequence[int],
    updates: int | None = None,
    probes: int = 5,
    trials: int | None = None,
    out: str | Path | None = None,
    parallel: int | None = None,
    overwrite: bool = False,
    signals: StopSignals | None = None,
    on_progress: ProgressCallback | None = None,
) -> PhaseMap:
    """Find the strategy with the smallest update error in each setting of a 2-D grid.

    The error is measured against the update under full participation, and predicts which strategy trains best. Where
    neighboring settings have different best strategies, both strategies are trained to test this prediction.

    Parameters
    ----------
    scenario : the base scenario, with the strategies under `compare:`.
    x, y : the two axes.
    seeds : at least two seeds.
    updates : how many updates are averaged before the error is measured. None means the run's number of rounds.
    probes : how many times bias and variance are estimated during each run.
    trials : the maximum number of predictions to test by training. None tests all.
    out, parallel, overwrite, signals, on_progress : the execution options, as in `compare`.

    Raises
    ------
    ScenarioError : a setting is invalid, or a strategy's bias and variance cannot be estimated. No run has started.
    Stopped : the study was interrupted. The same call reuses the finished runs.
    """
    if len(seeds) < 2:
        raise ScenarioError(
            f"--seeds: a phase diagram needs at least 2 seeds to estimate uncertainty, got {len(seeds)}"
        )
    if x.key == y.key:
        raise ScenarioError(f"--y: {x.key} is already used by --x; choose another key")
    x = restore_fractional_axis_values(x, scenario)
    y = restore_fractional_axis_values(y, scenario)
    warn_of_lost_values(scenario, "phase", {x.key: x.values, y.key: y.values})
    rules = _label_strategies_by_differing_option(get_compared_methods_by_label(scenario))
    positions = [(column, row) for row in range(len(y.values)) for column in range(len(x.values))]
    settings = _build_grid_cell_scenarios(scenario, x, y, positions, tuple(rules.values()), probes)
    settings = dict(zip(settings, keep_tests_unseen([*settings.values()], is_study=True), strict=True))
    check_study(scenario, settings.values(), (x.key, y.key))
    plan = [
        PlannedRun.from_scenario(f"{x.values[column]}-{y.values[row]}-seed{seed}", replace(setting, seed=seed))
        for (column, row), setting in settings.items()
        for seed in seeds
    ]
    with lock_study_folder(out, f"phase-{slugify(scenario.name)}", plan) as folder:
        runner = StudyRunner(folder, parallel, overwrite, signals or get_stop_signals(), on_progress)
        results = _run_stage(runner, plan, "trajectories")
        tags = dict(zip(rules, build_strategy_labels(list(rules.values())), strict=True))
        cells = []
        for number, ((column, row), setting) in enumerate(settings.items()):
            cell_results = results[number * len(seeds) : (number + 1) * len(seeds)]
            errors = _read_update_bias_and_variance(cell_results, tags)
            cells.append(
                PhaseDiagramCell(column, row, x.values[column], y.values[row], errors, updates or setting.rounds)
            )
        failed = _select_failed_runs(results)
        phase_map = PhaseMap(
            scenario.name,
            folder,
            x,
            y,
            tuple(rules),
            tuple(seeds),
            updates,
            tuple(cells),
            (),
            failed,
            paper_names=name_rules(scenario, rules),
            _doubts=_list_doubts(results, tags),
        )
        write_phase_diagram_files(phase_map)  # Save the map now, in case the border trials are interrupted.
        pairs = _select_evenly_spaced_items(find_cells_where_winner_changes(cells), trials)
        if pairs:
            plain = {index: replace(setting, probe=None) for index, setting in settings.items()}
            validations, trial_results = _train_to_confirm_best_strategies(runner, pairs, plain, rules, seeds)
            phase_map = replace(
                phase_map, trials=tuple(validations), failed=(*phase_map.failed, *_select_failed_runs(trial_results))
            )
            write_phase_diagram_files(phase_map)
    return phase_map


def _build_grid_cell_scenarios(
    scenario: Scenario,
    x: PhaseDiagramAxis,
    y: PhaseDiagramAxis,
    positions: Sequence[tuple[int, int]],
    rules: Sequence[Any],
    probes: int,
) -> dict[tuple[int, int], Scenario]:
    """Return a scenario for each cell in a 2-D grid of settings, with bias and variance estimation turned on.

    Raises ScenarioError if a cell's settings are invalid. Each invalid key is reported once, not once per cell.
    """
    family = [serialize_config_value(rule) for rule in rules]
    scenarios: dict[tuple[int, int], Scenario] = {}
    problems: dict[tuple[str, str], Problem] = {}
    no_study_sections: dict[str, Any] = dict.fromkeys(STUDY_SECTIONS)
    for column, row in positions:
        axis_values = [(x.key, x.values[column]), (y.key, y.values[row])]
        try:
            setting = override(
                scenario, [*axis_values, ("probe", {"every": 1, "draws": PROBE_DRAWS, "family": family})]
            )
        except ScenarioError as error:
            names = {
                f"--set {key}=": f"{option} {key}="
                for option, (key, _) in zip(("--x", "--y"), axis_values, strict=True)
            }
            renamed_error = _attribute_error_to_cli_options(
                error, names | {"--set compare=": "--family", "--set probe=": "--family"}
            )
            # Reversed, so that the first problem of each key is kept.
            problems.update({(p.file.partition("=")[0], p.key): p for p in reversed(renamed_error.problems)} | problems)
            continue
        assert setting.probe is not None, "the override above enables the probe"
        scenarios[column, row] = replace(
            setting,
            name=f"{scenario.name[:120]}: {x.key}={x.values[column]}, {y.key}={y.values[row]}"[:200],
            probe=replace(setting.probe, every=max(1, setting.rounds // probes)),
            evaluate=replace(setting.evaluate, every=setting.rounds),  # Only the final value is used.
            stop=None,  # A run that ended early would lack probes.
            **no_study_sections,
        )
    if problems:
        raise ScenarioError(list(problems.values()))
    return scenarios


def _label_strategies_by_differing_option(rules: Mapping[str, Any]) -> dict[str, Any]:
    """Relabel strategies that differ in one option, so that each label shows its value, even if it is the default.

    >>> from fedsim.strategies.fedstale import FedStale
    >>> list(_label_strategies_by_differing_option({"fedstale": FedStale(), "fedstale:beta=1": FedStale(beta=1.0)}))
    ['fedstale:beta=0.5', 'fedstale:beta=1']
    """
    relabeled = {}
    for name, rule in rules.items():
        same_class = [other for other in rules.values() if type(other) is type(rule)]
        differ = [
            f.name
            for f in fields(rule)
            if f.init and any(getattr(o, f.name) != getattr(rule, f.name) for o in same_class)
        ]
        needs_option = name == rule.name and len(differ) == 1
        relabeled[f"{name}:{differ[0]}={format_axis_value(getattr(rule, differ[0]))}" if needs_option else name] = rule
    return relabeled


def _attribute_error_to_cli_options(error: ScenarioError, names: Mapping[str, str]) -> ScenarioError:
    """Rewrite a validation error so that it names the option of `fedsim phase` that caused it.

    fedsim turns these options into scenario overrides before validation, so the original error names an override that
    the user never typed. `names` maps the start of each override, such as `--set compare=`, to the option to show
    instead, such as `--family`.
    """
    if not error.problems:
        return ScenarioError(str(error).replace("--strategies", "--family", 1))

    def option_name(file: str) -> str:
        for before, name in names.items():
            if file.startswith(before):
                # An option that ends in `=` is followed by the value from the override.
                return f"{name}{file.removeprefix(before)}" if name.endswith("=") else name
        return file

    renamed = [(problem, option_name(problem.file)) for problem in error.problems]
    return ScenarioError(
        [problem if file == problem.file else replace(problem, file=file, column=0) for problem, file in renamed]
    )


def _read_update_bias_and_variance(
    runs: Sequence[RunResult], tags: Mapping[str, str]
) -> dict[str, UpdateBiasAndVariance]:
    """Return the squared bias and the variance of each strategy's update in one cell of a grid of settings.

    Both are divided by the squared norm of the update under full participation. They are exact if the run recorded
    exact values, and Monte Carlo estimates otherwise.
    """
    bias2, variance = (np.full((len(tags), len(runs)), np.nan) for _ in range(2))
    for seed, run in enumerate(runs):
        if run.exit_code:  # The entries of a failed run stay NaN.
            continue
        sums = _sum_probe_metrics(run)
        for index, tag in enumerate(tags.values()):
            for into, name in ((bias2, "probe_bias2"), (variance, "probe_variance")):
                total = sums.get(f"{name}_exact.{tag}", sums.get(f"{name}.{tag}", np.nan))
                into[index, seed] = total / sums["probe_full"]
    return {label: UpdateBiasAndVariance(bias2[index], variance[index]) for index, label in enumerate(tags)}


def _list_doubts(results: Sequence[RunResult], tags: Mapping[str, str]) -> tuple[str, ...]:
    runs = (RecordedRun(read_row(str(result.folder))) for result in results if not result.exit_code)
    doubts = (run.doubt_probe(tag) for run in runs for tag in tags.values())
    return tuple(dict.fromkeys(filter(None, doubts)))


def _sum_probe_metrics(run: RunResult) -> Mapping[str, float]:
    """Return a run's estimates of bias and variance (its `probe_*` metrics), each summed over the rounds."""
    with suppress(OSError, SQLAlchemyError, StoreError):  # Unwritten metrics are reported as missing below.
        write_spool_file_to_database(
            run.folder / SPOOL_FILE, locate_database_from_summary(run.folder, run.summary) or run.summary["store"]
        )
    frame = load_run(run.folder)
    probed = frame[frame.metric.str.startswith("probe_")].groupby("metric").value.sum()
    sums = {str(name): float(total) for name, total in probed.items()}
    if "probe_full" not in sums:
        text = f"the probe's results are missing from {run.summary['store']}; repeat the run with --overwrite"
        raise DiskError(f"{run.folder}: {text}")
    return sums


def _select_evenly_spaced_items(items: Sequence[Any], limit: int | None) -> list[Any]:
    """Return at most `limit` items at evenly spaced positions of a list, or all items if `limit` is None."""
    if limit is None or len(items) <= limit:
        return list(items)
    return [items[index] for index in np.linspace(0, len(items) - 1, limit).round().astype(int)] if limit else []


def build_full_participation_scenario(setting: Scenario) -> Scenario:
    """Return a copy of a scenario that runs FedAvg with full participation and no failures, as a reference."""
    rule = FedAvg(weights=setting.strategy.weights)
    return replace(setting, participation=Full(), devices=None, faults=None, strategy=rule)


def _train_to_confirm_best_strategies(
    runner: StudyRunner,
    pairs: Sequence[tuple[PhaseDiagramCell, str, str]],
    settings: Mapping[tuple[int, int], Scenario],
    rules: Mapping[str, Any],
    seeds: Sequence[int],
) -> tuple[list[PredictedWinnerTest], list[RunResult]]:
    """Train models to test the predictions of a phase map, in cells where the predicted best strategy changes.

    Each such cell trains three models per seed: one with its own best strategy, one with the neighboring cell's best
    strategy, and a reference model with full participation.
    """
    plan: dict[str, PlannedRun] = {}

    def add_runs(label_prefix: str, scenario: Scenario) -> list[str]:
        """Add one run per seed, unless it is already planned, and return the runs' keys."""
        keys = []
        for seed in seeds:
            run = PlannedRun.from_scenario(f"{label_prefix}-seed{seed}", replace(scenario, seed=seed))
            keys.append(compute_run_hash(run.scenario))
            plan.setdefault(keys[-1], run)
        return keys

    keys_by_pair = []
    for cell, better, other in pairs:
        setting = settings[cell.column, cell.row]
        both = [
            add_runs(f"{cell.x}-{cell.y}-{label}", replace_strategy(setting, rules[label], label))
            for label in (better, other)
        ]
        keys_by_pair.append((add_runs("everybody", build_full_participation_scenario(setting)), both))
    results = dict(zip(plan, _run_stage(runner, list(plan.values()), "trials at the borders"), strict=True))
    validations = []
    for (cell, better, other), (full_keys, both) in zip(pairs, keys_by_pair, strict=True):
        names = _list_trainable_array_names(settings[cell.column, cell.row])
        targets = [_load_final_model(results[key], names) for key in full_keys]
        distances = []
        losses = []
        for keys in both:
            models = [_load_final_model(results[key], names) for key in keys]
            distances.append(np.array([float(((a - b) ** 2).sum()) for a, b in zip(models, targets, strict=True)]))
            losses.append(np.array([float(results[key].final.get("test_loss", np.nan)) for key in keys]))
        validations.append(
            PredictedWinnerTest(cell, better, other, (distances[0], distances[1]), (losses[0], losses[1]))
        )
    return validations, list(results.values())


def _list_trainable_array_names(setting: Scenario) -> frozenset[str] | None:
    """Return the names of a custom model's trainable parameters and buffers.

    Return None for a built-in model. The caller then uses all of the model's tensors.
    """
    if not setting.model.is_custom_module:
        return None
    layout = build_experiment(setting).trainer.layout
    return frozenset(layout.names + layout.buffers.names)


def _load_final_model(run: RunResult, names: frozenset[str] | None) -> Vector:
    """Return the final model of a run as one flat vector, or NaN if the run failed.

    `names` selects the parameter tensors to include. None selects all tensors.
    """
    if run.exit_code:
        return np.full(1, np.nan)  # This broadcasts to any length, so every distance from it is NaN.
    arrays = read_params(run.folder)
    return np.concatenate([arrays[name].ravel() for name in sorted(names or arrays)]).astype(np.float64)


def _select_failed_runs(runs: Sequence[RunResult]) -> tuple[RunResult, ...]:
    return tuple(run for run in runs if run.exit_code)
