"""Build a validated scenario from a file, its base, `--set` options and sweep values, or report all problems."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import replace
from itertools import product
from math import prod
from typing import Any

from fedsim.core import Problem, ScenarioError
from fedsim.core.config.accepted import is_accepted
from fedsim.metrics.registry import check_rankable
from fedsim.plugins.reference import OBJECT, SAMPLED, Hashing, ObjectText, PythonObject, resolve_object
from fedsim.scenario.check import INVALID, ValidationContext, read_keys
from fedsim.scenario.checks import searches, variants
from fedsim.scenario.checks.consistency import check_across_sections
from fedsim.scenario.messages import did_you_mean, escape_control_characters, format_value
from fedsim.scenario.raw import (
    Overrides,
    RawScenario,
    apply_values,
    build_problem,
    input_folder,
    read_mapping,
    read_scenario,
    reread_tree,
)
from fedsim.scenario.scenario import OF_A_STUDY, Scenario, ScenarioOrigin, Variant
from fedsim.scenario.sections import Processes, Ray, requested_device
from fedsim.scenario.tree import (
    ListNode,
    MappingEntry,
    MappingNode,
    Node,
    ScalarNode,
    SourceLocation,
    expand_all_shorthands,
    expand_object,
    find_nearest_node,
    find_node,
)
from fedsim.scenario.types import get_config_keys, map_keys_to_paths

MAX_RUNS = 10_000
MAX_KEY = 200


def load(path: str | os.PathLike[str], overrides: Overrides = ()) -> Scenario:
    """Load and validate the scenario in a YAML file.

    Parameters
    ----------
    path : the scenario file.
    overrides : values that replace the file's, as text (`a.b=c`) or as (dotted key, value) pairs.

    Raises
    ------
    ScenarioError : the file, its base or an override is invalid. The error lists all problems.
    """
    return _validate(_with_objects(read_scenario(path, overrides)))


def from_dict(mapping: Mapping[str, Any], overrides: Overrides = (), *, folder: str | None = None) -> Scenario:
    """Build and validate a scenario from a mapping.

    Parameters
    ----------
    mapping : the keys of a scenario file. The values may include NumPy numbers, tuples and paths.
    overrides : values that replace the scenario's, as text (`a.b=c`) or as (dotted key, value) pairs.
    folder : the folder that relative input paths are resolved against. The default is the working directory.

    Raises
    ------
    ScenarioError : the mapping or an override is invalid. The error lists all problems.

    Examples
    --------
    >>> scenario = from_dict({"name": "demo", "rounds": 5, "data": {"dataset": "digits", "clients": 4},
    ...                       "model": {"name": "linear"}})
    >>> scenario.rounds, scenario.num_clients
    (5, 4)
    """
    return _validate(_with_objects(read_mapping(mapping, overrides, folder)))


def override(scenario: Scenario, overrides: Overrides) -> Scenario:
    """Return a copy of a scenario with some values replaced.

    The overrides are applied to the original input, so defaults that depend on them are computed again.

    Parameters
    ----------
    scenario : the scenario to start from. It is not changed.
    overrides : values that replace the scenario's, as text (`a.b=c`) or as (dotted key, value) pairs.

    Raises
    ------
    ScenarioError : the new scenario is invalid. The error lists all problems.

    Examples
    --------
    >>> scenario = from_dict({"name": "demo", "rounds": 5, "data": {"dataset": "digits", "clients": 4},
    ...                       "model": {"name": "linear"}})
    >>> override(scenario, ["client.lr=0.5"]).client.lr
    0.5
    """
    return _validate(_reread_with_overrides(scenario, overrides))


def quick_form(scenario: Scenario) -> Scenario:
    """Return the scenario with the overrides in `card.quick` applied.

    Raises
    ------
    ScenarioError : the quick form is invalid. The error lists all problems with their locations.
    """
    assert scenario.origin is not None, "a card always has an origin"
    origin = scenario.origin
    raw, written = RawScenario(origin.file, origin.folder, origin.tree), find_node(origin.tree, ("card", "quick"))
    if scenario.card is None or not isinstance(written, MappingNode):
        return scenario if scenario.card is None else override(scenario, list(scenario.card.quick.items()))
    return _validate(apply_values(raw, [(key, entry.node) for key, entry in written.entries.items()]))


def expand(source: str | os.PathLike[str] | Mapping[str, Any] | Scenario, overrides: Overrides = ()) -> list[Scenario]:
    """Return one scenario for each combination of the `sweep:` values, with the last key varying fastest.

    Parameters
    ----------
    source : a scenario, the path of its file, or a mapping with its keys.
    overrides : values that replace the scenario's, as text (`a.b=c`) or as (dotted key, value) pairs.

    Returns
    -------
    Validated scenarios that have no sweep themselves. Without a sweep, the list has one scenario.

    Raises
    ------
    ScenarioError : the source or a combination is invalid, or there are too many combinations.

    Examples
    --------
    >>> scenario = from_dict({"name": "demo", "rounds": 5, "data": {"dataset": "digits", "clients": 4},
    ...                       "model": {"name": "linear"}})
    >>> [run.seed for run in expand(scenario, [("sweep", {"seed": [1, 2]})])]
    [1, 2]
    """
    if isinstance(source, Scenario):
        raw = _reread_with_overrides(source, overrides)
    elif isinstance(source, Mapping):
        raw = read_mapping(source, overrides, None)
    else:
        raw = read_scenario(source, overrides)
    whole = _validate(raw)
    sweep = None if raw.tree is None else raw.tree.entries.get("sweep")
    if raw.tree is None or whole.sweep is None or sweep is None or not isinstance(sweep.node, MappingNode):
        return [whole]
    count = prod(len(values) for values in whole.sweep.values())
    if count > MAX_RUNS:
        raise ScenarioError(
            [build_problem(sweep.key, "sweep", f"makes {count:,} runs; at most {MAX_RUNS:,} are allowed")]
        )
    single = replace(raw, tree=MappingNode({k: e for k, e in raw.tree.entries.items() if k != "sweep"}, raw.tree.place))
    axes = {key: entry.node.items for key, entry in sweep.node.entries.items() if isinstance(entry.node, ListNode)}
    runs: list[Scenario] = []
    problems: dict[Problem, None] = {}
    for values in product(*axes.values()):
        try:
            runs.append(
                _validate(apply_values(single, [(key, value) for key, value in zip(axes, values, strict=True)]))
            )
        except ScenarioError as error:
            problems.update(dict.fromkeys(error.problems))
    problems |= {} if problems else dict.fromkeys(_duplicate_values(runs, axes, whole.sweep))
    if problems:
        raise ScenarioError(list(problems))
    return runs


def _duplicate_values(runs: Sequence[Scenario], axes: Mapping[str, Any], sweep: Mapping[str, Any]) -> Iterator[Problem]:
    """Yield a problem for each mapping in a sweep that gives the same scenario as an earlier value of its key."""
    apart = len(runs)
    for key, items in axes.items():
        apart //= len(items)  # The stride of this key in `runs`; the last key varies fastest.
        if any(isinstance(value, Mapping) for value in sweep[key]):
            along = runs[: apart * len(items) : apart]
            for place, run in enumerate(along):
                if run in along[:place]:
                    text = f"{format_value(sweep[key][place])} is listed twice in different spellings; remove one"
                    yield build_problem(items[place].place, f"sweep.{key}.{place}", text)


def _reread_with_overrides(scenario: Scenario, overrides: Overrides) -> RawScenario:
    """Return a scenario's original input with overrides, or its fields if it was modified or has no origin."""
    if scenario.origin is not None and _validate(reread_tree(scenario.origin, ())) == scenario:
        return reread_tree(scenario.origin, overrides)
    return read_mapping({key: getattr(scenario, key) for key in get_config_keys(Scenario)}, overrides, scenario.folder)


def _validate(raw: RawScenario) -> Scenario:
    """Validate a tree: first the structure, then each section's own checks, then the checks across sections."""
    if raw.tree is None:
        raise ScenarioError(_sort_problems(raw.problems, raw.file))
    report = ValidationContext(list(raw.problems), map_keys_to_paths(Scenario), input_folder(raw.tree, raw.folder))
    whole = raw.tree
    # These sections override the others, so bare names must be expanded first.
    if {"compare", "sweep"} & whole.entries.keys():
        whole = expand_all_shorthands(whole, Scenario, report.folder)
    known = get_config_keys(Scenario)
    top = whole.place if whole.place.file else SourceLocation(raw.file)
    tree: MappingNode = whole
    written: tuple[variants.RawVariant, ...] = ()
    if "compare" in whole.entries:
        tree, written, report.places = variants.extract_variants(whole, known, report)
    tree, search = searches.extract_search(tree, report) if "sweep" in tree.entries else (tree, None)
    values, _ = read_keys(tree, known, (), top, report, complete=raw.complete)
    sound = {key: value for key, value in values.items() if value is not INVALID}
    if raw.complete:
        for name, spec in known.items():
            if name not in values and not spec.required:
                sound[name] = spec.factory() if spec.factory else spec.default
    sound["folder"] = os.path.normpath(report.folder)
    for path, message in check_across_sections(sound):
        if not is_accepted():
            report.add(find_nearest_node(tree, path).place, path, message)
    for path, message in _sweep_problems(sound.get("sweep") or {}, search):
        report.add(find_nearest_node(whole, path).place, path, message)
    lines: list[Variant] = []
    # Otherwise, every variant would repeat the scenario's problems.
    if all(problem.key.startswith("compare.") for problem in report.problems):
        try:
            lines = _build_variants(replace(raw, problems=()), tree, str(sound["name"]), written)
        except ScenarioError as error:
            report.problems.extend(error.problems)
    problems = _sort_problems(report.problems, raw.file)
    if problems:
        raise ScenarioError(problems)
    if search is not None:
        _check_search_bounds(raw, tree, search)
        sound["sweep"] = None  # Its lists are now part of the search space.
    if report.words:
        whole = expand_all_shorthands(whole, Scenario, report.folder)
    origin = ScenarioOrigin(file=raw.file, folder=raw.folder, tree=whole, variants=tuple(lines), search=search)
    return _fill_node_and_host_counts(Scenario(**sound, origin=origin))


def _build_variants(
    raw: RawScenario, tree: MappingNode, name: str, written: Sequence[variants.RawVariant]
) -> list[Variant]:
    """Return each variant under `compare:` as a complete scenario.

    Raises ScenarioError with all problems of all variants.
    """
    found: list[Variant] = []
    problems: dict[Problem, None] = {}
    for one in written:
        values = [*one.values.items(), ("name", variants.build_run_name(name, one))]
        try:
            whole = _validate(apply_values(replace(raw, tree=variants.remove_sections(tree, *OF_A_STUDY)), values))
        except ScenarioError as error:
            problems.update(dict.fromkeys(replace(p, key=one.key_in_compare(p.key)) for p in error.problems))
        else:
            found.append(Variant(position=one.position, name=one.name, says=one.overridden_keys, scenario=whole))
    if problems:
        raise ScenarioError(_sort_problems(list(problems), raw.file))
    return found


def _check_search_bounds(raw: RawScenario, tree: MappingNode, search: searches.ParsedSearch) -> None:
    """Raise ScenarioError if a range's bound or a list's value in a search gives an invalid scenario."""
    problems: dict[Problem, None] = {}
    base = replace(raw, tree=variants.remove_sections(tree, *OF_A_STUDY))
    for key, node in search.ends:
        try:
            _validate(apply_values(base, [(key, node)]))
        except ScenarioError as error:
            problems.update(dict.fromkeys(error.problems))
    if problems:
        raise ScenarioError(_sort_problems(list(problems), raw.file))


def _fill_node_and_host_counts(scenario: Scenario) -> Scenario:
    """Return the scenario with the numbers of nodes and hosts filled in, where the number of clients is known."""
    count = scenario.num_clients
    if count is None:
        return scenario
    engine = replace(scenario.engine, nodes=scenario.nodes_for(count))
    # The default number of GPU hosts depends on the machine, so it stays open until the run starts.
    if isinstance(engine, Ray | Processes) and requested_device(engine) == "cpu":
        engine = replace(engine, hosts=scenario.hosts_for(count))
    return replace(scenario, engine=engine)


def _sweep_problems(
    sweep: Mapping[str, Any], search: searches.ParsedSearch | None
) -> Iterator[tuple[tuple[str, ...], str]]:
    if search is not None:
        sweep = {**sweep, **search.ranges}
        why = None if search.how.metric is None else check_rankable(search.how.metric)
        if why is not None:
            yield ("sweep", "metric"), why
    for key in sweep:
        first = key.split(".")[0]
        known = [name for name in get_config_keys(Scenario) if name not in OF_A_STUDY | {"folder"}]
        if first not in known:
            yield ("sweep", key), f"{format_value(key)} does not start with a scenario key{did_you_mean(first, known)}"
    for key, values in sweep.items():
        for place in _find_repeated_positions(values):
            yield ("sweep", key, str(place)), f"{format_value(values[place])} is listed twice; remove the duplicate"


def _find_repeated_positions(values: Sequence[Any]) -> Iterator[int]:
    """Yield the positions of the values that equal an earlier one. 1 equals 1.0, but 1 does not equal true."""
    scalars: set[tuple[bool, Any]] = set()  # A set keeps a long list of seeds from taking quadratic time.
    others: list[Any] = []
    for place, value in enumerate(values):
        if isinstance(value, int | float | str | None):
            key = (isinstance(value, bool), value)
            if key in scalars:
                yield place
            scalars.add(key)
        else:
            if value in others:
                yield place
            others.append(value)


def _sort_problems(problems: Sequence[Problem], file: str) -> list[Problem]:
    """Deduplicate, escape and sort the problems: the file's by line, then the base's, then the overrides'."""

    def rank(problem: Problem) -> int:
        return 2 if problem.column == 0 else 0 if problem.file == file else 1

    ordered = sorted(dict.fromkeys(problems), key=lambda p: (rank(p), p.line, p.column))
    return [
        replace(p, key=escape_control_characters(p.key[:MAX_KEY]), message=escape_control_characters(p.message))
        for p in ordered
    ]


_given: ContextVar[Overrides] = ContextVar("objects", default=())


@contextmanager
def providing_objects(values: Overrides) -> Iterator[None]:
    """Within this context, resolve references such as `object:Net` to the matching objects in `values`."""
    token = _given.set(values)
    try:
        yield
    finally:
        _given.reset(token)


def _with_objects(raw: RawScenario) -> RawScenario:
    """Replace the `object:` references in a tree with the objects that were passed to `providing_objects`."""
    if raw.tree is None or not _given.get():
        return raw
    tree = _assign_places(raw.tree, ())
    assert isinstance(tree, MappingNode)
    return replace(raw, tree=tree)


def _assign_places(node: Node, path: tuple[str, ...]) -> Node:
    if isinstance(node, MappingNode):
        inside = {
            name: MappingEntry(entry.key, _assign_places(entry.node, (*path, name)))
            for name, entry in node.entries.items()
        }
        return MappingNode(inside, node.place)
    if isinstance(node, ListNode):
        return ListNode(
            tuple(_assign_places(item, (*path, str(number))) for number, item in enumerate(node.items)), node.place
        )
    if not isinstance(node.value, str) or not node.value.startswith(f"{OBJECT}:"):
        return node
    for option in _given.get():
        above = () if isinstance(option, str) else tuple(option[0].split("."))
        if above and path[: len(above)] == above:
            found = _get_value_at_path(option[1], path[len(above) :], node.place)
            hashing: Hashing = "sample" if node.value.startswith(SAMPLED) else "all"
            # The reference must match, or this is a different object.
            if found is not None and str(resolve_object(found, None, hashing).text) == node.value:
                return ScalarNode(ObjectText.of(node.value, found), node.place)
    return node


def _get_value_at_path(value: Any, path: Sequence[str], place: SourceLocation) -> Any:
    """Return the part of a Python value at a relative key path, or None. A final tag key gives the object itself."""
    if not path:
        return value
    name = path[0]
    if isinstance(value, Mapping) and name in value:
        return _get_value_at_path(value[name], path[1:], place)
    if isinstance(value, list | tuple) and name.isdecimal() and int(name) < len(value):
        return _get_value_at_path(value[int(name)], path[1:], place)
    if len(path) == 1:
        word = expand_object(PythonObject(value), place, name).entries[name].node
        return word.value.target if isinstance(word, ScalarNode) and isinstance(word.value, PythonObject) else None
    return _get_value_at_path(getattr(value, name), path[1:], place) if hasattr(value, name) else None
