"""Read a scenario's file, and merge it with the files that it extends."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from difflib import get_close_matches
from pathlib import Path
from typing import Any

from fedsim.core import Problem
from fedsim.core.config.annotations import get_container_item_type
from fedsim.core.config.input_files import get_input_path_marker, resolve_path
from fedsim.scenario import yaml_reader as document
from fedsim.scenario.changes import record_file
from fedsim.scenario.checks.compare_entries import remove_scenario_sections
from fedsim.scenario.error_messages import format_value
from fedsim.scenario.history import History
from fedsim.scenario.migrations.steps import DAMAGE, migrate_scenario_file, read_stored_run
from fedsim.scenario.override_merging import merge_yaml_trees
from fedsim.scenario.passwords import is_in_run_folder, recall_passwords
from fedsim.scenario.path_variables import (
    expand_path,
    get_folder_for_relative_paths,
    mark_verbatim,
    names_plugin,
)
from fedsim.scenario.scenario import STUDY_SECTIONS, Scenario
from fedsim.scenario.tree_walking import (
    find_option_type,
    get_type_at_dotted_key,
)
from fedsim.scenario.validation import ValidationContext
from fedsim.scenario.weights_shorthand import expand_weights_path
from fedsim.scenario.yaml_tree import (
    ListNode,
    MappingEntry,
    MappingNode,
    Node,
    ScalarNode,
    SourceKind,
    SourceLocation,
    expand_scenario_shorthands,
    find_yaml_node_at_path,
    is_unparsable_yaml_value,
    parse_reference,
    update_yaml_node,
    yaml_node_to_python_value,
)


@dataclass
class _File:
    name: str
    folder: str
    tree: MappingNode
    unread_bases: list[Node]


class FileMerger:
    """Merges a scenario with its base files. Each file counts once, after the files that it extends.

    So a file that two bases share cannot undo what the first of them changed.
    """

    def __init__(self, *, is_stored: bool) -> None:
        self.report = ValidationContext(is_stored=is_stored)
        self.history = History()
        self.complete = True

    def merge(self, parsed: document.ParsedYamlDocument, name: str, folder: str) -> MappingNode | None:
        """Return the merged tree, or None if the document holds no scenario. Its bases are looked for in `folder`."""
        if (root := self._open(parsed, name, folder)) is None:
            return None
        self.report.folder = get_folder_for_relative_paths(root.tree, os.path.abspath(folder))
        merged: MappingNode | None = None
        for file in self._list_files(root):
            tree = file.tree
            if file is not root:
                start = get_folder_for_relative_paths(tree, os.path.abspath(file.folder))
                if start != self.report.folder:
                    tree = _resolve_relative_input_paths(expand_weights_path(tree, start), start, merged)
                tree = remove_scenario_sections(tree, "folder")
            merged = tree if merged is None else self._overlay(merged, tree)
        return merged

    def _overlay(self, base: MappingNode, tree: MappingNode) -> MappingNode:
        merged = merge_yaml_trees(base, tree, Scenario, self.report)
        assert isinstance(merged, MappingNode)
        self.history = record_file(self.history, base, merged, self.report.folder)
        return merged

    def _list_files(self, root: _File) -> Iterator[_File]:
        chain = {os.path.realpath(root.name): root}
        seen = set(chain)
        while chain:
            file = next(reversed(chain.values()))
            if not file.unread_bases:
                yield chain.popitem()[1]
                continue
            node = file.unread_bases.pop(0)
            if (name := self._find_base(node, file.folder)) is None:
                continue
            identity = os.path.realpath(name)
            if identity in chain:
                cycle = [link.name for link in chain.values()][[*chain].index(identity) :]
                self._reject(node, f"a scenario cannot extend itself; break the cycle {' -> '.join([*cycle, name])}")
            elif identity not in seen:
                seen.add(identity)
                if base := self._open(read_yaml_file(name, "base"), name, os.path.dirname(name)):
                    chain[identity] = base

    def _open(self, parsed: document.ParsedYamlDocument, name: str, folder: str) -> _File | None:
        self.report.problems += parsed.problems
        self.complete &= parsed.complete
        root = parsed.root
        if isinstance(root, MappingNode) and not parsed.problems and is_in_run_folder(name):
            if not self.report.is_stored:
                with suppress(*DAMAGE):
                    stored = read_stored_run(Path(folder))
                    recall_passwords(stored, stored.record["scenario"])
            root = update_yaml_node(root, migrate_scenario_file(yaml_node_to_python_value(root), Path(folder)))
        if root is not None and (self.report.is_stored or is_in_run_folder(name)):
            root = mark_verbatim(root)
        if isinstance(root, MappingNode):
            listed = root.entries["extends"].node if "extends" in root.entries else ListNode((), root.location)
            bases: list[Node] = list(listed.items) if isinstance(listed, ListNode) else [listed]
            return _File(name, folder, remove_scenario_sections(root, "extends"), bases)
        self.complete = False
        if root is not None and (value := yaml_node_to_python_value(root)) is not None:
            text = f"a scenario is a mapping (`name: ...`, `rounds: ...`), got {format_value(value)}"
            self.report.add_problem(root.location, (), text)
        elif not parsed.problems:
            text = "the file is empty; `fedsim new NAME` writes a scenario to start from"
            self.report.add_problem(SourceLocation(name), (), text)
        return None

    def _find_base(self, node: Node, folder: str) -> str | None:
        name = yaml_node_to_python_value(node)
        if not isinstance(name, str) or not name:
            self._reject(node, f"must be the name of a scenario file, got {format_value(name)}")
        elif not name.isprintable():
            self._reject(node, f"there is no such file: {format_value(name)}")
        else:
            name, unset = expand_path(name, folder)
            file = os.path.normpath(resolve_path(name, folder))
            if os.path.isfile(file):
                return file
            reason = _describe_read_error(file, IsADirectoryError() if os.path.isdir(file) else FileNotFoundError())
            hint = f"; the environment variable {unset[0]} is not set" if unset else ""
            self._reject(node, f"{file}: {reason}{hint}")
        return None

    def _reject(self, node: Node, message: str) -> None:
        self.report.add_problem(node.location, ("extends",), message)
        self.complete = False


def read_yaml_file(file: str, source: SourceKind) -> document.ParsedYamlDocument:
    """Parse a file. If it cannot be read, the result holds the reason."""
    try:
        with open(file, "rb") as stream:  # Read one byte more than the limit, to detect a file that is too large.
            return document.parse_yaml_document(stream.read(document.MAX_BYTES + 1), file, source)
    except (OSError, ValueError) as error:
        return document.ParsedYamlDocument(
            None, (Problem(file, 1, 1, "", _describe_read_error(file, error)),), complete=False
        )


def _describe_read_error(file: str, error: Exception) -> str:
    if isinstance(error, IsADirectoryError):
        inside = sorted(Path(file).glob("*.yaml"))[:3]
        hint = f"; did you mean {inside[0]}?" if inside else ""
        return f"this is a folder, not a scenario file{hint}"
    if isinstance(error, FileNotFoundError):
        folder = Path(file).parent
        names = [p.name for p in folder.iterdir() if p.suffix in (".yaml", ".yml")] if folder.is_dir() else []
        close = get_close_matches(Path(file).name, names, n=1, cutoff=0.6)
        if close:
            return f"there is no such file; did you mean {folder / close[0]}?"
        return "there is no such file" if folder.is_dir() else f"there is no such file (no folder {folder})"
    return f"cannot be read: {getattr(error, 'strerror', None) or error}"


def _resolve_relative_input_paths(tree: MappingNode, folder: str, earlier: MappingNode | None) -> MappingNode:
    """Resolve the relative input paths in a scenario's base file (`extends:`) against `folder`, and return a copy."""
    tree = expand_scenario_shorthands(tree, Scenario, folder)
    # An earlier file may have made the choices that decide which keys are paths.
    whole = tree if earlier is None else merge_yaml_trees(earlier, tree, Scenario, ValidationContext(folder=folder))

    def resolve(node: Node, annotation: Any, overridden: Node | None = None, *, in_study: bool = False) -> Node:
        """Resolve the input paths in one node. Inside `compare:` or `sweep:` (`in_study`), keys can be dotted."""
        if isinstance(node, MappingNode):
            base_entries = overridden.entries if isinstance(overridden, MappingNode) else {}
            merged = MappingNode({**base_entries, **node.entries}, node.location)
            entries = {}
            for name, entry in node.entries.items():
                kind = find_option_type(annotation, merged, name, folder)
                if in_study and kind is None:
                    value = resolve(
                        entry.node,
                        get_type_at_dotted_key(whole, folder, name),
                        find_yaml_node_at_path(whole, name.split(".")),
                    )
                else:
                    base_value = base_entries[name].node if name in base_entries else None
                    value = resolve(
                        entry.node, kind or get_container_item_type(annotation, name), base_value, in_study=in_study
                    )
                entries[name] = MappingEntry(entry.key_location, value)
            return MappingNode(entries, node.location)
        if isinstance(node, ListNode):
            kinds = (get_container_item_type(annotation, str(number)) for number in range(len(node.items)))
            # A list where the type allows none holds the values of a sweep.
            items = (
                resolve(item, annotation if kind is Any else kind, overridden, in_study=in_study)
                for item, kind in zip(node.items, kinds, strict=True)
            )
            return ListNode(tuple(items), node.location)
        return _resolve_input_path(node, annotation, folder)

    sections = {
        name: MappingEntry(
            entry.key_location,
            resolve(
                entry.node,
                get_type_at_dotted_key(whole, folder, name),
                find_yaml_node_at_path(whole, [name]),
                in_study=name in STUDY_SECTIONS,
            ),
        )
        for name, entry in tree.entries.items()
    }
    return MappingNode(sections, tree.location)


def _resolve_input_path(node: ScalarNode, annotation: Any, folder: str) -> ScalarNode:
    text = node.value
    if not isinstance(text, str) or is_unparsable_yaml_value(node) or len(parse_reference(node) or ()) > 1:
        return node
    # Verbatim text must stay verbatim.
    text_type = type(text)
    if names_plugin(annotation):
        file, colon, name = text.partition(".py:")
        path = resolve_path(expand_path(text_type(f"{file}.py"), folder)[0], folder)
        return ScalarNode(text_type(f"{path}:{name}"), node.location) if colon else node
    marker = get_input_path_marker(annotation)
    path = resolve_path(expand_path(text, folder)[0], folder)
    if marker is None or (marker.or_name and not os.path.lexists(path)):
        return node
    return ScalarNode(text_type(path), node.location)
