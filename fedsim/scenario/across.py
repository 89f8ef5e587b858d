"""Parse `across:`, the settings in which `fedsim compare` runs every entry.

Each key is an axis, and the settings are all combinations. An axis is a scenario key with a list of values, or has a
name of its own and lists named groups of keys:

    across:
      dataset:
        - {name: Digits, data.dataset: digits, model: linear}
        - {name: MNIST, data.dataset: mnist, model: cnn}
      data.partition.alpha: [0.1, 1]
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from math import prod

from fedsim.core.addresses import hide_option
from fedsim.metrics.passwords import hide_nested_passwords
from fedsim.scenario.checks.compare_entries import FIXED_IN_VARIANTS
from fedsim.scenario.key_hints import suggest_scenario_key
from fedsim.scenario.paper_names import TAG_KEYS, format_setting
from fedsim.scenario.scenario import Scenario
from fedsim.scenario.validation import ValidationContext
from fedsim.scenario.yaml_tree import ListNode, MappingEntry, MappingNode, Node, ScalarNode, yaml_node_to_python_value

MAX_SETTINGS = 1_000
_FIXED = FIXED_IN_VARIANTS | {
    "name": "all settings belong to one study",
    "strategy": "each entry of `compare:` has its own strategy; list the values as entries, or use --tune",
    "compare": "every entry runs in every setting",
    "sweep": "`fedsim compare` does not run a sweep",
    "across": "add another axis instead",
}


@dataclass(frozen=True)
class Choice:
    """One value of an axis: its name in tables, and the scenario keys that it sets."""

    name: str
    overrides: Mapping[str, Node]
    is_group: bool = False


def parse_axes(section: MappingNode, sections: Collection[str], report: ValidationContext) -> dict[str, list[Choice]]:
    """Return the values of each axis. `sections` are the top-level scenario keys. Problems go to `report`."""
    axes = {}
    for axis, entry in section.entries.items():
        choices = axes[axis] = _parse_axis(axis, entry, sections, report)
        names = [choice.name for choice in choices]
        for name in {name for name in names if names.count(name) > 1}:
            report.add_problem(entry.node.location, ("across", axis), f"{name} is listed twice; remove the duplicate")
        for key in dict.fromkeys(key for choice in choices for key in choice.overrides):
            first = key.partition(".")[0]
            if first in _FIXED:
                report.add_problem(entry.key_location, ("across", axis), f"cannot vary {key}: {_FIXED[first]}")
            elif first not in sections:
                text = f"{key} does not start with a scenario key{suggest_scenario_key(first, sections, Scenario)}"
                report.add_problem(entry.key_location, ("across", axis), text)
    if (count := prod(map(len, axes.values()))) > MAX_SETTINGS:
        report.add_problem(
            section.location, ("across",), f"makes {count:,} settings; at most {MAX_SETTINGS:,} are allowed"
        )
    return axes


def _parse_axis(axis: str, entry: MappingEntry, sections: Collection[str], report: ValidationContext) -> list[Choice]:
    node = entry.node
    if isinstance(node, MappingNode) and node.entries:  # {Digits: {...}, MNIST: {...}}
        groups = {name: item.node for name, item in node.entries.items() if isinstance(item.node, MappingNode)}
        if len(groups) == len(node.entries):
            return [_build_group(name, group.entries) for name, group in groups.items()]
    if not isinstance(node, ListNode) or not node.items:
        text = "must list values, such as [0.1, 1], or named groups, such as [{name: small, model: linear}]"
        report.add_problem(node.location, ("across", axis), text)
        return []
    mappings = [item for item in node.items if isinstance(item, MappingNode)]
    # `model: [{name: mlp, hidden: [8]}]` lists values, while `model: [{name: Small, model: mlp}]` lists groups.
    is_key = axis.partition(".")[0] in sections
    if not mappings or (is_key and not all(_is_group(item, sections) for item in mappings)):
        names = _name_values(axis, [yaml_node_to_python_value(item) for item in node.items])
        return [Choice(name, {axis: item}) for name, item in zip(names, node.items, strict=True)]
    choices = []
    for index, item in enumerate(node.items):
        name = item.entries.get("name") if isinstance(item, MappingNode) else None
        if name is None or not isinstance(item, MappingNode) or not isinstance(name.node, ScalarNode):
            report.add_problem(item.location, ("across", axis, str(index)), "a group of keys needs a `name`")
            continue
        keys = {key: inner for key, inner in item.entries.items() if key != "name"}
        choices.append(_build_group(format_setting(name.node.value), keys))
    return choices


def _is_group(node: MappingNode, sections: Collection[str]) -> bool:
    others = [key for key in node.entries if key != "name"]
    return "name" in node.entries and bool(others) and all(key.partition(".")[0] in sections for key in others)


def _build_group(name: str, entries: Mapping[str, MappingEntry]) -> Choice:
    return Choice(name, {key: entry.node for key, entry in entries.items()}, is_group=True)


def _name_values(axis: str, values: list[object]) -> list[str]:
    """Name a section by its kind, followed by its options.

    >>> _name_values("data.partition", [1.0, None, {"kind": "dirichlet", "alpha": 0.1}, [8, 8]])
    ['1', 'none', 'dirichlet, alpha = 0.1', '[8, 8]']
    """
    names = []
    for number, value in enumerate(values, start=1):
        if isinstance(value, str | int) and (hidden := hide_option(axis, value)) != value:
            names.append(f"{hidden} {number}")
        elif isinstance(value, Mapping):
            options = ((key, format_setting(option)) for key, option in hide_nested_passwords(value).items())
            names.append(", ".join(text if key in TAG_KEYS else f"{key} = {text}" for key, text in options))
        else:
            names.append("none" if value is None else format_setting(value))
    return names
