"""Merge scenario trees: a file overrides its base, and `--set` options and sweep values override both."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

from fedsim.plugins.reference import PythonObject
from fedsim.scenario.check import ValidationContext
from fedsim.scenario.messages import format_value
from fedsim.scenario.tree import (
    ListNode,
    MappingEntry,
    MappingNode,
    Node,
    ScalarNode,
    SourceLocation,
    expand_shorthand,
    find_node,
    respell_keys,
    to_plain_value,
)
from fedsim.scenario.types import AllowedValues, get_allowed_values, get_config_keys, get_value_type


def merge_trees(base: Node, over: Node, annotation: Any, report: ValidationContext, path: tuple[str, ...] = ()) -> Node:
    """Return `base` overridden by `over`. Mappings merge key by key, and other values are replaced.

    Special cases:

    - A mapping that selects another member of a tagged union (`kind: ray` over `kind: serial`) keeps only the options
      that both members have with the same type, such as `nodes`.
    - A mapping whose keys are all indices changes single items of a list (`--set model.hidden.0=32`).
    - A bare name is merged as the mapping that it abbreviates.
    - A Python object replaces the base.
    """
    if (
        isinstance(base, ListNode)
        and isinstance(over, MappingNode)
        and over.entries
        and all(k.isdecimal() for k in over.entries)
    ):
        return _overlay_items(base, over, annotation, report, path)
    allowed = get_allowed_values(annotation) if annotation is not None else AllowedValues()
    base = expand_shorthand(base, allowed)
    if not (isinstance(over, ScalarNode) and isinstance(over.value, PythonObject)):
        over = expand_shorthand(over, allowed)
    if not isinstance(base, MappingNode) or not isinstance(over, MappingNode):
        return over
    base = respell_keys(base, allowed, report.folder)
    # The tag that selects the config class can be in either mapping.
    together = {
        key: to_plain_value(e.node)
        for key, e in {**base.entries, **over.entries}.items()
        if isinstance(e.node, ScalarNode)
    }
    over = respell_keys(over, allowed, report.folder, together)
    merged = (
        _keep_common_entries(base, over, annotation, report.folder)
        if _chooses_another(base, over, annotation)
        else dict(base.entries)
    )
    for name, entry in over.entries.items():
        if name in merged:
            inner = get_value_type(annotation, together, name, report.folder)
            entry = MappingEntry(entry.key, merge_trees(merged[name].node, entry.node, inner, report, (*path, name)))
        merged[name] = entry
    return MappingNode(merged, base.place)


def _chooses_another(base: MappingNode, over: MappingNode, annotation: Any) -> bool:
    allowed = get_allowed_values(annotation) if annotation is not None else AllowedValues()
    if allowed.key is None or allowed.key not in over.entries:
        return False
    before = to_plain_value(base.entries[allowed.key].node) if allowed.key in base.entries else allowed.otherwise
    return before is not None and bool(before != to_plain_value(over.entries[allowed.key].node))


def _keep_common_entries(base: MappingNode, over: MappingNode, annotation: Any, folder: str) -> dict[str, MappingEntry]:
    """Return the entries of `base` that the newly selected config class also has, with the same type."""
    allowed = get_allowed_values(annotation)
    old, new = (
        allowed.choose_class(
            {key: to_plain_value(e.node) for key, e in keys.entries.items() if key == allowed.key}, folder
        )
        for keys in (base, over)
    )
    if old is None or new is None:
        return {}
    before, after = get_config_keys(old), get_config_keys(new)
    alike = (
        name
        for name in before
        if name != allowed.key and name in after and before[name].annotation == after[name].annotation
    )
    return {name: base.entries[name] for name in alike if name in base.entries}


def _overlay_items(
    base: ListNode, over: MappingNode, annotation: Any, report: ValidationContext, path: tuple[str, ...]
) -> ListNode:
    inner = get_allowed_values(annotation).item if annotation is not None else None
    items = list(base.items)
    for name, entry in over.entries.items():
        if int(name) < len(items):
            items[int(name)] = merge_trees(items[int(name)], entry.node, inner, report, (*path, name))
        else:
            numbers = f"its indices are 0 to {len(items) - 1}" if items else "it is empty"
            report.add(entry.key, (*path, name), f"the list has no item {name}; {numbers}")
    return ListNode(tuple(items), base.place)


def group_by_depth(values: Sequence[tuple[str, Node]]) -> Iterator[Sequence[tuple[str, Node]]]:
    """Yield overrides in groups to apply in order, so that `a.b` is applied after `a` whatever their given order."""
    given = {dotted for dotted, _ in values}
    depths = [sum(dotted.startswith(f"{above}.") for above in given) for dotted, _ in values]
    for depth in sorted({*depths}):
        yield [value for value, found in zip(values, depths, strict=True) if found == depth]


def drop_superseded(values: Sequence[tuple[str, Node]]) -> list[tuple[str, Node]]:
    """Drop each override that a later override of a parent key sets again or sets to null."""

    def says(value: tuple[str, Node], dotted: str) -> bool:
        above, node = value
        gone = isinstance(node, ScalarNode) and node.value is None
        below = split_key(dotted)[len(split_key(above)) :]
        return dotted.startswith(f"{above}.") and (gone or find_node(node, below) is not None)

    return [
        one for place, one in enumerate(values, start=1) if not any(says(later, one[0]) for later in values[place:])
    ]


def find_tagged_keys(dotted: str, node: Node, kind: Callable[[str], Any]) -> Iterator[str]:
    """Yield the dotted keys at which a value selects a member of a tagged union. `kind` returns a key's type."""
    annotation = kind(dotted)
    allowed = get_allowed_values(annotation) if annotation is not None else AllowedValues()
    whole = expand_shorthand(node, allowed)
    if isinstance(whole, MappingNode) and allowed.key in whole.entries:
        yield dotted
    elif isinstance(node, MappingNode):
        for name, entry in node.entries.items():
            yield from find_tagged_keys(f"{dotted}.{name}", entry.node, kind)


def set_null(node: Node, path: Sequence[str]) -> Node:
    """Return the tree with the value at `path` set to null. If there is no such value, the tree is unchanged."""
    if not path:
        return ScalarNode(None, node.place)
    name, *inside = path
    if isinstance(node, MappingNode) and name in node.entries:
        entry = node.entries[name]
        return MappingNode({**node.entries, name: MappingEntry(entry.key, set_null(entry.node, inside))}, node.place)
    if isinstance(node, ListNode) and name.isdecimal() and int(name) < len(node.items):
        items = [set_null(item, inside) if k == int(name) else item for k, item in enumerate(node.items)]
        return ListNode(tuple(items), node.place)
    return node


def build_tree(values: Sequence[tuple[str, Node]], report: ValidationContext) -> MappingNode:
    """Build a tree from dotted keys: a.b=1, a.c=2 -> {a: {b: 1, c: 2}}. For a repeated key, the last value wins."""
    root: dict[str, Any] = {}
    for dotted, node in values:
        names = split_key(dotted)
        if not all(name.strip() for name in names):
            report.add(node.place, (), f"{format_value(dotted)} is not a valid key; write it like strategy.beta")
            continue
        level = root
        for name in names[:-1]:
            level = level.setdefault(name, {})
        level[names[-1]] = node
    return _build_tree(root)


def split_key(dotted: str) -> list[str]:
    """Split a dotted key into a path. The keys under `sweep:` contain dots and are not split.

    >>> split_key("client.lr"), split_key("sweep.client.lr"), split_key("sweep.client.lr.0")
    (['client', 'lr'], ['sweep', 'client.lr'], ['sweep', 'client.lr', '0'])
    """
    first, *below = dotted.split(".")
    if first != "sweep" or len(below) < 2:
        return [first, *below]
    place = [below.pop()] if below[-1].isdecimal() else []
    return [first, ".".join(below), *place]


def _build_tree(level: dict[str, Any]) -> MappingNode:
    nodes = {name: _build_tree(value) if isinstance(value, dict) else value for name, value in level.items()}
    entries = {name: MappingEntry(node.place, node) for name, node in nodes.items()}
    return MappingNode(entries, next((node.place for node in nodes.values()), SourceLocation("")))
