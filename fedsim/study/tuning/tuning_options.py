"""What to tune: the section `tune`, the option `--tune` and a card's `tune` all become one request."""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import prod
from operator import index
from typing import Any, Literal, SupportsIndex

from fedsim.analysis.tuning import MOMENTUM
from fedsim.core import ScenarioError
from fedsim.metrics.registry import explain_unrankable_metric
from fedsim.scenario import Scenario, convert_to_yaml_value, parse_yaml_text
from fedsim.scenario.across import parse_axes
from fedsim.scenario.changes import is_overridden
from fedsim.scenario.config_types import get_config_keys
from fedsim.scenario.error_messages import did_you_mean, format_value
from fedsim.scenario.raw_scenario import build_error_at_location
from fedsim.scenario.scenario import Setting
from fedsim.scenario.tuning import Budget, Tuning, read_budget
from fedsim.scenario.validation import ValidationContext
from fedsim.scenario.yaml_tree import (
    MappingNode,
    Node,
    SourceLocation,
    find_yaml_node_at_path,
    find_yaml_node_or_ancestor,
)
from fedsim.study.comparison.strategy_lists import get_compared_methods_by_label

log = logging.getLogger(__name__)

RATES = ("client.lr", "strategy.server_lr")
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
    budget: Budget | None = None
    """The runs that each method may spend on a search. Without it, the grids are fixed."""
    fixed_keys: tuple[str, ...] = ()
    locations: Mapping[str, tuple[str, SourceLocation] | None] = field(default_factory=dict)
    """Where a section names each tuned key and `metric`. The empty key stands for the whole section."""
    search: str | None = None
    named_keys: Mapping[str, Collection[str]] = field(default_factory=dict)
    """The keys that the user lists for a single entry, by its label."""
    until: float | Literal["auto"] | None = None
    momentum: bool = False

    @property
    def aims_at_margin(self) -> bool:
        """Whether the search is the climb that closes the margin. A plain budget is not, so it keeps its trials."""
        return self.until is not None or self.momentum

    @property
    def all_axes(self) -> CandidateValues:
        """Every key that some entry may tune, with the values of one of them."""
        grids = (self.default_axes, self.axes, *self.axes_by_label.values())
        return {key: values for axes in grids for key, values in axes.items()}

    @property
    def default_axes(self) -> CandidateValues:
        """The keys that a search tunes without a list of values. They start at each method's own."""
        keys = (*RATES, MOMENTUM) if self.momentum else RATES
        return {key: () for key in keys if self.budget is not None and key not in self.fixed_keys}

    def name_option(self, key: str = "") -> str:
        """Say where the user asked for a key, for an error message."""
        if (found := self.locations.get(key)) is not None:
            return str(build_error_at_location(found[1], found[0], "")).rstrip(": ")
        return "--tune-metric" if key == "metric" else f"--tune {key}".rstrip()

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
        _check_flags(index(seeds), metric)
        return cls(axes, index(seeds), metric)


def _check_flags(seeds: int, metric: str | None) -> None:
    if seeds < 1:
        raise ScenarioError(f"--tune-seeds: must be at least 1, got {seeds}")
    if metric is not None and (problem := explain_unrankable_metric(metric)) is not None:
        raise ScenarioError(f"--tune-metric: {problem}")


def _parse_tune_options(options: Sequence[str]) -> CandidateValues:
    """Parse `--tune KEY=VALUE,...` options into the candidate values by key. The values are YAML."""
    candidates: dict[str, tuple[Any, ...]] = {}
    for option in options:
        key, equals, text = (part.strip() for part in option.partition("="))
        if option == "auto":
            raise ScenarioError("--tune: takes KEY=VALUE,...; for a search, write --set tune=auto")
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


def read_tuning_request(
    scenario: Scenario,
    tune: Mapping[str, Any] | Sequence[str] | None = None,
    seeds: SupportsIndex | None = None,
    metric: str | None = None,
) -> HyperparameterTuningOptions | None:
    """Combine the section `tune` with `--tune`, `--tune-seeds` and `--tune-metric`, which replace its keys."""
    if scenario.tune is None:
        return HyperparameterTuningOptions.from_options(tune, 2 if seeds is None else seeds, metric)
    section = scenario.tune
    count = section.seeds if seeds is None else index(seeds)
    _check_flags(count, metric)
    given = HyperparameterTuningOptions.from_options(tune)
    section = replace(section, grid=given.axes if given else section.grid, seeds=count, metric=metric or section.metric)
    _warn_of_replaced_overrides(scenario, scenario.tune, section)
    request = request_from_section(scenario, section, "tune")
    return replace(request, locations={**request.locations, **dict.fromkeys(given.axes if given else ())})


def _warn_of_replaced_overrides(scenario: Scenario, written: Tuning, used: Tuning) -> None:
    def check(path: tuple[str, ...], old: object, new: object, flag: str) -> None:
        if old not in (None, new) and scenario.origin and is_overridden(path, scenario.origin.history.overridden):
            log.warning("%s: warning: %s has no effect: it is replaced by %s", ".".join(path), old, flag)

    for key, values in written.grid.items():
        check(("tune", "grid", key), list(values), list(used.grid.get(key, ())), "--tune")
    check(("tune", "seeds"), written.seeds, used.seeds, "--tune-seeds")
    check(("tune", "metric"), written.metric, used.metric, "--tune-metric")


def request_from_section(
    scenario: Scenario, section: Tuning, path: str, fixed: Collection[str] = ()
) -> HyperparameterTuningOptions:
    """Return the request of the section at the dotted `path`. The keys in `fixed` keep their values."""

    def locate(*keys: str) -> tuple[str, SourceLocation]:
        if scenario.origin is None:
            return ".".join((path, *keys)), SourceLocation(scenario.name)
        node = find_yaml_node_or_ancestor(scenario.origin.tree, (*path.split("."), *keys))
        return ".".join((path, *keys)), node.location

    def free(values: Mapping[str, Any]) -> dict[str, Any]:
        return {key: value for key, value in values.items() if key not in fixed}

    locations: dict[str, tuple[str, SourceLocation] | None] = {"": locate(), "metric": locate("metric")}
    locations |= {key: locate("grid", key) for key in section.grid}
    budget = read_budget(section)
    grids = {}
    named = {}
    for name, own in section.entries.items():
        if (label := _find_entry(scenario, name, locate("entries", name))) is None:
            continue
        named[label] = [*map(qualify_key, own)]
        for key in own:
            locations.setdefault(qualify_key(key), locate("entries", name, key))
        grids[label] = free(combine_grids(own, section.grid, budget, f"{path}.entries.{name}"))
    return HyperparameterTuningOptions(
        axes=free(section.grid),
        num_seeds=section.seeds,
        metric=section.metric,
        axes_by_label=grids,
        trial_overrides=free(section.trials),
        budget=budget,
        fixed_keys=tuple(fixed),
        locations=locations,
        search=section.search,
        named_keys=named,
        until=section.until or ("auto" if budget == "auto" else None),
        momentum=section.momentum,
    )


def _find_entry(scenario: Scenario, name: str, where: tuple[str, SourceLocation]) -> str | None:
    """Return the label of the entry with this name, or None if the command line has replaced the entries."""
    labels = list(get_compared_methods_by_label(scenario))
    given = {} if scenario.origin is None else scenario.origin.labels
    known = {text: labels[position] for position, text in given.items()} | {label: label for label in labels}
    if name in known:
        return known[name]
    key, location = where
    listed = scenario.origin and scenario.origin.tree.entries.get("compare")
    if listed and not listed.node.location.column and location.column:
        return None
    text = f"{name!r} is not one of the compared methods{did_you_mean(name, known)}; choose from {', '.join(known)}"
    raise ScenarioError([build_error_at_location(location, key, text)])


def combine_grids(own: CandidateValues, shared: CandidateValues, budget: Budget | None, where: str) -> CandidateValues:
    """Return the keys and values that a method with a grid of its own tries, or starts from if there is a budget."""
    if budget is None:
        return fit_grid_to_budget(own, shared, where)
    return {**shared, **{qualify_key(key): values for key, values in own.items()}}


def fit_grid_to_budget(own: CandidateValues, default: CandidateValues, where: str = "--tune") -> CandidateValues:
    """Combine a method's own grid with the first key of the card's, and with as many of the others as fit.

    >>> fit_grid_to_budget({"fade": (0, 1)}, {"client.lr": (1, 2, 3), "strategy.server_lr": (1, 2)})
    {'client.lr': (1, 2, 3), 'strategy.fade': (0, 1)}
    """
    budget = prod(map(len, default.values()))
    grid = dict([*default.items()][:1]) | {qualify_key(key): values for key, values in own.items()}
    if default and (trials := prod(map(len, grid.values()))) > budget:
        sizes = " x ".join(f"{len(values)} of {key}" for key, values in grid.items())
        raise ScenarioError(
            f"{where}: makes {trials} trials ({sizes}), but each method gets {budget}; list fewer values"
        )
    for key, values in default.items():
        if key not in grid and prod(map(len, grid.values())) * len(values) <= budget:
            grid[key] = values
    return grid


def qualify_key(key: str) -> str:
    """Take a key that starts with no section of a scenario for an option of the strategy."""
    # A plugin's options of these names are older than the sections.
    is_section = key not in ("tune", "seeds", "groups") and key.partition(".")[0] in get_config_keys(Scenario)
    return key if is_section else f"strategy.{key}"


def list_setting_keys(scenario: Scenario, setting: Setting) -> list[str]:
    """Return the dotted keys to which a setting under `across` gives a value."""
    section = scenario.origin and find_yaml_node_at_path(scenario.origin.tree, ("across",))
    if not isinstance(section, MappingNode):
        return []

    def flatten(key: str, node: Node) -> list[str]:
        if not isinstance(node, MappingNode):
            return [key]
        return [leaf for name, entry in node.entries.items() for leaf in flatten(f"{key}.{name}", entry.node)]

    axes = parse_axes(section, get_config_keys(Scenario), ValidationContext())
    chosen = [choice for axis, choices in axes.items() for choice in choices if choice.name == setting.values.get(axis)]
    return [leaf for choice in chosen for key, node in choice.overrides.items() for leaf in flatten(key, node)]
