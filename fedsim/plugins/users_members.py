"""Inspect the members that a user's class defines."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import is_dataclass
from inspect import isfunction, unwrap
from types import CodeType
from typing import Any

from fedsim.plugins.type_hints import signature


def list_users_members(cls: type) -> dict[str, Any]:
    """Return what a class and its bases define outside fedsim."""
    members: dict[str, Any] = {}
    for base in reversed(cls.__mro__[:-1]):
        if base.__module__.startswith("fedsim."):
            members = {name: member for name, member in members.items() if name not in vars(base)}
        # The class that fedsim derives from a plugin only wraps the user's methods.
        elif "plugin_ref" not in vars(base):
            members |= vars(base)
    return members


def get_function(member: Any) -> Any:
    """Return the plain function behind a method or property, or None."""
    function = getattr(member, "fget", None) or getattr(member, "__func__", member)
    return unwrap(function) if isfunction(function) else None


def is_method(member: Any) -> bool:
    """Return whether a member of a class is an instance, class or static method."""
    return isfunction(member) or isinstance(member, staticmethod | classmethod)


def list_parameters(method: Any) -> tuple[str, ...]:
    """Return the parameters of a method, without `self`."""
    return tuple(signature(method.__get__(object(), object)).parameters)


def accepts(method: Any, arguments: Sequence[str]) -> bool:
    """Return whether a method takes these positional arguments."""
    try:
        # A decorator may change the arguments.
        signature(method.__get__(object(), object), follow_wrapped=False).bind(*arguments)
    except (TypeError, ValueError):
        return False
    return True


def mentions(member: Any, name: str) -> bool:
    """Return whether the code of a method contains a name, as an attribute, a global or a string."""

    def is_in(code: CodeType) -> bool:
        nested = (part for part in code.co_consts if isinstance(part, CodeType))
        return name in code.co_names or name in code.co_consts or any(map(is_in, nested))

    function = get_function(member)
    return function is not None and is_in(function.__code__)


def is_used_by_own_methods(cls: type, name: str) -> bool:
    """Return whether another of the user's methods mentions a member of their class."""
    for other, member in list_users_members(cls).items():
        # The methods that `dataclass` generates read every field.
        is_generated = is_dataclass(cls) and other.startswith("__") and other != "__post_init__"
        if other != name and not is_generated and mentions(member, name):
            return True
    return False
