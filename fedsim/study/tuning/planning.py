"""Plan the tuning of a comparison: the keys that each method tunes, and the scenario of each trial.

A trial is trained on seeds that the comparison does not use, and evaluated on a held-out part of the training data.
The comparison then trains each method with its best values on all training data.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, is_dataclass, replace
from functools import cached_property
from itertools import islice
from math import prod
from typing import Annotated, Any, get_args, get_origin

from fedsim.analysis.tuning import CHOSEN_BY_AUTO, MOMENTUM
from fedsim.analysis.views.table import format_settings
from fedsim.core import FedsimError, Problem, ScenarioError
from fedsim.core.config.input_files import HashedInputFile
from fedsim.core.config.key_aliases import replace_key_aliases, resolve_field_name
from fedsim.core.flower_project import IGNORED_BY_APP
from fedsim.data.plugin import get_split_seed_key
from fedsim.scenario import Scenario, hash_input_files, override
from fedsim.scenario.checks.idle_options import explain_idle_option
from fedsim.scenario.config_types import get_config_keys
from fedsim.scenario.error_messages import did_you_mean, format_value
from fedsim.scenario.loading import MAX_RUNS
from fedsim.scenario.tuning import count_allowed_runs
from fedsim.study.comparison.references import is_foreign_key
from fedsim.study.execution.run_execution import PlannedRun
from fedsim.study.phase_diagram_axes import is_scenario_valid_with_value
from fedsim.study.tuning.adaptive import TAU, TAU_STEP, is_adaptive, read_open_tau
from fedsim.study.tuning.momentum import drop_idle_momentum, explain_no_momentum, read_momentum
from fedsim.study.tuning.optimized_metric import remove_early_stopping_target
from fedsim.study.tuning.searches.careful import Careful
from fedsim.study.tuning.searches.climb import Climb
from fedsim.study.tuning.searches.closing import Closing
from fedsim.study.tuning.searches.search import Search, choose_search
from fedsim.study.tuning.searches.space import Axis, Point, Scale, Scores, Space
from fedsim.study.tuning.tuning_options import RATES, CandidateValues, HyperparameterTuningOptions

DEFAULT_VALIDATION = 0.2
"""The fraction of training examples to hold out if the scenario sets no `validation:`."""
TUNING_SEED_OFFSET = 100_000
"""The offset of the tuning seeds from the scenario's seed. A comparison has at most this many seeds."""
TUNABLE_SECTIONS = ("strategy", "client", "uplink", "memory")
"""The sections that can be tuned per method. All others describe the setting, which the methods share."""
FIXED_BY_SETTING = "the setting under `across` fixes it"


@dataclass(frozen=True)
class TuningCandidate:
    """A method with one combination of values: the scenario that scores it, and the one to compare if it is picked."""

    label: str
    values: Mapping[str, Any]
    tuning_scenario: Scenario
    untuned_scenario: Scenario

    @cached_property
    def comparison_scenario(self) -> Scenario:
        """The method with these values, on all training data."""
        tuned = override(self.untuned_scenario, [*self.values.items(), ("validation", None)])
        return drop_idle_momentum(tuned, self.untuned_scenario, self.values)

    @cached_property
    def inputs(self) -> tuple[HashedInputFile, ...]:
        """The hashes of the trial's input files."""
        return hash_input_files(self.tuning_scenario)


class MethodSearch:
    """Translates between one method's scenarios and the points of its search."""

    def __init__(
        self,
        label: str,
        scenario: Scenario,
        grid: CandidateValues,
        trial: Mapping[str, Any],
        *,
        has_horizon: bool = False,
        has_decades: bool = False,
    ) -> None:
        self.label = label
        self.grid = grid
        self.keys = list(grid)
        axes = {key: _build_axis(scenario, key, values) for key, values in grid.items()}
        if has_horizon and MOMENTUM in axes and axes[MOMENTUM].kind != "choice":
            axes[MOMENTUM] = Axis(axes[MOMENTUM].starts, "momentum")
        if has_decades and TAU in axes and axes[TAU].kind == "number":
            axes[TAU] = replace(axes[TAU], step=TAU_STEP)
        self.space = Space([*axes.values()], self._is_valid, is_adaptive(scenario))
        self._scenario = scenario
        self._trial = trial
        self._candidates: dict[Point, TuningCandidate] = {}

    def name_values(self, point: Point) -> dict[str, Any]:
        """Return a point's values by key."""
        return {
            key: self.grid[key][int(value)] if axis.kind == "choice" else value
            for key, axis, value in zip(self.keys, self.space.axes, point, strict=True)
        }

    def build_candidate(self, point: Point) -> TuningCandidate:
        """Return the scenarios of a point, or raise ScenarioError."""
        if point not in self._candidates:
            values = self.name_values(point)
            # The values come last, so that a whole section under `trials` cannot replace them.
            tried = override(self._scenario, [*self._trial.items(), *values.items()])
            tried = drop_idle_momentum(tried, self._scenario, values)
            split = getattr(self._scenario.data, get_split_seed_key(self._scenario.data), None)
            key = get_split_seed_key(tried.data)
            if split is not None and getattr(tried.data, key, split) is None:
                tried = override(tried, [(f"data.{key}", split)])
            name = f"{self._scenario.name}, {format_settings(values)}"[:200]
            tried = replace(tried, name=name, stop=remove_early_stopping_target(tried.stop))
            self._candidates[point] = TuningCandidate(self.label, values, tried, self._scenario)
        return self._candidates[point]

    def list_caveats(self) -> Iterator[str]:
        """Yield a sentence for each way in which `tune.trials` misleads the search."""
        trial = self.build_candidate(self.space.grid[0]).tuning_scenario
        whole = self._scenario
        for key in ("client.schedule", "strategy.server_schedule"):
            length = _get_by_dotted_key(trial, f"{key}.rounds")
            if trial.rounds < min(length or 0, whole.rounds):
                yield (
                    f"The trials end after {trial.rounds} of the {length} rounds of `{key}`, before its rate has "
                    'decayed; write `rounds: "${rounds}"` in the schedule.'
                )

    def _is_valid(self, point: Point) -> bool:
        try:
            self.build_candidate(point)
        except ScenarioError:
            return False
        return True


def _build_axis(scenario: Scenario, key: str, values: Sequence[Any]) -> Axis:
    """Describe a key by its type annotation. A key with a value that cannot be scaled is a choice."""
    if not all(type(value) in (int, float) and value >= 0 for value in values):
        return Axis(tuple(range(len(values))), "choice")
    if key in RATES:
        return Axis(tuple(values))
    section, _, name = key.rpartition(".")
    holder = _get_by_dotted_key(scenario, section)
    specs = _list_config_keys(holder) if is_dataclass(holder) else {}
    spec = specs.get(resolve_field_name(name, specs))
    number, limits = _find_number_type(spec and spec.annotation) or (float, ())
    # Without an annotation, the listed values show whether the key takes fractions.
    is_integer = number is int or (spec is None and all(type(value) is int for value in values))
    axis = Axis(tuple(values), "integer" if is_integer else "number")
    for limit in limits:
        if getattr(limit, "ge", -1) >= 0:
            axis = replace(axis, low=limit.ge)
        if getattr(limit, "gt", -1) >= 0:
            axis = replace(axis, low=limit.gt, includes_low=False)
        if hasattr(limit, "le"):
            axis = replace(axis, high=limit.le)
        if hasattr(limit, "lt"):
            axis = replace(axis, high=limit.lt, includes_high=False)
    return axis


def _find_number_type(annotation: Any) -> tuple[type, tuple[Any, ...]] | None:
    if annotation in (int, float):
        return annotation, ()
    arguments = get_args(annotation)
    if get_origin(annotation) is Annotated:
        found = _find_number_type(arguments[0])
        return found and (found[0], (*found[1], *arguments[1:]))
    members = [found for found in map(_find_number_type, arguments) if found]
    return max(members, key=lambda found: found[0] is float, default=None)


@dataclass(frozen=True)
class TuningGrid:
    """The search of each tuned method in one setting, and why a requested key is not tuned for a method."""

    request: HyperparameterTuningOptions
    validation_fraction: float | None
    seeds: tuple[int, ...]
    searches: Mapping[str, MethodSearch]
    skip_reasons: Mapping[tuple[str, str], str]
    setting: str = ""
    caveats: tuple[str, ...] = ()

    @property
    def uses_test_reserve(self) -> bool:
        """Whether the trials are scored on a part of the test set."""
        return any(point.tuning_scenario.evaluate.test_reserve for point in self.points)

    @cached_property
    def search(self) -> Search:
        """What proposes the points of every method."""
        search = choose_search(self.request)
        if self.request.aims_at_margin and isinstance(search, Climb):
            return Closing(self.request.until, search)
        return search

    def count_trials(self, label: str) -> int:
        """Return the most trials of a method, each of which takes `request.num_seeds` runs."""
        return _count_allowed_runs(self.request, self.searches[label].grid) // self.request.num_seeds

    @property
    def budget(self) -> int | None:
        """The most runs that any method gets, or None for a fixed grid."""
        if self.request.budget == "auto":
            return max((_count_allowed_runs(self.request, one.grid) for one in self.searches.values()), default=0)
        return self.request.budget

    @property
    def tuned_axes(self) -> CandidateValues:
        """The requested keys, and the others that some method tunes."""
        tuned = {key: values for search in self.searches.values() for key, values in search.grid.items()}
        requested = self.request.all_axes
        axes = {key: values or tuned[key] for key, values in requested.items() if values or key in tuned}
        return axes | {key: values for key, values in tuned.items() if key not in axes}

    @property
    def points(self) -> tuple[TuningCandidate, ...]:
        """The candidates of the starting grids."""
        return tuple(search.build_candidate(point) for search in self.searches.values() for point in search.space.grid)

    @property
    def planned_runs(self) -> list[PlannedRun]:
        """The runs that are known before any has ended."""
        return [run for _, run in self.plan_first_batch()]

    def propose(self, label: str, scores: Scores, scale: Scale) -> list[Point]:
        """Return a method's next points."""
        return self.search.propose(self.searches[label].space, scores, self.count_trials(label), scale)

    def plan_first_batch(self) -> list[tuple[Point, PlannedRun]]:
        """Return the first runs of all methods, ordered by seed."""
        batch = []
        for label in self.searches:
            points = self.propose(label, {}, Scale())
            batch += [(point, run) for point in points for run in self.plan_trial(label, point, 0)]
        return sorted(batch, key=lambda pair: self.seeds.index(pair[1].scenario.seed))

    def plan_trial(self, label: str, point: Point, repeat: int) -> list[PlannedRun]:
        """Return the runs of a point that has been tried `repeat` times."""
        candidate = self.searches[label].build_candidate(point)
        width = self.request.num_seeds
        return [
            PlannedRun(
                f"{label}-{format_settings(candidate.values)}-seed{seed}",
                replace(candidate.tuning_scenario, seed=seed),
                candidate.inputs,
                entry=label,
                setting=self.setting,
                trial=candidate.values,
            )
            for seed in self.seeds[repeat * width : (repeat + 1) * width]
        ]


def build_tuning_grid(
    request: HyperparameterTuningOptions,
    scenarios: Mapping[str, Scenario],
    explicit_keys: Mapping[str, Sequence[str]],
    seeds: Sequence[int],
    setting_keys: Collection[str] = (),
    auto_labels: Collection[str] = (),
) -> TuningGrid:
    """Plan the search of each method of a comparison, and check its starting values.

    Parameters
    ----------
    request : the keys and values to try.
    scenarios : the scenario of each method, by label.
    explicit_keys : the dotted keys that each method sets explicitly. They are not tuned for that method.
    seeds : the comparison's seeds, which tuning avoids.
    setting_keys : the dotted keys that the setting under `across` fixes for all methods.
    auto_labels : the methods whose strategy is `auto`. They are tuned only if they are named, or have no rivals.

    Raises
    ------
    ScenarioError : a key exists in none of the methods, or some values are invalid. All problems are reported together.
    """
    grids, skip_reasons = _choose_grids(request, scenarios, explicit_keys, setting_keys)
    if len(auto_labels) < len(scenarios):
        for label in auto_labels:
            if label not in request.named_keys:
                skip_reasons |= dict.fromkeys(((label, key) for key in grids[label]), CHOSEN_BY_AUTO)
                grids[label] = {}
    _check_number_of_runs(request, grids)
    _reject_tuned_trial_keys(request, grids)
    first = next(iter(scenarios.values()))
    if any(scenario.validation != first.validation for scenario in scenarios.values()):
        raise ScenarioError(
            f"{request.name_option()}: the compared methods have different `validation` settings, but tuning needs one "
            "validation split; set `validation` once, for the whole scenario"
        )
    exact = first.data.dataset == "quadratic"  # A quadratic problem has no examples to hold out.
    validation = None if exact else request.trial_overrides.get("validation") or first.validation or DEFAULT_VALIDATION
    validation = first.evaluate.test_reserve or validation
    trial = {**request.trial_overrides, "validation": validation, "probe": None}  # Tuning needs no probe.
    searches = {
        label: MethodSearch(
            label, scenarios[label], grid, trial, has_horizon=request.aims_at_margin, has_decades=_tunes_tau(request)
        )
        for label, grid in grids.items()
        if grid
    }
    problems: dict[Problem, None] = {}
    for label, search in searches.items():
        for point in search.space.grid:
            try:
                search.build_candidate(point).comparison_scenario  # noqa: B018
            except ScenarioError as error:
                where = f"{request.name_option()} {format_settings(search.name_values(point))} ({label})"
                problems.update({replace(p, file=where, line=1, column=0): None for p in error.problems})
    if problems:
        raise ScenarioError(list(problems))
    count = request.num_seeds
    if request.budget is not None:
        count = max([count, *(_count_allowed_runs(request, search.grid) for search in searches.values())])
    start = first.seed + TUNING_SEED_OFFSET
    fresh = (seed % 2**63 for seed in range(start, start + count + len(seeds)) if seed % 2**63 not in seeds)
    return TuningGrid(request, validation, tuple(islice(fresh, count)), searches, skip_reasons)


def free_default_options(
    request: HyperparameterTuningOptions,
    scenarios: Mapping[str, Scenario],
    written: Mapping[str, Sequence[str]],
    changed: Mapping[str, Sequence[str]],
) -> dict[str, list[str]]:
    """Return the keys that each entry keeps, given those that it writes, and those that it changes from the default.

    An option at its default is tuned if the request can mean nothing else: it names the entry, or no other entry
    leaves the option free.
    """

    def is_free(label: str, key: str) -> bool:
        is_written = any(_are_scenario_keys_equal_or_nested(key, own) for own in written[label])
        is_idle = explain_idle_option(scenarios[label], key, request.axes) is not None
        return not (
            is_written or is_idle or _config_lacks_key(scenarios[label], key) or is_foreign_key(scenarios[label], key)
        )

    unclaimed = [key for key in request.axes if not any(is_free(label, key) for label in scenarios)]
    kept = {}
    for label, keys in written.items():
        freed = [*unclaimed, *request.named_keys.get(label, ())]
        others = [key for key in keys if not any(_are_scenario_keys_equal_or_nested(key, free) for free in freed)]
        kept[label] = [*changed[label], *others]
    return kept


def _ignores_rate(scenario: Scenario, known: dict[str, bool]) -> bool:
    if scenario.client.app is None:
        return False
    from fedsim.engine.experiment import build_experiment
    from fedsim.engine.experiment.app_probes import ignores_rate

    key = repr(scenario.client)
    if key not in known:
        known[key] = False
        # The trials report an app's failure, unless only their machines have its data.
        with suppress(FedsimError):
            known[key] = ignores_rate(scenario, build_experiment)
    return known[key]


def _choose_grids(
    request: HyperparameterTuningOptions,
    scenarios: Mapping[str, Scenario],
    explicit_keys: Mapping[str, Sequence[str]],
    setting_keys: Collection[str],
) -> tuple[dict[str, CandidateValues], dict[tuple[str, str], str]]:
    """Return each method's keys with their starting values, and by (method, key) why the others are not tuned."""
    grids: dict[str, CandidateValues] = {}
    skip_reasons: dict[tuple[str, str], str] = {}
    ignoring: dict[str, bool] = {}
    for label, scenario in scenarios.items():
        grid: dict[str, tuple[Any, ...]] = {}
        for key, values in {**request.default_axes, **request.axes_by_label.get(label, request.axes)}.items():
            is_momentum = key == MOMENTUM and request.momentum
            if is_foreign_key(scenario, key):
                skip_reasons[label, key] = "it has no such option"
            elif is_momentum and (reason := explain_no_momentum(scenario)):
                skip_reasons[label, key] = reason
            elif not is_momentum and _config_lacks_key(scenario, key):
                skip_reasons[label, key] = "it has no such option"
            elif written := [one for one in explicit_keys[label] if _are_scenario_keys_equal_or_nested(key, one)]:
                section = min(written, key=len)
                what = section if key.startswith(f"{section}.") else "it"
                skip_reasons[label, key] = f"the entry sets {what} explicitly"
            elif replace_key_aliases(key) in map(replace_key_aliases, setting_keys):
                skip_reasons[label, key] = FIXED_BY_SETTING
            elif key == "client.lr" and _ignores_rate(scenario, ignoring):
                skip_reasons[label, key] = IGNORED_BY_APP
            elif values:
                grid[key] = _reject_duplicates(request, key, values)
            elif is_momentum:
                grid[key] = (read_momentum(scenario),)
            elif (rate := _get_by_dotted_key(scenario, key)) and is_scenario_valid_with_value(scenario, key, rate / 2):
                grid[key] = (rate,)
            else:
                skip_reasons[label, key] = "it accepts no other value" if rate else "it is not set to a positive value"
        is_fixed = TAU in (*explicit_keys[label], *setting_keys, *request.fixed_keys, *request.trial_overrides)
        if (
            _tunes_tau(request)
            and not is_fixed
            and (tau := read_open_tau(scenario))
            and (label, TAU) not in skip_reasons
        ):
            grid.setdefault(TAU, (tau,))
        grids[label] = grid
    _reject_untunable_keys(request, request.axes, scenarios, skip_reasons)
    for label, own in request.axes_by_label.items():
        extra = {key: values for key, values in own.items() if key not in request.axes}
        _reject_untunable_keys(request, extra, {label: scenarios[label]}, skip_reasons)
    for label, wanted in grids.items():
        for key in wanted:
            if reason := explain_idle_option(scenarios[label], key, wanted):
                skip_reasons[label, key] = reason
        grids[label] = {key: values for key, values in wanted.items() if (label, key) not in skip_reasons}
    return grids, skip_reasons


def _tunes_tau(request: HyperparameterTuningOptions) -> bool:
    return request.budget == "auto" and isinstance(choose_search(request), Careful)


def _reject_duplicates(request: HyperparameterTuningOptions, key: str, values: tuple[Any, ...]) -> tuple[Any, ...]:
    repeated = [value for index, value in enumerate(values) if value in values[:index]]
    if repeated and request.budget is not None:
        raise ScenarioError(f"{request.name_option(key)}: {format_value(repeated[0])} is listed twice; remove one")
    return tuple(value for index, value in enumerate(values) if value not in values[:index])


def _reject_tuned_trial_keys(request: HyperparameterTuningOptions, grids: Mapping[str, CandidateValues]) -> None:
    tuned = {replace_key_aliases(key) for grid in grids.values() for key in grid}
    for key in request.trial_overrides:
        if replace_key_aliases(key) in tuned:
            raise ScenarioError(
                f"{request.name_option()}: {key} is tuned, so `trials` cannot set it; list its values under `grid`, "
                "or fix it in the entries of `compare`"
            )


def _count_allowed_runs(request: HyperparameterTuningOptions, grid: CandidateValues) -> int:
    return count_allowed_runs(request.budget, len(grid), request.num_seeds, prod(map(len, grid.values())))


def _check_number_of_runs(request: HyperparameterTuningOptions, grids: Mapping[str, CandidateValues]) -> None:
    counts = {label: request.num_seeds * prod(map(len, grid.values())) for label, grid in grids.items() if grid}
    for label, count in counts.items():
        if count > _count_allowed_runs(request, grids[label]):
            raise ScenarioError(
                f"{request.name_option()}: the starting values of {label} need {count:,} runs, but the budget is "
                f"{request.budget}; list fewer values or seeds, or raise `tune.budget`"
            )
    if (total := sum(counts.values())) > MAX_RUNS:
        raise ScenarioError(
            f"{request.name_option()}: needs {total:,} runs, but at most {MAX_RUNS:,} are allowed; list fewer values"
        )


def _are_scenario_keys_equal_or_nested(first: str, second: str) -> bool:
    """Return whether two scenario keys are equal, or one is inside the other, as `client.lr` is inside `client`.

    An alias of a key counts as the key itself.
    """
    first = f"{replace_key_aliases(first)}."
    second = f"{replace_key_aliases(second)}."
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
    request: HyperparameterTuningOptions,
    axes: CandidateValues,
    scenarios: Mapping[str, Scenario],
    skip_reasons: Mapping[tuple[str, str], str],
) -> None:
    problems = []
    for key in axes:
        section, _, last = key.rpartition(".")
        option = request.name_option(key)
        if key.split(".")[0] not in TUNABLE_SECTIONS or not section:
            hint = did_you_mean(key.split(".")[0], TUNABLE_SECTIONS)
            problems.append(f"{option}: only keys under {', '.join(TUNABLE_SECTIONS)} can be tuned{hint}")
        elif all(skip_reasons.get((label, key)) not in (None, FIXED_BY_SETTING) for label in scenarios):
            lacking = [_config_lacks_key(one, key) or is_foreign_key(one, key) for one in scenarios.values()]
            if all(lacking):
                holders = (_get_by_dotted_key(scenario, section) for scenario in scenarios.values())
                known = {name for config in holders if is_dataclass(config) for name in _list_config_keys(config)}
                hint = did_you_mean(last, known)
                if known and not hint:
                    hint = f"; choose from {', '.join(sorted(known - {'name'}))}"
                problems.append(f"{option}: none of the methods has such an option{hint}")
            else:
                problems.append(f"{option}: every strategy with this option sets it explicitly; remove it there")
    if problems:
        raise ScenarioError("\n".join(problems))


def _list_config_keys(config: Any) -> Mapping[str, Any]:
    cls: type = type(config)
    return get_config_keys(cls)


def _get_by_dotted_key(config: Any, key: str) -> Any:
    for part in key.split("."):
        config = getattr(config, part, None)
    return config
