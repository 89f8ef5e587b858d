"""The descriptors that give a member a second name, or keep two members of one name apart."""

from __future__ import annotations

import dis
import sys
from collections.abc import Mapping
from dataclasses import MISSING, Field
from inspect import getattr_static
from operator import attrgetter
from typing import Any

from fedsim.compat.keywords import accept_current_keywords

NO_VALUE: Any = object()
OLD_OVERRIDES = "__old_overrides__"


class MethodAlias:
    """A descriptor that makes a renamed method or property available under both its old and its new name.

    The alias holds that definition instead of looking `name` up on the instance. A call through `super()` would
    otherwise find the caller's own override again.
    """

    def __init__(self, name: str, value: Any) -> None:
        self.name = name
        self.value = value

    def __get__(self, instance: object, owner: type) -> Any:
        if self.name in getattr(instance, "__dict__", ()):
            return vars(instance)[self.name]
        if self.value is NO_VALUE:
            return getattr(owner if instance is None else instance, self.name)
        bind = getattr(type(self.value), "__get__", None)
        return self.value if bind is None else bind(self.value, instance, owner)


class AttributeAlias(MethodAlias):
    """A second name for a class attribute, an instance attribute or a dataclass field, which can also be assigned."""

    own_old_name: str | None = None
    """The alias's own name, if that is the old one."""

    def __set__(self, instance: object, value: Any) -> None:
        if self.own_old_name is not None:
            note_old_override(type(instance), self.own_old_name, self.name)
        object.__setattr__(instance, self.name, value)


class UsersHelper:
    """A descriptor that gives fedsim the member named `old`, and gives all other code the user's helper."""

    def __init__(self, old: str, helper: Any, old_keywords: Mapping[str, str]) -> None:
        self.old = old
        self.helper = helper
        self.old_keywords = old_keywords

    def __get__(self, instance: object, owner: type) -> Any:
        if not sys._getframe(1).f_globals.get("__name__", "").startswith("fedsim."):
            return self.helper.__get__(instance, owner)
        return accept_current_keywords(getattr(owner if instance is None else instance, self.old), self.old_keywords)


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
        return _read_field(instance, self.name, self.helper)


class HiddenAttribute(HiddenHelper):
    """An attribute that a user's class assigns, with the name of a later field. Its value is kept under `own_name`."""

    def __init__(self, base: type, name: str, own_name: str) -> None:
        super().__init__(base, name, property(attrgetter(own_name)))


class OwnField:
    """A user's dataclass field with an old name. It hides the inherited alias, also if it has no default."""

    def __init__(self, name: str, default: Any, *, was_misread: bool) -> None:
        self.name = name
        self.default = default
        self.was_misread = was_misread

    def __get__(self, instance: object, owner: type) -> Any:
        return _read_field(instance, self.name, self.default)


def _read_field(instance: object, name: str, default: Any) -> Any:
    value = getattr(instance, "__dict__", {}).get(name, default)
    # If `dataclass` saw a Field again after naming it, it would replace the descriptor with the default.
    if isinstance(value, Field) and value.name:
        value = value.default
    if value is MISSING:
        raise AttributeError(name)
    return value


def note_old_override(cls: type, old: str, new: str) -> None:
    """Record that a user's class overrides a member under its old name, so that a run can say so."""
    if not cls.__module__.startswith("fedsim.") and old not in vars(cls).get(OLD_OVERRIDES, ()):
        type.__setattr__(cls, OLD_OVERRIDES, {**vars(cls).get(OLD_OVERRIDES, {}), old: new})


def is_hidden_helper(cls: type, name: str) -> bool:
    """Return whether fedsim takes a member of a user's class for a helper."""
    return isinstance(getattr_static(cls, name, None), HiddenHelper)
