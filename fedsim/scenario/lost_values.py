"""Warn of each value that was given but takes no effect, and name what replaced it."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import islice, product
from typing import Any, Literal

from fedsim.core import Problem, ScenarioError
from fedsim.core.config.key_aliases import ALIASES
from fedsim.core.strategy_traits import read_traits
from fedsim.scenario.changes import format_node, is_overridden, list_leaves, record_overrides
from fedsim.scenario.checks.compare_entries import expand_bare_names, remove_scenario_sections
from fedsim.scenario.checks.idle_settings import explain_replacement_by_groups
from fedsim.scenario.error_messages import escape_control_characters
from fedsim.scenario.group_names import find_null_groups
from fedsim.scenario.history import Change, History
from fedsim.scenario.loading import MAX_RUNS, expand_sweep
from fedsim.scenario.path_variables import (
    expand_paths,
)
from fedsim.scenario.raw_scenario import apply_overrides, build_error_at_location, get_original_yaml_with_overrides
from fedsim.scenario.ready_made_entries import READY_MADE
from fedsim.scenario.scenario import STUDY_SECTIONS, Scenario, ScenarioOrigin
from fedsim.scenario.sources import format_location
from fedsim.scenario.tree_walking import (
    get_children,
)
from fedsim.scenario.yaml_tree import (
    ListNode,
    MappingEntry,
    MappingNode,
    Node,
    find_yaml_node_at_path,
    find_yaml_node_or_ancestor,
    is_null,
    python_value_to_yaml_node,
    yaml_node_to_python_value,
)

log = logging.getLogger(__name__)

Command = Literal["run", "compare", "sweep", "phase"]
_IGNORED_SECTIONS = {
    "run": ("across", "tune"),
    "sweep": ("compare", "across", "tune", "seeds"),
    "phase": ("across", "tune", "seeds"),
}
_MAX_NAMES = 4

_Found = Iterator[tuple[Change, str]]
"""Changes, each with the part of the study in which it happens."""


def find_lost_values(
    scenario: Scenario, command: Command | None = None, axes: Mapping[str, Sequence[Any]] | None = None
) -> list[Problem]:
    """Return a warning for each value that a command loses.

    Parameters
    ----------
    scenario : the loaded scenario.
    command : the command that runs it. With None, each study in the scenario is assumed to run.
    axes : further keys that the command varies, with their values.
    """
    if (origin := scenario.origin) is None:
        return []
    found = [(change, "") for change in origin.history.changes]
    unset = list(origin.history.unset_variables)
    if command in (None, "compare"):
        # What every setting puts right is not lost.
        found = list(_follow_comparison(scenario))
        for run in (scenario, *(setting.scenario for setting in origin.settings)):
            unset += _list_unset_variables(run)
    if command in (None, "sweep"):
        found += _follow_sweep(origin, unset)
    if command == "phase":
        found += _follow_entries(scenario)
    problems = [*unset, *_summarize(found), *_find_varied_overrides(scenario, command, axes)]
    runs = _list_runs(scenario, command)
    problems += _find_values_replaced_by_groups(scenario, runs)
    problems += _find_axes_replaced_by_groups(scenario, runs, command, axes)
    problems += _find_idle_removals(runs)
    problems += _find_ignored_sections(scenario, command)
    return [
        replace(p, key=escape_control_characters(p.key), message=escape_control_characters(f"warning: {p.message}"))
        for p in dict.fromkeys(problems)
    ]


def warn_of_lost_values(
    scenario: Scenario, command: Command | None, axes: Mapping[str, Sequence[Any]] | None = None
) -> None:
    """Log the warnings of `find_lost_values`."""
    for warning in find_lost_values(scenario, command, axes):
        log.warning("%s", warning)


def warn_of_merged_values(scenario: Scenario) -> None:
    """Log what loading alone has lost, for a command that only looks at the scenario."""
    if scenario.origin is not None:
        history = scenario.origin.history
        changes = _summarize((change, "") for change in history.changes)
        for problem in [*history.unset_variables, *changes, *_find_idle_removals([scenario])]:
            log.warning("%s", replace(problem, message=f"warning: {problem.message}"))


def list_expected_losses(scenario: Scenario, *, replaced: bool = False) -> Iterator[Problem]:
    """Yield a note for each option that goes with its choice, such as `alpha` under `partition: iid`.

    With `replaced`, also yield one for each value of a file that is overridden, in the scenario or in its studies.
    """
    origin = _get_origin(scenario)
    found = [(change, "") for change in origin.history.changes]
    if replaced:
        found += [*_follow_comparison(scenario), *_follow_sweep(origin, [])]
    fates = ("dropped", "replaced") if replaced else ("dropped",)
    for note in _summarize((item for item in found if item[0].fate in fates), expected=True):
        yield replace(note, key=escape_control_characters(note.key), message=f"note: {note.message}")


def _describe(change: Change, places: Sequence[str] = ()) -> Problem:
    """Say what happened to a value, in the given parts of a study or else everywhere."""
    more = f" and {len(places) - _MAX_NAMES} more" if len(places) > _MAX_NAMES else ""
    where = f" in {', '.join(places[:_MAX_NAMES])}{more}" if places else ""
    cause = f"`{change.cause}` ({format_location(change.cause_location)})"
    text = {
        "replaced": f"is replaced{where} by {cause}",
        "overruled": f"has no effect{where}: it is replaced by {cause}",
        "dropped": f"is dropped{where} by {cause}",
        "kept": f"was written for another choice, and is kept for {cause}; set it there to confirm or change it",
    }[change.fate]
    if not change.expected and change.path[0] == "strategy" and places and places[0].startswith("entry"):
        text += "; only a bare name that no other entry has inherits from `strategy`, so set the option in the entry"
    return build_error_at_location(change.location, ".".join(change.path), f"{change.value} {text}")


def _summarize(found: Iterable[tuple[Change, str]], *, expected: bool = False) -> Iterator[Problem]:
    """Yield one problem for each lost value, however many runs lose it."""
    groups: dict[tuple[Any, ...], tuple[Change, dict[str, None]]] = {}
    for change, place in found:
        if change.expected == expected:
            groups.setdefault((change.path, change.value, change.location), (change, {}))[1][place] = None
    for change, places in groups.values():
        yield _describe(change, [] if "" in places else [*places])


def _get_origin(scenario: Scenario) -> ScenarioOrigin:
    assert scenario.origin is not None, "the parts of a loaded study are loaded too"
    return scenario.origin


def _follow_comparison(scenario: Scenario) -> _Found:
    origin = _get_origin(scenario)
    for name, run in [(setting.name, setting.scenario) for setting in origin.settings] or [("", scenario)]:
        for change in _get_origin(run).history.changes:
            yield change, "" if change in origin.history.changes else f"setting {name!r}"
        yield from _follow_entries(run)


def _follow_entries(scenario: Scenario) -> _Found:
    entries = list(_list_entries(scenario))

    def is_set_by_an_entry(change: Change) -> bool:
        nodes = (find_yaml_node_at_path(tree, change.path) for _, tree, _ in entries)
        return any(node is not None and node.location is not change.location for node in nodes)

    for name, _, history in entries:
        for change in history.changes:
            if change in _get_origin(scenario).history.changes:
                continue
            # A ready-made entry takes no options. And whoever repeats an option in one entry means it for that one.
            if change.fate == "dropped" and (name in READY_MADE or is_set_by_an_entry(change)):
                change = replace(change, expected=True)
            # Whoever adds a reference knows that it ignores who is online.
            if name in READY_MADE and change.path[0] == "participation":
                change = replace(change, expected=True)
            yield change, f"entry {name!r}"


def _list_entries(scenario: Scenario) -> Iterator[tuple[str, MappingNode, History]]:
    origin = _get_origin(scenario)
    listed = find_yaml_node_at_path(origin.tree, ["compare"])
    variants = {variant.position: variant for variant in origin.variants}
    rules = iter(scenario.compare or ())
    items = expand_bare_names(origin.tree, listed) if isinstance(listed, ListNode) else ()
    for position, node in enumerate(items):
        if position in variants:
            own = _get_origin(variants[position].scenario)
            yield variants[position].name, own.tree, own.history
        elif (rule := next(rules, None)) is not None:
            tree = replace(origin.tree, entries={**origin.tree.entries, "strategy": MappingEntry(node.location, node)})
            yield read_traits(rule).name, tree, record_overrides(origin.history, origin.tree, tree, (), scenario.folder)


def _list_unset_variables(scenario: Scenario) -> Iterator[Problem]:
    for run in (scenario, *(variant.scenario for variant in _get_origin(scenario).variants)):
        yield from _get_origin(run).history.unset_variables


def _follow_sweep(origin: ScenarioOrigin, unset: list[Problem]) -> _Found:
    """Yield the changes in the runs of a sweep, and add their unset variables to `unset`."""
    if (section := find_yaml_node_at_path(origin.tree, ["sweep"])) is None:
        return
    runs: Iterable[Sequence[tuple[str, Node]]]
    if origin.search is not None:
        runs = [[value] for value in origin.search.values_to_validate]
    else:
        axes = get_children(section).items()
        runs = product(*([(key, value) for value in get_children(axis).values()] for key, axis in axes))
    raw = get_original_yaml_with_overrides(origin, ())
    raw = replace(raw, tree=remove_scenario_sections(origin.tree, *STUDY_SECTIONS))
    for values in islice(runs, MAX_RUNS):
        run = apply_overrides(raw, values)
        assert run.tree is not None
        unset += expand_paths(run.tree, run.folder)[1]
        yield from ((change, "the sweep") for change in run.history.changes if change not in origin.history.changes)


def _find_varied_overrides(
    scenario: Scenario, command: Command | None, axes: Mapping[str, Sequence[Any]] | None
) -> Iterator[Problem]:
    """Yield the overrides whose keys get other values from tuning, or from the axes of a phase diagram."""
    if axes is None and command is None and scenario.tune is not None:
        axes = scenario.tune.grid
    origin = _get_origin(scenario)
    for key, values in (axes or {}).items():
        path = tuple(ALIASES.get(name, name) for name in key.split("."))
        node = find_yaml_node_at_path(origin.tree, path)
        # A rate without listed values starts its search from the scenario's.
        if values and node is not None and is_overridden(path, origin.history.overridden):
            tried = format_node(python_value_to_yaml_node(list(values), node.location), key)
            cause = "the axis" if command == "phase" else "tuning"
            text = f"{format_node(node, key)} has no effect where {cause} replaces it with the values {tried}"
            yield build_error_at_location(node.location, key, text)


def _list_runs(scenario: Scenario, command: Command | None) -> list[Scenario]:
    """Return the scenario or its settings, their entries, and the runs of a sweep that has groups."""
    settings = _get_origin(scenario).settings if command in (None, "compare") else ()
    runs = [setting.scenario for setting in settings] or [scenario]
    if command in (None, "compare", "phase"):
        runs += [variant.scenario for run in runs for variant in _get_origin(run).variants]
    has_groups = scenario.groups or any(key.startswith("groups") for key in scenario.sweep or ())
    if command in (None, "sweep") and scenario.sweep and has_groups:
        with suppress(ScenarioError):  # The sweep reports its errors.
            runs += expand_sweep(scenario)
    return runs


def _find_values_replaced_by_groups(scenario: Scenario, runs: Sequence[Scenario]) -> Iterator[Problem]:
    """Yield the values of `across`, `sweep` and entries for a top-level key that every group of clients sets itself."""
    origin = _get_origin(scenario)
    for run in runs:
        for key in sorted(_get_origin(run).history.overridden):
            node = find_yaml_node_at_path(_get_origin(run).tree, key)
            if node is None or is_null(node) or not (text := explain_replacement_by_groups(run, key)):
                continue
            # `find_replaced_by_groups` reports the scenario's own overrides.
            is_own = key in origin.history.overridden and explain_replacement_by_groups(scenario, key)
            if not is_own or format_node(node) != format_node(find_yaml_node_or_ancestor(origin.tree, key)):
                yield build_error_at_location(
                    node.location, ".".join(key), f"{format_node(node, '.'.join(key))} {text}"
                )


def _find_axes_replaced_by_groups(
    scenario: Scenario, runs: Sequence[Scenario], command: Command | None, axes: Mapping[str, Sequence[Any]] | None
) -> Iterator[Problem]:
    """Yield the keys that tuning, a search or a phase diagram varies, and that every group of clients sets itself."""
    origin = _get_origin(scenario)
    grids: dict[tuple[str, ...], Mapping[str, Sequence[Any]]] = {("groups",): axes or {}}
    if scenario.tune is not None and command in (None, "compare"):
        grids["tune", "trials"] = {key: [value] for key, value in scenario.tune.trials.items()}
        if axes is None:
            grids["tune", "grid"] = scenario.tune.grid
            grids |= {("tune", "entries", name): grid for name, grid in scenario.tune.entries.items()}
    if origin.search is not None and command in (None, "sweep"):
        grids[("sweep",)] = {key: [yaml_node_to_python_value(node)] for key, node in origin.search.values_to_validate}
    grouped = [run for run in runs if run.groups]
    if not grouped:
        return
    for section, grid in grids.items():
        for key, values in grid.items():
            location = find_yaml_node_or_ancestor(origin.tree, (*section, key)).location
            nodes = (python_value_to_yaml_node(value, location) for value in values)
            leaves = {leaf for node in nodes for leaf in list_leaves(node, tuple(key.split(".")))}
            for leaf, run in product(sorted(leaves), grouped):
                if text := explain_replacement_by_groups(run, leaf):
                    yield build_error_at_location(location, ".".join(leaf), f"varying it {text}")


def _find_idle_removals(runs: Sequence[Scenario]) -> Iterator[Problem]:
    # An axis such as `groups.extra: [null, {size: 2}]` compares runs with and without a group.
    used = {f"groups.{name}" for run in runs for name in run.groups or ()}
    for origin in map(_get_origin, runs):
        yield from (
            one for one in find_null_groups(origin.tree, origin.history, overridden=True) if one.key not in used
        )


def _find_ignored_sections(scenario: Scenario, command: Command | None) -> Iterator[Problem]:
    origin = _get_origin(scenario)
    for name in _IGNORED_SECTIONS.get(command or "", ()):
        entry = origin.tree.entries.get(name)
        if entry is None or yaml_node_to_python_value(entry.node) is None:
            continue
        # A file with a strategy of its own is written for both commands.
        has_strategy = "strategy" in origin.tree.entries
        if name != "compare" or not has_strategy or is_overridden((name,), origin.history.overridden):
            text = f"is ignored by `fedsim {command}`; only `fedsim compare` uses it"
            yield build_error_at_location(entry.key_location, name, text)
