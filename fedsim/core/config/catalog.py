"""Discover config classes by file name, so that adding a built-in needs no change to a registry."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import fields, is_dataclass
from functools import cache
from importlib import import_module
from inspect import getmembers, isclass
from pkgutil import iter_modules
from typing import Any


def discover_config_classes(
    package: str, path: Iterable[str], key: str, accept: Callable[[type], bool] = is_dataclass
) -> dict[str, type[Any]]:
    """Find the config classes in a package's modules, and return a dict from scenario name to class.

    For example, `strategies/fedau.py` defines a dataclass with the field `name: Literal["fedau"] = "fedau"`, so the
    result maps `fedau` to that class. A dataclass is found only if this default value equals the name of its module. A
    hyphen in the value matches an underscore in the module name. Subpackages are not searched.

    Parameters
    ----------
    package, path : the package's `__name__` and `__path__`.
    key : the dataclass field that holds the scenario name, such as `name` or `kind`.
    accept : chooses among the classes of a module that has several of one name.
    """
    classes: dict[str, type[Any]] = {}
    for module in iter_modules(path):
        if not module.ispkg:
            classes |= _read_module(package, module.name, key, accept)
    return dict(sorted(classes.items()))


def _read_module(package: str, module: str, key: str, accept: Callable[[type], bool]) -> dict[str, type[Any]]:
    classes: dict[str, type[Any]] = {}
    for _, member in getmembers(import_module(f"{package}.{module}"), isclass):
        if is_dataclass(member) and accept(member):
            tag = next((f.default for f in fields(member) if f.name == key), None)
            if isinstance(tag, str) and tag.replace("-", "_") == module:
                classes[tag] = member
    return classes


@cache
def _list_modules(*folders: str) -> frozenset[str]:
    return frozenset(module.name for module in iter_modules(folders) if not module.ispkg)


class LazyClasses(Mapping[str, type]):
    """A catalog that is read only to list it, or to look up a name that is not that of a module in `packages`.

    Every subclass of `base` in those packages must belong to the catalog.
    """

    def __init__(
        self, get_catalog: Callable[[], Mapping[str, type]], key: str, packages: Iterable[str], base: type = object
    ) -> None:
        self._get_catalog = cache(get_catalog)
        self._key = key
        self._packages = packages
        self._base = base
        self._found: dict[str, type] = {}

    def __getitem__(self, name: str) -> type:
        if name not in self._found:
            self._found[name] = self._find_in_own_module(name) or self._get_catalog()[name]
        return self._found[name]

    def _find_in_own_module(self, name: str) -> type | None:
        for package in self._packages:
            if name in _list_modules(*import_module(package).__path__):
                return _read_module(package, name, self._key, lambda cls: issubclass(cls, self._base)).get(name)
        return None

    def __iter__(self) -> Iterator[str]:
        return iter(self._get_catalog())

    def __len__(self) -> int:
        return len(self._get_catalog())

    def __bool__(self) -> bool:
        # `classes or {}` must not read the catalog.
        return True


def create_lazy_catalog(
    package: str, key: str, accept: Callable[[type], bool] = is_dataclass
) -> Callable[[], Mapping[str, type[Any]]]:
    """Return a function that imports a package when it is first called, and returns the package's config classes.

    The import is delayed to avoid circular imports.
    """
    # For example, the base class of strategies in `fedsim.core` offers the drift corrections as an option, although
    # their package imports `fedsim.core`.

    @cache
    def catalogue() -> Mapping[str, type[Any]]:
        return discover_config_classes(package, import_module(package).__path__, key, accept)

    return catalogue
