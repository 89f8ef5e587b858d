"""Read a scenario's file, its base file and its overrides into one tree of values, without validating it.

Problems with the YAML text, the base or an override are collected and reported later with the validation errors.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, is_dataclass, replace
from difflib import get_close_matches
from functools import partial
from pathlib import Path
from typing import Any, Literal, get_origin

from fedsim.core import Problem, ScenarioError
from fedsim.core.config.annotations import get_container_item_type
from fedsim.core.config.input_files import get_input_path_marker, resolve_path
from fedsim.core.config.serialization import get_config_options
from fedsim.plugins.extension_point import REFERENCE_FIELD, ExtensionPoint, PluginConfig
from fedsim.plugins.reference import PluginNameWithObject, PythonObjectInScenario
from fedsim.scenario import yaml_reader as document
from fedsim.scenario.checks.compare_entries import remove_scenario_sections
from fedsim.scenario.config_types import get_config_keys, get_values_allowed_by_annotation, list_config_classes
from fedsim.scenario.error_messages import escape_control_characters, format_value
from fedsim.scenario.override_merging import (
    build_tree_from_dotted_keys,
    drop_superseded_overrides,
    find_keys_selecting_config_class,
    group_overrides_by_key_depth,
    merge_yaml_trees,
    set_null_at_key_path,
)
from fedsim.scenario.scenario import STUDY_SECTIONS, Scenario, ScenarioOrigin
from fedsim.scenario.validation import ValidationContext
from fedsim.scenario.yaml_tree import (
    ListNode,
    MappingEntry,
    MappingNode,
    Node,
    ScalarNode,
    SourceKind,
    SourceLocation,
    UnparsableYamlValue,
    expand_scenario_shorthands,
    find_yaml_node_at_path,
    is_unparsable_yaml_value,
    normalize_nested_key_spellings,
    to_builtin_types,
    yaml_node_to_python_value,
)

DICT_FILE_NAME = "<dict>"
"""The file name shown in errors for a scenario that was given as a mapping."""

SCALAR_TYPES = frozenset({str, int, float, bool, type(None)})
"""The scalar types that can be stored in a scenario without conversion."""

Overrides = Sequence[str | tuple[str, Any]]
"""Overrides of scenario values: text such as `a.b=c`, or (dotted key, Python value) pairs."""


@dataclass(frozen=True)
class RawScenario:
    """A parsed scenario before validation. `complete` is False if a syntax error may have hidden some keys."""

    file: str
    folder: str
    tree: MappingNode | None
    problems: tuple[Problem, ...] = ()
    complete: bool = True


def build_error_at_location(location: SourceLocation, key: str, message: str) -> Problem:
    """Create a `Problem` (an error report) for a scenario key at a file, line and column."""
    return Problem(location.file, location.line, location.column, key, message)


def read_scenario(path: str | os.PathLike[str], overrides: Overrides) -> RawScenario:
    """Parse a scenario file, merge it with the base file that it extends, and apply the overrides."""
    file = os.fspath(path)
    folder = os.path.dirname(os.path.abspath(file))
    parsed = _read_yaml_file(file, "file")
    raw = _require_top_level_mapping(parsed, file, folder)
    return _parse_and_apply_overrides(_merge_with_base_scenario(raw), overrides)


def read_scenario_from_mapping(mapping: Mapping[str, Any], overrides: Overrides, folder: str | None) -> RawScenario:
    """Parse a scenario given as a Python mapping, merge it with the base file it extends, and apply the overrides."""
    report = ValidationContext()
    parsed = document.ParsedYamlDocument(
        _python_value_to_yaml_node(mapping, (), report, Scenario), tuple(report.problems)
    )
    raw = _require_top_level_mapping(
        parsed, DICT_FILE_NAME, os.path.abspath(folder if folder is not None else os.getcwd())
    )
    return _parse_and_apply_overrides(_merge_with_base_scenario(raw), overrides)


def get_original_yaml_with_overrides(origin: ScenarioOrigin, overrides: Overrides) -> RawScenario:
    """Return the parsed YAML from which a scenario was originally loaded, with new overrides applied."""
    return _parse_and_apply_overrides(RawScenario(origin.file, origin.folder, origin.tree), overrides)


def _read_yaml_file(file: str, source: SourceKind) -> document.ParsedYamlDocument:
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


def _require_top_level_mapping(parsed: document.ParsedYamlDocument, file: str, folder: str) -> RawScenario:
    problems = list(parsed.problems)
    root = parsed.root
    if root is None or (isinstance(root, ScalarNode) and root.value is None):
        if not problems:
            text = "the file is empty; `fedsim new NAME` writes a scenario to start from"
            problems.append(Problem(file, 1, 1, "", text))
        return RawScenario(file, folder, None, tuple(problems), parsed.complete)
    if not isinstance(root, MappingNode):
        text = (
            f"a scenario is a mapping (`name: ...`, `rounds: ...`), got {format_value(yaml_node_to_python_value(root))}"
        )
        return RawScenario(
            file, folder, None, (*problems, build_error_at_location(root.location, "", text)), parsed.complete
        )
    return RawScenario(file, folder, root, tuple(problems), parsed.complete)


def _merge_with_base_scenario(raw: RawScenario) -> RawScenario:
    """Merge the scenario with the base file that `extends:` names."""
    if raw.tree is None or "extends" not in raw.tree.entries:
        return raw
    entry = raw.tree.entries["extends"]
    tree = remove_scenario_sections(raw.tree, "extends")

    def reject(message: str) -> RawScenario:
        return replace(
            raw,
            tree=tree,
            problems=(*raw.problems, build_error_at_location(entry.node.location, "extends", message)),
            complete=False,
        )

    name = yaml_node_to_python_value(entry.node)
    if not isinstance(name, str) or not name:
        return reject(f"must be the name of a scenario file, got {format_value(name)}")
    if not name.isprintable():
        return reject(f"there is no such file: {format_value(name)}")
    parent_folder = os.path.dirname(raw.file) if raw.file != DICT_FILE_NAME else raw.folder
    file = os.path.normpath(resolve_path(name, parent_folder))
    if os.path.realpath(file) == os.path.realpath(raw.file):
        return reject("a scenario cannot extend itself")
    if not os.path.isfile(file):
        error = IsADirectoryError() if os.path.isdir(file) else FileNotFoundError()
        return reject(f"{file}: {_describe_read_error(file, error)}")
    folder = os.path.dirname(os.path.abspath(file))
    base = _require_top_level_mapping(_read_yaml_file(file, "base"), file, folder)
    if base.tree is None:
        return replace(raw, tree=tree, problems=(*raw.problems, *base.problems), complete=False)
    if "extends" in base.tree.entries:
        return reject(f"{file} extends another file; only one level is allowed")
    own_folder, base_folder = (
        get_folder_for_relative_paths(raw.tree, raw.folder),
        get_folder_for_relative_paths(base.tree, folder),
    )
    base_tree = base.tree if own_folder == base_folder else _resolve_relative_input_paths(base.tree, base_folder)
    report = ValidationContext([*raw.problems, *base.problems], folder=own_folder)
    merged = merge_yaml_trees(remove_scenario_sections(base_tree, "folder"), tree, Scenario, report)
    assert isinstance(merged, MappingNode)
    return RawScenario(raw.file, raw.folder, merged, tuple(report.problems), raw.complete and base.complete)


def _resolve_relative_input_paths(tree: MappingNode, folder: str) -> MappingNode:
    """Resolve the relative input paths in a scenario's base file (`extends:`) against `folder`, and return a copy."""
    tree = expand_scenario_shorthands(tree, Scenario, folder)

    def resolve(node: Node, annotation: Any, overridden: Node | None = None, *, in_study: bool = False) -> Node:
        """Resolve the input paths in one node. Inside `compare:` or `sweep:` (`in_study`), keys can be dotted."""
        if isinstance(node, MappingNode):
            base_entries = overridden.entries if isinstance(overridden, MappingNode) else {}
            merged, entries = MappingNode({**base_entries, **node.entries}, node.location), {}
            for name, entry in node.entries.items():
                kind = _find_option_type(annotation, merged, name, folder)
                if in_study and kind is None:
                    value = resolve(
                        entry.node,
                        _get_type_at_dotted_key(tree, folder, name),
                        find_yaml_node_at_path(tree, name.split(".")),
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
        if not isinstance(node.value, str) or is_unparsable_yaml_value(node):
            return node
        if (
            annotation == REFERENCE_FIELD
            or get_origin(annotation) is Literal
            or get_values_allowed_by_annotation(annotation).extension_point is not None
        ):
            file, colon, name = node.value.partition(".py:")
            return ScalarNode(f"{resolve_path(f'{file}.py', folder)}:{name}", node.location) if colon else node
        marker, path = get_input_path_marker(annotation), os.fspath(resolve_path(node.value, folder))
        return (
            node
            if marker is None or (marker.or_name and not os.path.lexists(path))
            else ScalarNode(path, node.location)
        )

    sections = {
        name: MappingEntry(
            entry.key_location,
            resolve(entry.node, _get_type_at_dotted_key(tree, folder, name), in_study=name in STUDY_SECTIONS),
        )
        for name, entry in tree.entries.items()
    }
    return MappingNode(sections, tree.location)


def get_folder_for_relative_paths(tree: MappingNode, folder: str) -> str:
    """Return the folder for a scenario's relative paths: its `folder` key if given, else the folder of its file."""
    given = tree.entries.get("folder")
    value = yaml_node_to_python_value(given.node) if given is not None else None
    return os.path.normpath(resolve_path(value, folder)) if isinstance(value, str) else folder


def _get_type_at_dotted_key(tree: Node, folder: str, dotted: str) -> Any:
    """Return the type annotation of the scenario value at a dotted key."""
    annotation: Any = Scenario
    for depth, name in enumerate(names := dotted.split(".")):
        parent = find_yaml_node_at_path(tree, names[:depth])
        inner = get_values_allowed_by_annotation(annotation).item_type if name.isdecimal() else None
        annotation = inner or _find_option_type(annotation, parent or MappingNode({}, tree.location), name, folder)
    return annotation


def _find_option_type(annotation: Any, node: Node, name: str, folder: str) -> Any:
    """Return the type annotation of one option in a scenario section, or None if it is unknown."""
    # An option's type can depend on the section's `kind`. If several types are possible, prefer one that marks an input
    # file path, so that relative paths can be resolved.
    candidates = _list_possible_option_types(annotation, node, name, folder) if isinstance(node, MappingNode) else []
    return next(filter(get_input_path_marker, candidates), candidates[0] if candidates else None)


def _list_possible_option_types(annotation: Any, keys: MappingNode, name: str, folder: str) -> list[Any]:
    """Return the possible type annotations of the option `name` in a scenario section."""
    # The type usually comes from the config class that the section selects, as `{kind: ray}` selects `RayEngine`. If
    # that class lacks the option, the types come from all config classes that the section allows.
    tags = {key: entry.node.value for key, entry in keys.entries.items() if isinstance(entry.node, ScalarNode)}
    chosen = get_values_allowed_by_annotation(annotation).choose_config_class(tags, folder)
    members = (
        [chosen]
        if chosen and name in get_config_keys(chosen)
        else [*(get_values_allowed_by_annotation(annotation).config_classes or {}).values()]
    )
    return [get_config_keys(cls)[name].annotation for cls in members if name in get_config_keys(cls)]


def _parse_and_apply_overrides(raw: RawScenario, overrides: Overrides) -> RawScenario:
    """Apply overrides, such as `--set client.lr=0.1`, to a parsed scenario.

    The value in a text override is parsed as YAML, and a Python value is used as given.

    Errors name the override as the user wrote it.
    """
    values: list[tuple[str, Node]] = []
    problems = list(raw.problems)
    for number, option in enumerate(overrides, start=1):
        location = SourceLocation(f"--set {_format_override(option)}", number, 0, "--set")
        if not isinstance(option, str):
            report = ValidationContext()
            node = _copy_yaml_tree_with_location(
                _python_value_to_yaml_node(
                    option[1], tuple(option[0].split(".")), report, *_get_key_type_and_extension_point(raw, option[0])
                ),
                location,
            )
            problems.extend(replace(p, file=location.file, line=number, column=0) for p in report.problems)
            values.append((option[0], _keep_options_of_replaced_section(raw, option[0], node)))
            continue
        dotted, equals, text = option.partition("=")
        if not equals or not dotted.strip():
            problems.append(
                build_error_at_location(
                    location, "", f"write it as key=value, for instance seed=2; got {format_value(option)}"
                )
            )
            continue
        parsed = document.parse_yaml_document(text.encode("utf-8", "replace"), "--set", "--set")
        if parsed.problems:
            problems.extend(build_error_at_location(location, dotted.strip(), p.message) for p in parsed.problems)
            continue
        values.append(
            (dotted.strip(), _copy_yaml_tree_with_location(parsed.root or ScalarNode(None, location), location))
        )
    raw = replace(raw, problems=tuple(problems))
    return apply_overrides(raw, drop_superseded_overrides(values)) if values else _normalize_key_spellings(raw)


def _normalize_key_spellings(raw: RawScenario) -> RawScenario:
    """Replace alternative key spellings, such as `normalize`, in a merged scenario with the standard ones."""
    if raw.tree is None:
        return raw
    tree = normalize_nested_key_spellings(raw.tree, Scenario, get_folder_for_relative_paths(raw.tree, raw.folder))
    assert isinstance(tree, MappingNode)
    return replace(raw, tree=tree)


def _keep_options_of_replaced_section(raw: RawScenario, key: str, node: Node) -> Node:
    """Keep the options of a scenario section that still apply after an override replaces it with a Python object.

    For example, if the user passes a dataset object for `data`, the options that partition the data are kept.
    """
    # The section's extension point defines which options are kept.
    known = get_config_keys(Scenario).get(key)
    allowed = get_values_allowed_by_annotation(known.annotation if known else None)
    existing = raw.tree.entries.get(key) if raw.tree is not None else None
    if (
        allowed.extension_point is None
        or not isinstance(node, ScalarNode)
        or not isinstance(node.value, PythonObjectInScenario)
    ):
        return node
    retained_keys = allowed.extension_point.get_kept_keys(node.value.target)
    if existing is None or not isinstance(existing.node, MappingNode) or not retained_keys:
        return node
    entries = {name: entry for name, entry in existing.node.entries.items() if name in retained_keys}
    return MappingNode({str(allowed.tag_key): MappingEntry(node.location, node), **entries}, node.location)


def _get_key_type_and_extension_point(raw: RawScenario, dotted: str) -> tuple[Any, ExtensionPoint | None]:
    """Return the type annotation of a dotted scenario key, and the kind of plugin that the key names, if any."""
    tree, (parent, _, last) = raw.tree or MappingNode({}, SourceLocation(raw.file)), dotted.rpartition(".")
    parent_values = get_values_allowed_by_annotation(
        _get_type_at_dotted_key(tree, raw.folder, parent) if parent else Scenario
    )
    return _get_type_at_dotted_key(
        tree, raw.folder, dotted
    ), parent_values.extension_point if parent_values.tag_key == last else None


def _format_override(option: str | tuple[str, Any]) -> str:
    """Format an override for an error message: shortened, and without the credentials of a URL.

    >>> _format_override("metrics.store=postgresql://me:secret@host/runs"), _format_override(("seed", -1))
    ('metrics.store=postgresql://***@host/runs', 'seed=-1')
    """
    text = option if isinstance(option, str) else f"{option[0]}={format_value(option[1])}"
    text = re.sub(r"://[^/\s]*@", "://***@", text)
    return (
        escape_control_characters(text if len(text) <= MAX_OVERRIDE_LENGTH else f"{text[:MAX_OVERRIDE_LENGTH]}...")
        or "''"
    )


MAX_OVERRIDE_LENGTH = 80
"""The maximum number of characters of a `--set` override that an error message quotes."""


def _copy_yaml_tree_with_location(node: Node, location: SourceLocation) -> Node:
    if isinstance(node, MappingNode):
        return MappingNode(
            {
                k: MappingEntry(location, _copy_yaml_tree_with_location(e.node, location))
                for k, e in node.entries.items()
            },
            location,
        )
    if isinstance(node, ListNode):
        return ListNode(tuple(_copy_yaml_tree_with_location(item, location) for item in node.items), location)
    return ScalarNode(node.value, location)


def apply_overrides(raw: RawScenario, values: Sequence[tuple[str, Node]]) -> RawScenario:
    """Return a copy of a parsed scenario with (dotted key, value) overrides applied.

    If the new value is a mapping, it is usually merged into the existing section. If it sets the section's `kind` or
    `name`, as in `engine={kind: ray}`, it replaces the whole section.
    """
    if raw.tree is None:
        return raw
    report = ValidationContext(list(raw.problems), folder=get_folder_for_relative_paths(raw.tree, raw.folder))
    merged: Node = raw.tree
    for part in group_overrides_by_key_depth(values):
        for dotted, node in part:
            for key in [
                *find_keys_selecting_config_class(dotted, node, partial(_get_type_at_dotted_key, merged, report.folder))
            ]:
                merged = set_null_at_key_path(merged, key.split("."))
        merged = merge_yaml_trees(merged, build_tree_from_dotted_keys(part, report), Scenario, report)
    assert isinstance(merged, MappingNode)
    return _normalize_key_spellings(replace(raw, tree=merged, problems=tuple(report.problems)))


def parse_yaml_text(text: str) -> Any:
    """Parse YAML text into dicts, lists and scalars, by the same rules as a scenario file.

    Parameters
    ----------
    text : the YAML text. Errors in it are ignored.

    Returns
    -------
    The value, or None if nothing could be parsed.

    Examples
    --------
    >>> parse_yaml_text("{lr: 0.1, hidden: [32]}")
    {'lr': 0.1, 'hidden': [32]}
    """
    root = document.parse_yaml_document(text.encode(), "", "--set").root
    return None if root is None else yaml_node_to_python_value(root)


def convert_to_yaml_value(value: Any, key: str) -> Any:
    """Convert a Python value to the strings, numbers, lists and dicts that a scenario file would contain.

    Parameters
    ----------
    value : the value, which may contain tuples, paths, NumPy values and config objects.
    key : the scenario key to name in error messages.

    Returns
    -------
    The converted value.

    Raises
    ------
    ScenarioError : the value cannot be part of a scenario.

    Examples
    --------
    >>> convert_to_yaml_value({"hidden": (32, 16)}, "model")
    {'hidden': [32, 16]}
    """
    report = ValidationContext()
    node = _python_value_to_yaml_node(value, (key,), report)
    if report.problems:
        raise ScenarioError(report.problems)
    return yaml_node_to_python_value(node)


def _python_value_to_yaml_node(
    value: Any,
    path: tuple[str, ...],
    report: ValidationContext,
    annotation: Any = None,
    extension_point: ExtensionPoint | None = None,
) -> Node:
    """Convert a scenario value given in Python to the tree that the YAML parser would produce.

    A user's plugin object, such as a model, is stored in the tree without conversion.
    """
    # The extension point describes the plugins that the scenario key accepts. It recognizes plugin objects.
    location = SourceLocation(DICT_FILE_NAME)
    if type(value) in SCALAR_TYPES:
        return ScalarNode(value, location)
    allowed = get_values_allowed_by_annotation(annotation)
    extension_point = extension_point or allowed.extension_point
    if isinstance(value, PluginNameWithObject):
        return ScalarNode(PythonObjectInScenario(value.target), location)
    has_tag = isinstance(value, Mapping) and allowed.tag_key in value
    if (
        extension_point is not None
        and extension_point.accepts_value is not None
        and not has_tag
        and extension_point.accepts_value(value)
    ):
        return ScalarNode(PythonObjectInScenario(value), location)
    value = to_builtin_types(value)
    if isinstance(value, str | int | float | None):
        return ScalarNode(value, location)
    if len(path) > document.MAX_DEPTH:
        report.add_problem(location, path[:3], f"values are nested more than {document.MAX_DEPTH} deep")
    elif is_dataclass(value) and (type(value) in list_config_classes(Scenario) or isinstance(value, PluginConfig)):
        return _python_value_to_yaml_node(get_config_options(value), path, report, annotation)
    elif isinstance(value, Mapping):
        entries: dict[str, MappingEntry] = {}
        for key, inner in value.items():
            if isinstance(key, str):
                candidates = type(inner) not in SCALAR_TYPES and _list_possible_option_types(
                    annotation, MappingNode(entries, location), key, report.folder
                )
                tag_extension_point = allowed.extension_point if key == allowed.tag_key else None
                kind = candidates[0] if candidates else None
                entries[str(key)] = MappingEntry(
                    location, _python_value_to_yaml_node(inner, (*path, key), report, kind, tag_extension_point)
                )
            else:
                report.add_problem(location, path, f"a key must be text, got {format_value(key)}")
        return MappingNode(entries, location)
    elif isinstance(value, Sequence) and not isinstance(value, bytes | bytearray):
        items = (_python_value_to_yaml_node(v, (*path, str(k)), report, allowed.item_type) for k, v in enumerate(value))
        return ListNode(tuple(items), location)
    else:
        return ScalarNode(PythonObjectInScenario(value), location)
    return ScalarNode(UnparsableYamlValue(), location)
