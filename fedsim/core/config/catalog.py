"""Discover config classes by file name, so that adding a built-in needs no change to a registry."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import fields, is_dataclass
from functools import cache
from importlib import import_module
from inspect import getmembers, isclass
from pkgutil import iter_modules
from typing import Any


def discover_config_classes(package: str, path: Iterable[str], key: str) -> dict[str, type[Any]]:
    """Return a package's config classes by name.

    A config class is a dataclass whose field `key` defaults to the name of its module. For example,
    `strategies/fedau.py` defines a dataclass with `name: Literal["fedau"] = "fedau"`. A hyphen in the name matches an
    underscore in the file name. Other modules and subpackages are skipped.

    Parameters
    ----------
    package, path : the package's `__name__` and `__path__`.
    key : the field that holds the name.
    """
    classes: dict[str, type[Any]] = {}
    for module in iter_modules(path):
        if module.ispkg:
            continue
        for _, member in getmembers(import_module(f"{package}.{module.name}"), isclass):
            if is_dataclass(member):
                tag = next((f.default for f in fields(member) if f.name == key), None)
                if isinstance(tag, str) and tag.replace("-", "_") == module.name:
                    classes[tag] = member
    return dict(sorted(classes.items()))


def create_lazy_catalog(package: str, key: str) -> Callable[[], Mapping[str, type[Any]]]:
    """Return a function that lists a package's config classes by name, and imports the package only when called.

    The delayed import avoids a circular import. For example, the base class of strategies in `fedsim.core` can offer
    the drift corrections as an option, although their package imports `fedsim.core`.
    """

    @cache
    def catalogue() -> Mapping[str, type[Any]]:
        return discover_config_classes(package, import_module(package).__path__, key)

    return catalogue
