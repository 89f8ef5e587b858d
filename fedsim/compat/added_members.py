"""Keep a user's subclass working when its base class gains a member of the same name, or a method gains arguments."""

from __future__ import annotations

import dis
import logging
import sys
from collections.abc import Callable, Collection
from dataclasses import MISSING, Field
from functools import wraps
from inspect import getattr_static, isfunction
from typing import Any

from fedsim.compat.signatures import accepts, count_equal_names, find_own_callers, list_users_members, read_signature
from fedsim.compat.type_hints import get_annotations, signature

log = logging.getLogger("fedsim")


class HiddenHelper:
    """A descriptor that gives fedsim the member of its own class `base`, and all other code the user's helper."""

    def __init__(self, base: type, name: str, helper: Any) -> None:
        self.base = base
        self.name = name
        self.helper = helper

    def __get__(self, instance: object, owner: type) -> Any:
        caller = sys._getframe(1)
        module = caller.f_globals.get("__name__", "")
        reads_fields = module == "dataclasses" or caller.f_code.co_name in ("__eq__", "__hash__", "__repr__")
        member = self.helper
        if module.startswith("fedsim.") or reads_fields:
            if self.name in getattr(instance, "__dict__", ()):
                return vars(instance)[self.name]
            member = getattr_static(self.base, self.name)
        return member.__get__(instance, owner) if hasattr(type(member), "__get__") else member

    def __set__(self, instance: object, value: Any) -> None:
        vars(instance)[self.name] = value


class HiddenField(HiddenHelper):
    """A user's dataclass field with the name of a later member. `helper` is its default, or MISSING.

    fedsim gets the member where its code spells out the name, and the value where it loops over the fields.
    """

    def __get__(self, instance: object, owner: type) -> Any:
        caller = sys._getframe(1)
        code = caller.f_code
        is_spelled_out = dis.opname[code.co_code[caller.f_lasti]].startswith("LOAD_") or self.name in code.co_consts
        if caller.f_globals.get("__name__", "").startswith("fedsim.") and (instance is None or is_spelled_out):
            member = getattr_static(self.base, self.name)
            return member.__get__(instance, owner) if hasattr(type(member), "__get__") else member
        value = getattr(instance, "__dict__", {}).get(self.name, self.helper)
        # If `dataclass` saw a Field again after naming it, it would replace this descriptor with the default.
        if isinstance(value, Field) and value.name:
            value = value.default
        if value is MISSING:
            raise AttributeError(self.name)
        return value


def is_hidden_helper(cls: type, name: str) -> bool:
    """Return whether fedsim takes a member of a user's class for a helper."""
    return isinstance(getattr_static(cls, name, None), HiddenHelper)


def guard_added_members(base: type[Any], names: Collection[str]) -> None:
    """Adapt each later subclass of `base` that was written before it gained these members. See `tables.ADDED`."""
    previous = vars(base).get("__init_subclass__")

    def init_subclass(cls: type[Any], /, **options: Any) -> None:
        if not cls.__module__.startswith("fedsim.") and "plugin_ref" not in vars(cls):
            _adapt(cls, names)
        if previous is None:
            super(base, cls).__init_subclass__(**options)
        else:
            previous.__get__(None, cls)(**options)

    type.__setattr__(base, "__init_subclass__", classmethod(init_subclass))


def _adapt(cls: type, names: Collection[str]) -> None:
    members = list_users_members(cls)
    annotations: dict[str, object] = {}
    for one in reversed(cls.__mro__):
        if not one.__module__.startswith("fedsim."):
            annotations |= get_annotations(one)
    for name, member in (dict.fromkeys(get_annotations(cls), MISSING) | members).items():
        if isinstance(member, HiddenHelper) or (name not in names and f"{name}()" not in names):
            continue
        base = next(base for base in cls.__mro__ if base.__module__.startswith("fedsim.") and name in vars(base))
        if name in names and name in annotations:
            if _is_unrelated_field(base, name, member, str(annotations[name])):
                type.__setattr__(cls, name, HiddenField(base, name, member))
        elif name in names and _is_helper(cls, base, name, member):
            type.__setattr__(cls, name, HiddenHelper(base, name, member))
        elif f"{name}()" in names and isfunction(member):
            expected = getattr(base, name)
            if len(signature(member).parameters) < len(signature(expected).parameters):
                type.__setattr__(cls, name, _drop_added_arguments(member, expected))


def _is_unrelated_field(base: type, name: str, member: Any, annotation: str) -> bool:
    default = member.default if isinstance(member, Field) else member
    # A field may override any other property, but `Strategy.rule` is never a plain value.
    if name == "rule":
        return isinstance(default, str | int | float)
    is_override = callable(default) or "Callable" in annotation
    return isfunction(vars(base)[name]) and not is_override


def _is_helper(cls: type, base: type, name: str, member: Any) -> bool:
    expected = vars(base)[name]
    is_method = isfunction(member) or isinstance(member, staticmethod | classmethod)
    if not (isfunction(expected) or isinstance(expected, staticmethod | classmethod)):
        # The constructor would overwrite an attribute that has the name of an option.
        return is_method or (name in getattr(base, "__dataclass_fields__", ()) and name in signature(base).parameters)
    if not is_method:
        return isinstance(member, property) or not (callable(member) or hasattr(member, "__get__"))
    parameters = [one for one in read_signature(expected).parameters.values() if one.kind <= one.POSITIONAL_OR_KEYWORD]
    required = [one.name for one in parameters if one.default is one.empty]
    if list(read_signature(member).parameters) == list(read_signature(expected).parameters):
        return False
    if not accepts(member, required) and not accepts(member, [one.name for one in parameters]):
        return True
    # An override may rename its parameters, but its class has little reason to call it.
    return count_equal_names(member, required) < len(required) and bool(find_own_callers(cls, name))


def _drop_added_arguments(override: Callable[..., Any], expected: Callable[..., Any]) -> Callable[..., Any]:
    own = signature(override).parameters
    if any(one.kind in (one.VAR_POSITIONAL, one.VAR_KEYWORD) for one in own.values()):
        return override
    count = len(own)
    added = {one.name: one.default for one in list(signature(expected).parameters.values())[count:]}
    warned = set()

    @wraps(override)
    def call(*args: Any, **kwargs: Any) -> Any:
        dropped = dict(zip(added, args[count:], strict=False))
        dropped |= {name: kwargs.pop(name) for name in added if name in kwargs}
        for name, value in dropped.items():
            if value is not added[name] and name not in warned:
                warned.add(name)
                log.warning("warning: %s ignores the newer argument `%s`; add it", override.__qualname__, name)
        return override(*args[:count], **kwargs)

    return call
