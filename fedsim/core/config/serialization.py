"""Convert config objects to dicts, lists and scalars, and compare them with stored configs."""

from __future__ import annotations

import json
from collections import OrderedDict
from collections.abc import Collection, Mapping
from dataclasses import MISSING, Field, fields, is_dataclass
from functools import partial
from pathlib import Path
from types import MappingProxyType
from typing import Any

from fedsim.core.addresses import hide_known_secrets
from fedsim.core.config.explicit_keys import list_implied_keys

ADDED_LATER: Mapping[str, Any] = MappingProxyType({"later": True})
"""Marks a key that was added to a config class after its release: `field(default=..., metadata=ADDED_LATER)`.

At its default, such a key is left out of the scenario hash and of the folder names of a study. Stored runs therefore
keep their identity. The default must give the behavior that the class had without the key. If the default
changes, that value stays the unhashed one: `metadata={**ADDED_LATER, UNHASHED: value}`.
"""
UNHASHED = "unhashed value"
FORMER_DEFAULTS: Mapping[str, tuple[str, str]] = {"repeated_times": ("auto", "error")}
"""For such a key, its default and the one that earlier releases stored. Both give the same result wherever both run,
so they have one identity."""


def is_same_setting(key: str, one: Any, other: Any) -> bool:
    """Return whether two plain values of a key are equal, or are its default and its former default.

    >>> is_same_setting("repeated_times", "error", "auto"), is_same_setting("missing", "error", "auto")
    (True, False)
    """
    return bool(one == other) or FORMER_DEFAULTS.get(key) in ((one, other), (other, one))


class NamedSections(OrderedDict[str, Any]):
    """Config objects under names that the user chooses. Their order counts.

    A key of the type `Annotated[Mapping[str, Config], NamedSections]` is read as such.
    """


PLAIN_TYPES = frozenset({type(None), bool, int, float, str})
"""Most values of a config have one of these types, so a walk over it tests for them first."""


def serialize_config_value(value: Any, *, later: bool = True, preset: bool = True, implied: bool = True) -> Any:
    """Convert a config object to nested dicts, lists and scalars, for saving it as JSON or YAML.

    Parameters
    ----------
    value : the config object, or any value inside one.
    later : if False, omit options that were added in a later release of fedsim and still have their default value.
    preset : if False, omit options that equal the selected preset, a named set of values such as a paper's settings.
    implied : if False, omit the defaults that follow from other keys, so that they follow a later change of those.
    """
    if type(value) in PLAIN_TYPES:
        return value
    serialize = partial(serialize_config_value, later=later, preset=preset, implied=implied)
    if is_dataclass(value) and not isinstance(value, type):
        fields_by_name = {f.name: f for f in fields(value)}
        return {
            name: serialize(inner)
            for name, inner in get_config_options(value, preset=preset, implied=implied).items()
            if later or not _is_added_option_at_default(fields_by_name[name], inner)
        }
    if isinstance(value, NamedSections) and not later:
        # This form is hashed, with its keys sorted.
        return {
            name: {**serialize(inner), "position": position} for position, (name, inner) in enumerate(value.items())
        }
    if isinstance(value, Mapping):
        return {key: serialize(inner) for key, inner in value.items()}
    if isinstance(value, tuple | list):
        return [serialize(inner) for inner in value]
    return str(value) if isinstance(value, Path) else value


def get_config_options(config: Any, *, preset: bool = False, implied: bool = True) -> dict[str, Any]:
    """Return a config object's options as a dict.

    A preset is a named set of option values, such as a paper's settings. Options whose value equals that of the
    selected preset are left out. Pass `preset=True` to include them. `implied=False` leaves out the defaults that
    follow from other keys.

    >>> from dataclasses import dataclass
    >>> @dataclass
    ... class Sgd:
    ...     preset: str = "fast"
    ...     lr: float = 0.5
    ...     preset_values = {"lr": 0.5}
    >>> get_config_options(Sgd()), get_config_options(Sgd(lr=0.1)), get_config_options(Sgd(), preset=True)
    ({'preset': 'fast'}, {'preset': 'fast', 'lr': 0.1}, {'preset': 'fast', 'lr': 0.5})
    """
    of_preset = {} if preset else getattr(config, "preset_values", {})
    values = {f.name: getattr(config, f.name) for f in fields(config) if f.init and not f.metadata.get("internal")}
    for name in () if implied else list_implied_keys(config):
        del values[name]
    return {name: value for name, value in values.items() if name not in of_preset or value != of_preset[name]}


def format_option_value_for_label(value: Any) -> str:
    """Format an option's value for a short label.

    >>> [format_option_value_for_label(value) for value in (0.50, None, (0.5,) * 60)]
    ['0.5', 'null', '[60 values]']
    """
    if isinstance(value, bool | None):
        return json.dumps(value)
    if isinstance(value, float):
        return f"{value:g}"
    if isinstance(value, tuple) and len(value) > 4:
        return f"[{len(value)} values]"
    name = getattr(value, "kind", getattr(value, "name", None))
    return name if isinstance(name, str) else hide_known_secrets(str(serialize_config_value(value)))


def matches_stored_config(value: Any, stored: Any, ignore: Collection[str] = ()) -> bool:
    """Return whether a config object equals a saved config, which an earlier release may have written.

    If the saved config `stored` lacks an option, that option was added in a later release and must have its default
    value. `ignore` lists top-level keys that are not compared.

    >>> from dataclasses import dataclass
    >>> @dataclass
    ... class Optimizer:
    ...     lr: float
    ...     momentum: float = 0.0
    >>> matches_stored_config(Optimizer(0.1), {"lr": 0.1}), matches_stored_config(Optimizer(0.1, 0.9), {"lr": 0.1})
    (True, False)
    """
    if is_dataclass(value) and not isinstance(value, type):
        if not isinstance(stored, Mapping):
            return False
        fields_by_name = {f.name: f for f in fields(value)}
        values = get_config_options(value, preset=True)
        return stored.keys() <= values.keys() and all(
            (matches_stored_config(inner, stored[name]) or FORMER_DEFAULTS.get(name) == (inner, stored[name]))
            if name in stored
            else inner == get_unhashed_value(fields_by_name[name])
            for name, inner in values.items()
            if name not in ignore
        )
    if isinstance(value, NamedSections) and list(value) != list(stored or ()):
        return False
    if isinstance(value, Mapping):
        same_keys = isinstance(stored, Mapping) and stored.keys() == set(map(str, value))
        return same_keys and all(matches_stored_config(inner, stored[str(key)]) for key, inner in value.items())
    if isinstance(value, tuple | list):
        return isinstance(stored, list) and len(stored) == len(value) and all(map(matches_stored_config, value, stored))
    return bool(serialize_config_value(value) == stored) or repr(value) == repr(stored)  # NaN does not equal itself.


def get_unhashed_value(field: Field[Any]) -> Any:
    """Return the value that a key had where it did not exist yet. Usually that is its default."""
    if UNHASHED in field.metadata:
        return field.metadata[UNHASHED]
    return field.default if field.default_factory is MISSING else field.default_factory()


def _is_added_option_at_default(field: Field[Any], value: Any) -> bool:
    return bool(field.metadata.get("later") and is_same_setting(field.name, value, get_unhashed_value(field)))
