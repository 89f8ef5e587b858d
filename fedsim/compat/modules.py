"""Add the old names of a module to it."""

from __future__ import annotations

import sys
from collections.abc import Callable
from importlib import import_module
from types import ModuleType
from typing import Any

from fedsim.compat.added_members import guard_added_members
from fedsim.compat.members import add_keyword_alias, add_member_aliases, upgrade_when_unpickled
from fedsim.compat.tables import ADDED, PUBLIC_CLASSES, build_old_name_table, build_old_submodule_table, resolve


def add_old_names(module: ModuleType) -> None:
    """Make a module's old names available after it is loaded. They are resolved on first use, which avoids imports."""
    space = vars(module)
    lazy: dict[str, str] = {}
    members: dict[type, dict[str, str]] = {}
    for name, target in build_old_name_table()[module.__name__].items():
        owner, dot, member = name.partition(".")
        if name.endswith(")"):
            function, _, keyword = (member or owner).removesuffix(")").partition("(")
            add_keyword_alias(space[owner] if dot else module, function, keyword, target)
        elif dot and ":" in target:
            setattr(space[owner], member, _MovedMethod(target))
        elif dot:
            members.setdefault(space[owner], {})[member] = target
        elif ":" not in target:
            space.setdefault("__path__", [])  # A package that became a module must still be a parent for imports.
            if name in space and not isinstance(space[name], ModuleType):
                # Importing the old module later would replace a function of the same name in its package.
                sys.modules[f"{module.__name__}.{name}"] = import_module(target)
        elif isinstance(space.get(name), ModuleType):
            _make_callable(space[name], target)
            lazy[name] = target  # This only adds the name to `__all__`, since the module has the attribute.
        else:
            lazy[name] = target
            if submodule := build_old_submodule_table().get((module.__name__, name)):
                # Importing the old module will replace the function of the same name in its package.
                _make_callable(import_module(submodule), target)
    for cls, new_names in members.items():
        add_member_aliases(cls, new_names, patchable=f"{cls.__module__}:{cls.__name__}" in PUBLIC_CLASSES)
    for name, added in ADDED.get(module.__name__, {}).items():
        if name in space:
            guard_added_members(space[name], added.split())
    for cls in [value for value in space.values() if isinstance(value, type) and value.__module__ == module.__name__]:
        if "__setstate__" not in vars(cls):
            upgrade_when_unpickled(cls, {})
    if not lazy:
        return
    fallback: Callable[[str], Any] | None = space.get("__getattr__")

    def look_up(name: str) -> Any:
        if name in lazy:
            return resolve(lazy[name])
        if name == "__all__":  # Without it, `import *` would give only the names that the module defines.
            return [*(name for name in space if not name.startswith("_")), *lazy]
        if fallback is None:
            raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")
        return fallback(name)

    space["__getattr__"] = look_up
    if "__all__" in space:
        space["__all__"] = [*dict.fromkeys([*space["__all__"], *lazy])]


def _make_callable(package: ModuleType, target: str) -> None:
    """Let a module be called like the function that used to have its name."""

    class CallableModule(ModuleType):
        def __call__(self, *args: Any, **kwargs: Any) -> Any:
            return resolve(target)(*args, **kwargs)

    package.__class__ = CallableModule


class _MovedMethod:
    """Keeps an old method or property working after its code moved to another module, by importing it on first use."""

    def __init__(self, target: str) -> None:
        self._target = target

    def __get__(self, instance: object, owner: type) -> Any:
        return resolve(self._target).__get__(instance, owner)
