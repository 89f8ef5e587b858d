"""Read a scenario's file, its base files and its overrides into one tree of values, without validating it.

Problems with the YAML text, the base or an override are collected and reported later with the validation errors.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, is_dataclass, replace
from datetime import timedelta
from typing import Any

from fedsim.core import Problem, ScenarioError
from fedsim.core.config.serialization import get_config_options
from fedsim.core.config.time_values import convert_time_value
from fedsim.metrics.passwords import hide_address_password
from fedsim.plugins.extension_point import ExtensionPoint, PluginConfig
from fedsim.plugins.reference import PluginNameWithObject, PythonObjectInScenario
from fedsim.scenario import yaml_reader as document
from fedsim.scenario.base_files import FileMerger, read_yaml_file
from fedsim.scenario.changes import record_overrides
from fedsim.scenario.config_types import get_config_keys, get_values_allowed_by_annotation, list_config_classes
from fedsim.scenario.error_messages import escape_control_characters, format_value
from fedsim.scenario.history import History, KeyPath
from fedsim.scenario.override_merging import drop_superseded_overrides, override_tree
from fedsim.scenario.path_variables import (
    get_folder_for_relative_paths,
    mark_verbatim,
)
from fedsim.scenario.references import format_reference
from fedsim.scenario.scenario import Scenario, ScenarioOrigin
from fedsim.scenario.tree_walking import (
    get_type_at_dotted_key,
    list_possible_option_types,
    relocate,
    replace_at_path,
)
from fedsim.scenario.validation import ValidationContext
from fedsim.scenario.yaml_tree import (
    ListNode,
    MappingEntry,
    MappingNode,
    Node,
    ScalarNode,
    SourceLocation,
    UnparsableYamlValue,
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
    history: History = field(default_factory=History)
    is_stored: bool = False
    """Whether a run has begun with it. Its text is then taken literally, and a new run's checks do not apply."""


def build_error_at_location(location: SourceLocation, key: str, message: str) -> Problem:
    """Create a `Problem` (an error report) for a scenario key at a file, line and column."""
    return Problem(location.file, location.line, location.column, key, message)


def read_scenario(path: str | os.PathLike[str], overrides: Overrides, *, is_stored: bool = False) -> RawScenario:
    """Parse a scenario file, merge it with the files that it extends, and apply the overrides."""
    file = os.fspath(path)
    return _compose(read_yaml_file(file, "file"), file, os.path.dirname(file), overrides, is_stored=is_stored)


def read_scenario_from_mapping(
    mapping: Mapping[str, Any],
    overrides: Overrides,
    folder: str | None,
    references: Mapping[KeyPath, KeyPath] | None = None,
    *,
    is_stored: bool = False,
) -> RawScenario:
    """Parse a scenario given as a Python mapping, merge it with the files that it extends, and apply the overrides.

    With `references`, the mapping is that of a loaded scenario. These are put back, and nothing else is expanded again.
    """
    report = ValidationContext()
    root = _python_value_to_yaml_node(mapping, (), report, Scenario)
    if references is not None:
        root = mark_verbatim(root)
        for path, target in references.items():
            root = replace_at_path(root, path, format_reference(target))
    parsed = document.ParsedYamlDocument(root, tuple(report.problems))
    return _compose(parsed, DICT_FILE_NAME, os.path.abspath(folder or ""), overrides, is_stored=is_stored)


def _compose(
    parsed: document.ParsedYamlDocument, file: str, folder: str, overrides: Overrides, *, is_stored: bool
) -> RawScenario:
    files = FileMerger(is_stored=is_stored)
    tree = files.merge(parsed, file, folder)
    problems = tuple(files.report.problems)
    raw = RawScenario(file, os.path.abspath(folder), tree, problems, files.complete, files.history, is_stored)
    return _parse_and_apply_overrides(raw, overrides)


def get_original_yaml_with_overrides(origin: ScenarioOrigin, overrides: Overrides) -> RawScenario:
    """Return the parsed YAML from which a scenario was originally loaded, with new overrides applied."""
    # To the caller, a loaded scenario is like a file: replacing any of its values needs no warning.
    history = replace(origin.history, overridden=frozenset())
    raw = _parse_and_apply_overrides(RawScenario(origin.file, origin.folder, origin.tree, history=history), overrides)
    return replace(raw, history=replace(raw.history, overridden=origin.history.overridden | raw.history.overridden))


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
            node = relocate(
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
        values.append((dotted.strip(), relocate(parsed.root or ScalarNode(None, location), location)))
    raw = replace(raw, problems=tuple(problems))
    return apply_overrides(raw, values, in_order=True) if values else _normalize_key_spellings(raw)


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
    # With any other value, these two keys may be parameters of the dataset that is replaced.
    if "split_by" not in entries or getattr(entries["split_by"].node, "value", None) != "time":
        entries = {name: entry for name, entry in entries.items() if name not in ("split_by", "gap")}
    return MappingNode({str(allowed.tag_key): MappingEntry(node.location, node), **entries}, node.location)


def _get_key_type_and_extension_point(raw: RawScenario, dotted: str) -> tuple[Any, ExtensionPoint | None]:
    """Return the type annotation of a dotted scenario key, and the kind of plugin that the key names, if any."""
    tree = raw.tree or MappingNode({}, SourceLocation(raw.file))
    parent, _, last = dotted.rpartition(".")
    parent_values = get_values_allowed_by_annotation(
        get_type_at_dotted_key(tree, raw.folder, parent) if parent else Scenario
    )
    return get_type_at_dotted_key(
        tree, raw.folder, dotted
    ), parent_values.extension_point if parent_values.tag_key == last else None


def _format_override(option: str | tuple[str, Any]) -> str:
    """Format an override for an error message: shortened, and without the credentials of a URL.

    >>> _format_override("metrics.store=postgresql://me:secret@host/runs"), _format_override(("seed", -1))
    ('metrics.store=postgresql://***@host/runs', 'seed=-1')
    """
    text = option if isinstance(option, str) else f"{option[0]}={format_value(option[1])}"
    text = re.sub(r"://[^/\s]*@", "://***@", hide_address_password(text))
    return (
        escape_control_characters(text if len(text) <= MAX_OVERRIDE_LENGTH else f"{text[:MAX_OVERRIDE_LENGTH]}...")
        or "''"
    )


MAX_OVERRIDE_LENGTH = 80
"""The maximum number of characters of a `--set` override that an error message quotes."""


def apply_overrides(raw: RawScenario, values: Sequence[tuple[str, Node]], *, in_order: bool = False) -> RawScenario:
    """Return a copy of a parsed scenario with (dotted key, value) overrides applied, and record what they replace.

    A key wins over the section that contains it. With `in_order`, it yields to a later value for that section.
    """
    if raw.tree is None:
        return raw
    report = ValidationContext(list(raw.problems), folder=get_folder_for_relative_paths(raw.tree, raw.folder))
    merged = override_tree(raw.tree, drop_superseded_overrides(values) if in_order else values, report)
    history = record_overrides(raw.history, raw.tree, merged, values, report.folder)
    return _normalize_key_spellings(replace(raw, tree=merged, problems=tuple(report.problems), history=history))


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
    if type(value) not in SCALAR_TYPES:
        value = convert_time_value(value)
    if isinstance(value, timedelta) and path and path[-1].endswith("_s"):
        value = value.total_seconds()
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
        return _python_value_to_yaml_node(get_config_options(value, implied=False), path, report, annotation)
    elif isinstance(value, Mapping):
        entries: dict[str, MappingEntry] = {}
        for key, inner in value.items():
            if isinstance(key, str):
                candidates = type(inner) not in SCALAR_TYPES and list_possible_option_types(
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
