"""Validate parsed YAML against a config class. Build the config object, or report each error with its location."""

from __future__ import annotations

import json
import logging
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field, replace
from functools import cache, lru_cache
from typing import Annotated, Any, Final, get_args

from pydantic import ConfigDict, TypeAdapter, ValidationError
from pydantic.errors import PydanticUserError
from pydantic_core import ErrorDetails

from fedsim.core import Problem, ScenarioError, Strategy
from fedsim.core.config.annotations import get_container_item_type, get_union_members
from fedsim.core.config.key_aliases import resolve_field_name
from fedsim.core.config.serialization import NamedSections
from fedsim.data.partitions.indices import Indices, find_indices
from fedsim.plugins.entry_points import find_entry_points
from fedsim.plugins.errors import InvalidPluginError, PluginError, running_user_code
from fedsim.plugins.extension_point import ExtensionPoint, PluginConfig, is_yaml_serializable
from fedsim.plugins.reference import PythonObjectInScenario
from fedsim.plugins.typo_suggestions import find_closest_name
from fedsim.plugins.users_members import list_users_members
from fedsim.scenario.config_types import (
    ConfigKeySpec,
    ValuesAllowedForKey,
    get_config_keys,
    get_keys_under_preset,
    get_values_allowed_by_annotation,
    map_option_names_to_dotted_keys,
)
from fedsim.scenario.count_limits import check_count_limits
from fedsim.scenario.error_messages import (
    describe_type,
    did_you_mean,
    format_value,
    get_annotation_length_limits,
    join_with_or,
)
from fedsim.scenario.key_hints import suggest_server_key, suggest_synonym
from fedsim.scenario.yaml_tree import (
    ListNode,
    MappingEntry,
    MappingNode,
    Node,
    ScalarNode,
    SourceLocation,
    expand_shorthand_to_mapping,
    find_yaml_node_or_ancestor,
    is_unparsable_yaml_value,
    yaml_node_to_python_value,
)

log = logging.getLogger("fedsim")

INVALID: Final = object()
"""The marker that validation functions return for an invalid value."""

ALLOW_NON_FINITE: Final = "allow infinity and NaN"
"""A type annotation marker that lets a float be infinite or NaN."""

MAX_UNKNOWN_KEYS = 10
MAX_PROBLEMS = 200

KeyPath = tuple[str, ...]


@dataclass
class ValidationContext:
    """Collects the errors found while a scenario is validated, and holds the settings that all checks share.

    Attributes
    ----------
    root : the config class whose sections are suggested for a key that stands in the wrong one.
    folder : the folder that relative paths are resolved against.
    compare_indices : the original indices of the strategies under `compare:`, before the variants were removed.
    is_stored : whether the scenario is that of a run which has begun, and so only has to be readable.
    """

    problems: list[Problem] = field(default_factory=list)
    root: type | None = None
    folder: str = "."
    compare_indices: Sequence[int] = ()
    is_stored: bool = False
    expanded_shorthand: bool = False
    """Whether any shorthand, such as `strategy: fedavg` or a Python object, was expanded into a mapping."""

    @property
    def usual_key_paths(self) -> Mapping[str, str]:
        """Each key's usual dotted location. This imports all components."""
        return {} if self.root is None else map_option_names_to_dotted_keys(self.root)

    def restore_original_compare_index(self, path: KeyPath) -> KeyPath:
        """Correct the index of a `compare:` entry in the key path of a validation error, to match the user's file.

        Some entries are removed from the `compare:` list and validated separately, which shifts the indices of the
        others.
        """
        if path[:1] != ("compare",) or len(path) == 1 or not self.compare_indices:
            return path
        return ("compare", str(self.compare_indices[int(path[1])]), *path[2:])

    def add_problem(self, location: SourceLocation, path: KeyPath, message: str) -> None:
        """Record an error found while validating a scenario.

        At most `MAX_PROBLEMS` errors are kept, and the last one says that this limit was reached.
        """
        path = self.restore_original_compare_index(path)
        if len(self.problems) == MAX_PROBLEMS - 1:
            message += " (further problems are not listed)"
        if len(self.problems) < MAX_PROBLEMS:
            self.problems.append(Problem(location.file, location.line, location.column, ".".join(path), message))


def validate_yaml_node(
    node: Node, annotation: Any, path: KeyPath, key_location: SourceLocation, report: ValidationContext
) -> Any:
    """Validate a parsed YAML value against a type annotation, and return it as a Python value.

    If the value is invalid, the errors are added to `report` and the marker `INVALID` is returned.
    """
    # A missing key has no location in the file, so it is reported at `key_location`, the key of its section.
    if is_unparsable_yaml_value(node):
        return INVALID
    allowed = get_values_allowed_by_annotation(annotation)
    selects_class = allowed.config_classes is not None or allowed.extension_point is not None
    if (
        selects_class
        and isinstance(node, ScalarNode)
        and isinstance(expanded := expand_shorthand_to_mapping(node, allowed), MappingNode)
    ):
        key_location = node.location
        node = expanded
        report.expanded_shorthand = True
    if isinstance(node, MappingNode) and allowed.config_classes is not None:
        cls = _choose_config_class(node, allowed, path, key_location, report)
        # Assume the likely choice, to report the other problems in the same pass.
        if cls is None and (corrected := correct_misspelled_kind_or_name(node, allowed)) is not None:
            return validate_yaml_node(corrected, annotation, path, key_location, report)
        return (
            INVALID if cls is None else validate_config(node, cls, path, key_location, report, allowed.config_classes)
        )
    if isinstance(node, MappingNode) and allowed.named_type is not None:
        return _validate_named_sections(node, allowed, path, report)
    if isinstance(node, ListNode) and allowed.item_type is not None:
        return _validate_list(node, allowed, path, report)
    if allowed.leaf_type is not None and not (allowed.allows_config and _is_yaml_mapping_required(node, allowed)):
        value, errors = validate_scalar_or_list(yaml_node_to_python_value(node), allowed.leaf_type)
        for subpath, message in errors:
            inner = find_yaml_node_or_ancestor(node, subpath)
            if not is_unparsable_yaml_value(inner):
                report.add_problem(
                    inner.location,
                    (*path, *subpath),
                    message if subpath else _add_mapping_allowed_hint(message, allowed),
                )
        return INVALID if errors else value
    report.add_problem(
        node.location,
        path,
        f"must be {_describe_expected_yaml_mapping(allowed, yaml_node_to_python_value(node))}, "
        f"got {format_value(yaml_node_to_python_value(node))}",
    )
    return INVALID


def validate_config(
    node: MappingNode,
    cls: type,
    path: KeyPath,
    key: SourceLocation,
    report: ValidationContext,
    others: Mapping[str, type],
) -> Any:
    """Build a config object from a parsed YAML mapping. Return INVALID after reporting errors if it is invalid."""
    known = get_keys_under_preset(cls, getattr(find_yaml_node_or_ancestor(node, ("preset",)), "value", None))
    # Only the options of built-in components must be finite.
    if issubclass(cls, PluginConfig) or not cls.__module__.startswith("fedsim."):
        known = {
            name: replace(key, annotation=Annotated[key.annotation, ALLOW_NON_FINITE]) for name, key in known.items()
        }
    if issubclass(cls, PluginConfig):  # A plugin's config class already holds its reference.
        known = {name: key for name, key in known.items() if name != cls.key}
        node = MappingNode({name: entry for name, entry in node.entries.items() if name != cls.key}, node.location)
        if _report_unannotated_options(node, cls, known, path, report):
            return INVALID
        hidden = f"the built-in {cls.plugin_ref.text}, which an installed plugin replaces"
        others = {hidden if name == cls.plugin_ref.text else name: other for name, other in others.items()}
    if {"clients", "partition"} <= known.keys():
        node = _add_clients_of_split_file(node, known["partition"], report)
    values, valid = validate_section_keys(node, known, path, key, report, others=others)
    # The limits come first, because even the other checks can take time in proportion to a count.
    for name, message in () if report.is_stored else check_count_limits(cls, values):
        report.add_problem(node.entries[name].node.location, (*path, name), message)
        values[name] = INVALID
    if cls is Indices:
        values["folder"] = report.folder
    if any(value is INVALID for value in values.values()) or any(
        spec.required and name not in values for name, spec in known.items()
    ):
        return INVALID
    try:
        with _attribute_errors_to_plugin(cls):
            config = cls(**values)
            has_check = getattr(cls, "find_problems", None) not in (None, Strategy.find_problems)
            problems = list(config.find_problems()) if has_check and not report.is_stored else []
    except (ScenarioError, PluginError, ValueError) as error:
        problems = [("", str(error))]
        valid = False
    for name, message in problems:
        subpath = tuple(filter(None, name.split(".")))
        report.add_problem(find_yaml_node_or_ancestor(node, subpath).location, (*path, *subpath), message)
    return config if valid and not problems else INVALID


def _add_clients_of_split_file(data: MappingNode, partition: ConfigKeySpec, report: ValidationContext) -> MappingNode:
    """Fill in `data.clients` if the partition `indices` sets it."""
    inner = entry = data.entries.get("partition")
    while inner is not None and isinstance(inner.node, MappingNode) and "of" in inner.node.entries:
        inner = inner.node.entries["of"]
    kind = None if inner is None else find_yaml_node_or_ancestor(inner.node, ("kind",))
    if entry is None or "clients" in data.entries or getattr(kind, "value", None) != "indices":
        return data
    silent = ValidationContext(folder=report.folder, is_stored=report.is_stored)
    config = validate_yaml_node(entry.node, partition.annotation, (), entry.key_location, silent)
    fixed = find_indices(config)
    if fixed is None and config is not INVALID:
        return data
    # An invalid partition is reported by the caller, and `clients` is not at fault then.
    count = ScalarNode(1 if fixed is None else fixed.count_clients(), entry.key_location)
    return MappingNode({**data.entries, "clients": MappingEntry(entry.key_location, count)}, data.location)


def _report_unannotated_options(
    node: MappingNode, cls: type, known: Mapping[str, ConfigKeySpec], path: KeyPath, report: ValidationContext
) -> bool:
    members = list_users_members(cls)
    names = [name for name in node.entries if name not in known and is_yaml_serializable(members.get(name, cls))]
    for name in names:
        example = f"{name}: {type(members[name]).__name__} = {members[name]!r}"
        text = f"is a class attribute of {cls.__name__}; an option needs a type annotation, as in `{example}`"
        report.add_problem(node.entries[name].key_location, (*path, name), text)
    return bool(names)


def _attribute_errors_to_plugin(cls: type) -> AbstractContextManager[None]:
    return running_user_code(str(cls.plugin_ref.text)) if issubclass(cls, PluginConfig) else nullcontext()


def validate_section_keys(
    node: MappingNode,
    known: Mapping[str, ConfigKeySpec],
    path: KeyPath,
    key: SourceLocation,
    report: ValidationContext,
    *,
    complete: bool = True,
    others: Mapping[str, type] | None = None,
) -> tuple[dict[str, Any], bool]:
    """Validate each key of a scenario section, and add any errors to `report`.

    Parameters
    ----------
    complete : False if a syntax error cut the YAML text short. Missing keys are then not reported.
    others : the config classes that a different `kind` or `name` would select for this section. If one of them has
        an unknown key as an option, the error message says so.

    Returns
    -------
    The values by key, and a boolean that is True if no key is unknown or missing. Each invalid value is replaced with
    the marker `INVALID`.
    """
    unknown = [(name, entry.key_location) for name, entry in node.entries.items() if name not in known]
    for name, location in unknown[:MAX_UNKNOWN_KEYS]:
        report.add_problem(
            location, (*path, name), f"unknown key{_suggest_for_unknown_key(name, known, path, report, others or {})}"
        )
    if len(unknown) > MAX_UNKNOWN_KEYS:
        report.add_problem(
            unknown[MAX_UNKNOWN_KEYS][1], path, f"{len(unknown) - MAX_UNKNOWN_KEYS} more keys here are unknown"
        )
    valid = not unknown
    values: dict[str, Any] = {}
    for name, spec in known.items():
        if name in node.entries:
            entry = node.entries[name]
            values[name] = validate_yaml_node(entry.node, spec.annotation, (*path, name), entry.key_location, report)
        elif spec.required and complete:
            valid = False
            report.add_problem(key, (*path, name), f"is missing; {describe_expected_value(spec.annotation)}")
    return values, valid


def _suggest_for_unknown_key(
    name: str, known: Mapping[str, ConfigKeySpec], path: KeyPath, report: ValidationContext, others: Mapping[str, type]
) -> str:
    """Return a hint for the error message about an unknown scenario key.

    The key may be misspelled, belong to another `kind` or `name` of this section, or belong to another section.
    """
    if name == "extends" and not path:
        return "; `extends` works only at the top of a scenario file, not as an override"
    if (spelling := resolve_field_name(name, known)) != name:
        return f"; it is another spelling of {spelling!r}, which is also given"
    if hint := suggest_server_key(name, known, path):
        return hint
    choices = [tag for tag, cls in others.items() if name in get_config_keys(cls)]
    if choices:
        return f"; it is an option of {join_with_or(choices)}"
    # The options of a schedule, a loss or a server optimizer are no misplaced keys of another section.
    is_of_server = "server_optimizer" in path[-1:] or "server_schedule" in path[-1:]
    if is_of_server or tuple(path[-2:]) in (("client", "schedule"), ("task", "loss")):
        elsewhere = "; did you mean 'task.ignore_index'?" if name == "ignore_index" else ""
        hint = suggest_synonym(name, known, {}) or did_you_mean(name, known) or elsewhere
        return hint or f" (allowed here: {', '.join(known)})"
    usual_path = report.usual_key_paths.get(name, "")
    # Many sections have a `name` or a `kind`, so these keys point to none of them.
    is_misplaced = usual_path and usual_path.split(".")[0] not in path and name not in ("name", "kind")
    misplaced = f"; did you mean {usual_path!r}?" if is_misplaced else ""
    misspelled = did_you_mean(name, known)
    # A typo can give another section's key of one word, but hardly one of several words.
    guess = (misplaced or misspelled) if "_" in name else (misspelled or misplaced)
    if hint := suggest_synonym(name, known, report.usual_key_paths) or guess:
        return hint
    return f" (allowed here: {', '.join(known)})" if known else "; no keys are allowed here"


def describe_expected_value(annotation: Any) -> str:
    """Describe the values that a type annotation allows, for the error message about a missing key."""
    allowed = get_values_allowed_by_annotation(annotation)
    descriptions = [describe_type(allowed.leaf_type)] if allowed.leaf_type is not None else []
    mapping_forms = [_describe_expected_yaml_mapping(allowed)] if allowed.allows_config else []
    return f"give {join_with_or([*descriptions, *mapping_forms])}"


@cache
def _say_that_plugin_wins(group: str, name: str) -> None:
    log.warning(
        "%s: the installed plugin %s replaces the built-in of this name", name, find_entry_points(group)[name].value
    )


def _choose_config_class(
    node: MappingNode, allowed: ValuesAllowedForKey, path: KeyPath, key: SourceLocation, report: ValidationContext
) -> type | None:
    """Return the config class that a mapping selects by its `kind` or `name`, or report an error and return None."""
    assert allowed.config_classes is not None
    if allowed.tag_key is None:
        return allowed.config_classes[""]
    if allowed.tag_key not in node.entries:
        if allowed.default_tag is None:
            report.add_problem(
                key, (*path, allowed.tag_key), f"is missing; give one of {', '.join(allowed.config_classes)}"
            )
        return allowed.config_classes.get(allowed.default_tag or "")
    tag = node.entries[allowed.tag_key].node
    if is_unparsable_yaml_value(tag):
        return None
    given = tag.value if isinstance(tag, ScalarNode) else None
    if allowed.extension_point is not None and allowed.is_plugin_name(given):
        if isinstance(given, str) and given in allowed.config_classes:
            _say_that_plugin_wins(allowed.extension_point.group, given)
        keys = {name: entry.node for name, entry in node.entries.items() if name != allowed.tag_key}
        return _resolve_plugin_config(
            given, allowed.extension_point, keys, tag.location, (*path, allowed.tag_key), report
        )
    if not isinstance(given, str) or given not in allowed.config_classes:
        names = [
            *allowed.config_classes,
            *(allowed.extension_point.list_installed_names() if allowed.extension_point is not None else ()),
        ]
        hint = (
            (_suggest_builtin_algorithm_name(given, allowed) or did_you_mean(given, names))
            if isinstance(given, str)
            else ""
        )
        message = f"must be one of {', '.join(names)}; got {format_value(yaml_node_to_python_value(tag))}{hint}"
        report.add_problem(tag.location, (*path, allowed.tag_key), message)
        return None
    return allowed.config_classes[given]


def _suggest_builtin_algorithm_name(name: str, allowed: ValuesAllowedForKey) -> str:
    """Return a hint if a scenario names an algorithm that fedsim offers under a different name, or else ""."""
    hints = (
        cls.suggest_usage(name) for cls in (allowed.config_classes or {}).values() if hasattr(cls, "suggest_usage")
    )
    return next((f"; {hint}" for hint in hints if hint), "")


def correct_misspelled_kind_or_name(node: MappingNode, allowed: ValuesAllowedForKey) -> MappingNode | None:
    """Return a copy of a scenario section with a misspelled `kind` or `name` corrected, or None if none is similar."""
    tag = node.entries.get(str(allowed.tag_key))
    given = yaml_node_to_python_value(tag.node) if tag is not None else None
    names = allowed.config_classes or ()
    if tag is None or not isinstance(given, str) or given in names or "${" in given or allowed.is_plugin_name(given):
        return None
    closest = find_closest_name(given, names)
    if closest is None or _suggest_builtin_algorithm_name(given, allowed):
        return None
    return MappingNode(
        {**node.entries, str(allowed.tag_key): MappingEntry(tag.key_location, ScalarNode(closest, tag.node.location))},
        node.location,
    )


def _resolve_plugin_config(
    reference: Any,
    extension_point: ExtensionPoint,
    keys: Mapping[str, Node],
    location: SourceLocation,
    path: KeyPath,
    report: ValidationContext,
) -> type | None:
    """Load the plugin that a scenario names and return its config class, or report a validation error.

    `keys` holds the options that the scenario gives to the plugin.
    """
    lazy = getattr(keys.get("lazy"), "value", None) is True
    try:
        return extension_point.resolve_config_class(reference, report.folder, list(keys), "sample" if lazy else "all")
    except InvalidPluginError as error:
        report.add_problem(location, path, str(error))
        return None


def _validate_named_sections(
    node: MappingNode, allowed: ValuesAllowedForKey, path: KeyPath, report: ValidationContext
) -> Any:
    """Return the sections, or None if there is none. A null removes a section, as it does at the top level."""
    values = {
        name: validate_yaml_node(entry.node, allowed.named_type, (*path, name), entry.key_location, report)
        for name, entry in node.entries.items()
    }
    if any(value is INVALID for value in values.values()):
        return INVALID
    return NamedSections({name: value for name, value in values.items() if value is not None}) or None


def _validate_list(node: ListNode, allowed: ValuesAllowedForKey, path: KeyPath, report: ValidationContext) -> Any:
    values = [
        validate_yaml_node(item, allowed.item_type, (*path, str(number)), item.location, report)
        for number, item in enumerate(node.items)
    ]
    shortest, longest = get_annotation_length_limits(allowed.length_constraints)
    if len(values) < shortest:
        report.add_problem(
            node.location,
            path,
            f"must be a list of length {shortest} or more, got {format_value(yaml_node_to_python_value(node))}",
        )
        return INVALID
    if longest and len(values) > longest:
        report.add_problem(
            node.location,
            path,
            f"must be a list of length {longest} or less, got {format_value(yaml_node_to_python_value(node))}",
        )
        return INVALID
    if any(value is INVALID for value in values):
        return INVALID
    return allowed.sequence_type(values)


def _is_yaml_mapping_required(node: Node, allowed: ValuesAllowedForKey) -> bool:
    """Return whether validation must expect a YAML mapping for a scenario key, instead of a plain value.

    For example, the optional section `checkpoint:` must be a mapping unless the user has set it to null.
    """
    return allowed.leaf_type is type(None) and not (isinstance(node, ScalarNode) and node.value is None)


def _add_mapping_allowed_hint(message: str, allowed: ValuesAllowedForKey) -> str:
    """Add to a validation error message that the scenario key also accepts a YAML mapping, if it does.

    Without this, the message would list only the allowed plain values, such as numbers.
    """
    if not allowed.allows_config or ", got " not in message:
        return message
    start, end = message.split(", got ", 1)
    return f"{start} or {_describe_expected_yaml_mapping(allowed)}, got {end}"


def _describe_expected_yaml_mapping(allowed: ValuesAllowedForKey, got: Any = None) -> str:
    if allowed.named_type is not None:
        return "a mapping from names to their settings"
    if allowed.config_classes is None:
        return "a list of mappings"
    if allowed.tag_key is None:
        names = list(get_config_keys(allowed.config_classes[""]))
        return f"a mapping with {'keys such as ' if len(names) > 3 else ''}{', '.join(names[:3])}"
    tags = list(allowed.config_classes)
    example = got if got in tags else tags[0]
    return f"a mapping such as {{{allowed.tag_key}: {example}}} ({allowed.tag_key} is one of {', '.join(tags)})"


MAX_ERRORS_PER_VALUE = 10


@lru_cache(maxsize=1024)
def build_pydantic_validator(annotation: Any) -> TypeAdapter[Any]:
    """Return a strict pydantic validator for a type. For a type that pydantic does not support, it accepts anything."""
    try:
        return TypeAdapter(
            annotation, config=ConfigDict(strict=True, allow_inf_nan=ALLOW_NON_FINITE in get_args(annotation))
        )
    except PydanticUserError:
        return TypeAdapter(Any)


def validate_scalar_or_list(value: Any, annotation: Any) -> tuple[Any, list[tuple[tuple[str, ...], str]]]:
    """Validate a plain scenario value, such as a number or a list, against a type annotation.

    Return the converted value and a list of (key path, error message).

    >>> validate_scalar_or_list(3, float)
    (3.0, [])
    >>> validate_scalar_or_list([1, "x"], list[int])
    (None, [(('1',), "must be a whole number, got 'x'")])
    """
    # Only for JSON input does strict mode convert a list to a tuple. It still rejects a string as a number.
    try:
        text = json.dumps(value)
    except TypeError:
        return None, list(_find_unserializable_objects(value))
    try:
        return build_pydantic_validator(annotation).validate_json(text), []
    except ValidationError as error:
        errors = error.errors(include_url=False)
        chosen = annotation
    if isinstance(value, (list, dict)):
        for arm in get_union_members(annotation):
            arm_errors = _collect_validation_errors(text, arm)
            # Report the errors of the union member that validated deepest into the value.
            if arm_errors and _get_validation_error_depth(value, arm_errors) > _get_validation_error_depth(
                value, errors if chosen is not annotation else []
            ):
                errors = arm_errors
                chosen = arm
    return None, _format_pydantic_errors(value, chosen, errors)


def _find_unserializable_objects(value: Any, path: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield an error message for each Python object in a scenario value that cannot be saved in a YAML file."""
    if isinstance(value, PythonObjectInScenario):
        kinds = "text, numbers, lists, mappings and fedsim's config objects"
        yield path, f"a scenario can contain only {kinds}; got {value}"
    elif isinstance(value, Mapping):
        for name, inner in value.items():
            yield from _find_unserializable_objects(inner, (*path, name))
    elif isinstance(value, list):
        for number, inner in enumerate(value):
            yield from _find_unserializable_objects(inner, (*path, str(number)))


def _collect_validation_errors(text: str, annotation: Any) -> list[ErrorDetails]:
    try:
        build_pydantic_validator(annotation).validate_json(text)
    except ValidationError as error:
        return error.errors(include_url=False)
    return []


def _get_validation_error_depth(value: Any, errors: Sequence[ErrorDetails]) -> int:
    """Return the nesting depth of the outermost validation error in a scenario value."""
    # If a key allows several types and none fits, fedsim reports the errors of the type with the greatest depth. That
    # type matched the most of the value, so the user probably meant it.
    return min((len(_get_error_key_path(value, error["loc"])) for error in errors), default=0)


def _get_error_key_path(value: Any, location: Sequence[int | str]) -> tuple[str, ...]:
    """Return the key path of a pydantic error, without the type names that pydantic inserts for union types."""
    keys = []
    for part in location:
        is_index = isinstance(value, list) and isinstance(part, int) and part < len(value)
        if not (is_index or (isinstance(value, dict) and part in value)):
            break
        value = value[part]
        keys.append(str(part))
    return tuple(keys)


def _format_pydantic_errors(
    value: Any, annotation: Any, errors: Sequence[ErrorDetails]
) -> list[tuple[tuple[str, ...], str]]:
    messages: dict[tuple[str, ...], str] = {}
    for error in errors:
        keys = _get_error_key_path(value, error["loc"])
        given = value
        allowed = annotation
        for key in keys:
            given = given[int(key)] if isinstance(given, list) else given[key]
            allowed = get_container_item_type(allowed, key)
        messages.setdefault(keys, format_validation_error(given, allowed))
    listed = list(messages.items())
    if len(listed) > MAX_ERRORS_PER_VALUE:
        listed = [
            *listed[:MAX_ERRORS_PER_VALUE],
            ((), f"{len(listed) - MAX_ERRORS_PER_VALUE} more values here are wrong"),
        ]
    return listed


def format_validation_error(given: Any, annotation: Any) -> str:
    """Return an error message that states which values a type allows and which value was given.

    >>> from typing import Literal
    >>> format_validation_error("dorp", Literal["fail", "drop"])
    "must be 'fail' or 'drop', got 'dorp'; did you mean 'drop'?"
    >>> format_validation_error("gpu", Literal["cpu", "cuda"])
    "must be 'cpu' or 'cuda', got 'gpu'; did you mean 'cuda'?"
    """
    choices = [choice for arm in get_union_members(annotation) for choice in get_args(arm) if isinstance(choice, str)]
    meant = "cuda" if "cuda" in choices and str(given).lower() == "gpu" else given  # By its letters, it is `cpu`.
    hint = did_you_mean(meant, choices) if isinstance(given, str) else ""
    if (isinstance(given, float) and given in (float("inf"), float("-inf"))) or given != given:
        hint = "; it must be finite"
    return f"must be {describe_type(annotation)}, got {format_value(given)}{hint}"
