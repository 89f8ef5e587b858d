"""Load a scenario: merge its file, its base files and its overrides, validate the result and report all errors."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import replace
from itertools import product
from math import prod
from typing import Any

from fedsim.core import Problem, ScenarioError
from fedsim.metrics.registry import explain_unrankable_metric
from fedsim.plugins.reference import (
    OBJECT_PREFIX,
    SAMPLED_PREFIX,
    Hashing,
    PluginNameWithObject,
    PythonObjectInScenario,
    build_plugin_ref_from_object,
)
from fedsim.scenario.across import Choice, parse_axes
from fedsim.scenario.app_rate import adopt_app_rate
from fedsim.scenario.auto import expand_auto, find_refusals
from fedsim.scenario.changes import record_removal
from fedsim.scenario.checks import compare_entries, search_space
from fedsim.scenario.checks.consistency import check_sections_are_compatible
from fedsim.scenario.config_types import get_config_keys
from fedsim.scenario.default_nodes import fill_gpu_nodes, unset_gpu_nodes
from fedsim.scenario.error_messages import escape_control_characters, format_value
from fedsim.scenario.group_names import find_null_groups, suggest_group_names
from fedsim.scenario.history import KeyPath
from fedsim.scenario.key_hints import suggest_scenario_key
from fedsim.scenario.passwords import exchange_passwords
from fedsim.scenario.path_variables import (
    expand_paths,
    get_folder_for_relative_paths,
)
from fedsim.scenario.raw_scenario import (
    Overrides,
    RawScenario,
    apply_overrides,
    build_error_at_location,
    get_original_yaml_with_overrides,
    read_scenario,
    read_scenario_from_mapping,
)
from fedsim.scenario.references import list_intact_references, resolve_references
from fedsim.scenario.scenario import STUDY_SECTIONS, Scenario, ScenarioOrigin, Setting, Variant
from fedsim.scenario.sections import MultiprocessEngine, RayEngine, get_requested_device
from fedsim.scenario.validation import INVALID, ValidationContext, validate_section_keys, validate_yaml_node
from fedsim.scenario.weights_shorthand import expand_weights_path
from fedsim.scenario.yaml_tree import (
    ListNode,
    MappingEntry,
    MappingNode,
    Node,
    ScalarNode,
    SourceLocation,
    expand_scenario_shorthands,
    find_yaml_node_at_path,
    find_yaml_node_or_ancestor,
    plugin_object_to_yaml_mapping,
)
from fedsim.strategies.shorthands.auto import Auto

log = logging.getLogger(__name__)

MAX_RUNS = 10_000
MAX_KEY_LENGTH = 200


def load(path: str | os.PathLike[str], overrides: Overrides = ()) -> Scenario:
    """Load and validate the scenario in a YAML file.

    Parameters
    ----------
    path : the scenario file.
    overrides : values that replace the file's, as text (`a.b=c`) or as (dotted key, value) pairs.

    Returns
    -------
    The validated scenario, with all defaults filled in.

    Raises
    ------
    ScenarioError : the file, its base or an override is invalid. The error lists all problems.

    Examples
    --------
    >>> from pathlib import Path
    >>> from tempfile import TemporaryDirectory
    >>> with TemporaryDirectory() as folder:
    ...     file = Path(folder, "demo.yaml")
    ...     _ = file.write_text("{name: demo, rounds: 5, data: {dataset: digits, clients: 4}, model: linear}")
    ...     load(file, ["rounds=3"]).rounds
    3
    """
    return _validate_scenario(_resolve_python_object_references(read_scenario(path, overrides)))


def from_dict(mapping: Mapping[str, Any], overrides: Overrides = (), *, folder: str | None = None) -> Scenario:
    """Build and validate a scenario from a mapping.

    Parameters
    ----------
    mapping : the keys of a scenario file. The values may include NumPy numbers, tuples and paths.
    overrides : values that replace the scenario's, as text (`a.b=c`) or as (dotted key, value) pairs.
    folder : the folder that relative input paths are resolved against. The default is the working directory.

    Returns
    -------
    The validated scenario, with all defaults filled in.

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
    return _validate_scenario(_resolve_python_object_references(read_scenario_from_mapping(mapping, overrides, folder)))


def rebuild(mapping: Mapping[str, Any], folder: str, references: Mapping[KeyPath, KeyPath]) -> Scenario:
    """Build a scenario from the mapping of a loaded one. Only the given references are resolved again."""
    return _validate_scenario(
        _resolve_python_object_references(read_scenario_from_mapping(mapping, (), folder, references))
    )


def load_stored(
    path: str | os.PathLike[str], overrides: Overrides = (), keys: Collection[str] | None = None
) -> Scenario:
    """Load the scenario of a run that has begun, even if a new run with it would be refused.

    With `keys`, the other top-level keys get their defaults, so their files are not needed.
    """
    raw = read_scenario(path, overrides, is_stored=True)
    if keys is not None and raw.tree is not None:
        others = raw.tree.entries.keys() - {*keys}
        raw = replace(raw, tree=compare_entries.remove_scenario_sections(raw.tree, *others))
    return _validate_scenario(_resolve_python_object_references(raw))


def from_stored_dict(mapping: Mapping[str, Any], folder: str) -> Scenario:
    """Do what `load_stored` does for the scenario in a run's record."""
    raw = read_scenario_from_mapping(mapping, (), folder, is_stored=True)
    return _validate_scenario(_resolve_python_object_references(raw))


def override_stored(scenario: Scenario, overrides: Overrides) -> Scenario:
    """Do what `override` does, even if a new run with the result would be refused."""
    return _validate_scenario(_reload_scenario_with_overrides(scenario, overrides, is_stored=True))


def load_section(
    key: str, section: Mapping[str, Any], folder: str, overrides: Overrides = (), *, is_stored: bool = True
) -> Any:
    """Build one section's config, by default of a stored scenario. No other section's files or plugins are needed."""
    raw = read_scenario_from_mapping({key: section}, overrides, folder, {}, is_stored=is_stored)
    raw = _resolve_python_object_references(raw)
    assert raw.tree is not None
    entry = raw.tree.entries[key]
    report = ValidationContext(list(raw.problems), folder=folder, is_stored=is_stored)
    config = validate_yaml_node(
        entry.node, get_config_keys(Scenario)[key].annotation, (key,), entry.key_location, report
    )
    if report.problems:
        raise ScenarioError("\n".join(f"{problem.key}: {problem.message}" for problem in report.problems))
    return config


def override(scenario: Scenario, overrides: Overrides) -> Scenario:
    """Return a copy of a scenario with some values replaced.

    The overrides are applied to the original input, so defaults that depend on them are computed again.

    Parameters
    ----------
    scenario : the scenario to start from. It is not changed.
    overrides : values that replace the scenario's, as text (`a.b=c`) or as (dotted key, value) pairs.

    Returns
    -------
    The new, validated scenario.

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
    return _validate_scenario(_reload_scenario_with_overrides(scenario, overrides))


def load_for_single_run(read: Callable[[Overrides], Scenario]) -> Scenario:
    """Call `read` with further overrides, so that errors under `compare:` and `across:` are only warnings."""
    try:
        return read(())
    except ScenarioError as error:
        scenario = read([("compare", None), ("across", None), ("card", None)])
        if any(problem.key.startswith("card") for problem in error.problems):
            raise
        log.warning("%s\nA single run ignores `compare:` and `across:`, so it continues.", error)
        return scenario


def apply_quick_overrides(scenario: Scenario) -> Scenario:
    """Return the short version of a paper's experiment, as `fedsim reproduce --quick` runs it.

    Parameters
    ----------
    scenario : a scenario with a `card:` section. Any other scenario is returned unchanged.

    Returns
    -------
    The scenario with the overrides in `card.quick` applied.

    Raises
    ------
    ScenarioError : the overrides give an invalid scenario. The error lists all problems with their locations.

    Examples
    --------
    >>> card = {"title": "Demo", "source": {"paper": "Demo"}, "hours": {"full": 1, "quick": 0.1},
    ...         "claims": [{"says": "FedAvg learns", "of": "fedavg", "above": 0.5}], "quick": {"rounds": 5}}
    >>> scenario = from_dict({"name": "demo", "rounds": 500, "data": {"dataset": "digits", "clients": 4},
    ...                       "model": {"name": "linear"}, "card": card})
    >>> apply_quick_overrides(scenario).rounds
    5
    """
    assert scenario.origin is not None, "a card always has an origin"
    origin = scenario.origin
    raw = get_original_yaml_with_overrides(origin, ())
    quick_node = find_yaml_node_at_path(origin.tree, ("card", "quick"))
    if scenario.card is None or not isinstance(quick_node, MappingNode):
        return scenario if scenario.card is None else override(scenario, list(scenario.card.quick.items()))
    short = apply_overrides(raw, [(key, entry.node) for key, entry in quick_node.entries.items()])
    # These values belong to the card's file, so an entry or the user may replace them without a warning.
    return _validate_scenario(replace(short, history=replace(short.history, overridden=raw.history.overridden)))


def expand_sweep(
    source: str | os.PathLike[str] | Mapping[str, Any] | Scenario, overrides: Overrides = ()
) -> list[Scenario]:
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
    >>> [run.seed for run in expand_sweep(scenario, [("sweep", {"seed": [1, 2]})])]
    [1, 2]
    """
    if isinstance(source, Scenario):
        raw = _reload_scenario_with_overrides(source, overrides)
    elif isinstance(source, Mapping):
        raw = read_scenario_from_mapping(source, overrides, None)
    else:
        raw = read_scenario(source, overrides)
    scenario = _validate_scenario(raw)
    sweep = None if raw.tree is None else raw.tree.entries.get("sweep")
    if raw.tree is None or scenario.sweep is None or sweep is None or not isinstance(sweep.node, MappingNode):
        return [scenario]
    count = prod(len(values) for values in scenario.sweep.values())
    if count > MAX_RUNS:
        raise ScenarioError(
            [
                build_error_at_location(
                    sweep.key_location, "sweep", f"makes {count:,} runs; at most {MAX_RUNS:,} are allowed"
                )
            ]
        )
    single = replace(raw, tree=compare_entries.remove_scenario_sections(raw.tree, "sweep", "across"))
    axes = {key: entry.node.items for key, entry in sweep.node.entries.items() if isinstance(entry.node, ListNode)}
    runs: list[Scenario] = []
    problems: dict[Problem, None] = {}
    for values in product(*axes.values()):
        try:
            runs.append(_validate_scenario(apply_overrides(single, list(zip(axes, values, strict=True)))))
        except ScenarioError as error:
            problems.update(dict.fromkeys(error.problems))
    problems |= {} if problems else dict.fromkeys(_find_duplicate_sweep_values(runs, axes, scenario.sweep))
    if problems:
        raise ScenarioError(list(problems))
    return runs


def _find_duplicate_sweep_values(
    runs: Sequence[Scenario], axes: Mapping[str, Sequence[Node]], sweep: Mapping[str, Any]
) -> Iterator[Problem]:
    """Yield an error for each value under `sweep:` that is written differently from an earlier one but is equivalent.

    An example is `fedavg` followed by `{name: fedavg}`, which would run the same experiment twice.
    """
    stride = len(runs)
    for key, items in axes.items():
        stride //= len(items)  # The last key varies fastest.
        if any(isinstance(value, Mapping) for value in sweep[key]):
            along = runs[: stride * len(items) : stride]
            for index, run in enumerate(along):
                if run in along[:index]:
                    text = f"{format_value(sweep[key][index])} is listed twice in different spellings; remove one"
                    yield build_error_at_location(items[index].location, f"sweep.{key}.{index}", text)


def _reload_scenario_with_overrides(
    scenario: Scenario, overrides: Overrides, *, is_stored: bool = False
) -> RawScenario:
    """Apply overrides to the parsed YAML from which a scenario was loaded, and return the result.

    If the scenario object was changed after loading, its current fields are used instead of that YAML.
    """
    scenario = unset_gpu_nodes(scenario)
    if scenario.origin is not None:
        original = replace(get_original_yaml_with_overrides(scenario.origin, ()), is_stored=is_stored)
        if unset_gpu_nodes(_validate_scenario(original)) == scenario:
            return replace(get_original_yaml_with_overrides(scenario.origin, overrides), is_stored=is_stored)
    sections = {key: getattr(scenario, key) for key in get_config_keys(Scenario)}
    references = list_intact_references(scenario)
    return read_scenario_from_mapping(sections, overrides, scenario.folder, references, is_stored=is_stored)


def _validate_scenario(raw: RawScenario) -> Scenario:
    """Validate a parsed scenario. It may lack required keys that `across:` sets; it then takes the first setting's."""
    try:
        return _validate_sections(raw, raw)
    except ScenarioError as error:
        section = raw.tree and find_yaml_node_at_path(raw.tree, ("across",))
        if not isinstance(section, MappingNode) or not any(map(_reports_missing_key, error.problems)):
            raise
        report = ValidationContext()
        axes = parse_axes(section, get_config_keys(Scenario), report)
        if report.problems:
            raise
    return _validate_sections(_apply_choices(raw, [choices[0] for choices in axes.values()]), raw)


def _reports_missing_key(problem: Problem) -> bool:
    return "is missing" in problem.message or "refers to a key" in problem.message


def _validate_sections(raw: RawScenario, written: RawScenario) -> Scenario:
    """Validate the structure, each section, and then their combination. `written` lacks what `across:` filled in."""
    if raw.tree is None:
        raise ScenarioError(_sort_errors_by_location(raw.problems, raw.file))
    report = ValidationContext(
        list(raw.problems),
        Scenario,
        get_folder_for_relative_paths(raw.tree, raw.folder),
        is_stored=raw.is_stored,
    )
    full_tree, unset_variables = expand_paths(expand_weights_path(raw.tree, report.folder), raw.folder)
    full_tree = exchange_passwords(full_tree, report)
    # These sections override the others, so shorthands such as `strategy: fedavg` must be expanded first.
    if {"compare", "across", "sweep"} & full_tree.entries.keys():
        full_tree = expand_scenario_shorthands(full_tree, Scenario, report.folder)
    known = get_config_keys(Scenario)
    root_location = full_tree.location if full_tree.location.file else SourceLocation(raw.file)
    tree: MappingNode = full_tree
    raw_variants: tuple[compare_entries.UnvalidatedCompareEntry, ...] = ()
    labels: dict[int, str] = {}
    if "compare" in full_tree.entries:
        tree, labels = compare_entries.expand_compare_entries(full_tree, known, report)
        tree, raw_variants, report.compare_indices = compare_entries.extract_compare_variants(tree, known, report)
    tree, search = search_space.extract_hyperparameter_search(tree, report) if "sweep" in tree.entries else (tree, None)
    resolved, history = resolve_references(tree, written.history, report)
    values, _ = validate_section_keys(resolved, known, (), root_location, report, complete=raw.complete)
    if empty := list(find_null_groups(tree, raw.history, overridden=False)):
        report.problems += empty
        values["groups"] = INVALID
    valid = {key: value for key, value in values.items() if value is not INVALID}
    if raw.complete:
        for name, spec in known.items():
            if name not in values and not spec.required:
                valid[name] = spec.factory() if spec.factory else spec.default
    valid["folder"] = os.path.normpath(report.folder)
    supplied = None
    if isinstance(auto := valid.get("strategy"), Auto) and not report.problems:
        for path, message in find_refusals(auto, valid):
            report.add_problem(find_yaml_node_or_ancestor(tree, path).location, path, message)
        supplied = expand_auto(valid, resolved)
    if not raw.is_stored:
        for path, message in check_sections_are_compatible(valid):
            report.add_problem(find_yaml_node_or_ancestor(tree, path).location, path, message)
    if isinstance(seeds := valid.get("seeds"), tuple) and len(set(seeds)) < len(seeds):
        report.add_problem(tree.entries["seeds"].node.location, ("seeds",), "lists a seed twice; remove the duplicate")
    for path, message in _find_sweep_problems(valid.get("sweep") or {}, search):
        report.add_problem(find_yaml_node_or_ancestor(full_tree, path).location, path, message)
    across = find_yaml_node_at_path(full_tree, ("across",))
    axes = parse_axes(across, known, report) if isinstance(across, MappingNode) else {}
    built_variants: list[Variant] = []
    # Otherwise, every variant would repeat the scenario's problems.
    if all(problem.key.startswith("compare.") for problem in report.problems):
        try:
            built_variants = _build_compare_scenarios(replace(raw, problems=()), tree, str(valid["name"]), raw_variants)
        except ScenarioError as error:
            report.problems.extend(error.problems)
    if report.problems:
        problems = suggest_group_names(report.problems, tree, raw.history)
        # These warnings are the likely reason why a file or a group is missing.
        reasons = [*unset_variables, *find_null_groups(tree, raw.history, overridden=True)]
        raise ScenarioError(_sort_errors_by_location([*problems, *reasons], raw.file))
    if search is not None:
        _check_hyperparameter_bounds(raw, tree, search)
        valid["sweep"] = None  # Its lists are now part of the search space.
    if written is not raw and written.tree is not None:
        full_tree = written.tree
    if report.expanded_shorthand or written is not raw:
        full_tree = expand_scenario_shorthands(full_tree, Scenario, report.folder)
    origin = ScenarioOrigin(
        file=raw.file,
        folder=raw.folder,
        tree=full_tree,
        variants=tuple(built_variants),
        search=search,
        labels=labels,
        settings=_build_settings(written, full_tree, axes) if axes and not raw.is_stored else (),
        history=replace(history, unset_variables=unset_variables),
        supplied_by_auto=supplied,
    )
    if "client" in valid:
        valid["client"] = adopt_app_rate(valid["client"], str(valid["folder"]), raw)
    return _fill_node_and_host_counts(Scenario(**valid, origin=origin), is_stored=raw.is_stored)


def _apply_choices(raw: RawScenario, choices: Sequence[Choice]) -> RawScenario:
    # A group or a short key may replace a whole section, so the keys inside it come later.
    for choice in sorted(choices, key=lambda choice: (not choice.is_group, len(next(iter(choice.overrides), "")))):
        raw = apply_overrides(raw, list(choice.overrides.items()))
    return raw


def _build_settings(raw: RawScenario, tree: MappingNode, axes: Mapping[str, Sequence[Choice]]) -> tuple[Setting, ...]:
    """Build the scenario of each combination under `across:`, with the last axis varying fastest."""
    base = replace(raw, tree=compare_entries.remove_scenario_sections(tree, "across", "sweep", "figure"))
    settings: list[Setting] = []
    problems: dict[Problem, None] = {}
    for choices in product(*axes.values()):
        values = {axis: choice.name for axis, choice in zip(axes, choices, strict=True)}
        try:
            settings.append(Setting(values=values, scenario=_validate_scenario(_apply_choices(base, choices))))
        except ScenarioError as error:
            problems.update(dict.fromkeys(error.problems))
    if problems:
        raise ScenarioError(_sort_errors_by_location(list(problems), raw.file))
    return tuple(settings)


def _build_compare_scenarios(
    raw: RawScenario, tree: MappingNode, name: str, raw_variants: Sequence[compare_entries.UnvalidatedCompareEntry]
) -> list[Variant]:
    """Build a complete scenario for each `compare:` entry that overrides scenario keys.

    Raise one ScenarioError that lists the errors of all entries.
    """
    built: list[Variant] = []
    problems: dict[Problem, None] = {}
    for variant in raw_variants:
        base, overrides = compare_entries.remove_dropped_keys(tree, variant)
        base = compare_entries.remove_scenario_sections(base, *STUDY_SECTIONS)
        run_name = MappingEntry(variant.location, compare_entries.build_run_name(name, variant))
        base = MappingNode({**base.entries, "name": run_name}, base.location)
        removed = {key: node for key, node in variant.overrides.items() if key not in overrides}
        start = replace(raw, tree=base, history=record_removal(raw.history, tree, removed))
        try:
            scenario = _validate_entry(start, overrides)
        except ScenarioError as error:
            problems.update(
                dict.fromkeys(replace(p, key=variant.prefix_key_with_entry_path(p.key)) for p in error.problems)
            )
        else:
            built.append(
                Variant(
                    position=variant.position,
                    name=variant.name,
                    overridden_keys=variant.overridden_keys,
                    scenario=scenario,
                )
            )
    if problems:
        raise ScenarioError(_sort_errors_by_location(list(problems), raw.file))
    return built


def _validate_entry(raw: RawScenario, overrides: Mapping[str, Any]) -> Scenario:
    """Build an entry of `compare:`, without the scenario's probe if that cannot measure it."""
    try:
        return _validate_scenario(apply_overrides(raw, [*overrides.items()]))
    except ScenarioError:
        sets_probe = any(key.partition(".")[0] == "probe" for key in overrides)
        if sets_probe or raw.tree is None or "probe" not in raw.tree.entries:
            raise
        unprobed = replace(raw, tree=compare_entries.remove_scenario_sections(raw.tree, "probe"))
    return _validate_entry(unprobed, overrides)


def _check_hyperparameter_bounds(
    raw: RawScenario, tree: MappingNode, search: search_space.ParsedHyperparameterSearch
) -> None:
    """Raise ScenarioError if a bound or a listed value of a hyperparameter search gives an invalid scenario."""
    problems: dict[Problem, None] = {}
    base = replace(raw, tree=compare_entries.remove_scenario_sections(tree, *STUDY_SECTIONS))
    for key, node in search.values_to_validate:
        try:
            _validate_scenario(apply_overrides(base, [(key, node)]))
        except ScenarioError as error:
            problems.update(dict.fromkeys(error.problems))
    if problems:
        raise ScenarioError(_sort_errors_by_location(list(problems), raw.file))


def _fill_node_and_host_counts(scenario: Scenario, *, is_stored: bool) -> Scenario:
    """Fill in the default numbers of client groups (nodes) and workers (hosts), if the client count is known."""
    count = scenario.num_clients
    if count is None:
        return scenario
    on_cpu = get_requested_device(scenario.engine) == "cpu"
    if not on_cpu and not is_stored:
        return fill_gpu_nodes(scenario, count)
    engine = replace(scenario.engine, nodes=scenario.count_nodes(count))
    # The default number of GPU hosts stays open until the run starts.
    if on_cpu and isinstance(engine, RayEngine | MultiprocessEngine):
        engine = replace(engine, hosts=scenario.count_hosts(count))
    return replace(scenario, engine=engine)


def _find_sweep_problems(
    sweep: Mapping[str, Any], search: search_space.ParsedHyperparameterSearch | None
) -> Iterator[tuple[tuple[str, ...], str]]:
    if search is not None:
        sweep = {**sweep, **search.keys_sampled_from_ranges}
        message = None if search.options.metric is None else explain_unrankable_metric(search.options.metric)
        if message is not None:
            yield ("sweep", "metric"), message
    for key in sweep:
        first = key.split(".")[0]
        known = [name for name in get_config_keys(Scenario) if name not in STUDY_SECTIONS | {"folder"}]
        if first not in known:
            hint = suggest_scenario_key(first, known, Scenario)
            yield ("sweep", key), f"{format_value(key)} does not start with a scenario key{hint}"
    for key, values in sweep.items():
        for index in _find_duplicate_value_indices(values):
            yield ("sweep", key, str(index)), f"{format_value(values[index])} is listed twice; remove the duplicate"


def _find_duplicate_value_indices(values: Sequence[Any]) -> Iterator[int]:
    """Yield the list index of each value in a parameter sweep that repeats an earlier value.

    The numbers 1 and 1.0 count as equal, but the boolean `true` differs from both.
    """
    scalars: set[tuple[bool, Any]] = set()  # A set keeps a long list of seeds from taking quadratic time.
    others: list[Any] = []
    for index, value in enumerate(values):
        if isinstance(value, int | float | str | None):
            key = (isinstance(value, bool), value)
            if key in scalars:
                yield index
            scalars.add(key)
        else:
            if value in others:
                yield index
            others.append(value)


def _sort_errors_by_location(problems: Sequence[Problem], file: str) -> list[Problem]:
    """Remove duplicate validation errors of a scenario, and sort the rest by file and line.

    Errors in the scenario file come first, then those in the files that it extends, and then those in overrides.
    """

    def rank(problem: Problem) -> int:
        if problem.column == 0:
            return 2
        return 0 if problem.file == file else 1

    ordered = sorted(dict.fromkeys(problems), key=lambda p: (rank(p), p.file if rank(p) == 1 else "", p.line, p.column))
    return [
        replace(p, key=escape_control_characters(p.key[:MAX_KEY_LENGTH]), message=escape_control_characters(p.message))
        for p in ordered
    ]


_provided_objects: ContextVar[Overrides] = ContextVar("objects", default=())


@contextmanager
def use_python_objects_as_plugins(values: Overrides) -> Iterator[None]:
    """Context manager that lets a scenario refer to in-memory Python objects, such as a model class.

    While it is active, a reference such as `object:Net` resolves to the matching object in `values`.
    """
    token = _provided_objects.set(values)
    try:
        yield
    finally:
        _provided_objects.reset(token)


def _resolve_python_object_references(raw: RawScenario) -> RawScenario:
    """Replace references such as `object:Net` in a parsed scenario with the Python objects that they name.

    The caller registers these objects with the context manager `use_python_objects_as_plugins`.
    """
    if raw.tree is None or not _provided_objects.get():
        return raw
    tree = _replace_references_with_python_objects(raw.tree, ())
    assert isinstance(tree, MappingNode)
    return replace(raw, tree=tree)


def _replace_references_with_python_objects(node: Node, path: tuple[str, ...]) -> Node:
    if isinstance(node, MappingNode):
        entries = {
            name: MappingEntry(entry.key_location, _replace_references_with_python_objects(entry.node, (*path, name)))
            for name, entry in node.entries.items()
        }
        return MappingNode(entries, node.location)
    if isinstance(node, ListNode):
        return ListNode(
            tuple(
                _replace_references_with_python_objects(item, (*path, str(number)))
                for number, item in enumerate(node.items)
            ),
            node.location,
        )
    if not isinstance(node.value, str) or not node.value.startswith(f"{OBJECT_PREFIX}:"):
        return node
    for option in _provided_objects.get():
        prefix = () if isinstance(option, str) else tuple(option[0].split("."))
        if prefix and path[: len(prefix)] == prefix:
            value = _get_nested_value_at_key_path(option[1], path[len(prefix) :], node.location)
            hashing: Hashing = "sample" if node.value.startswith(SAMPLED_PREFIX) else "all"
            # The reference must match, or this is a different object.
            if value is not None and str(build_plugin_ref_from_object(value, None, hashing).text) == node.value:
                return ScalarNode(PluginNameWithObject.from_object(node.value, value), node.location)
    return node


def _get_nested_value_at_key_path(value: Any, path: Sequence[str], location: SourceLocation) -> Any:
    """Return the value at a scenario key path inside nested dicts, lists or objects, or None if there is none."""
    # If the path ends in a key that selects a plugin, such as `name` or `kind`, the result is the user's plugin object.
    if not path:
        return value
    name = path[0]
    if isinstance(value, Mapping) and name in value:
        return _get_nested_value_at_key_path(value[name], path[1:], location)
    if isinstance(value, list | tuple) and name.isdecimal() and int(name) < len(value):
        return _get_nested_value_at_key_path(value[int(name)], path[1:], location)
    if len(path) == 1:
        tag = plugin_object_to_yaml_mapping(PythonObjectInScenario(value), location, name).entries[name].node
        return (
            tag.value.target if isinstance(tag, ScalarNode) and isinstance(tag.value, PythonObjectInScenario) else None
        )
    return _get_nested_value_at_key_path(getattr(value, name), path[1:], location) if hasattr(value, name) else None
