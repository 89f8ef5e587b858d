"""The names under which the entries of a comparison appear in figures and in the main table."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any

from fedsim.analysis.results.run_set import format_key_value
from fedsim.core import ScenarioError
from fedsim.core.strategy_traits import read_traits
from fedsim.scenario import Scenario, Variant, to_mapping
from fedsim.scenario.paper_names import TAG_KEYS, find_method_parts, flatten_settings, format_method_name


def name_entries(
    scenario: Scenario,
    entries: Mapping[str, Any],
    scenarios: Mapping[str, Scenario],
    tuned: Collection[str],
    axes: Collection[str],
) -> dict[str, str]:
    """Return each entry's name by its label: its `label:`, the name of a variant, or the name in the method's paper.

    `entries` and `scenarios` are in the order of `compare:`. An option in `tuned` appears only if the entry sets it.
    A component that `axes` vary belongs to the setting, and not to the name.

    Raises
    ------
    ScenarioError : two entries have the same `label:`.
    """
    given = scenario.origin.labels if scenario.origin is not None else {}
    names = {
        label: given.get(position) or _name_entry(label, entry, scenarios[label], tuned, axes)
        for position, (label, entry) in enumerate(entries.items())
    }
    counts = Counter(names.values())
    # Entries that differ in a list would get the same name.
    names |= {label: label for k, label in enumerate(entries) if counts[names[label]] > 1 and k not in given}
    if repeated := [name for name, count in Counter(names.values()).items() if count > 1]:
        raise ScenarioError(f"compare: two entries have the label {repeated[0]!r}; change one")
    return names


def name_rules(scenario: Scenario, rules: Mapping[str, Any]) -> dict[str, str]:
    """Return the names of strategies by their labels. If two would be equal, all keep their labels."""
    names = {
        label: format_method_name(find_method_parts(replace(scenario, strategy=rule))) for label, rule in rules.items()
    }
    return names if len({*names.values()}) == len(names) else {}


def _name_entry(label: str, entry: Any, scenario: Scenario, tuned: Collection[str], axes: Collection[str]) -> str:
    parts = {
        key: part
        for key, part in find_method_parts(scenario).items()
        if not {key, *(f"{key}.{tag}" for tag in TAG_KEYS)} & {*axes}
    }
    free = [key for key in (*tuned, *axes) if f":{key.removeprefix('strategy.')}=" not in label]
    if not isinstance(entry, Variant):
        return format_method_name(parts, without=free)
    settings = {key[1:]: text for key, text in flatten_settings(to_mapping(scenario), "").items()}
    tags = {settings.get(f"{key}.{tag}"): key for key in parts for tag in TAG_KEYS}
    named_after = tags.get(label.partition(":")[0])
    is_plugin = label.startswith(f"{read_traits(scenario.strategy).name}:")
    if not is_plugin and (named_after is None or (named_after == "strategy" and ":" not in label)):
        return label
    changed = [key for key in entry.overridden_keys if not key.startswith(tuple(f"{part}." for part in parts))]
    values = {key: settings[key] for key in changed if key in settings and key not in parts}
    if len(values) < len([key for key in changed if key not in parts]):  # A list has no short form.
        return label
    return format_method_name(parts, free, [format_key_value(key, value) for key, value in values.items()])
