"""The JSON Schema of scenario files. Editors use it for completion, tooltips and error checking."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Any

from pydantic import TypeAdapter

from fedsim.core.config.explicit_keys import get_presets
from fedsim.core.config.key_aliases import ALIASES, resolve_field_name
from fedsim.core.config.serialization import serialize_config_value
from fedsim.plugins.extension_point import ExtensionPoint, PluginConfig
from fedsim.scenario.checks.compare_entries import FIXED_IN_VARIANTS, MAX_NAME_LENGTH
from fedsim.scenario.checks.search_space import SearchOptions, SearchRange
from fedsim.scenario.config_types import (
    ConfigKeySpec,
    ValuesAllowedForKey,
    get_config_keys,
    get_docstring_summary_line,
    get_keys_under_preset,
    get_values_allowed_by_annotation,
    read_field_docstrings,
)
from fedsim.scenario.error_messages import get_annotation_length_limits
from fedsim.scenario.ready_made_entries import READY_MADE
from fedsim.scenario.scenario import Scenario
from fedsim.scenario.schema_references import allow_references, build_reference_test
from fedsim.scenario.validation import build_pydantic_validator
from fedsim.system.json_records import format_json_records

Schema = dict[str, Any]
PluginClasses = Sequence[type]
PLUGIN_SCHEMA_TITLE = "reference"
"""The title of the JSON subschema that matches any plugin reference."""
SHORTHAND_SCHEMA_TITLE = "short"
"""The title of the JSON subschemas for shorthands: a name without options, or options without a name."""


_NAMED_ENTRY_SCHEMAS: list[dict[str, Any]] = [
    {"enum": [*READY_MADE]},
    {"type": "object", "required": ["name"], "properties": {"name": {"enum": [*READY_MADE]}}},
]


def json_schema(plugin_classes: PluginClasses = ()) -> Schema:
    """Return the JSON Schema of scenario files, which editors use for completion and error checking.

    The schema uses draft 7, which editors support best. A file with `extends:` may omit any key inside its sections, so
    only its section names are checked. The same holds for a file with a reference such as `${rounds}`.

    Parameters
    ----------
    plugin_classes : the config classes of plugins whose options the schema should include.

    Returns
    -------
    The schema as a dict.

    Examples
    --------
    >>> json_schema()["else"]["required"]
    ['name', 'rounds', 'data', 'model']
    """
    definitions: dict[str, Schema] = {}
    schema = _build_config_class_schema(Scenario, definitions, None, plugin_classes)
    compare_list = next(choice for choice in schema["properties"]["compare"]["anyOf"] if "items" in choice)
    compare_list["items"] = {
        "anyOf": [compare_list["items"], _build_compare_entry_schema(schema["properties"]), *_NAMED_ENTRY_SCHEMAS]
    }
    schema["properties"]["sweep"]["anyOf"].insert(1, _build_hyperparameter_search_schema())
    extends = {
        "anyOf": [{"type": "string"}, {"type": "array", "items": {"type": "string"}}],
        "description": "One or several base files. A later file overrides an earlier one, and this file overrides all.",
    }
    partial_sections = {key: _build_partial_section_schema(key, value) for key, value in schema["properties"].items()}
    is_completed_by_across = {"required": ["across"], "not": {"required": schema["required"]}}
    return {
        "$schema": "http://json-schema.org/draft-07/schema#",
        "title": "fedsim scenario",
        "description": schema.pop("description"),
        "type": "object",
        "if": {"anyOf": [{"required": ["extends"]}, build_reference_test("#/if/anyOf/1"), is_completed_by_across]},
        "then": {
            "additionalProperties": False,
            "properties": {"extends": extends, **allow_references(partial_sections)},
        },
        "else": schema,
        "definitions": dict(sorted(definitions.items())),
    }


def _build_compare_entry_schema(sections: Mapping[str, Schema]) -> Schema:
    """Return the JSON Schema of a `compare:` entry that overrides scenario keys, such as the learning rate.

    The sections of such an entry contain only the keys that it overrides.
    """
    overridable = {key: value for key, value in sections.items() if key not in (*FIXED_IN_VARIANTS, "name")}
    partial_sections = {key: _build_partial_section_schema(key, value) for key, value in overridable.items()}
    strategies = (
        get_values_allowed_by_annotation(get_config_keys(Scenario)["strategy"].annotation).config_classes or {}
    ).values()
    options = sorted(
        {name for cls in strategies for name in (*get_config_keys(cls), *_list_alternative_key_spellings(cls))}
    )
    dotted = rf"^({'|'.join(overridable)})\."
    return {
        "title": "variant",
        "description": "The scenario with some keys changed, under its own name or the name of a strategy.",
        "type": "object",
        "propertyNames": {"anyOf": [{"enum": ["name", "label", *overridable, *options]}, {"pattern": dotted}]},
        "required": ["name"],
        "properties": {"name": {"type": "string", "minLength": 1, "maxLength": MAX_NAME_LENGTH}, **partial_sections},
        "not": {"propertyNames": {"enum": options}},
    }


def _build_hyperparameter_search_schema() -> Schema:
    """Return the JSON Schema of a hyperparameter search: its options, and a range or list per dotted key."""
    schema = _build_config_class_schema(SearchOptions, {}) | {"title": "search"}
    listed = {"type": "array", "minItems": 1}
    return schema | {
        "additionalProperties": {"anyOf": [_build_config_class_schema(SearchRange, {}) | {"title": "range"}, listed]}
    }


def _build_partial_section_schema(key: str, schema: Schema) -> Schema:
    """Return the JSON Schema of a scenario section in which every key is optional.

    It describes sections that only override some keys of the main scenario.
    """
    allowed = get_values_allowed_by_annotation(get_config_keys(Scenario)[key].annotation)
    if not allowed.allows_config:
        return schema
    extra_types = [] if allowed.name_expander is None else ["string"]
    return _build_string_schema(schema["description"]) | {"type": ["object", "array", "null", *extra_types]}


def _build_string_schema(description: str) -> Schema:
    return {"type": "string", "description": description}


def dump_json_schema(plugin_classes: PluginClasses = ()) -> str:
    """Return the JSON Schema of scenario files as text, as it is stored in scenarios/schema.json.

    Parameters
    ----------
    plugin_classes : the config classes of plugins whose options the schema should include.

    Returns
    -------
    JSON with one definition to a line, which ends with a newline.

    Examples
    --------
    >>> import json
    >>> json.loads(dump_json_schema())["title"]
    'fedsim scenario'
    """
    return format_json_records(json_schema(plugin_classes))


def _build_config_class_schema(
    cls: type, definitions: dict[str, Schema], tag: str | None = None, plugin_classes: PluginClasses = ()
) -> Schema:
    texts = read_field_docstrings(cls)
    properties: dict[str, Schema] = {}
    for name, key in get_config_keys(cls).items():
        schema = (
            {"const": key.default}
            if name == tag
            else _build_scenario_key_schema(
                get_values_allowed_by_annotation(key.annotation), definitions, plugin_classes
            )
        )
        for preset in get_presets(cls):
            if (annotation := get_keys_under_preset(cls, preset)[name].annotation) != key.annotation:
                allowed = get_values_allowed_by_annotation(annotation)
                schema["anyOf"].append(_build_schema_for_omitted_kind(allowed, definitions, plugin_classes))
        properties[name] = _add_description_and_default(
            schema, texts.get(name), key, required=key.required or name == tag
        )
    required = [name for name, key in get_config_keys(cls).items() if key.required or name == tag]
    # As patterns, alternative spellings are accepted without being offered twice in completion.
    aliases = {f"^{alias}$": properties[ALIASES[alias]] for alias in _list_alternative_key_spellings(cls)}
    return {
        "type": "object",
        "description": get_docstring_summary_line(cls),
        "additionalProperties": False,
        "properties": properties,
        **({"patternProperties": aliases} if aliases else {}),
        **({"required": required} if required else {}),
    }


def _list_alternative_key_spellings(cls: type) -> list[str]:
    """Return the alternative key spellings that a config class accepts, such as `normalize` for `normalise`."""
    return [alias for alias in ALIASES if resolve_field_name(alias, get_config_keys(cls)) != alias]


def _add_description_and_default(schema: Schema, text: str | None, key: ConfigKeySpec, *, required: bool) -> Schema:
    """Add the description and default value of a scenario key to the key's JSON Schema."""
    extra: Schema = {"description": text} if text else {}
    if not required:
        default = serialize_config_value(key.factory() if key.factory else key.default)
        extra |= {"default": default} if default is not None else {}
    if not extra:
        return schema
    # Wrap a `$ref` in `allOf`, because JSON Schema draft 7 ignores keywords next to a `$ref`.
    return {"allOf": [schema], **extra} if "$ref" in schema else {**schema, **extra}


def _build_scenario_key_schema(
    allowed: ValuesAllowedForKey, definitions: dict[str, Schema], plugin_classes: PluginClasses = ()
) -> Schema:
    choices: list[Schema] = []
    if allowed.config_classes is not None:
        known = [*allowed.config_classes.values(), *_select_plugin_configs(allowed, plugin_classes)]
        members = [_build_json_schema_ref(cls, definitions, allowed.tag_key, plugin_classes) for cls in known]
        if allowed.extension_point is not None and allowed.tag_key is not None:
            members.append(_build_plugin_schema(allowed.tag_key, allowed.extension_point, plugin_classes))
        choices.append(members[0] if len(members) == 1 else {"oneOf": members})
        if allowed.name_expander is not None:  # Examples and not an enum, because names such as `top_5` are valid too.
            names = [name for name in allowed.config_classes if name]
            choices.append({"title": SHORTHAND_SCHEMA_TITLE, "type": "string", "examples": names})
        if allowed.default_tag is not None:
            choices.append(_build_schema_for_omitted_kind(allowed, definitions, plugin_classes))
    if allowed.named_type is not None:
        named = get_values_allowed_by_annotation(allowed.named_type)
        section = _build_scenario_key_schema(named, definitions, plugin_classes)
        choices.append({"type": "object", "additionalProperties": section})
    if allowed.item_type is not None:
        items: Schema = {
            "type": "array",
            "items": _build_scenario_key_schema(
                get_values_allowed_by_annotation(allowed.item_type), definitions, plugin_classes
            ),
        }
        shortest = get_annotation_length_limits(allowed.length_constraints)[0]
        choices.append({**items, "minItems": shortest} if shortest else items)
    if allowed.leaf_type is not None:
        leaf = json.loads(_scalar_or_list_schema_to_json(build_pydantic_validator(allowed.leaf_type)))
        choices.extend(leaf["anyOf"] if set(leaf) == {"anyOf"} else [leaf])
    return choices[0] if len(choices) == 1 else {"anyOf": choices}


@lru_cache(maxsize=1024)
def _scalar_or_list_schema_to_json(validator: TypeAdapter[Any]) -> str:
    """Return the JSON Schema of a plain scenario value, such as a number or a list of strings, as JSON text."""
    # The result is cached. Returning text makes each caller parse its own copy, which it can then modify.
    return json.dumps(validator.json_schema())


def _build_schema_for_omitted_kind(
    allowed: ValuesAllowedForKey, definitions: dict[str, Schema], plugin_classes: PluginClasses
) -> Schema:
    """Return the JSON Schema for a section that omits its `kind` or `name`, and so uses the default config class."""
    assert allowed.config_classes is not None, "only a key with several config classes has a default class"
    schema = _build_config_class_schema(
        allowed.config_classes[str(allowed.default_tag)], definitions, allowed.tag_key, plugin_classes
    ) | {"title": SHORTHAND_SCHEMA_TITLE}
    schema["properties"].pop(allowed.tag_key)
    others = [name for name in schema.pop("required") if name != allowed.tag_key]
    return schema | ({"required": others} if others else {})


def _select_plugin_configs(allowed: ValuesAllowedForKey, plugin_classes: PluginClasses) -> list[type]:
    """Return the config classes of those plugins that a given scenario key accepts."""
    return [
        cls
        for cls in plugin_classes
        if allowed.extension_point is not None and vars(cls)["extension_point"].group == allowed.extension_point.group
    ]


def _build_plugin_schema(key: str, extension_point: ExtensionPoint, plugin_classes: PluginClasses) -> Schema:
    """Return the JSON Schema of a scenario section that names a plugin, such as `./file.py:Name`.

    The schema checks only the form of that reference, because the plugin's options are unknown.
    """
    reference: Schema = {"type": "string", "pattern": ":"}
    listed = [
        get_config_keys(cls)[key].default
        for cls in plugin_classes
        if vars(cls)["extension_point"].group == extension_point.group
    ]
    if listed:
        reference["not"] = {"enum": listed}
    text = f"A plugin ({extension_point.description}): ./file.py:Name or package.module:Name."
    return {
        "title": PLUGIN_SCHEMA_TITLE,
        "description": text,
        "type": "object",
        "required": [key],
        "properties": {key: reference},
    }


def _build_json_schema_ref(
    cls: type, definitions: dict[str, Schema], tag: str | None, plugin_classes: PluginClasses = ()
) -> Schema:
    name = f"{cls.__module__}.{cls.__qualname__}"
    if issubclass(cls, PluginConfig):
        # A slash would be a separator in a JSON pointer.
        name = re.sub(r"[^\w.]", "_", f"{cls.extension_point.group}.{cls.plugin_ref.text}")
    if name not in definitions:
        definitions[name] = {}  # Ends the recursion: participation groups can contain groups.
        definitions[name] = {
            "title": get_config_keys(cls)[tag].default if tag else cls.__name__,
            **_build_config_class_schema(cls, definitions, tag, plugin_classes),
        }
    return {"$ref": f"#/definitions/{name}"}
