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
from fedsim.plugins.reference import Object
from fedsim.scenario.types import Shape, keys_of, shape

Source = Literal["file", "base", "--set", "sweep", "default"]


@dataclass(frozen=True, slots=True)
class Place:
    """A source location: the file, the line and column (counted from 1), and the kind of input."""

    file: str
    line: int = 1
    column: int = 1
    source: Source = "file"


class Broken(str):
    """A placeholder for an unreadable value. It was already reported, so validation skips it."""

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class Scalar:
    """A string, number, boolean or null, or an object that was passed from Python."""

    value: str | int | float | bool | Object | None
    place: Place


@dataclass(frozen=True, slots=True)
class Items:
    """A list."""

    items: tuple[Node, ...]
    place: Place


@dataclass(frozen=True, slots=True)
class Entry:
    """A value in a mapping, with the location of its key."""

    key: Place
    node: Node


@dataclass(frozen=True, slots=True)
class Keys:
    """A mapping with string keys."""

    entries: Mapping[str, Entry]
    place: Place


Node = Scalar | Items | Keys


def plain(node: Node) -> Any:
    """Return the value as dicts, lists and scalars, without locations."""
    if isinstance(node, Scalar):
        return node.value
    if isinstance(node, Items):
        return [plain(item) for item in node.items]
    return {key: plain(entry.node) for key, entry in node.entries.items()}


def nearest(node: Node, path: Sequence[str]) -> Node:
    """Return the node at `path`, or its closest ancestor that exists.

    >>> tree = Keys({"a": Entry(Place("f", 1, 1), Scalar(3, Place("f", 1, 4)))}, Place("f"))
    >>> [nearest(tree, path).place.column for path in (["a"], ["a", "b"], ["c"])]
    [4, 4, 1]
    """
    for name in path:
        if isinstance(node, Keys) and name in node.entries:
            node = node.entries[name].node
        elif isinstance(node, Items) and name.isdecimal() and int(name) < len(node.items):
            node = node.items[int(name)]
        else:
            break
    return node


def is_broken(node: Node) -> bool:
    """Return whether a value was reported as unreadable."""
    return isinstance(node, Scalar) and isinstance(node.value, Broken)


def exactly(node: Node, path: Sequence[str]) -> Node | None:
    """Return the node at `path`, or None if it does not exist."""
    found = nearest(node, path)
    return found if not path or found is not nearest(node, path[:-1]) else None


def expand_shorthand(node: Node, allowed: Shape) -> Node:
    """Expand a bare name or a Python object into the mapping that it abbreviates. Other nodes are unchanged."""
    if not isinstance(node, Scalar) or is_broken(node):
        return node
    if isinstance(node.value, Object):
        if allowed.extension_point is not None:
            return expand_object(node.value, node.place, str(allowed.key))
        target = node.value.target
        if type(target) not in (allowed.members or {}).values():
            return node
        held = {name: _as_written(value) for name, value in options(target).items()}
        return as_node(held, node.place)  # A plugin's options can be dataclasses that the plugin defines.
    meant = allowed.meant(node.value) if isinstance(node.value, str) else None
    return node if meant is None else as_node(meant, node.place)


def respell_keys(node: Keys, allowed: Shape, folder: str, tags: Mapping[str, Any] | None = None) -> Keys:
    """Replace the alternative spellings among a mapping's own keys with the field names of its config class.

    `tags` supplies the tag that selects the class if the mapping lacks it. A key that is given in both spellings is
    left unchanged, so that validation reports it.
    """
    if not ALIASES.keys() & node.entries.keys():
        return node
    cls = allowed.choose({**_scalars(node), **(tags or {})}, folder)
    known = keys_of(cls) if cls is not None else {}
    names = {key: field_name(key, known) for key in node.entries}
    return Keys({key if names[key] in node.entries else names[key]: e for key, e in node.entries.items()}, node.place)


def respell_tree(node: Node, annotation: Any, folder: str) -> Node:
    """Apply `respell_keys` to every config in a tree."""
    if not _has_alias(node):
        return node
    allowed = shape(annotation)
    if isinstance(node, Items) and allowed.item is not None:
        return Items(tuple(respell_tree(item, allowed.item, folder) for item in node.items), node.place)
    if not isinstance(node, Keys) or (cls := allowed.choose(_scalars(node), folder)) is None:
        return node
    known = keys_of(cls)
    entries = {
        name: Entry(entry.key, respell_tree(entry.node, known[name].annotation, folder)) if name in known else entry
        for name, entry in respell_keys(node, allowed, folder).entries.items()
    }
    return Keys(entries, node.place)


def _has_alias(node: Node) -> bool:
    if isinstance(node, Keys):
        return any(name in ALIASES or _has_alias(entry.node) for name, entry in node.entries.items())
    return isinstance(node, Items) and any(map(_has_alias, node.items))


def _scalars(node: Keys) -> dict[str, Any]:
    return {key: getattr(entry.node, "value", None) for key, entry in node.entries.items()}


def expand_all_shorthands(tree: Keys, annotation: Any, folder: str) -> Keys:
    """Return the tree with every bare name expanded into its mapping, so that every option has a location."""
    found = _expand_recursively(tree, annotation, folder)
    assert isinstance(found, Keys), "a mapping stays a mapping"
    return found


def _expand_recursively(node: Node, annotation: Any, folder: str) -> Node:
    allowed = shape(annotation)
    if isinstance(node, Items) and allowed.item is not None:
        return Items(tuple(_expand_recursively(item, allowed.item, folder) for item in node.items), node.place)
    if isinstance(node, Scalar) and isinstance(node.value, str):
        node = expand_shorthand(node, allowed)
    if not isinstance(node, Keys) or allowed.members is None:
        return node
    cls = allowed.choose(_scalars(node), folder)
    known = keys_of(cls) if cls is not None else {}
    inside = dict(node.entries)
    for name, entry in node.entries.items():
        below = shape(known[name].annotation) if name in known else None
        # Other keys hold leaves, which need no expansion.
        if below is not None and (below.members is not None or below.item is not None):
            inside[name] = Entry(entry.key, _expand_recursively(entry.node, known[name].annotation, folder))
    return Keys(inside, node.place)


def expand_object(given: Object, place: Place, key: str) -> Keys:
    """Return the mapping for a Python object: the object under `key`, plus its fields if it is a dataclass."""
    target = given.target
    entries = {}
    if is_dataclass(target) and not isinstance(target, type):
        held = {f.name: _as_written(getattr(target, f.name)) for f in fields(target) if f.init and f.name != key}
        inside = {name: Scalar(Object(held[name]), place) for name in _find_plugin_fields(type(target), held)}
        if all(name in inside or is_plain(value) for name, value in held.items()):
            given = Object(type(target))
            entries = {name: Entry(place, inside.get(name) or as_node(value, place)) for name, value in held.items()}
    return Keys({key: Entry(place, Scalar(given, place)), **entries}, place)


def _find_plugin_fields(cls: type, held: Mapping[str, Any]) -> Iterator[str]:
    """Yield the fields of a user's class that hold plugins themselves. Those are expanded separately."""
    try:
        places = {name: shape(key.annotation) for name, key in keys_of(cls).items()}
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


def as_node(value: Any, place: Place) -> Node:
    """Convert a plain value to a tree in which all nodes have the same location."""
    if is_dataclass(value) and not isinstance(value, type):
        value = options(value)
    if isinstance(value, Mapping):
        return Keys({name: Entry(place, as_node(inner, place)) for name, inner in value.items()}, place)
    if isinstance(value, list | tuple):
        return Items(tuple(as_node(inner, place) for inner in value), place)
    return Scalar(value, place)


def _as_written(value: Any) -> Any:
    """Apply `plain_python` recursively to a value, including its lists and mappings."""
    value = plain_python(value)
    if isinstance(value, Mapping):
        return {name: _as_written(inner) for name, inner in value.items()}
    return [*map(_as_written, value)] if isinstance(value, list | tuple) else value


def plain_python(value: Any) -> Any:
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
