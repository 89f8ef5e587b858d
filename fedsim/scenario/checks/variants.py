"""Read the variants under `compare:`. A variant has a name and overrides keys of the scenario, possibly dotted.

An entry with a scenario key next to its name is a variant; any other entry is a strategy. A variant that is named after
a strategy and has no `strategy:` key uses that strategy, with the options given in the entry: `{name: fedstale, beta:
0.3, client: {lr: 0.01}}`. A key that is both an option and a scenario key counts as an option.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from difflib import get_close_matches
from typing import Any

from fedsim.plugins.reference import PythonObject
from fedsim.scenario.check import ValidationContext
from fedsim.scenario.messages import did_you_mean, format_value
from fedsim.scenario.tree import (
    ListNode,
    MappingEntry,
    MappingNode,
    Node,
    ScalarNode,
    SourceLocation,
    find_node,
    to_plain_value,
)
from fedsim.scenario.types import AllowedValues, ConfigKey, get_allowed_values, get_config_keys

FIXED_IN_VARIANTS = {
    "seed": "all entries of a comparison use the same seeds; use --seeds",
    "compare": "a variant is a single entry of a comparison",
    "sweep": "a variant is a single entry of a comparison",
    "card": "a card is about the whole comparison",
    "figure": "a figure shows the whole comparison",
    "folder": "relative paths are resolved against the scenario's folder",
}
STRATEGY_KEYS = frozenset({"strategy", "strategy.name"})
"""The keys that select a variant's strategy explicitly, regardless of the variant's name."""
MAX_NAME = 200


@dataclass(frozen=True)
class RawVariant:
    """A variant before validation: its index in the list, its name, and its overrides.

    `method` is True if the variant is named after its strategy and gives that strategy's options next to the name.
    """

    position: int
    name: str
    place: SourceLocation
    values: Mapping[str, Node]
    method: bool = False

    @property
    def overridden_keys(self) -> tuple[str, ...]:
        """The dotted keys that the variant sets, except the name of its strategy."""
        said = (key for key, _ in _iterate_leaves(self.values))
        return tuple(key for key in said if key not in STRATEGY_KEYS)

    def key_in_compare(self, key: str) -> str:
        """Convert a key of the variant's scenario to the corresponding key under `compare:`, for error messages."""
        own = key.removeprefix("strategy").removeprefix(".") if self.method else key
        return f"compare.{self.position}{'.' if own else ''}{own}"


def extract_variants(
    tree: MappingNode, sections: Mapping[str, ConfigKey], report: ValidationContext
) -> tuple[MappingNode, tuple[RawVariant, ...], tuple[int, ...]]:
    """Separate the variants from the strategies under `compare:`.

    Return the tree without the variants, the variants, and the original indices of the remaining strategies. `sections`
    are the keys of a scenario.
    """
    listed = tree.entries.get("compare")
    if listed is None or not isinstance(listed.node, ListNode):
        return tree, (), ()
    strategies = get_allowed_values(sections["strategy"].annotation)
    own = to_plain_value(find_node(tree, ("strategy", "name")) or ScalarNode(strategies.otherwise, tree.place))
    kept: dict[int, Node] = {}
    found: list[RawVariant] = []
    for position, node in enumerate(listed.node.items):
        options = _find_strategy_options(node, strategies, report.folder)
        if not isinstance(node, MappingNode) or not _is_variant(node, options, strategies, sections):
            kept[position] = node
            continue
        one = _read(position, node, options, sections, report)
        if one is not None and options is None and not STRATEGY_KEYS & {*node.entries}:
            _reject_misleading_name(one, str(own), strategies, report)
        found += [] if one is None else [one]
    if len(kept) == len(listed.node.items):
        return tree, (), tuple(kept)
    for number, one in enumerate(found):
        if any(one.name == other.name for other in found[:number]):
            report.add(
                one.place,
                ("compare", str(one.position), "name"),
                f"{format_value(one.name)} is listed twice; remove the duplicate",
            )
    entries = {key: entry for key, entry in tree.entries.items() if key != "compare"}
    if kept:
        entries["compare"] = MappingEntry(listed.key, ListNode(tuple(kept.values()), listed.node.place))
    return MappingNode(entries, tree.place), tuple(found), tuple(kept)


def _find_strategy_options(node: Node, strategies: AllowedValues, folder: str) -> Mapping[str, ConfigKey] | None:
    """Return the options of the strategy that an entry is named after, or None if the name is not a strategy."""
    named = node.entries.get("name") if isinstance(node, MappingNode) else None
    word = named.node.value if named is not None and isinstance(named.node, ScalarNode) else None
    chosen = strategies.choose_class({"name": word}, folder) if word is not None else None
    if chosen is not None:
        return get_config_keys(chosen)
    # Treat text that looks like a plugin reference as one, so that its error is reported. "K: 5" and "lr:high" are
    # names.
    module, _, plugin_ref = str(word).partition(":")
    spelt = all(part.isidentifier() for part in (*module.split("."), *plugin_ref.split(".")))
    meant = isinstance(word, PythonObject) or ".py" in module or (spelt and ("." in module or plugin_ref[:1].isupper()))
    return (
        {}
        if meant and strategies.extension_point is not None and strategies.extension_point.is_plugin_name(word)
        else None
    )


def _is_variant(
    node: MappingNode,
    options: Mapping[str, ConfigKey] | None,
    strategies: AllowedValues,
    sections: Mapping[str, ConfigKey],
) -> bool:
    keys = [key for key in node.entries if key != "name" and key not in (options or {})]
    if options is None and not did_you_mean(to_plain_value(node).get("name"), strategies.members or {}):
        return any(_get_section_name(key) in sections or did_you_mean(key, sections) for key in keys)
    return any(_get_section_name(key) in sections for key in keys)


def _get_section_name(key: str) -> str:
    return key.partition(".")[0]


def _read(
    position: int,
    node: MappingNode,
    options: Mapping[str, ConfigKey] | None,
    sections: Mapping[str, ConfigKey],
    report: ValidationContext,
) -> RawVariant | None:
    """Return a variant, or report its problems and return None if its name or keys are invalid."""
    path, sound = ("compare", str(position)), True
    method = options is not None and not STRATEGY_KEYS & {*node.entries}
    own = options if options is not None and method else {}
    values = {key: entry for key, entry in node.entries.items() if key != "name" and key not in own}
    for key, entry in values.items():
        if _get_section_name(key) in FIXED_IN_VARIANTS:
            report.add(
                entry.key, (*path, key), f"cannot be changed by a variant: {FIXED_IN_VARIANTS[_get_section_name(key)]}"
            )
            sound = False
        elif _get_section_name(key) not in sections:
            whose = f", and not an option of {to_plain_value(node)['name']}" if method else ""
            report.add(entry.key, (*path, key), f"is not a scenario key{whose}{did_you_mean(key, {**sections, **own})}")
            sound = False
    named = node.entries.get("name")
    if named is None:
        report.add(node.place, (*path, "name"), "is missing; every variant needs a name")
        return None
    name = to_plain_value(named.node)
    if method:  # A Python object is labeled with its reference.
        said = {key: entry.node for key, entry in node.entries.items() if key != "name"}
        name = _format_label(str(own["name"].default if "name" in own else name), said)
    if not isinstance(name, str) or not name.strip() or len(name) > MAX_NAME:
        report.add(
            named.node.place, (*path, "name"), f"must be text of 1 to {MAX_NAME} characters, got {format_value(name)}"
        )
        return None
    nodes = {key: entry.node for key, entry in values.items()}
    if method:
        strategy = {key: entry for key, entry in node.entries.items() if key == "name" or key in own}
        nodes = {"strategy": MappingNode(strategy, node.place), **nodes}
    return RawVariant(position, name, node.place, nodes, method) if sound else None


def _reject_misleading_name(one: RawVariant, own: str, strategies: AllowedValues, report: ValidationContext) -> None:
    """Reject a name that resembles a strategy other than the one that the variant would run."""
    words = {word.replace("_", ""): word for word in strategies.members or {}}
    close = get_close_matches(one.name.lower().replace("-", "").replace("_", ""), words, n=1, cutoff=0.85)
    meant = words[close[0]] if close else own
    if meant != own:
        text = f"looks like {meant}, but this variant would run {own}; write {meant}, or add `strategy:`"
        report.add(one.place, ("compare", str(one.position), "name"), text)


def _format_label(name: str, options: Mapping[str, Node]) -> str:
    """Return a label of the form `name:key=value:...`, as on the command line."""
    return ":".join([name, *(f"{key}={value}" for key, value in _iterate_leaves(options))])[:MAX_NAME]


def _iterate_leaves(values: Mapping[str, Node], above: str = "") -> Iterator[tuple[str, Any]]:
    """Yield (dotted key, value as text) for each leaf."""
    for key, node in values.items():
        if isinstance(node, MappingNode) and node.entries:
            yield from _iterate_leaves({name: entry.node for name, entry in node.entries.items()}, f"{above}{key}.")
        else:
            value = to_plain_value(node)
            yield f"{above}{key}", value if isinstance(value, str) else format_value(value)


def remove_sections(tree: MappingNode, *keys: str) -> MappingNode:
    """Return a tree without some of its sections."""
    return MappingNode({key: entry for key, entry in tree.entries.items() if key not in keys}, tree.place)


def build_run_name(scenario: str, variant: RawVariant) -> ScalarNode:
    """Return the name of a variant's runs."""
    return ScalarNode(f"{scenario[: MAX_NAME - 2 - len(variant.name)]}: {variant.name}"[:MAX_NAME], variant.place)
