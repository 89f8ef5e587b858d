"""The rule by which a later value overrides an earlier one: in `extends`, `--set`, `across`, `sweep` and entries.

- Mappings merge key by key, and keep the order of their keys. Any other value is replaced.
- A new `kind` or `name` keeps the options that the new choice shares with the old one.
- An override, unlike a file, replaces the whole section if its value names the choice: `strategy={name: mifa}`.
- Of two overrides for one key the last counts, unless it only adds options to the choice that the first made.

`changes.py` records what is lost on the way, and `lost_values.py` reports it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

from fedsim.participation.selector import Selection
from fedsim.plugins.extension_point import PluginConfig
from fedsim.plugins.reference import PythonObjectInScenario
from fedsim.scenario.config_types import get_config_keys, get_option_type, get_values_allowed_by_annotation
from fedsim.scenario.error_messages import format_value
from fedsim.scenario.scenario import Scenario
from fedsim.scenario.tree_walking import (
    get_type_at_dotted_key,
    replace_at_path,
)
from fedsim.scenario.validation import ValidationContext, correct_misspelled_kind_or_name, validate_yaml_node
from fedsim.scenario.yaml_tree import (
    ListNode,
    MappingEntry,
    MappingNode,
    Node,
    ScalarNode,
    SourceLocation,
    expand_shorthand_to_mapping,
    find_yaml_node_at_path,
    normalize_key_spelling,
    parse_reference,
    yaml_node_to_python_value,
)

REFERENCE_KEY = "${}"
"""Holds the reference of a section in which an override changes single keys. They merge once it is resolved."""


def override_tree(tree: MappingNode, values: Sequence[tuple[str, Node]], report: ValidationContext) -> MappingNode:
    """Apply (dotted key, value) overrides to a parsed scenario."""
    merged: Node = tree
    for part in group_overrides_by_key_depth(values):
        latest = _join_repeated_keys(part, merged, report)
        overrides = build_tree_from_dotted_keys([*latest.items()], merged, report)
        for dotted, node in latest.items():
            get_type = partial(get_type_at_dotted_key, merged, report.folder)
            for key in find_keys_selecting_config_class(dotted, node, get_type):
                merged = replace_at_path(merged, key.split("."), None)
        merged = merge_yaml_trees(merged, overrides, Scenario, report)
    assert isinstance(merged, MappingNode)
    return merged


def _join_repeated_keys(values: Sequence[tuple[str, Node]], tree: Node, report: ValidationContext) -> dict[str, Node]:
    get_type = partial(get_type_at_dotted_key, tree, report.folder)

    def names_choice(dotted: str, node: Node) -> bool:
        return dotted in find_keys_selecting_config_class(dotted, node, get_type)

    latest: dict[str, Node] = {}
    for dotted, node in values:
        follows_choice = dotted in latest and names_choice(dotted, latest[dotted])
        if follows_choice and isinstance(node, MappingNode) and not names_choice(dotted, node):
            node = merge_yaml_trees(latest[dotted], node, get_type(dotted), report, tuple(dotted.split(".")))
        latest[dotted] = node
    return latest


def merge_yaml_trees(
    base: Node, override: Node, annotation: Any, report: ValidationContext, path: tuple[str, ...] = ()
) -> Node:
    """Merge two parsed YAML values, with `override` taking precedence over `base`. Mappings are merged key by key.

    Special cases:

    - If the override changes a section's `kind` or `name`, an old option is kept only if the new choice has it too,
      with the same type. For example, `engine.nodes` is kept when the engine changes from `serial` to `ray`.
    - If the override's keys are list indices, only those items change, as in `--set model.hidden.0=32`.
    - A shorthand such as `strategy: fedavg` is expanded to `strategy: {name: fedavg}` before the merge.
    - If the override is a Python object, such as a model, it replaces the old value.
    """
    if (
        isinstance(base, ListNode)
        and isinstance(override, MappingNode)
        and override.entries
        and all(k.isdecimal() for k in override.entries)
    ):
        return _override_list_items_by_index(base, override, annotation, report, path)
    if parse_reference(base) and isinstance(override, MappingNode):
        base = MappingNode({REFERENCE_KEY: MappingEntry(base.location, base)}, base.location)
    allowed = get_values_allowed_by_annotation(annotation)
    base = expand_shorthand_to_mapping(base, allowed)
    if not (isinstance(override, ScalarNode) and isinstance(override.value, PythonObjectInScenario)):
        override = expand_shorthand_to_mapping(override, allowed)
    if not isinstance(base, MappingNode) or not isinstance(override, MappingNode):
        return override
    base = normalize_key_spelling(base, allowed, report.folder)
    # The tag that selects the config class can be in either mapping.
    scalars = {
        key: yaml_node_to_python_value(e.node)
        for key, e in {**base.entries, **override.entries}.items()
        if isinstance(e.node, ScalarNode)
    }
    override = normalize_key_spelling(override, allowed, report.folder, scalars)
    # Validation reports a misspelled choice and checks the likely one, which needs the options that it would keep.
    intended = correct_misspelled_kind_or_name(override, allowed) or override
    merged = (
        _keep_options_valid_for_new_kind(base, intended, annotation, report.folder)
        if _override_changes_config_class(base, intended, annotation)
        else dict(base.entries)
    )
    for name, entry in override.entries.items():
        if name in merged:
            inner = get_option_type(annotation, scalars, name, report.folder)
            entry = MappingEntry(
                entry.key_location, merge_yaml_trees(merged[name].node, entry.node, inner, report, (*path, name))
            )
        merged[name] = entry
    return MappingNode(merged, base.location)


def _override_changes_config_class(base: MappingNode, override: MappingNode, annotation: Any) -> bool:
    allowed = get_values_allowed_by_annotation(annotation)
    if allowed.tag_key is None or allowed.tag_key not in override.entries or REFERENCE_KEY in base.entries:
        return False
    before = (
        yaml_node_to_python_value(base.entries[allowed.tag_key].node)
        if allowed.tag_key in base.entries
        else allowed.default_tag
    )
    return before is not None and bool(before != yaml_node_to_python_value(override.entries[allowed.tag_key].node))


def _keep_options_valid_for_new_kind(
    base: MappingNode, override: MappingNode, annotation: Any, folder: str
) -> dict[str, MappingEntry]:
    """Return the options of a scenario section that remain valid when an override changes its `kind` or `name`.

    For example, `engine.nodes` is kept when the engine changes from `serial` to `ray`.
    """
    allowed = get_values_allowed_by_annotation(annotation)
    # Validation goes on with the closest name, and would report that name's options as missing.
    override = correct_misspelled_kind_or_name(override, allowed) or override
    old, new = (
        allowed.choose_config_class(
            {key: yaml_node_to_python_value(e.node) for key, e in keys.entries.items() if key == allowed.tag_key},
            folder,
        )
        for keys in (base, override)
    )
    if old is None or new is None:
        return {}
    before = get_config_keys(old)
    after = get_config_keys(new)
    shared = {name for name in before.keys() & after.keys() if before[name].annotation == after[name].annotation}
    # A selector requires the size, which uniform sampling may replace with a fraction.
    if issubclass(old, Selection) and issubclass(new, Selection):
        shared.add("size")
    kept = {name: base.entries[name] for name in before if name in shared - {allowed.tag_key} and name in base.entries}
    # Only its data show whether a plugin can be partitioned.
    if allowed.tag_key == "dataset" and not issubclass(new, PluginConfig):
        is_pooled = "partition" in after and after["partition"].default is not None
        return _keep_split(base, override, kept, annotation, folder, is_pooled=is_pooled)
    return kept


def _keep_split(
    base: MappingNode,
    override: MappingNode,
    kept: dict[str, MappingEntry],
    annotation: Any,
    folder: str,
    *,
    is_pooled: bool,
) -> dict[str, MappingEntry]:
    """Add `partition` if the new dataset accepts it, and `clients` if it needs them.

    These keys mean the same in all datasets, but their types are wider where the data can have clients of their own.
    """

    def count_problems(entries: dict[str, MappingEntry]) -> int:
        report = ValidationContext(folder=folder)
        tagged = MappingNode({**entries, "dataset": override.entries["dataset"]}, base.location)
        data = validate_yaml_node(
            merge_yaml_trees(tagged, override, annotation, report), annotation, (), base.location, report
        )
        # A reference is not resolved yet.
        count = sum("${" not in problem.message for problem in report.problems)
        from fedsim.scenario.inherited_partition import lacks_labels_for_partition

        return count + lacks_labels_for_partition(data, folder)

    choices: list[tuple[str, ...]] = [(), ("clients",)]
    # A partition that the override names starts afresh.
    own = override.entries.get("partition")
    if is_pooled and (own is None or (isinstance(own.node, MappingNode) and "kind" not in own.node.entries)):
        choices = [("partition",), ("partition", "clients"), *choices]
    candidates = [kept | {name: base.entries[name] for name in names if name in base.entries} for names in choices]
    return kept if all(len(entries) == len(kept) for entries in candidates) else min(candidates, key=count_problems)


def _override_list_items_by_index(
    base: ListNode, override: MappingNode, annotation: Any, report: ValidationContext, path: tuple[str, ...]
) -> ListNode:
    inner = get_values_allowed_by_annotation(annotation).item_type
    items = list(base.items)
    for name, entry in override.entries.items():
        if int(name) < len(items):
            items[int(name)] = merge_yaml_trees(items[int(name)], entry.node, inner, report, (*path, name))
        else:
            numbers = f"its indices are 0 to {len(items) - 1}" if items else "it is empty"
            report.add_problem(entry.key_location, (*path, name), f"the list has no item {name}; {numbers}")
    return ListNode(tuple(items), base.location)


def group_overrides_by_key_depth(values: Sequence[tuple[str, Node]]) -> Iterator[Sequence[tuple[str, Node]]]:
    """Group scenario overrides by the depth of their dotted keys.

    This lets fedsim apply `client.lr` after `client`, regardless of the order in which the user gave them.
    """
    given = {dotted for dotted, _ in values}
    depths = [sum(dotted.startswith(f"{parent}.") for parent in given) for dotted, _ in values]
    for depth in sorted({*depths}):
        yield [value for value, value_depth in zip(values, depths, strict=True) if value_depth == depth]


def drop_superseded_overrides(values: Sequence[tuple[str, Node]]) -> list[tuple[str, Node]]:
    """Remove the scenario overrides that a later override makes obsolete.

    For example, `a={b: 2}` or `a=null` makes an earlier `a.b=1` obsolete.
    """

    def supersedes(value: tuple[str, Node], dotted: str) -> bool:
        parent, node = value
        is_null = isinstance(node, ScalarNode) and node.value is None
        subpath = _match_keys(dotted.removeprefix(f"{parent}.").split("."), node)
        return dotted.startswith(f"{parent}.") and (is_null or find_yaml_node_at_path(node, subpath) is not None)

    return [
        item
        for position, item in enumerate(values, start=1)
        if not any(supersedes(later, item[0]) for later in values[position:])
    ]


def find_keys_selecting_config_class(dotted: str, node: Node, get_type: Callable[[str], Any]) -> Iterator[str]:
    """Yield the key of each scenario section whose `kind` or `name` an override sets.

    For example, the override `engine={kind: ray}` yields the key `engine`.
    """
    # `get_type` returns the type annotation of a dotted key.
    annotation = get_type(dotted)
    allowed = get_values_allowed_by_annotation(annotation)
    expanded = expand_shorthand_to_mapping(node, allowed)
    if isinstance(expanded, MappingNode) and allowed.tag_key in expanded.entries:
        yield dotted
    elif isinstance(node, MappingNode):
        for name, entry in node.entries.items():
            yield from find_keys_selecting_config_class(f"{dotted}.{name}", entry.node, get_type)


def build_tree_from_dotted_keys(
    values: Sequence[tuple[str, Node]], tree: Node, report: ValidationContext
) -> MappingNode:
    """Build a nested YAML mapping from scenario overrides: a.b=1, a.c=2 -> {a: {b: 1, c: 2}}.

    For a repeated key, the last value wins.
    """
    root: dict[str, Any] = {}
    for dotted, node in values:
        names = split_dotted_key(dotted, node, tree)
        if not all(name.strip() for name in names):
            report.add_problem(
                node.location, (), f"{format_value(dotted)} is not a valid key; write it like strategy.beta"
            )
            continue
        level = root
        for name in names[:-1]:
            level = level.setdefault(name, {})
        level[names[-1]] = node
    return _nested_dict_to_yaml_node(root)


def split_dotted_key(dotted: str, value: Node, tree: Node) -> list[str]:
    """Split the key of an override into the path of its value in `tree`. The keys of a study contain dots themselves.

    >>> empty = ListNode((), SourceLocation(""))
    >>> [split_dotted_key(key, empty, empty) for key in ("client.lr", "sweep.client.lr.0", "tune.grid.client.lr")]
    [['client', 'lr'], ['sweep', 'client.lr', '0'], ['tune', 'grid', 'client.lr']]
    """
    names = _match_keys(dotted.split("."), tree)
    match names:
        case ["sweep", _, _, *_]:
            depth = 1
        case ["across", first, _, *_] if first.partition(".")[0] in get_config_keys(Scenario):
            depth = 1
        case ["tune", "grid", _, _, *_]:
            depth = 2
        case ["tune", "entries", _, _, _, *_]:
            depth = 3
        case _:
            return names
    axis = find_yaml_node_at_path(tree, names[: depth + 1])
    if isinstance(axis, MappingNode) or (axis is not None and names[depth + 1].isdecimal()):
        return names
    # Anything but a list of values belongs to a named group of keys.
    if names[0] == "across" and not isinstance(value, ListNode):
        return names
    index = [names.pop()] if names[-1].isdecimal() else []
    return [*names[:depth], ".".join(names[depth:]), *index]


def _match_keys(names: list[str], node: Node | None) -> list[str]:
    """Join the names that form one existing key, such as `client.lr` in an entry of `compare:`."""
    if not names or node is None:
        return names
    keys = node.entries if isinstance(node, MappingNode) else {}
    length = next((n for n in range(len(names), 1, -1) if ".".join(names[:n]) in keys), 1)
    first = ".".join(names[:length])
    return [first, *_match_keys(names[length:], find_yaml_node_at_path(node, [first]))]


def _nested_dict_to_yaml_node(level: dict[str, Any]) -> MappingNode:
    nodes = {
        name: _nested_dict_to_yaml_node(value) if isinstance(value, dict) else value for name, value in level.items()
    }
    entries = {name: MappingEntry(node.location, node) for name, node in nodes.items()}
    return MappingNode(entries, next((node.location for node in nodes.values()), SourceLocation("")))
