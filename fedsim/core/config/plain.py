"""A config as plain values: dicts, lists and scalars."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from dataclasses import MISSING, Field, fields, is_dataclass
from pathlib import Path
from types import MappingProxyType
from typing import Any

LATER: Mapping[str, Any] = MappingProxyType({"later": True})
"""Marks a key that was added to a config class after its release: `field(default=..., metadata=LATER)`.

At its default, such a key is left out of the scenario hash and of the folder names of a study. Stored runs therefore
keep their identity. The default must give the behavior that the class had without the key.
"""


def plain_value(value: Any, *, later: bool = True, preset: bool = True) -> Any:
    """Return a config as dicts, lists and scalars.

    `later=False` omits `LATER` keys that have their default value. `preset=False` omits values implied by a preset.
    """
    if is_dataclass(value) and not isinstance(value, type):
        known = {f.name: f for f in fields(value)}
        return {
            name: plain_value(inner, later=later, preset=preset)
            for name, inner in options(value, preset=preset).items()
            if later or not _is_default(known[name], inner)
        }
    if isinstance(value, Mapping):
        return {key: plain_value(inner, later=later, preset=preset) for key, inner in value.items()}
    if isinstance(value, tuple | list):
        return [plain_value(inner, later=later, preset=preset) for inner in value]
    return str(value) if isinstance(value, Path) else value


def options(config: Any, *, preset: bool = False) -> dict[str, Any]:
    """Return a config's options by key. Values implied by its preset are included only with `preset=True`.

    >>> from dataclasses import dataclass
    >>> @dataclass
    ... class Tea:
    ...     preset: str = "black"
    ...     sugar: int = 2
    ...     preset_values = {"sugar": 2}
    >>> options(Tea()), options(Tea(sugar=0)), options(Tea(), preset=True)
    ({'preset': 'black'}, {'preset': 'black', 'sugar': 0}, {'preset': 'black', 'sugar': 2})
    """
    said = {} if preset else getattr(config, "preset_values", {})
    held = {f.name: getattr(config, f.name) for f in fields(config) if f.init and not f.metadata.get("internal")}
    return {name: value for name, value in held.items() if name not in said or value != said[name]}


def format_short_value(value: Any) -> str:
    """Format an option's value for a short label.

    >>> format_short_value(0.50), format_short_value(None), format_short_value((0.5,) * 60)
    ('0.5', 'null', '[60 values]')
    """
    if isinstance(value, bool | None):
        return json.dumps(value)
    if isinstance(value, float):
        return f"{value:g}"
    if isinstance(value, tuple) and len(value) > 4:
        return f"[{len(value)} values]"
    word = getattr(value, "kind", getattr(value, "name", None))
    return word if isinstance(word, str) else str(plain_value(value))


def matches_stored(value: Any, stored: Any, ignore: Collection[str] = ()) -> bool:
    """Return whether a config equals the plain values that were stored of it, possibly by an earlier release.

    A key that `stored` lacks did not exist yet, so it must be at its default. `ignore` lists top-level keys to skip.

    >>> from dataclasses import dataclass
    >>> @dataclass
    ... class Optimizer:
    ...     lr: float
    ...     momentum: float = 0.0
    >>> matches_stored(Optimizer(0.1), {"lr": 0.1}), matches_stored(Optimizer(0.1, 0.9), {"lr": 0.1})
    (True, False)
    """
    if is_dataclass(value) and not isinstance(value, type):
        if not isinstance(stored, Mapping):
            return False
        known, held = {f.name: f for f in fields(value)}, options(value, preset=True)
        return stored.keys() <= held.keys() and all(
            matches_stored(inner, stored[name]) if name in stored else inner == _get_field_default(known[name])
            for name, inner in held.items()
            if name not in ignore
        )
    if isinstance(value, Mapping):
        same_keys = isinstance(stored, Mapping) and stored.keys() == set(map(str, value))
        return same_keys and all(matches_stored(inner, stored[str(key)]) for key, inner in value.items())
    if isinstance(value, tuple | list):
        return isinstance(stored, list) and len(stored) == len(value) and all(map(matches_stored, value, stored))
    return bool(plain_value(value) == stored) or repr(value) == repr(stored)  # NaN does not equal itself.


def _get_field_default(field: Field[Any]) -> Any:
    return field.default if field.default_factory is MISSING else field.default_factory()


def _is_default(field: Field[Any], value: Any) -> bool:
    return bool(field.metadata.get("later") and value == _get_field_default(field))
