"""Alternative spellings of config keys.

A config has one field name for each option. Only that name is stored and hashed, so both spellings give the same run.
"""

from __future__ import annotations

import re
from collections.abc import Container
from functools import wraps
from typing import Any, TypeVar

ALIASES = {"normalize": "normalise"}
"""The field name for each alternative spelling."""

T = TypeVar("T", bound=type)


def resolve_field_name(key: str, fields: Container[str]) -> str:
    """Return the name of the dataclass field that a scenario key sets, allowing American or British spelling.

    If a field has exactly the key's spelling, that field is preferred.

    >>> resolve_field_name("normalize", ["normalise"]), resolve_field_name("normalize", ["normalise", "normalize"])
    ('normalise', 'normalize')
    """
    return ALIASES[key] if key in ALIASES and key not in fields and ALIASES[key] in fields else key


def replace_key_aliases(text: str) -> str:
    """Convert alternative spellings of config keys to the canonical ones, such as `normalize` to `normalise`.

    The text is a dotted scenario key, or a strategy label with options.

    >>> replace_key_aliases("data.normalize.mean"), replace_key_aliases("fedavg:normalize=population")
    ('data.normalise.mean', 'fedavg:normalise=population')
    """
    return re.sub(r"(?<=[.:])\w+", lambda match: ALIASES.get(match[0], match[0]), text)


def accept_keyword_aliases(cls: T) -> T:
    """Let the constructor of a dataclass accept alternative spellings, such as `normalize` for `normalise`."""
    original = vars(cls)["__init__"]
    fields = vars(cls)["__dataclass_fields__"]

    @wraps(original)
    def init(self: Any, **options: Any) -> None:
        for alias in ALIASES.keys() & options.keys():
            name = resolve_field_name(alias, fields)
            if name != alias and name in options:
                raise TypeError(f"{cls.__name__}() got both {alias} and {name}, which are the same option")
            options[name] = options.pop(alias)
        original(self, **options)

    type.__setattr__(cls, "__init__", init)
    return cls
