"""Tune each method of a comparison by grid search, without using the test set.

Every grid cell is trained on seeds that the comparison does not use, and evaluated on a held-out part of the training
data. The comparison then trains each method with its best values on all training data.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, is_dataclass, replace
from itertools import islice, product
from math import nan, prod
from operator import index
from typing import Any, SupportsIndex

import numpy as np

from fedsim.analysis.comparison import ComparedRun
from fedsim.analysis.frames import load_runs
from fedsim.analysis.run_result import NOT_RUN, RunResult
from fedsim.analysis.run_set import get_global_model_metric
from fedsim.analysis.tables import format_settings
from fedsim.analysis.tuning import GridSearchResults, TuningCandidateResult
from fedsim.core import FedsimError, Problem, ScenarioError
from fedsim.core.config.key_aliases import replace_key_aliases, resolve_field_name
from fedsim.metrics.registry import MAIN_METRICS, explain_unrankable_metric
from fedsim.scenario import Scenario, convert_to_yaml_value, hash_input_files, override, parse_yaml_text
from fedsim.scenario.config_types import get_config_keys
from fedsim.scenario.error_messages import did_you_mean, format_value
from fedsim.scenario.loading import MAX_RUNS
from fedsim.study.run_execution import JobsByIndex, PlannedRun
from fedsim.study.runner import StudyRunner
from fedsim.study.search.optimized_metric import remove_early_stopping_target, warn_if_not_measured

TUNING_FOLDER = "tuning"
"""The subfolder of a comparison that holds the tuning runs and their database."""
DEFAULT_VALIDATION = 0.2
"""The fraction of training examples to hold out if the scenario sets no `validation:`."""
TUNING_SEED_OFFSET = 100_000
"""The offset of the tuning seeds from the scenario's seed. A comparison has at most this many seeds."""
TUNABLE_SECTIONS = ("strategy", "client", "uplink", "memory")
"""The sections that can be tuned per method. All others describe the setting, which the methods share."""

CandidateValues = Mapping[str, tuple[Any, ...]]


@dataclass(frozen=True)
class HyperparameterTuningOptions:
    """What to tune before a comparison: candidate values by dotted key, the number of seeds, and the metric."""

    axes: CandidateValues
    num_seeds: int = 2
    metric: str | None = None
    axes_by_label: Mapping[str, CandidateValues] = field(default_factory=dict)
    """The entries that have their own grid instead of `axes`."""
    trial_overrides: Mapping[str, Any] = field(default_factory=dict)

    @property
    def all_axes(self) -> CandidateValues:
        """Every key that some entry tunes, with the values of one of them."""
        return {key: values for axes in (self.axes, *self.axes_by_label.values()) for key, values in axes.items()}

    @classmethod
    def from_options(
        cls,
        tune: Mapping[str, Any] | Sequence[str] | None,
        seeds: SupportsIndex = 2,
        metric: str | None = None,
    ) -> HyperparameterTuningOptions | None:
        """Parse the options `--tune`, `--tune-seeds` and `--tune-metric`. Return None if there is nothing to tune.

        >>> HyperparameterTuningOptions.from_options(["client.lr=0.01,0.1", "strategy.beta=[0, 0.5]"]).axes
        {'client.lr': (0.01, 0.1), 'strategy.beta': (0, 0.5)}

        Raises
        ------
        ScenarioError : a key has no values or duplicate values, `seeds` is below 1, or the metric is unknown.
        """
        if not tune:
            if metric is not None:
                raise ScenarioError("--tune-metric: has no effect without --tune; add --tune or remove this option")
            return None
        axes = (
            {key: _parse_candidate_values(key, given) for key, given in tune.items()}
            if isinstance(tune, Mapping)
            else _parse_tune_options(tune)
        )
        count = index(seeds)
        if count < 1:
            raise ScenarioError(f"--tune-seeds: must be at least 1, got {count}")
        if metric is not None and (problem := explain_unrankable_metric(metric)) is not None:
            raise ScenarioError(f"--tune-metric: {problem}")
        return cls(axes, count, metric)


def _parse_tune_options(options: Sequence[str]) -> CandidateValues:
    """Parse `--tune KEY=VALUE,...` options into the candidate values by key. The values are YAML."""
    candidates: dict[str, tuple[Any, ...]] = {}
    for option in options:
        key, equals, text = (part.strip() for part in option.partition("="))
        if not equals or not key or not text:
            raise ScenarioError(
                f"--tune: write KEY=VALUE,..., for instance client.lr=0.01,0.1; got {format_value(option)}"
            )
        if key in candidates:
            raise ScenarioError(f"--tune: {key} is listed twice; give all its values in one option")
        values = parse_yaml_text(f"[{text}]")
        if not isinstance(values, list):
            raise ScenarioError(f"--tune {option}: the values are not valid YAML; write a list such as KEY=0.1,0.5")
        candidates[key] = _parse_candidate_values(
            key, values[0] if len(values) == 1 and isinstance(values[0], list) else values
        )
    return candidates


def _parse_candidate_values(key: str, given: Any) -> tuple[Any, ...]:
    listed = list(given) if isinstance(given, Iterable) and not isinstance(given, str | Mapping) else [given]
    values = [convert_to_yaml_value(value, key) for value in listed]
    if not values:
        raise ScenarioError(f"--tune {key}: give at least one value")
    duplicate = next((value for index, value in enumerate(values) if value in values[:index]), None)
    if duplicate is not None:
        raise ScenarioError(f"--tune {key}: {format_value(duplicate)} is listed twice; remove the duplicate")
    return tuple(values)


@dataclass(frozen=True)
class TuningCandidate:
    """One candidate in a hyperparameter grid search: a method with one combination of values.

    It holds the scenario that scores the candidate, and the scenario to use in the comparison if it is picked.
    """

    label: str
    values: Mapping[str, Any]
    tuning_scenario: Scenario
    comparison_scenario: Scenario


@dataclass(frozen=True)
class TuningGrid:
    """The hyperparameter combinations that a grid search tries for each compared method.

    It also records why a requested hyperparameter is not tuned for a method.
    """

    request: HyperparameterTuningOptions
    validation_fraction: float | None
    seeds: tuple[int, ...]
    points: tuple[TuningCandidate, ...]
    skip_reasons: Mapping[tuple[str, str], str]
    setting: str = ""

    @property
    def planned_runs(self) -> list[tuple[TuningCandidate, PlannedRun]]:
        """The runs of the grid search, ordered by seed, each with its combination of hyperparameters."""
        return [
            (
                point,
                PlannedRun(
                    f"{point.label}-{format_settings(point.values)}-seed{seed}",
                    replace(point.tuning_scenario, seed=seed),
                    hash_input_files(point.tuning_scenario),
                    entry=point.label,
                    setting=self.setting,
                    trial=point.values,
                ),
            )
            for seed in self.seeds
            for point in self.points
        ]


def build_tuning_grid(
    request: HyperparameterTuningOptions,
    scenarios: Mapping[str, Scenario],
    explicit_keys: Mapping[str, Sequence[str]],
    seeds: Sequence[int],
) -> TuningGrid:
    """Return all combinations of hyperparameters to try for each method of a comparison.

    Parameters
    ----------
    request : the keys and values to try.
    scenarios : the scenario of each method, by label.
    explicit_keys : the dotted keys that each method sets explicitly. They are not tuned for that method.
    seeds : the comparison's seeds, which tuning avoids.

    Raises
    ------
    ScenarioError : a key exists in none of the methods, or some values are invalid. All problems are reported together.
    """
    skip_reasons: dict[tuple[str, str], str] = {}
    axes = {label: request.axes_by_label.get(label, request.axes) for label in scenarios}
    for label, scenario in scenarios.items():
        for key in axes[label]:
            if _config_lacks_key(scenario, key):
                skip_reasons[label, key] = "it has no such option"
            elif any(_are_scenario_keys_equal_or_nested(key, explicit) for explicit in explicit_keys[label]):
                skip_reasons[label, key] = "the entry sets it explicitly"
    _reject_untunable_keys(request.axes, scenarios, skip_reasons)
    for label, own in request.axes_by_label.items():
        extra = {key: values for key, values in own.items() if key not in request.axes}
        _reject_untunable_keys(extra, {label: scenarios[label]}, skip_reasons)
    tuned = {label: [key for key in axes[label] if (label, key) not in skip_reasons] for label in scenarios}
    count = request.num_seeds * sum(
        prod(len(axes[label][key]) for key in keys) for label, keys in tuned.items() if keys
    )
    if count > MAX_RUNS:
        raise ScenarioError(f"--tune: needs {count:,} runs, but at most {MAX_RUNS:,} are allowed; list fewer values")
    first = next(iter(scenarios.values()))
    if any(scenario.validation != first.validation for scenario in scenarios.values()):
        raise ScenarioError(
            "--tune: the compared methods have different `validation` settings, but tuning needs one validation split; "
            "set `validation` once, for the whole scenario"
        )
    exact = first.data.dataset == "quadratic"  # A quadratic problem has no examples to hold out.
    validation = None if exact else request.trial_overrides.get("validation") or first.validation or DEFAULT_VALIDATION
    trial = {**request.trial_overrides, "validation": validation, "probe": None}  # Tuning needs no probe.
    points: list[TuningCandidate] = []
    problems: dict[Problem, None] = {}
    for label, keys in tuned.items():
        for values in product(*(axes[label][key] for key in keys)) if keys else ():
            settings = dict(zip(keys, values, strict=True))
            try:
                points.append(_build_hyperparameter_candidate(label, scenarios[label], settings, trial))
            except ScenarioError as error:
                where = f"--tune {format_settings(settings)} ({label})"
                problems.update({replace(p, file=where, line=1, column=0): None for p in error.problems})
    if problems:
        raise ScenarioError(list(problems))
    start = first.seed + TUNING_SEED_OFFSET
    fresh = (seed % 2**63 for seed in range(start, start + request.num_seeds + len(seeds)) if seed % 2**63 not in seeds)
    return TuningGrid(request, validation, tuple(islice(fresh, request.num_seeds)), tuple(points), skip_reasons)


def _build_hyperparameter_candidate(
    label: str, scenario: Scenario, values: Mapping[str, Any], trial: Mapping[str, Any]
) -> TuningCandidate:
    compared = override(scenario, [*values.items(), ("validation", None)])
    tried = override(scenario, [*values.items(), *trial.items()])
    name = f"{scenario.name}, {format_settings(values)}"[:200]
    return TuningCandidate(
        label, values, replace(tried, name=name, stop=remove_early_stopping_target(tried.stop)), compared
    )


def _are_scenario_keys_equal_or_nested(first: str, second: str) -> bool:
    """Return whether two scenario keys are equal, or one is inside the other, as `client.lr` is inside `client`.

    An alias of a key counts as the key itself.
    """
    first, second = f"{replace_key_aliases(first)}.", f"{replace_key_aliases(second)}."
    return first.startswith(second) or second.startswith(first)


def _config_lacks_key(config: Any, key: str) -> bool:
    """Return whether a dotted key, such as `strategy.beta`, does not exist in a config object.

    Only the fields of dataclasses are checked. A key inside any other value, such as a dict, is assumed to exist.
    """
    for part in key.split("."):
        if not is_dataclass(config) or isinstance(config, type):
            return False
        keys = _list_config_keys(config)
        name = resolve_field_name(part, keys)
        if name not in keys:
            return True
        config = getattr(config, name)
    return False


def _reject_untunable_keys(
    axes: CandidateValues, scenarios: Mapping[str, Scenario], skip_reasons: Mapping[tuple[str, str], str]
) -> None:
    """Raise ScenarioError if `--tune` names a scenario key that cannot be tuned for any of the compared methods."""
    problems = []
    for key in axes:
        section, _, last = key.rpartition(".")
        if key.split(".")[0] not in TUNABLE_SECTIONS or not section:
            hint = did_you_mean(key.split(".")[0], TUNABLE_SECTIONS)
            problems.append(f"--tune {key}: only keys under {', '.join(TUNABLE_SECTIONS)} can be tuned{hint}")
        elif all((label, key) in skip_reasons for label in scenarios):
            lacking = [_config_lacks_key(scenario, key) for scenario in scenarios.values()]
            if all(lacking):
                holders = (_get_by_dotted_key(scenario, section) for scenario in scenarios.values())
                known = {name for config in holders if is_dataclass(config) for name in _list_config_keys(config)}
                hint = did_you_mean(last, known) or f"; choose from {', '.join(sorted(known - {'name'}))}" * bool(known)
                problems.append(f"--tune {key}: none of the methods has such an option{hint}")
            else:
                problems.append(f"--tune {key}: every strategy with this option sets it explicitly; remove it there")
    if problems:
        raise ScenarioError("\n".join(problems))


def _list_config_keys(config: Any) -> Mapping[str, object]:
    cls: type = type(config)
    return get_config_keys(cls)


def _get_by_dotted_key(config: Any, key: str) -> Any:
    for part in key.split("."):
        config = getattr(config, part, None)
    return config


def run_grid_search(
    grid: TuningGrid, runner: StudyRunner, last: int, on_result: Callable[[ComparedRun], None]
) -> tuple[GridSearchResults, dict[str, Scenario]]:
    """Run the grid search that precedes a comparison. Return its results and the best scenario for each method.

    The runs go into a subfolder of the study. Runs that already finished there are reused.

    Raises
    ------
    TuningError : a run failed for a reason other than divergence.
    Stopped : the study was interrupted. All runs have been saved.
    """
    plan = grid.planned_runs
    runs = [item for _, item in plan]

    def start(finished: dict[int, RunResult], jobs: JobsByIndex) -> None:
        reused = [index for index, outcome in finished.items() if outcome.status != NOT_RUN]
        reused_note = f", {len(reused)} of them finished before" if reused else ""
        if selected := [*reused, *jobs]:
            keys = (key for key in grid.request.all_axes if any(key in plan[index][0].values for index in selected))
            runner.report(f"tuning {', '.join(keys)}: {len(selected)} runs{reused_note}")

    def record(index: int, outcome: RunResult) -> None:
        point, run = plan[index]
        label = f"{point.label}, {format_settings(point.values)}"
        on_result(ComparedRun(label, run.scenario.seed, outcome, on_validation=grid.validation_fraction is not None))

    outcomes = replace(runner, folder=runner.folder / TUNING_FOLDER).run(runs, start, record)
    _raise_if_runs_failed(plan, outcomes)
    metric = grid.request.metric or _choose_default_tuning_metric(outcomes)
    warn_if_not_measured("--tune-metric", metric, outcomes)
    final_values = [_read_final_metric_values(outcome, metric, last) for outcome in outcomes]
    values = [float(np.mean(run_values)) if run_values else nan for run_values in final_values]
    averaged = min((len(run_values) for run_values in final_values if run_values), default=last)
    width = len(grid.points)
    # Runs are ordered by seed, so those of one cell are `width` apart.
    tried = tuple(
        TuningCandidateResult(point.label, point.values, tuple(values[index::width]))
        for index, point in enumerate(grid.points)
    )
    # Nothing is chosen from a part of a grid.
    unfinished = {run.entry for run, outcome in zip(runs, outcomes, strict=True) if outcome.status == NOT_RUN}
    complete = tuple(point for point in tried if point.label not in unfinished)
    result = GridSearchResults(
        metric, grid.validation_fraction, grid.request.all_axes, grid.seeds, complete, grid.skip_reasons, last, averaged
    )
    best = {
        label: next(point.comparison_scenario for point, item in zip(grid.points, tried, strict=True) if item is picked)
        for label, picked in result.best_settings_by_method.items()
    }
    for line in result.summary_lines:
        runner.report(line)
    return result, best


def _raise_if_runs_failed(plan: Sequence[tuple[TuningCandidate, PlannedRun]], outcomes: Sequence[RunResult]) -> None:
    """Raise TuningError if a run of hyperparameter tuning failed, because its hyperparameters then have no score.

    A run that diverged does not count as failed.
    """
    failed = [
        (point, run, result) for (point, run), result in zip(plan, outcomes, strict=True) if result.status == "failed"
    ]
    if failed:
        lines = (
            f"tuning {point.label}, {format_settings(point.values)}, seed {run.scenario.seed}: {result.error}"
            for point, run, result in failed
        )
        raise TuningError("\n".join(dict.fromkeys(lines)), max(result.exit_code for _, _, result in failed))


class TuningError(FedsimError):
    """Raised when some runs of hyperparameter tuning failed. Its exit code is the highest of theirs."""

    def __init__(self, text: str, exit_code: int) -> None:
        super().__init__(text)
        self.exit_code = exit_code


def _choose_default_tuning_metric(outcomes: Sequence[RunResult]) -> str:
    """Return the metric that hyperparameter tuning optimizes if the user names none.

    With personalization, this is the metric of the personalized models. Otherwise it is the accuracy or the loss.
    """
    if personal := next(filter(None, (outcome.main_personalization_metric for outcome in outcomes)), None):
        return personal
    reported = {name for outcome in outcomes for name in outcome.final}
    return next((name for name in MAIN_METRICS if name in reported), MAIN_METRICS[0])


def _read_final_metric_values(outcome: RunResult, metric: str, last: int) -> list[float]:
    """Return a metric's values at the final evaluations of a run, or an empty list if the run did not finish.

    `last` is the number of evaluations to return.
    """
    if outcome.exit_code or outcome.status == NOT_RUN:
        return []
    metric = metric if metric in outcome.final else get_global_model_metric(metric)
    if last == 1 and metric in outcome.final:
        return [float(outcome.final[metric])]
    rows = load_runs([outcome], [metric])
    # Round 0 evaluates the untrained model, which does not depend on the tuned values.
    values = rows[(rows["metric"] == metric) & (rows["round"] > 0)].sort_values("round")["value"]
    return [float(value) for value in values.tail(last)]
