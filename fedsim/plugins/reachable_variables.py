"""Find the variables outside an object that its code names: globals, closures, defaults and class attributes."""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

from fedsim.plugins.source_files import is_library_file
from fedsim.plugins.variable_change_detection import (
    is_builtin_or_numeric_object,
    is_instance_of_user_class,
    is_user_class,
)


def collect_reachable_variables(owners: Iterable[Any]) -> dict[str, list[Any]]:
    """Return, by name, the data that these objects or functions can read through code in the user's files.

    Unlike `hash_module_variables`, this leaves out the rest of those files, such as a script's own progress.
    """
    found: dict[str, list[Any]] = {}
    waiting = list(owners)
    seen: dict[int, Any] = {}
    while waiting:
        owner = waiting.pop()
        if id(owner) in seen:
            continue
        seen[id(owner)] = owner
        for name, value in _list_neighbors(owner):
            waiting.append(value)
            if is_builtin_or_numeric_object(value) or is_instance_of_user_class(value):
                found.setdefault(name, []).append(value)
    return found


def _list_neighbors(owner: Any) -> Iterator[tuple[str, Any]]:
    if isinstance(owner, FunctionType):
        yield from _list_variables(owner)
    elif isinstance(owner, MethodType | staticmethod | classmethod):
        yield "method", owner.__func__
    elif isinstance(owner, property):
        yield "property", owner.fget
    elif isinstance(owner, partial):
        yield from (("function", owner.func), ("arguments", (owner.args, owner.keywords)))
    elif isinstance(owner, type):
        for base in filter(_is_from_user, owner.__mro__):
            yield from (
                (f"{base.__name__}.{name}", value)
                for name, value in vars(base).items()
                if not name.startswith("__") or name == "__call__"
            )
    else:
        yield "class", type(owner)
        if _is_from_user(type(owner)):
            yield from (
                (name, value) for name, value in getattr(owner, "__dict__", {}).items() if inspect.isroutine(value)
            )


def _list_variables(function: FunctionType) -> Iterator[tuple[str, Any]]:
    if hasattr(function, "__wrapped__"):
        yield "function", function.__wrapped__
    if is_library_file(function.__code__.co_filename):
        return
    yield f"a default of {function.__name__}", (function.__defaults__, function.__kwdefaults__)
    yield f"an attribute of {function.__name__}", vars(function)
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # The cell is empty.
            yield name, cell.cell_contents
    names = sorted(set(_list_names(function.__code__)))
    for name in filter(function.__globals__.__contains__, names):
        value = function.__globals__[name]
        if not isinstance(value, ModuleType):
            yield name, value
        elif not is_library_file(getattr(value, "__file__", None) or "<none>"):
            yield from ((f"{name}.{inner}", vars(value)[inner]) for inner in names if inner in vars(value))


def _list_names(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _list_names(constant)


def _is_from_user(cls: type) -> bool:
    methods = (value for value in vars(cls).values() if isinstance(value, FunctionType))
    return any(not is_library_file(method.__code__.co_filename) for method in methods) or is_user_class(cls)
