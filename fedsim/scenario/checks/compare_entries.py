"""Parse the variants under `compare:`. A variant is a named copy of the scenario with some keys overridden.

An entry with a scenario key next to its name is a variant; any other entry is a strategy. A variant that is named after
a strategy and has no `strategy:` key uses that strategy, with the options given in the entry: `{name: fedstale, beta:
0.3, client: {lr: 0.01}}`. A key that is both an option and a scenario key counts as an option.

The name of a personalization method works alike, unless the entry has `strategy` or `personal`.
"""

from __future__ import annotations

import re
from collections.abc import Container, Iterator, Mapping
from dataclasses import dataclass
from difflib import get_close_matches
from typing import Any

from fedsim.core.addresses import hide_option, hide_passwords
from fedsim.plugins.reference import PythonObjectInScenario
from fedsim.scenario.config_types import (
    ConfigKeySpec,
    ValuesAllowedForKey,
    get_config_keys,
    get_values_allowed_by_annotation,
)
from fedsim.scenario.error_messages import did_you_mean, format_value
from fedsim.scenario.key_hints import suggest_scenario_key
from fedsim.scenario.ready_made_entries import READY_MADE, REMOVED, build_ready_made_entry, personalize
from fedsim.scenario.scenario import Scenario
from fedsim.scenario.validation import ValidationContext
from fedsim.scenario.yaml_tree import (
    ListNode,
    MappingEntry,
    MappingNode,
    Node,
    ScalarNode,
    SourceLocation,
    UnparsableYamlValue,
    find_yaml_node_at_path,
    is_bare_name,
    yaml_node_to_python_value,
)
from fedsim.strategies.shorthands.auto import Auto

FIXED_IN_VARIANTS = {
    "seed": "all entries of a comparison use the same seeds; use --seeds",
    "seeds": "all entries of a comparison use the same seeds",
    "compare": "a variant is a single entry of a comparison",
    "across": "every entry runs in every setting",
    "sweep": "a variant is a single entry of a comparison",
    "tune": "all entries get the same tuning; name an entry's own keys under `tune.entries`",
    "card": "`card:` describes the whole comparison",
    "figure": "a figure shows the whole comparison",
    "folder": "relative paths are resolved against the scenario's folder",
}
STRATEGY_KEYS = frozenset({"strategy", "strategy.name"})
"""The keys that select a variant's strategy explicitly, regardless of the variant's name."""
METHOD_KEYS = ("personal.", "client.hooks.", "client.objective.", "client.sam_rho.", "client.work.", "client.app.")
MAX_NAME_LENGTH = 200


@dataclass(frozen=True)
class UnvalidatedCompareEntry:
    """An entry of the scenario's `compare:` list that overrides scenario keys, as parsed before validation.

    It holds the entry's index, name and overrides. `is_named_after_strategy` is True if the name is that of a strategy,
    such as `fedavg`. The entry then runs that strategy, and may also set its options.
    """

    position: int
    name: str
    location: SourceLocation
    overrides: Mapping[str, Node]
    is_named_after_strategy: bool = False

    @property
    def overridden_keys(self) -> tuple[str, ...]:
        """The dotted scenario keys that this entry of `compare:` overrides, except the name of its strategy."""
        keys = (key for key, _ in _iterate_dotted_key_values(self.overrides))
        return tuple(key for key in keys if key not in STRATEGY_KEYS)

    def prefix_key_with_entry_path(self, key: str) -> str:
        """Convert a scenario key, such as `client.lr`, to its path in this `compare:` entry, for error messages."""
        relative_key = key.removeprefix("strategy").removeprefix(".") if self.is_named_after_strategy else key
        return f"compare.{self.position}{'.' if relative_key else ''}{relative_key}"


def expand_compare_entries(
    tree: MappingNode, sections: Mapping[str, ConfigKeySpec], report: ValidationContext
) -> tuple[MappingNode, dict[int, str]]:
    """Replace ready-made entries by their keys, and take out the labels. Return the tree and the labels by position."""
    listed = tree.entries.get("compare")
    if listed is None or not isinstance(listed.node, ListNode):
        return tree, {}
    strategies = get_values_allowed_by_annotation(sections["strategy"].annotation)
    personal = get_values_allowed_by_annotation(sections["personal"].annotation).config_classes or {}
    items = expand_bare_names(tree, listed.node)
    labels = {}
    for position, node in enumerate(items):
        if _reject_command_line_spelling(node, position, report):
            node = items[position] = ScalarNode(UnparsableYamlValue(), node.location)
        if not isinstance(node, MappingNode):
            continue
        # A plugin keeps its own option `label`, and an installed plugin keeps the name of a ready-made entry.
        options = _find_strategy_options(node, strategies, report.folder)
        if "label" in node.entries and "label" not in (options or {}):
            label = node.entries["label"].node
            text = yaml_node_to_python_value(label)
            if not isinstance(text, str | int | float) or not 0 < len(str(text).strip()) <= MAX_NAME_LENGTH:
                message = f"must be text of 1 to {MAX_NAME_LENGTH} characters, got {format_value(text)}"
                report.add_problem(label.location, ("compare", str(position), "label"), message)
            labels[position] = str(text).strip()
            node = items[position] = remove_scenario_sections(node, "label")
        name = yaml_node_to_python_value(node).get("name")
        if options is not None or not isinstance(name, str):
            continue
        if name in READY_MADE:
            if READY_MADE[name] not in map(_get_section_name, node.entries):
                ready = _to_node(build_ready_made_entry(name, yaml_node_to_python_value(tree)), node.location)
                assert isinstance(ready, MappingNode)
                # The entry's own keys are applied last.
                entries = {key: entry for key, entry in ready.entries.items() if key not in node.entries}
                items[position] = MappingNode(entries | {**node.entries}, node.location)
                labels.setdefault(position, name.capitalize())
        elif name in personal:
            items[position] = _expand_personal_entry(node, name, get_config_keys(personal[name]), sections, tree)
    entry = MappingEntry(listed.key_location, ListNode(tuple(items), listed.node.location))
    return MappingNode({**tree.entries, "compare": entry}, tree.location), labels


def expand_bare_names(tree: MappingNode, listed: ListNode) -> list[Node]:
    """Return the entries of `compare:`, with a mapping for each bare name.

    The name of the scenario's own strategy inherits its options, unless another entry has that name too.
    """
    own = find_yaml_node_at_path(tree, ("strategy",))
    options = own.entries if isinstance(own, MappingNode) else {}
    default = get_values_allowed_by_annotation(get_config_keys(Scenario)["strategy"].annotation).default_tag
    own_name = yaml_node_to_python_value(options["name"].node) if "name" in options else default
    names = [yaml_node_to_python_value(find_yaml_node_at_path(node, ("name",)) or node) for node in listed.items]
    items = list(listed.items)
    for position, node in enumerate(items):
        if is_bare_name(node):
            inherited = options if names[position] == own_name and names.count(own_name) == 1 else {}
            items[position] = MappingNode({**inherited, "name": MappingEntry(node.location, node)}, node.location)
    return items


def _reject_command_line_spelling(node: Node, position: int, report: ValidationContext) -> bool:
    """Report an entry such as `fedstale:beta=0.3`, which would be taken for a plugin. Return whether it is one."""
    is_name_alone = isinstance(node, MappingNode) and node.entries.keys() == {"name"}
    text = yaml_node_to_python_value(node)["name"] if is_name_alone else None
    name, *options = re.split(r":([\w.]+)=", text) if isinstance(text, str) else [""]
    if not options:
        return False
    keys = "".join(f", {key}: {value}" for key, value in zip(options[::2], options[1::2], strict=True))
    message = f"{format_value(text)} is the spelling of --strategies; here, write {{name: {name}{keys}}}"
    report.add_problem(node.location, ("compare", str(position)), message)
    return True


def _expand_personal_entry(
    node: MappingNode, method: str, options: Container[str], sections: Container[str], tree: MappingNode
) -> MappingNode:
    """Turn the name of a personalization method into a variant, unless the entry selects another method."""
    given = {key: entry for key, entry in node.entries.items() if key != "name"}
    own = {key: entry for key, entry in given.items() if key in options}
    others = {key: entry for key, entry in given.items() if key not in options}
    selects_method = not others.keys().isdisjoint({*STRATEGY_KEYS, "personal", "personal.method"})
    if selects_method or any(_get_section_name(key) not in sections for key in others):
        return node
    name = _format_compare_entry_label(method, {key: entry.node for key, entry in given.items()})
    variant = _to_node({"name": name, **personalize(yaml_node_to_python_value(tree))}, node.location)
    assert isinstance(variant, MappingNode)
    section = MappingNode({"method": node.entries["name"], **own}, node.location)
    return MappingNode({**variant.entries, "personal": MappingEntry(node.location, section), **others}, node.location)


def _to_node(value: Any, location: SourceLocation) -> Node:
    if not isinstance(value, dict):
        return ScalarNode(value, location)
    return MappingNode({key: MappingEntry(location, _to_node(item, location)) for key, item in value.items()}, location)


def extract_compare_variants(
    tree: MappingNode, sections: Mapping[str, ConfigKeySpec], report: ValidationContext
) -> tuple[MappingNode, tuple[UnvalidatedCompareEntry, ...], tuple[int, ...]]:
    """Split the entries of `compare:` into plain strategies and variants, which override other scenario keys.

    Returns
    -------
    A tuple of three items:

    - the parsed scenario, with only the plain strategies left under `compare:`;
    - the variants;
    - the index that each plain strategy had in the original list.
    """
    # `sections` describes the top-level keys of a scenario.
    listed = tree.entries.get("compare")
    if listed is None or not isinstance(listed.node, ListNode):
        return tree, (), ()
    strategies = get_values_allowed_by_annotation(sections["strategy"].annotation)
    own_strategy = yaml_node_to_python_value(
        find_yaml_node_at_path(tree, ("strategy", "name")) or ScalarNode(strategies.default_tag, tree.location)
    )
    plain_strategies: dict[int, Node] = {}
    variants: list[UnvalidatedCompareEntry] = []
    for position, node in enumerate(listed.node.items):
        options = _find_strategy_options(node, strategies, report.folder)
        if not isinstance(node, MappingNode) or not _is_compare_entry_with_overrides(
            node, options, strategies, sections
        ):
            plain_strategies[position] = node
            continue
        variant = _parse_compare_entry(position, node, options, sections, report)
        if variant is not None and options is None and not STRATEGY_KEYS & {*node.entries}:
            _reject_misleading_strategy_name(variant, str(own_strategy), strategies, report)
        variants += [] if variant is None else [variant]
    if len(plain_strategies) == len(listed.node.items):
        return tree, (), tuple(plain_strategies)
    for number, variant in enumerate(variants):
        if any(variant.name == other.name for other in variants[:number]):
            report.add_problem(
                variant.location,
                ("compare", str(variant.position), "name"),
                f"{format_value(variant.name)} is listed twice; remove the duplicate",
            )
    entries = {key: entry for key, entry in tree.entries.items() if key != "compare"}
    if plain_strategies:
        entries["compare"] = MappingEntry(
            listed.key_location, ListNode(tuple(plain_strategies.values()), listed.node.location)
        )
    return MappingNode(entries, tree.location), tuple(variants), tuple(plain_strategies)


def _find_strategy_options(
    node: Node, strategies: ValuesAllowedForKey, folder: str
) -> Mapping[str, ConfigKeySpec] | None:
    """Return the options that a strategy accepts, if a `compare:` entry has that strategy's name, else None."""
    name_entry = node.entries.get("name") if isinstance(node, MappingNode) else None
    name = name_entry.node.value if name_entry is not None and isinstance(name_entry.node, ScalarNode) else None
    chosen = strategies.choose_config_class({"name": name}, folder) if name is not None else None
    if chosen is not None:
        return get_config_keys(chosen)
    # Treat text that looks like a plugin reference as one, so that its error is reported. "K: 5" and "lr:high" are
    # names.
    module, _, plugin_ref = str(name).partition(":")
    has_identifiers = all(part.isidentifier() for part in (*module.split("."), *plugin_ref.split(".")))
    looks_like_plugin = (
        isinstance(name, PythonObjectInScenario)
        or ".py" in module
        or (has_identifiers and ("." in module or plugin_ref[:1].isupper()))
    )
    return {} if looks_like_plugin and strategies.is_plugin_name(name) else None


def _is_compare_entry_with_overrides(
    node: MappingNode,
    options: Mapping[str, ConfigKeySpec] | None,
    strategies: ValuesAllowedForKey,
    sections: Mapping[str, ConfigKeySpec],
) -> bool:
    # `auto` supplies keys of other sections.
    if options == get_config_keys(Auto):
        return True
    keys = [key for key in node.entries if key != "name" and key not in (options or {})]
    if options is None and not did_you_mean(
        yaml_node_to_python_value(node).get("name"), strategies.config_classes or {}
    ):
        return any(_get_section_name(key) in sections or did_you_mean(key, sections) for key in keys)
    return any(_get_section_name(key) in sections for key in keys)


def _get_section_name(key: str) -> str:
    return key.partition(".")[0]


def _parse_compare_entry(
    position: int,
    node: MappingNode,
    options: Mapping[str, ConfigKeySpec] | None,
    sections: Mapping[str, ConfigKeySpec],
    report: ValidationContext,
) -> UnvalidatedCompareEntry | None:
    """Parse an entry of `compare:` that overrides scenario keys. Report errors and return None if it is invalid."""
    path = ("compare", str(position))
    valid = True
    named_after_strategy = options is not None and not STRATEGY_KEYS & {*node.entries}
    strategy_keys = options if options is not None and named_after_strategy else {}
    values = {key: entry for key, entry in node.entries.items() if key != "name" and key not in strategy_keys}
    for key, entry in values.items():
        if _get_section_name(key) in FIXED_IN_VARIANTS:
            report.add_problem(
                entry.key_location,
                (*path, key),
                f"cannot be changed by a variant: {FIXED_IN_VARIANTS[_get_section_name(key)]}",
            )
            valid = False
        elif _get_section_name(key) not in sections:
            suffix = f", and not an option of {yaml_node_to_python_value(node)['name']}" if named_after_strategy else ""
            report.add_problem(
                entry.key_location,
                (*path, key),
                f"is not a scenario key{suffix}{suggest_scenario_key(key, {**sections, **strategy_keys}, Scenario)}",
            )
            valid = False
    name_entry = node.entries.get("name")
    if name_entry is None:
        report.add_problem(node.location, (*path, "name"), "is missing; every variant needs a name")
        return None
    name = yaml_node_to_python_value(name_entry.node)
    if named_after_strategy:  # A Python object is labeled with its reference.
        overrides = {key: entry.node for key, entry in node.entries.items() if key != "name"}
        name = _format_compare_entry_label(
            str(strategy_keys["name"].default if "name" in strategy_keys else name), overrides
        )
    if not isinstance(name, str) or not name.strip() or len(name) > MAX_NAME_LENGTH:
        report.add_problem(
            name_entry.node.location,
            (*path, "name"),
            f"must be text of 1 to {MAX_NAME_LENGTH} characters, got {format_value(name)}",
        )
        return None
    nodes = {key: entry.node for key, entry in values.items()}
    if named_after_strategy:
        strategy = {key: entry for key, entry in node.entries.items() if key == "name" or key in strategy_keys}
        nodes = {"strategy": MappingNode(strategy, node.location), **nodes}
    return UnvalidatedCompareEntry(position, name, node.location, nodes, named_after_strategy) if valid else None


def _reject_misleading_strategy_name(
    variant: UnvalidatedCompareEntry, actual: str, strategies: ValuesAllowedForKey, report: ValidationContext
) -> None:
    """Report an error if a `compare:` entry is named like one strategy but would run another."""
    # Such an entry may build the method from its parts.
    if any(f"{key}.".startswith(METHOD_KEYS) for key in variant.overridden_keys):
        return
    names = {name.replace("_", ""): name for name in strategies.config_classes or {}}
    close = get_close_matches(variant.name.lower().replace("-", "").replace("_", ""), names, n=1, cutoff=0.85)
    similar = names[close[0]] if close else actual
    if similar != actual:
        text = f"looks like {similar}, but this variant would run {actual}; write {similar}, or add `strategy:`"
        report.add_problem(variant.location, ("compare", str(variant.position), "name"), text)


def _format_compare_entry_label(name: str, options: Mapping[str, Node]) -> str:
    """Return the label of a compared strategy with its options, as `name:key=value:...` on the command line."""
    parts = (hide_passwords(f"{key}={hide_option(key, value)}") for key, value in _iterate_dotted_key_values(options))
    return ":".join([name, *parts])[:MAX_NAME_LENGTH]


def _iterate_dotted_key_values(values: Mapping[str, Node], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield (dotted key, value as text) for each innermost value of nested mappings."""
    for key, node in values.items():
        if isinstance(node, MappingNode) and node.entries:
            yield from _iterate_dotted_key_values(
                {name: entry.node for name, entry in node.entries.items()}, f"{prefix}{key}."
            )
        else:
            value = yaml_node_to_python_value(node)
            yield f"{prefix}{key}", value if isinstance(value, str) else format_value(value)


def remove_scenario_sections(tree: MappingNode, *keys: str) -> MappingNode:
    """Return a copy of a parsed scenario without the given top-level sections."""
    return MappingNode({key: entry for key, entry in tree.entries.items() if key not in keys}, tree.location)


def remove_dropped_keys(tree: MappingNode, variant: UnvalidatedCompareEntry) -> tuple[MappingNode, dict[str, Node]]:
    """Return the scenario without the keys that a ready-made entry drops, and the entry's other overrides."""
    overrides = {}
    for key, node in variant.overrides.items():
        section, _, inner = key.partition(".")
        if not isinstance(node, ScalarNode) or node.value is not REMOVED:
            overrides[key] = node
        elif not inner:
            tree = remove_scenario_sections(tree, section)
        elif isinstance(parent := tree.entries[section].node, MappingNode):
            entry = MappingEntry(tree.entries[section].key_location, remove_scenario_sections(parent, inner))
            tree = MappingNode({**tree.entries, section: entry}, tree.location)
    return tree, overrides


def build_run_name(scenario: str, variant: UnvalidatedCompareEntry) -> ScalarNode:
    """Return the run name for an entry of `compare:`, in the form "scenario name: entry name"."""
    return ScalarNode(
        f"{scenario[: MAX_NAME_LENGTH - 2 - len(variant.name)]}: {variant.name}"[:MAX_NAME_LENGTH], variant.location
    )
