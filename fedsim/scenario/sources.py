"""Find where each value of a scenario was set: in its file, in the base file, by an option, or by default."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, fields
from typing import Any

from fedsim.core import Problem, ScenarioError
from fedsim.scenario.auto import get_supplied_keys
from fedsim.scenario.override_merging import REFERENCE_KEY
from fedsim.scenario.scenario import Scenario
from fedsim.scenario.serialization import to_mapping
from fedsim.scenario.yaml_tree import (
    Node,
    SourceLocation,
    find_yaml_node_at_path,
    find_yaml_node_or_ancestor,
    parse_reference,
)


@dataclass(frozen=True)
class ValueWithSource:
    """A scenario value together with where it was set.

    Attributes
    ----------
    value : the value, as a number, string, list or dict.
    source : "file", "base", "--set", "sweep" or "default".
    location : the file, line and column, or None for a default.

    Examples
    --------
    >>> ValueWithSource(0.1, "default").source
    'default'
    """

    value: Any
    source: str
    location: SourceLocation | None = None


def get_value_sources(scenario: Scenario) -> dict[str, ValueWithSource]:
    """Return every value of a scenario together with where it was set, such as the file or a `--set` option.

    Parameters
    ----------
    scenario : the scenario to inspect.

    Returns
    -------
    The values and their sources, by dotted key. Defaults are included.

    Examples
    --------
    >>> from fedsim.scenario import from_dict
    >>> settings = {"name": "x", "rounds": 1, "data": {"dataset": "digits", "clients": 4}, "model": "linear"}
    >>> values = get_value_sources(from_dict(settings, ["rounds=2"]))
    >>> [(values[key].value, values[key].source) for key in ("name", "rounds", "client.lr")]
    [('x', 'file'), (2, '--set'), (0.1, 'default')]
    """
    values = {}
    for path, value in _flatten_scenario_settings(to_mapping(scenario)):
        written = ("strategy",) if _is_chosen_by_auto(scenario, path) else path
        node = _find_written_value(scenario.origin.tree, written) if scenario.origin is not None else None
        values[".".join(path)] = (
            ValueWithSource(value, node.location.source, node.location) if node else ValueWithSource(value, "default")
        )
    return values


def _is_chosen_by_auto(scenario: Scenario, path: tuple[str, ...]) -> bool:
    supplied = get_supplied_keys(scenario)
    return supplied is not None and ".".join(path) in (*supplied, "strategy.name", "strategy.server_optimizer.kind")


def format_location(location: SourceLocation) -> str:
    """Return the file and line of a value, or the option that gave it."""
    if location.column:
        return f"{location.file}:{location.line}"
    # Options such as `--strategies` become an override that the user never typed.
    return "command line" if location.file.startswith(("--set compare=", "--set across=")) else location.file


def _find_written_value(tree: Node, path: tuple[str, ...]) -> Node | None:
    """Return the node that sets a key: its own, or a reference to a section that contains it."""
    nearest = find_yaml_node_or_ancestor(tree, path)
    if parse_reference(nearest):
        return nearest
    return find_yaml_node_at_path(tree, path) or find_yaml_node_at_path(nearest, [REFERENCE_KEY])


def _flatten_scenario_settings(value: Any, path: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], Any]]:
    """Flatten a nested scenario mapping, and yield (key path, value) for each individual setting.

    A list counts as one setting unless it contains mappings.
    """
    if isinstance(value, Mapping) and (value or not path):
        for key, inner in value.items():
            yield from _flatten_scenario_settings(inner, (*path, key))
    elif isinstance(value, list) and any(isinstance(item, Mapping) for item in value):
        for number, item in enumerate(value):
            yield from _flatten_scenario_settings(item, (*path, str(number)))
    else:
        yield path, value


def add_source_locations(scenario: Scenario, error: ScenarioError) -> ScenarioError:
    """Add FILE:LINE:COL to each line of an error, so that the user can find the setting in the scenario.

    Parameters
    ----------
    scenario : the scenario that caused the error.
    error : an error whose lines start with a dotted key, as in `data.path: ...`.

    Returns
    -------
    A new error, or the same one if it already has locations or the scenario has no recorded source.

    Examples
    --------
    >>> from fedsim.scenario import from_dict
    >>> scenario = from_dict({"name": "demo", "rounds": 5, "data": {"dataset": "digits", "clients": 4},
    ...                       "model": {"name": "linear"}})
    >>> print(add_source_locations(scenario, ScenarioError("rounds: is too small")))
    <dict>:1:1: rounds: is too small
    """
    if error.problems or scenario.origin is None:
        return error
    sections = {f.name for f in fields(Scenario)}
    origin = scenario.origin
    problems = []
    for line in str(error).splitlines():
        key, colon, message = line.partition(": ")
        has_key = bool(colon) and key.split(".")[0] in sections and " " not in key
        location = find_yaml_node_or_ancestor(origin.tree, key.split(".")).location if has_key else origin.tree.location
        problems.append(
            Problem(
                location.file or origin.file,
                location.line,
                location.column,
                key if has_key else "",
                message if has_key else line,
            )
        )
    return ScenarioError(problems)
