"""The names that methods have in their papers, such as "FedProx (μ = 0.01)".

A config class or plugin declares its name in the class attribute `paper_name`. The optional `paper_symbols` maps the
options that the name always shows to their symbols. Other options are shown if they differ from their defaults.

A run records the result in its summary, so that tables need not import plugins.
"""

from __future__ import annotations

import json
import os
from collections.abc import Collection, Iterator, Mapping
from dataclasses import MISSING, Field, fields, is_dataclass
from typing import Any, TypedDict

from fedsim import strategies
from fedsim.core import personalization
from fedsim.core.addresses import hide_address_password, hide_option, hide_passwords, is_address
from fedsim.core.config.explicit_keys import get_implied_defaults
from fedsim.core.config.serialization import get_config_options, serialize_config_value
from fedsim.core.secret_options import MASK
from fedsim.plugins.extension_point import PluginConfig
from fedsim.scenario.scenario import STUDY_SECTIONS, Scenario
from fedsim.strategies import corrections

TAG_KEYS = ("name", "kind", "method", "dataset", "codec")
"""The keys that select a section's config class."""
PLAIN_AVERAGING = "FedAvg"
_ALWAYS_NAMED = {"strategy": strategies, "strategy.correction": corrections, "personal": personalization}
"""The sections whose class name stands in for a missing `paper_name`, with the packages of their built-ins."""


class MethodPart(TypedDict):
    """A named component of a method. `options` holds texts such as "μ = 0.01" by scenario key."""

    name: str
    options: dict[str, str]


def format_setting(value: Any) -> str:
    """Format a scenario value, or its YAML text, so that equal numbers give equal text.

    >>> [format_setting(value) for value in (1.0, "1.0e-05", None, "digits")]
    ['1', '1e-05', 'null', 'digits']
    """
    text = value if isinstance(value, str) else json.dumps(value, default=str)
    if text[:1] in "-0123456789" and ("." in text or "e" in text):
        try:
            return repr(float(text)).removesuffix(".0")
        except ValueError:
            return text
    return hide_passwords(hide_address_password(text)) if "://" in text or is_address(text) else text


def flatten_settings(value: Any, key: str) -> dict[str, str]:
    """Return the scalars in nested dicts and lists as text, by dotted key."""
    if not isinstance(value, Mapping | list):
        return {key: format_setting(hide_option(key, value))}
    items = value.items() if isinstance(value, Mapping) else enumerate(value)
    return {inner: text for name, item in items for inner, text in flatten_settings(item, f"{key}.{name}").items()}


def find_method_parts(scenario: Scenario) -> dict[str, MethodPart]:
    """Return the named components of a scenario's method by scenario key, with the strategy first."""
    sections = {"strategy": scenario.strategy} | get_config_options(scenario)
    parts = {}
    for section in (name for name in sections if name not in STUDY_SECTIONS):
        for key, config in _walk_configs(sections[section], section):
            owner = config.plugin_ref.target if isinstance(config, PluginConfig) else config
            owner = owner if hasattr(owner, "__name__") else type(owner)
            if key in _ALWAYS_NAMED or _get_declared_name(owner):
                settings = flatten_settings(serialize_config_value(config, preset=False), key)
                parts[key] = _describe_part(owner, config, key, settings)
    return parts | ({"pooled": MethodPart(name="Centralized", options={})} if scenario.pooled else {})


def find_built_in_parts(settings: Mapping[str, str]) -> dict[str, MethodPart]:
    """Return the components of a run that recorded none, from its settings. No plugin is imported."""
    parts: dict[str, MethodPart] = {}
    for key, package in _ALWAYS_NAMED.items():
        tag = settings.get(f"{key}.name") or settings.get(f"{key}.method")
        if tag is not None:
            cls = package.get_catalog().get(tag)
            plugin = MethodPart(name=tag.rpartition(":")[2], options={})
            parts[key] = plugin if cls is None else _describe_part(cls, cls, key, settings)
    return parts


def format_method_name(
    parts: Mapping[str, MethodPart], without: Collection[str] = (), extra: Collection[str] = ()
) -> str:
    """Join a method's components into its name, `without` the options of some keys, and with `extra` options.

    >>> ditto = {"strategy": {"name": "FedAvg", "options": {}}, "personal": {"name": "Ditto", "options": {}}}
    >>> format_method_name(ditto, extra=["lr = 0.1"])
    'Ditto (lr = 0.1)'
    """
    names = [part["name"] for part in parts.values()]
    # Papers mention the averaging only if it is the whole method.
    name = " + ".join(name for name in names if name != PLAIN_AVERAGING) or PLAIN_AVERAGING
    options = [text for part in parts.values() for key, text in part["options"].items() if key not in without]
    return f"{name} ({', '.join([*options, *extra])})" if options or extra else name


def _walk_configs(value: Any, key: str) -> Iterator[tuple[str, Any]]:
    if isinstance(value, tuple):
        for index, item in enumerate(value):
            yield from _walk_configs(item, f"{key}.{index}")
    elif is_dataclass(value) and not isinstance(value, type):
        yield key, value
        for name, option in get_config_options(value).items():
            yield from _walk_configs(option, f"{key}.{name}")


def _get_declared_name(owner: Any) -> str | None:
    name = getattr(owner, "__dict__", {}).get("paper_name")  # A subclass is another method, so it inherits no name.
    return name if isinstance(name, str) else None


def _flatten_default(field: Field[Any], key: str) -> dict[str, str]:
    default = field.default if field.default_factory is MISSING else field.default_factory()
    return {key: "null"} if default is MISSING else flatten_settings(serialize_config_value(default), key)


def _describe_part(owner: Any, config: Any, key: str, settings: Mapping[str, str]) -> MethodPart:
    symbols = getattr(owner, "paper_symbols", {})
    implied = get_implied_defaults(config)
    options = {}
    for field in fields(config):
        path = f"{key}.{field.name}"
        if field.name in TAG_KEYS or path in _ALWAYS_NAMED:
            continue
        defaults = _flatten_default(field, path)
        if field.name in implied:
            defaults = flatten_settings(serialize_config_value(implied[field.name]), path)
        section = getattr(config, field.name, None)
        if is_dataclass(section) and not _get_declared_name(type(section)):
            is_default_kind = all(settings.get(f"{path}.{tag}") == defaults.get(f"{path}.{tag}") for tag in TAG_KEYS)
            if not is_default_kind:
                for option in fields(section):
                    if option.name not in TAG_KEYS:
                        defaults |= _flatten_default(option, f"{path}.{option.name}")
        # An option that is a section of its own is represented by its kind, and by what differs from its default.
        for inner in dict.fromkeys([path, *(f"{path}.{tag}" for tag in TAG_KEYS), *defaults]):
            value = settings.get(inner)
            if value is not None and value != MASK and (field.name in symbols or value != defaults.get(inner)):
                name = inner.rpartition(".")[2]
                symbol = symbols.get(name, field.name if name in TAG_KEYS else name)
                value = os.path.basename(value) if os.path.isabs(value) else value
                options[inner] = f"{symbol} = {value}" if symbol else value
    return MethodPart(name=_get_declared_name(owner) or owner.__name__, options=options)
