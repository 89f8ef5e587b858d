"""The tree of a parsed scenario, in which every value records its file, line and column."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, fields, is_dataclass
from enum import Enum
from typing import Any, Literal

import numpy as np

from fedsim.core.config.key_aliases import ALIASES, resolve_field_name
from fedsim.core.config.serialization import get_config_options
from fedsim.plugins.extension_point import PluginConfig, is_yaml_serializable
from fedsim.plugins.reference import PythonObjectInScenario
from fedsim.scenario.config_types import ValuesAllowedForKey, get_config_keys, get_values_allowed_by_annotation

SourceKind = Literal["file", "base", "--set", "sweep", "default"]


@dataclass(frozen=True, slots=True)
class SourceLocation:
    """Where a scenario value was written: the file, the line and column (counted from 1), and the kind of input."""

    file: str
    line: int = 1
    column: int = 1
    source: SourceKind = "file"


class UnparsableYamlValue(str):
    """A placeholder for a YAML value that could not be parsed. Validation skips it, because it is already reported."""

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class ScalarNode:
    """A parsed string, number, boolean, null or Python object, with its location in the scenario file."""

    value: str | int | float | bool | PythonObjectInScenario | None
    location: SourceLocation


@dataclass(frozen=True, slots=True)
class ListNode:
    """A parsed YAML list, with its location in the scenario file."""

    items: tuple[Node, ...]
    location: SourceLocation


@dataclass(frozen=True, slots=True)
class MappingEntry:
    """One value of a parsed YAML mapping, with the location of its key in the scenario file."""

    key_location: SourceLocation
    node: Node


@dataclass(frozen=True, slots=True)
class MappingNode:
    """A parsed YAML mapping with string keys, with its location in the scenario file."""

    entries: Mapping[str, MappingEntry]
    location: SourceLocation


Node = ScalarNode | ListNode | MappingNode


def yaml_node_to_python_value(node: Node) -> Any:
    """Convert a parsed YAML node to dicts, lists and scalars, without source locations."""
    if isinstance(node, ScalarNode):
        return node.value
    if isinstance(node, ListNode):
        return [yaml_node_to_python_value(item) for item in node.items]
    return {key: yaml_node_to_python_value(entry.node) for key, entry in node.entries.items()}


def find_yaml_node_or_ancestor(node: Node, path: Sequence[str]) -> Node:
    """Return the parsed YAML node at a key path, or its closest ancestor if the path does not exist.

    >>> tree = MappingNode(
    ...     {"a": MappingEntry(SourceLocation("f", 1, 1), ScalarNode(3, SourceLocation("f", 1, 4)))},
    ...     SourceLocation("f"),
    ... )
    >>> [find_yaml_node_or_ancestor(tree, path).location.column for path in (["a"], ["a", "b"], ["c"])]
    [4, 4, 1]
    """
    for name in path:
        if isinstance(node, MappingNode) and name in node.entries:
            node = node.entries[name].node
        elif isinstance(node, ListNode) and name.isdecimal() and int(name) < len(node.items):
            node = node.items[int(name)]
        else:
            break
    return node


def is_null(node: Node) -> bool:
    """Return whether a value is null or was left empty."""
    return isinstance(node, ScalarNode) and node.value is None


def is_unparsable_yaml_value(node: Node) -> bool:
    """Return whether a node of a parsed scenario is the placeholder for a YAML value that could not be parsed."""
    return isinstance(node, ScalarNode) and isinstance(node.value, UnparsableYamlValue)


def parse_reference(node: Node) -> tuple[str, ...] | None:
    """Return the key that a value such as `${client.lr}` names. Subclasses of `str` are never references."""
    if not isinstance(node, ScalarNode) or type(node.value) is not str:
        return None
    match = re.fullmatch(r"\$\{([^{}]+)\}", node.value)
    return tuple(match[1].strip().split(".")) if match else None


def find_yaml_node_at_path(node: Node, path: Sequence[str]) -> Node | None:
    """Return the parsed YAML node at a key path, or None if it does not exist."""
    nearest = find_yaml_node_or_ancestor(node, path)
    return nearest if not path or nearest is not find_yaml_node_or_ancestor(node, path[:-1]) else None


def expand_shorthand_to_mapping(node: Node, allowed: ValuesAllowedForKey) -> Node:
    """Expand a scenario shorthand into a YAML mapping, for example `fedavg` into `{name: fedavg}`.

    A Python object becomes the mapping of its options. Other values are returned unchanged.
    """
    if not isinstance(node, ScalarNode) or is_unparsable_yaml_value(node) or parse_reference(node):
        return node
    if isinstance(node.value, PythonObjectInScenario):
        if allowed.extension_point is not None:
            return plugin_object_to_yaml_mapping(node.value, node.location, str(allowed.tag_key))
        target = node.value.target
        if type(target) not in (allowed.config_classes or {}).values():
            return node
        field_values = {
            name: _to_builtin_types_recursively(value)
            for name, value in get_config_options(target, implied=False).items()
        }
        return python_value_to_yaml_node(
            field_values, node.location
        )  # A plugin's options can be dataclasses that the plugin defines.
    expanded = allowed.expand_shorthand_name(node.value) if isinstance(node.value, str) else None
    return node if expanded is None else python_value_to_yaml_node(expanded, node.location)


def normalize_key_spelling(
    node: MappingNode, allowed: ValuesAllowedForKey, folder: str, tags: Mapping[str, Any] | None = None
) -> MappingNode:
    """Replace alternative key spellings in a scenario section with the standard ones: `normalize` -> `normalise`.

    A key that is given in both spellings is left unchanged, so that validation reports the duplicate.
    """
    # The valid keys depend on the section's `kind` or `name`. If the section lacks that key, `tags` can supply it.
    if not ALIASES.keys() & node.entries.keys():
        return node
    cls = allowed.choose_config_class({**_get_scalar_values_by_key(node), **(tags or {})}, folder)
    known = get_config_keys(cls) if cls is not None else {}
    names = {key: resolve_field_name(key, known) for key in node.entries}
    return MappingNode(
        {key if names[key] in node.entries else names[key]: e for key, e in node.entries.items()}, node.location
    )


def normalize_nested_key_spellings(node: Node, annotation: Any, folder: str) -> Node:
    """Replace alternative key spellings, such as `normalize`, with the field names throughout a parsed scenario."""
    if not _has_alternative_key_spelling(node):
        return node
    allowed = get_values_allowed_by_annotation(annotation)
    if isinstance(node, ListNode) and allowed.item_type is not None:
        return ListNode(
            tuple(normalize_nested_key_spellings(item, allowed.item_type, folder) for item in node.items), node.location
        )
    if (
        not isinstance(node, MappingNode)
        or (cls := allowed.choose_config_class(_get_scalar_values_by_key(node), folder)) is None
    ):
        return node
    known = get_config_keys(cls)
    entries = {
        name: MappingEntry(
            entry.key_location, normalize_nested_key_spellings(entry.node, known[name].annotation, folder)
        )
        if name in known
        else entry
        for name, entry in normalize_key_spelling(node, allowed, folder).entries.items()
    }
    return MappingNode(entries, node.location)


def _has_alternative_key_spelling(node: Node) -> bool:
    if isinstance(node, MappingNode):
        return any(name in ALIASES or _has_alternative_key_spelling(entry.node) for name, entry in node.entries.items())
    return isinstance(node, ListNode) and any(map(_has_alternative_key_spelling, node.items))


def _get_scalar_values_by_key(node: MappingNode) -> dict[str, Any]:
    return {key: getattr(entry.node, "value", None) for key, entry in node.entries.items()}


def expand_scenario_shorthands(tree: MappingNode, annotation: Any, folder: str) -> MappingNode:
    """Expand all shorthands such as `strategy: fedavg` in a parsed scenario into mappings.

    A bare name under `compare:` stays, because it may inherit options, which a mapping does not.
    """
    expanded = _expand_shorthands_recursively(tree, annotation, folder)
    assert isinstance(expanded, MappingNode), "a mapping stays a mapping"
    before, after = (find_yaml_node_at_path(root, ("compare",)) for root in (tree, expanded))
    if not isinstance(before, ListNode) or not isinstance(after, ListNode):
        return expanded
    items = tuple(old if is_bare_name(old) else new for old, new in zip(before.items, after.items, strict=True))
    listed = MappingEntry(expanded.entries["compare"].key_location, ListNode(items, after.location))
    return MappingNode({**expanded.entries, "compare": listed}, expanded.location)


def is_bare_name(node: Node | None) -> bool:
    """Return whether a value is only a name, such as `fedavg`."""
    return isinstance(node, ScalarNode) and isinstance(node.value, str) and node.value.isidentifier()


def _expand_shorthands_recursively(node: Node, annotation: Any, folder: str) -> Node:
    allowed = get_values_allowed_by_annotation(annotation)
    if isinstance(node, ListNode) and allowed.item_type is not None:
        return ListNode(
            tuple(_expand_shorthands_recursively(item, allowed.item_type, folder) for item in node.items), node.location
        )
    if isinstance(node, MappingNode) and allowed.named_type is not None:
        named = {
            name: MappingEntry(e.key_location, _expand_shorthands_recursively(e.node, allowed.named_type, folder))
            for name, e in node.entries.items()
        }
        return MappingNode(named, node.location)
    if isinstance(node, ScalarNode) and isinstance(node.value, str):
        node = expand_shorthand_to_mapping(node, allowed)
    if not isinstance(node, MappingNode) or allowed.config_classes is None:
        return node
    cls = allowed.choose_config_class(_get_scalar_values_by_key(node), folder)
    known = get_config_keys(cls) if cls is not None else {}
    entries = dict(node.entries)
    for name, entry in node.entries.items():
        child_values = get_values_allowed_by_annotation(known[name].annotation) if name in known else None
        # Other keys hold leaves, which need no expansion.
        if child_values is not None and child_values.allows_config:
            entries[name] = MappingEntry(
                entry.key_location, _expand_shorthands_recursively(entry.node, known[name].annotation, folder)
            )
    return MappingNode(entries, node.location)


def plugin_object_to_yaml_mapping(plugin: PythonObjectInScenario, location: SourceLocation, key: str) -> MappingNode:
    """Convert a user's plugin object to a scenario section, in the form of a parsed YAML mapping.

    The mapping stores the object under `key`, such as `name` or `kind`. If the object is a dataclass, each of its
    fields is added as an option.
    """
    target = plugin.target
    entries = {}
    if is_dataclass(target) and not isinstance(target, type):
        field_values = {
            f.name: _to_builtin_types_recursively(getattr(target, f.name))
            for f in fields(target)
            if f.init and f.name != key and not f.metadata.get("internal")
        }
        nested_plugins = {
            name: ScalarNode(PythonObjectInScenario(field_values[name]), location)
            for name in _find_plugin_fields(type(target), field_values)
        }
        if all(name in nested_plugins or is_yaml_serializable(value) for name, value in field_values.items()):
            plugin = PythonObjectInScenario(type(target))
            entries = {
                name: MappingEntry(location, nested_plugins.get(name) or python_value_to_yaml_node(value, location))
                for name, value in field_values.items()
            }
    return MappingNode({key: MappingEntry(location, ScalarNode(plugin, location)), **entries}, location)


def _find_plugin_fields(cls: type, field_values: Mapping[str, Any]) -> Iterator[str]:
    """Yield the names of a plugin's options that hold further plugins (user-defined classes or objects)."""
    try:
        allowed_by_field = {
            name: get_values_allowed_by_annotation(key.annotation) for name, key in get_config_keys(cls).items()
        }
    except (NameError, TypeError):  # Invalid type hints are reported when the class is loaded.
        return
    for name, value in field_values.items():
        allowed = allowed_by_field[name]
        if (
            allowed.extension_point is None
            or isinstance(value, PluginConfig)
            or type(value) in (allowed.config_classes or {}).values()
        ):
            continue
        if is_dataclass(value) or callable(value):
            yield name


def python_value_to_yaml_node(value: Any, location: SourceLocation) -> Node:
    """Convert a Python value to a tree like that of parsed YAML, with the same source location for all nodes."""
    if is_dataclass(value) and not isinstance(value, type):
        value = get_config_options(value, implied=False)
    if isinstance(value, Mapping):
        return MappingNode(
            {name: MappingEntry(location, python_value_to_yaml_node(inner, location)) for name, inner in value.items()},
            location,
        )
    if isinstance(value, list | tuple):
        return ListNode(tuple(python_value_to_yaml_node(inner, location) for inner in value), location)
    return ScalarNode(value, location)


def update_yaml_node(node: Node, value: Any) -> Node:
    """Return the tree of `value`, in which the keys that `node` has keep their locations."""
    if not isinstance(node, MappingNode) or not isinstance(value, Mapping):
        is_same = repr(yaml_node_to_python_value(node)) == repr(value)
        return node if is_same else python_value_to_yaml_node(value, node.location)
    added = MappingEntry(node.location, ScalarNode(None, node.location))
    entries = {}
    for name, inner in value.items():
        entry = node.entries.get(name, added)
        entries[name] = MappingEntry(entry.key_location, update_yaml_node(entry.node, inner))
    return MappingNode(entries, node.location)


def _to_builtin_types_recursively(value: Any) -> Any:
    """Convert NumPy values, paths and enums to built-in types, including those inside lists and mappings."""
    value = to_builtin_types(value)
    if isinstance(value, Mapping):
        return {name: _to_builtin_types_recursively(inner) for name, inner in value.items()}
    return [*map(_to_builtin_types_recursively, value)] if isinstance(value, list | tuple) else value


def to_builtin_types(value: Any) -> Any:
    """Convert NumPy values, paths, enums and subclasses of scalars to built-in types. Other values are unchanged."""
    if isinstance(value, np.ndarray | np.generic):
        value = value.tolist()
    if isinstance(value, os.PathLike):
        value = os.fspath(value)
    if isinstance(value, Enum):
        value = value.value
    for kind in (bool, int, float, str):  # bool comes first, because it is a subclass of int.
        if isinstance(value, kind):
            return kind(value)
    return value
