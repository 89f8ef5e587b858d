"""Find mistakes in the names under `groups`. Any name is valid there, so a typo is not an unknown key."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace

from fedsim.core import Problem
from fedsim.scenario.changes import is_overridden, list_leaves
from fedsim.scenario.error_messages import did_you_mean
from fedsim.scenario.history import History
from fedsim.scenario.raw_scenario import build_error_at_location
from fedsim.scenario.tree_walking import get_children
from fedsim.scenario.yaml_tree import MappingNode, Node, find_yaml_node_at_path, is_null


def find_null_groups(tree: MappingNode, history: History, *, overridden: bool) -> Iterator[Problem]:
    """Yield each null that removes no group: those of overrides, or else those of files."""
    groups = _get_groups(tree)
    present = [name for name, node in groups.items() if not is_null(node)]
    for name, node in groups.items():
        path = ("groups", name)
        if name in present or any(change.path[:2] == path for change in history.changes):
            continue
        if (path in history.overridden) == overridden:
            text = f"is null, but there is no such group to remove; for a group without settings, write `{name}: {{}}`"
            yield build_error_at_location(node.location, f"groups.{name}", text + did_you_mean(name, present))


def suggest_group_names(problems: Iterable[Problem], tree: MappingNode, history: History) -> Iterator[Problem]:
    """Add the nearest name to the errors of each group that only overrides mention."""
    groups = _get_groups(tree)
    changed = {change.path[:2] for change in history.changes}

    def is_new(name: str) -> bool:
        leaves = list(list_leaves(groups[name], ("groups", name)))
        is_all_overridden = all(is_overridden(leaf, history.overridden) for leaf in leaves)
        return bool(leaves) and is_all_overridden and ("groups", name) not in changed

    written = [name for name in groups if not is_new(name)]
    for problem in problems:
        match problem.key.split("."):
            case ["groups", name, *_] if name in groups.keys() - written and (hint := did_you_mean(name, written)):
                yield replace(problem, message=f"{problem.message}; the override adds a group {name!r}{hint}")
            case _:
                yield problem


def _get_groups(tree: MappingNode) -> dict[str, Node]:
    section = find_yaml_node_at_path(tree, ["groups"])
    return dict(get_children(section)) if isinstance(section, MappingNode) else {}
