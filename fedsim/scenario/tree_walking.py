"""Walk a parsed scenario, and find the type of each of its values."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from fedsim.core.config.annotations import get_container_item_type
from fedsim.core.config.input_files import get_input_path_marker
from fedsim.core.config.serialization import serialize_config_value
from fedsim.scenario.config_types import (
    ConfigKeySpec,
    get_config_keys,
    get_keys_under_preset,
    get_option_type,
    get_values_allowed_by_annotation,
)
from fedsim.scenario.scenario import Scenario
from fedsim.scenario.yaml_tree import (
    ListNode,
    MappingEntry,
    MappingNode,
    Node,
    ScalarNode,
    SourceLocation,
    find_yaml_node_at_path,
)


def get_children(node: Node) -> dict[str, Node]:
    """Return the values of a mapping by key, or the items of a list by index."""
    if isinstance(node, MappingNode):
        return {name: entry.node for name, entry in node.entries.items()}
    return {str(index): item for index, item in enumerate(node.items)} if isinstance(node, ListNode) else {}


def map_children(node: Node, function: Callable[[str, Node], Node]) -> Node:
    """Return a copy of a mapping or list, with `function(key, value)` in place of each value."""
    if isinstance(node, MappingNode):
        entries = {name: replace(entry, node=function(name, entry.node)) for name, entry in node.entries.items()}
        return MappingNode(entries, node.location)
    if isinstance(node, ListNode):
        return ListNode(tuple(function(str(index), item) for index, item in enumerate(node.items)), node.location)
    return node


def replace_at_path(node: Node, path: Sequence[str], value: str | None) -> Node:
    """Return a copy of a tree with another value at `path`, if that path exists."""
    if not path:
        return ScalarNode(value, node.location)
    return map_children(node, lambda name, child: replace_at_path(child, path[1:], value) if name == path[0] else child)


def relocate(node: Node, location: SourceLocation) -> Node:
    """Return a copy of a tree in which every key and value has the same location."""
    if isinstance(node, MappingNode):
        entries = {name: MappingEntry(location, relocate(entry.node, location)) for name, entry in node.entries.items()}
        return MappingNode(entries, location)
    if isinstance(node, ListNode):
        return ListNode(tuple(relocate(item, location) for item in node.items), location)
    return ScalarNode(node.value, location)


def get_section_keys(annotation: Any, node: Node, folder: str) -> Mapping[str, ConfigKeySpec]:
    """Return the keys of the config class that a section selects, or none if it selects no class."""
    if not isinstance(node, MappingNode):
        return {}
    chosen = get_values_allowed_by_annotation(annotation).choose_config_class(_get_tags(node), folder)
    return {} if chosen is None else get_keys_under_preset(chosen, _get_tags(node).get("preset"))


def get_default(key: ConfigKeySpec) -> Any:
    """Return a key's default as a scenario file would give it."""
    return serialize_config_value(key.factory() if key.factory else key.default)


def get_child_type(annotation: Any, node: Node, name: str, folder: str) -> Any:
    """Return the type of one value of a mapping or list, or Any if it is unknown."""
    allowed = get_values_allowed_by_annotation(annotation)
    if name.isdecimal() and allowed.item_type is not None:
        return allowed.item_type
    return find_option_type(annotation, node, name, folder) or get_container_item_type(annotation, name)


def get_type_at_dotted_key(tree: Node, folder: str, dotted: str) -> Any:
    """Return the type annotation of the scenario value at a dotted key."""
    annotation: Any = Scenario
    for depth, name in enumerate(names := dotted.split(".")):
        parent = find_yaml_node_at_path(tree, names[:depth])
        inner = get_values_allowed_by_annotation(annotation).item_type if name.isdecimal() else None
        annotation = inner or find_option_type(annotation, parent or MappingNode({}, tree.location), name, folder)
    return annotation


def find_option_type(annotation: Any, node: Node, name: str, folder: str) -> Any:
    """Return the type annotation of one option in a scenario section, or None if it is unknown."""
    # An option's type can depend on the section's `kind`. If several types are possible, prefer one that marks an input
    # file path, so that relative paths can be resolved.
    candidates = list_possible_option_types(annotation, node, name, folder) if isinstance(node, MappingNode) else []
    return next(filter(get_input_path_marker, candidates), candidates[0] if candidates else None)


def list_possible_option_types(annotation: Any, keys: MappingNode, name: str, folder: str) -> list[Any]:
    """Return the possible type annotations of the option `name` in a scenario section."""
    # The type usually comes from the config class that the section selects, as `{kind: ray}` selects `RayEngine`. If
    # that class lacks the option, the types come from all config classes that the section allows.
    if (chosen := get_option_type(annotation, _get_tags(keys), name, folder)) is not None:
        return [chosen]
    members = (get_values_allowed_by_annotation(annotation).config_classes or {}).values()
    return [get_config_keys(cls)[name].annotation for cls in members if name in get_config_keys(cls)]


def _get_tags(section: MappingNode) -> dict[str, Any]:
    return {key: entry.node.value for key, entry in section.entries.items() if isinstance(entry.node, ScalarNode)}
