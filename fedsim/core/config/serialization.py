"""Convert config objects to dicts, lists and scalars, and compare them with stored configs."""

from __future__ import annotations

import json
from collections import OrderedDict
from collections.abc import Collection, Mapping
from dataclasses import fields, is_dataclass
from functools import partial
from pathlib import Path
from typing import Any

from fedsim.core.addresses import hide_known_secrets
from fedsim.core.config.explicit_keys import list_implied_keys
from fedsim.core.config.key_history import SYNONYMS, get_default, is_same_setting, list_added_keys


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
    later : if False, omit the keys of `KEY_HISTORY` that have their unhashed value.
    preset : if False, omit options that equal the selected preset, a named set of values such as a paper's settings.
    implied : if False, omit the defaults that follow from other keys, so that they follow a later change of those.
    """
    if type(value) in PLAIN_TYPES:
        return value
    serialize = partial(serialize_config_value, later=later, preset=preset, implied=implied)
    if is_dataclass(value) and not isinstance(value, type):
        added = {} if later else list_added_keys(type(value))
        return {
            name: serialize(inner)
            for name, inner in get_config_options(value, preset=preset, implied=implied).items()
            if name not in added or not is_same_setting(name, inner, added[name])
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
        omitted = {f.name: get_default(f) for f in fields(value) if f.name not in stored} | list_added_keys(type(value))
        values = get_config_options(value, preset=True)
        return stored.keys() <= values.keys() and all(
            (matches_stored_config(inner, stored[name]) or SYNONYMS.get(name) == (inner, stored[name]))
            if name in stored
            else inner == omitted[name]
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
