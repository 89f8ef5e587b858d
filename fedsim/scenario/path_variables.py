"""Expand environment variables, written as `${NAME}`, in the paths of a scenario."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from typing import Any, Literal, get_origin

from fedsim.core import Problem
from fedsim.core.config.input_files import get_input_path_marker, resolve_path
from fedsim.plugins.extension_point import REFERENCE_FIELD
from fedsim.scenario.config_types import (
    get_values_allowed_by_annotation,
)
from fedsim.scenario.history import KeyPath
from fedsim.scenario.scenario import Scenario
from fedsim.scenario.tree_walking import (
    get_child_type,
    map_children,
)
from fedsim.scenario.yaml_tree import (
    ListNode,
    MappingNode,
    Node,
    ScalarNode,
    find_yaml_node_at_path,
    yaml_node_to_python_value,
)

_VARIABLE = re.compile(r"\$\{([A-Za-z_]\w*)\}")
_OUTPUT_PATHS = re.compile(r"checkpoint\.path|metrics\.(store|sinks\.\d+\.(folder|tracking))")


class VerbatimText(str):
    """Text in which `${...}` has no meaning."""

    __slots__ = ()


def has_placeholder(node: Node) -> bool:
    """Return whether a tree may contain a variable or a reference."""
    if isinstance(node, ScalarNode):
        return type(node.value) is str and "${" in node.value
    children = node.items if isinstance(node, ListNode) else (entry.node for entry in node.entries.values())
    return any(map(has_placeholder, children))


def mark_verbatim(node: Node) -> Node:
    """Return a copy of a tree in which nothing will be expanded."""
    if not has_placeholder(node):
        return node
    if isinstance(node, ScalarNode):
        return ScalarNode(VerbatimText(node.value), node.location)
    return map_children(node, lambda _, child: mark_verbatim(child))


def expand_path(text: str, folder: str) -> tuple[str, list[str]]:
    """Return a path with its variables expanded, and the names of those that are not set."""
    if type(text) is not str or not _VARIABLE.search(text) or os.path.lexists(resolve_path(text, folder)):
        return text, []
    # An empty variable counts as unset, because it would turn `${OUT}/runs` into `/runs`.
    unset = [name for name in _VARIABLE.findall(text) if not os.environ.get(name)]
    return _VARIABLE.sub(lambda match: os.environ.get(match[1]) or match[0], text), unset


def get_folder_for_relative_paths(tree: MappingNode, folder: str) -> str:
    """Return the folder for a scenario's relative paths: its `folder` key if given, else the folder of its file."""
    given = tree.entries.get("folder")
    value = yaml_node_to_python_value(given.node) if given is not None else None
    return os.path.normpath(resolve_path(expand_path(value, folder)[0], folder)) if isinstance(value, str) else folder


def names_plugin(annotation: Any) -> bool:
    """Return whether a key of this type can hold a plugin reference, such as `./file.py:Name`."""
    return (
        annotation == REFERENCE_FIELD
        or get_origin(annotation) is Literal
        or get_values_allowed_by_annotation(annotation).extension_point is not None
    )


def expand_paths(tree: MappingNode, file_folder: str) -> tuple[MappingNode, tuple[Problem, ...]]:
    """Expand the variables in all paths of a scenario. Return it, and a problem for each variable that is not set."""
    folder = get_folder_for_relative_paths(tree, file_folder)
    starts = {"folder": file_folder}
    # This key is no input path, because it can also name a model on the hub.
    if getattr(find_yaml_node_at_path(tree, ("model", "name")), "value", None) == "huggingface":
        starts["model.path"] = folder
    problems = []

    def expand_text(node: ScalarNode, annotation: Any, key: str) -> Node:
        text = str(node.value)
        suffix = ""
        if names_plugin(annotation) and ".py:" in text:
            text, colon, name = text.rpartition(":")
            suffix = colon + name
        if suffix or get_input_path_marker(annotation) is not None or key in starts:
            start = starts.get(key, folder)
        # A URL with a user is no path, and its password must not reach the stored scenario.
        elif _OUTPUT_PATHS.fullmatch(key) and not re.search(r"://[^/]*@|password=", text):
            start = os.getcwd()
        else:
            return node
        text, unset = expand_path(text, start)
        for name in unset:
            message = f"the environment variable {name} is not set, so the path keeps the text ${{{name}}}"
            problems.append(Problem(node.location.file, node.location.line, node.location.column, key, message))
        return ScalarNode(text + suffix, node.location)

    def expand(node: Node, annotation: Any, path: KeyPath) -> Node:
        if isinstance(node, ScalarNode):
            return expand_text(node, annotation, ".".join(path))
        return map_placeholders(node, annotation, path, folder, expand)

    expanded = expand(tree, Scenario, ())
    assert isinstance(expanded, MappingNode)
    return expanded, tuple(dict.fromkeys(problems))


def map_placeholders(
    node: Node, annotation: Any, path: KeyPath, folder: str, function: Callable[[Node, Any, KeyPath], Node]
) -> Node:
    """Replace each value of a mapping or list that contains `${` with `function(value, its type, its path)`."""
    tag_key = get_values_allowed_by_annotation(annotation).tag_key

    def visit(parent: Node, name: str, child: Node) -> Node:
        if not has_placeholder(child):
            return child
        return function(child, get_child_type(annotation, parent, name, folder), (*path, name))

    # The tag comes first, because it decides the types of the other keys.
    tagged = map_children(node, lambda name, child: visit(node, name, child) if name == tag_key else child)
    return map_children(tagged, lambda name, child: child if name == tag_key else visit(tagged, name, child))
