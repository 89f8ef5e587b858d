"""A scenario as a tree in which every value has its source location."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, fields, is_dataclass
from enum import Enum
from typing import Any, Literal

import numpy as np

from fedsim.core.config.plain import options
from fedsim.core.config.spelling import ALIASES, field_name
from fedsim.plugins.extension_point import PluginConfig, is_plain
from fedsim.plugins.reference import PythonObject
from fedsim.scenario.types import AllowedValues, get_allowed_values, get_config_keys

Source = Literal["file", "base", "--set", "sweep", "default"]


@dataclass(frozen=True, slots=True)
class SourceLocation:
    """A source location: the file, the line and column (counted from 1), and the kind of input."""

    file: str
    line: int = 1
    column: int = 1
    source: Source = "file"


class UnreadableNode(str):
    """A placeholder for an unreadable value. It was already reported, so validation skips it."""

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class ScalarNode:
    """A string, number, boolean or null, or an object that was passed from Python."""

    value: str | int | float | bool | PythonObject | None
    place: SourceLocation


@dataclass(frozen=True, slots=True)
class ListNode:
    """A list."""

    items: tuple[Node, ...]
    place: SourceLocation


@dataclass(frozen=True, slots=True)
class MappingEntry:
    """A value in a mapping, with the location of its key."""

    key: SourceLocation
    node: Node


@dataclass(frozen=True, slots=True)
class MappingNode:
    """A mapping with string keys."""

    entries: Mapping[str, MappingEntry]
    place: SourceLocation


Node = ScalarNode | ListNode | MappingNode


def to_plain_value(node: Node) -> Any:
    """Return the value as dicts, lists and scalars, without locations."""
    if isinstance(node, ScalarNode):
        return node.value
    if isinstance(node, ListNode):
        return [to_plain_value(item) for item in node.items]
    return {key: to_plain_value(entry.node) for key, entry in node.entries.items()}


def find_nearest_node(node: Node, path: Sequence[str]) -> Node:
    """Return the node at `path`, or its closest ancestor that exists.

    >>> tree = MappingNode(
    ...     {"a": MappingEntry(SourceLocation("f", 1, 1), ScalarNode(3, SourceLocation("f", 1, 4)))},
    ...     SourceLocation("f"),
    ... )
    >>> [find_nearest_node(tree, path).place.column for path in (["a"], ["a", "b"], ["c"])]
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


def is_broken(node: Node) -> bool:
    """Return whether a value was reported as unreadable."""
    return isinstance(node, ScalarNode) and isinstance(node.value, UnreadableNode)


def find_node(node: Node, path: Sequence[str]) -> Node | None:
    """Return the node at `path`, or None if it does not exist."""
    found = find_nearest_node(node, path)
    return found if not path or found is not find_nearest_node(node, path[:-1]) else None


def expand_shorthand(node: Node, allowed: AllowedValues) -> Node:
    """Expand a bare name or a Python object into the mapping that it abbreviates. Other nodes are unchanged."""
    if not isinstance(node, ScalarNode) or is_broken(node):
        return node
    if isinstance(node.value, PythonObject):
        if allowed.extension_point is not None:
            return expand_object(node.value, node.place, str(allowed.key))
        target = node.value.target
        if type(target) not in (allowed.members or {}).values():
            return node
        held = {name: _as_written(value) for name, value in options(target).items()}
        return as_node(held, node.place)  # A plugin's options can be dataclasses that the plugin defines.
    meant = allowed.expand_bare_name(node.value) if isinstance(node.value, str) else None
    return node if meant is None else as_node(meant, node.place)


def respell_keys(
    node: MappingNode, allowed: AllowedValues, folder: str, tags: Mapping[str, Any] | None = None
) -> MappingNode:
    """Replace the alternative spellings among a mapping's own keys with the field names of its config class.

    `tags` supplies the tag that selects the class if the mapping lacks it. A key that is given in both spellings is
    left unchanged, so that validation reports it.
    """
    if not ALIASES.keys() & node.entries.keys():
        return node
    cls = allowed.choose_class({**_collect_scalars(node), **(tags or {})}, folder)
    known = get_config_keys(cls) if cls is not None else {}
    names = {key: field_name(key, known) for key in node.entries}
    return MappingNode(
        {key if names[key] in node.entries else names[key]: e for key, e in node.entries.items()}, node.place
    )


def respell_tree(node: Node, annotation: Any, folder: str) -> Node:
    """Apply `respell_keys` to every config in a tree."""
    if not _has_alias(node):
        return node
    allowed = get_allowed_values(annotation)
    if isinstance(node, ListNode) and allowed.item is not None:
        return ListNode(tuple(respell_tree(item, allowed.item, folder) for item in node.items), node.place)
    if not isinstance(node, MappingNode) or (cls := allowed.choose_class(_collect_scalars(node), folder)) is None:
        return node
    known = get_config_keys(cls)
    entries = {
        name: MappingEntry(entry.key, respell_tree(entry.node, known[name].annotation, folder))
        if name in known
        else entry
        for name, entry in respell_keys(node, allowed, folder).entries.items()
    }
    return MappingNode(entries, node.place)


def _has_alias(node: Node) -> bool:
    if isinstance(node, MappingNode):
        return any(name in ALIASES or _has_alias(entry.node) for name, entry in node.entries.items())
    return isinstance(node, ListNode) and any(map(_has_alias, node.items))


def _collect_scalars(node: MappingNode) -> dict[str, Any]:
    return {key: getattr(entry.node, "value", None) for key, entry in node.entries.items()}


def expand_all_shorthands(tree: MappingNode, annotation: Any, folder: str) -> MappingNode:
    """Return the tree with every bare name expanded into its mapping, so that every option has a location."""
    found = _expand_recursively(tree, annotation, folder)
    assert isinstance(found, MappingNode), "a mapping stays a mapping"
    return found


def _expand_recursively(node: Node, annotation: Any, folder: str) -> Node:
    allowed = get_allowed_values(annotation)
    if isinstance(node, ListNode) and allowed.item is not None:
        return ListNode(tuple(_expand_recursively(item, allowed.item, folder) for item in node.items), node.place)
    if isinstance(node, ScalarNode) and isinstance(node.value, str):
        node = expand_shorthand(node, allowed)
    if not isinstance(node, MappingNode) or allowed.members is None:
        return node
    cls = allowed.choose_class(_collect_scalars(node), folder)
    known = get_config_keys(cls) if cls is not None else {}
    inside = dict(node.entries)
    for name, entry in node.entries.items():
        below = get_allowed_values(known[name].annotation) if name in known else None
        # Other keys hold leaves, which need no expansion.
        if below is not None and (below.members is not None or below.item is not None):
            inside[name] = MappingEntry(entry.key, _expand_recursively(entry.node, known[name].annotation, folder))
    return MappingNode(inside, node.place)


def expand_object(given: PythonObject, place: SourceLocation, key: str) -> MappingNode:
    """Return the mapping for a Python object: the object under `key`, plus its fields if it is a dataclass."""
    target = given.target
    entries = {}
    if is_dataclass(target) and not isinstance(target, type):
        held = {f.name: _as_written(getattr(target, f.name)) for f in fields(target) if f.init and f.name != key}
        inside = {name: ScalarNode(PythonObject(held[name]), place) for name in _find_plugin_fields(type(target), held)}
        if all(name in inside or is_plain(value) for name, value in held.items()):
            given = PythonObject(type(target))
            entries = {
                name: MappingEntry(place, inside.get(name) or as_node(value, place)) for name, value in held.items()
            }
    return MappingNode({key: MappingEntry(place, ScalarNode(given, place)), **entries}, place)


def _find_plugin_fields(cls: type, held: Mapping[str, Any]) -> Iterator[str]:
    """Yield the fields of a user's class that hold plugins themselves. Those are expanded separately."""
    try:
        places = {name: get_allowed_values(key.annotation) for name, key in get_config_keys(cls).items()}
    except (NameError, TypeError):  # Invalid type hints are reported when the class is loaded.
        return
    for name, value in held.items():
        allowed = places[name]
        if (
            allowed.extension_point is None
            or isinstance(value, PluginConfig)
            or type(value) in (allowed.members or {}).values()
        ):
            continue
        if is_dataclass(value) or callable(value):
            yield name


def as_node(value: Any, place: SourceLocation) -> Node:
    """Convert a plain value to a tree in which all nodes have the same location."""
    if is_dataclass(value) and not isinstance(value, type):
        value = options(value)
    if isinstance(value, Mapping):
        return MappingNode({name: MappingEntry(place, as_node(inner, place)) for name, inner in value.items()}, place)
    if isinstance(value, list | tuple):
        return ListNode(tuple(as_node(inner, place) for inner in value), place)
    return ScalarNode(value, place)


def _as_written(value: Any) -> Any:
    """Apply `to_builtin_types` recursively to a value, including its lists and mappings."""
    value = to_builtin_types(value)
    if isinstance(value, Mapping):
        return {name: _as_written(inner) for name, inner in value.items()}
    return [*map(_as_written, value)] if isinstance(value, list | tuple) else value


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
