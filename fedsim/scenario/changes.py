"""Find what a merge did to the earlier values, by comparing the trees before and after it.

A new value for a key that a file set is expected. So is the loss of an option that only the replaced choice has, such
as `alpha` under `partition: iid`. Every other loss gets a warning.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from fedsim.core.addresses import hide_option
from fedsim.core.config.key_aliases import ALIASES
from fedsim.plugins.reference import PythonObjectInScenario
from fedsim.scenario.config_types import (
    ConfigKeySpec,
    get_values_allowed_by_annotation,
)
from fedsim.scenario.error_messages import escape_control_characters, format_value
from fedsim.scenario.history import Change, Fate, History, KeyPath
from fedsim.scenario.override_merging import REFERENCE_KEY, split_dotted_key
from fedsim.scenario.scenario import Scenario
from fedsim.scenario.tree_walking import (
    get_child_type,
    get_children,
    get_default,
    get_section_keys,
    get_type_at_dotted_key,
)
from fedsim.scenario.yaml_tree import (
    ListNode,
    MappingNode,
    Node,
    ScalarNode,
    expand_shorthand_to_mapping,
    find_yaml_node_at_path,
    find_yaml_node_or_ancestor,
    parse_reference,
    yaml_node_to_python_value,
)

MAX_VALUE_LENGTH = 80
METHOD_SECTIONS = ("strategy", "client", "personal", "uplink")


def record_file(history: History, before: MappingNode, after: MappingNode, folder: str) -> History:
    """Record what a file changed in its base files."""
    comparison = _Comparison(folder, is_file=True)
    comparison.compare(before, after, Scenario, ())
    return _append(history, comparison)


def record_overrides(
    history: History, before: MappingNode, after: MappingNode, values: Sequence[tuple[str, Node]], folder: str
) -> History:
    """Record what overrides replaced, and which of them another one overruled."""
    given = [(tuple(split_dotted_key(key, node, after)), node) for key, node in values]
    leaves = frozenset(_respell(leaf) for path, node in given for leaf in list_leaves(node, path))
    comparison = _Comparison(folder, history.overridden, keys={path for path, _ in given})
    comparison.compare(before, after, Scenario, ())
    comparison.overridden = leaves
    for path, node in given:
        final = find_yaml_node_at_path(after, path) or find_yaml_node_at_path(after, _respell(path))
        if final is None:
            parent = next(path[:n] for n in reversed(range(len(path))) if find_yaml_node_at_path(after, path[:n]))
            comparison.add(path, node, "dropped", parent, find_yaml_node_or_ancestor(after, parent))
        elif final is not node:
            comparison.compare(node, final, get_type_at_dotted_key(after, folder, ".".join(path)), path)
    return replace(_append(history, comparison), overridden=history.overridden | leaves)


def record_switch(history: History, before: Node, after: Node, annotation: Any, path: KeyPath, folder: str) -> History:
    """Record what was changed in the copy of a section that a reference made."""
    comparison = _Comparison(folder, keys=history.overridden)
    comparison.compare(before, after, annotation, path)
    return _append(history, comparison)


def record_removal(history: History, tree: MappingNode, keys: Mapping[str, Node]) -> History:
    """Record that a ready-made entry of `compare:` removes these dotted keys."""
    comparison = _Comparison("", history.overridden)
    for key, cause in keys.items():
        path = tuple(key.split("."))
        comparison.add(path, find_yaml_node_or_ancestor(tree, path), "dropped", path, ScalarNode(None, cause.location))
    return _append(history, comparison)


def is_overridden(path: KeyPath, overridden: Iterable[KeyPath]) -> bool:
    """Return whether one of the keys is `path`, lies in it or contains it."""
    path = _respell(path)
    return any(key[: len(path)] == path[: len(key)] for key in overridden)


def format_node(node: Node, name: str = "") -> str:
    """Write the value of the key `name` on one line, shortened, and without secrets."""
    if isinstance(node, MappingNode):
        text = "{" + ", ".join(f"{key}: {format_node(entry.node, key)}" for key, entry in node.entries.items()) + "}"
    elif isinstance(node, ListNode):
        text = "[" + ", ".join(format_node(item, name) for item in node.items[:MAX_VALUE_LENGTH]) + "]"
    elif isinstance(node.value, str):
        text = re.sub(r"://[^/\s]*@", "://***@", str(hide_option(name, node.value)))
    else:
        text = format_value(node.value)
    return escape_control_characters(text if len(text) <= MAX_VALUE_LENGTH else f"{text[:MAX_VALUE_LENGTH]}...")


@dataclass
class _Comparison:
    folder: str
    overridden: Collection[KeyPath] = ()
    """The keys whose earlier values came from overrides."""
    keys: Collection[KeyPath] = ()
    """The dotted keys of the later overrides."""
    is_file: bool = False
    changes: list[Change] = field(default_factory=list)
    written: dict[KeyPath, Node] = field(default_factory=dict)
    """The later values."""

    def add(
        self, path: KeyPath, old: Node, fate: Fate, cause_path: KeyPath, cause: Node, *, expected: bool = True
    ) -> None:
        if is_overridden(path, self.overridden):
            fate = "overruled"
            expected = False
        text = f"{'.'.join(cause_path)}: {format_node(cause, '.'.join(cause_path))}"
        value = format_node(old, ".".join(path))
        self.changes.append(Change(path, value, old.location, fate, text, cause.location, expected))

    def compare(self, old: Node, new: Node, annotation: Any, path: KeyPath) -> None:
        if old is new or parse_reference(new) == path or old is find_yaml_node_at_path(new, [REFERENCE_KEY]):
            return
        allowed = get_values_allowed_by_annotation(annotation)
        old = expand_shorthand_to_mapping(old, allowed)
        new = expand_shorthand_to_mapping(new, allowed)
        if not _is_merged_by_key(old, new):
            self.written[path] = new
            # `--variant` and `--personal` write the entries again, followed by their own.
            if path == ("compare",) and isinstance(old, ListNode) and isinstance(new, ListNode):
                is_equal = len(old.items) <= len(new.items) and all(map(_is_same_entry, old.items, new.items))
            else:
                is_equal = _is_equal(old, new)
            if not is_equal:
                self.add(path, old, "replaced", path, new)
            return
        before, after = ({ALIASES.get(k, k): v for k, v in get_children(node).items()} for node in (old, new))
        self.written |= {(*path, name): node for name, node in after.items() if name not in before}
        tag_key = allowed.tag_key or ""
        old_tag = before.get(tag_key, ScalarNode(allowed.default_tag, old.location))
        is_switched = tag_key in after and not _is_equal(old_tag, after[tag_key])
        cause = ((*path, tag_key), after[tag_key]) if tag_key in after else (path, new)
        for name, node in before.items():
            if name in after and after[name] is not node:
                self.compare(node, after[name], get_child_type(annotation, new, name, self.folder), (*path, name))
            elif name not in after:
                self._add_dropped(old, new, annotation, (*path, name), node, cause)
            # The other sections describe the setting, whose options mean the same under every choice.
            elif self.is_file and is_switched and path[0] in METHOD_SECTIONS:
                key = get_section_keys(annotation, new, self.folder).get(name)
                if key is not None and not key.required and not _is_default(node, key):
                    self.add((*path, name), node, "kept", *cause, expected=False)

    def _add_dropped(
        self, old: Node, new: Node, annotation: Any, path: KeyPath, node: Node, cause: tuple[KeyPath, Node]
    ) -> None:
        new_key = get_section_keys(annotation, new, self.folder).get(path[-1])
        if _is_default(node, new_key):
            return
        # A stored scenario lists every default, which nobody chose.
        old_key = get_section_keys(annotation, old, self.folder).get(path[-1])
        if new_key is None and _is_default(node, old_key) and not is_overridden(path, self.overridden):
            return
        # A dotted tag promises to keep the rest of its section, and a partition belongs to no particular dataset.
        is_surprise = new_key is not None or cause[0] in self.keys or path == ("data", "partition")
        self.add(path, node, "dropped", *cause, expected=not is_surprise)


def _append(history: History, comparison: _Comparison) -> History:
    """Add the new changes, and withdraw the earlier warnings that the later values have settled."""
    lost = {change.path for change in comparison.changes}

    def is_settled(change: Change) -> bool:
        later = comparison.written.get(change.path)
        if change.fate == "overruled":
            return later is not None and format_node(later, ".".join(change.path)) == change.value
        return later is not None or change.path in lost

    earlier = (replace(change, expected=True) if is_settled(change) else change for change in history.changes)
    return replace(history, changes=tuple(dict.fromkeys([*earlier, *comparison.changes])))


def _is_merged_by_key(old: Node, new: Node) -> bool:
    if isinstance(old, ListNode) and isinstance(new, ListNode):
        # A list keeps its location if an override changes single items.
        return old.location is new.location and len(old.items) == len(new.items)
    if isinstance(old, MappingNode) and isinstance(new, ListNode):
        return all(key.isdecimal() for key in old.entries)
    return isinstance(old, MappingNode) and isinstance(new, MappingNode)


def _is_equal(old: Node, new: Node) -> bool:
    if isinstance(old, ScalarNode) and isinstance(new, ScalarNode):
        if isinstance(old.value, PythonObjectInScenario) and isinstance(new.value, PythonObjectInScenario):
            return old.value.target is new.value.target
        return old.value == new.value
    before = get_children(old)
    after = get_children(new)
    has_same_keys = type(old) is type(new) and before.keys() == after.keys()
    return has_same_keys and all(_is_equal(node, after[name]) for name, node in before.items())


def _is_same_entry(old: Node, new: Node) -> bool:
    return _is_equal(old, new) or yaml_node_to_python_value(new) == {"name": yaml_node_to_python_value(old)}


def _is_default(node: Node, key: ConfigKeySpec | None) -> bool:
    if key is None or key.required:
        return False
    node = expand_shorthand_to_mapping(node, get_values_allowed_by_annotation(key.annotation))
    # A plugin's default can be an array, whose comparison gives no boolean.
    return (yaml_node_to_python_value(node) == get_default(key)) is True


def list_leaves(node: Node, path: KeyPath) -> Iterator[KeyPath]:
    """Yield the key of each value in `node`, which stands at `path`. A list is one value."""
    if isinstance(node, MappingNode):
        for name, entry in node.entries.items():
            yield from list_leaves(entry.node, (*path, name))
    else:
        yield path


def _respell(path: KeyPath) -> KeyPath:
    return tuple(ALIASES.get(name, name) for name in path)
