"""Keep the old names of methods, attributes and keyword arguments working, also in users' subclasses and pickles."""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Mapping
from dataclasses import MISSING, fields, is_dataclass
from functools import cached_property
from inspect import getattr_static, isfunction, isroutine
from typing import Any

from fedsim.compat.descriptors import NO_VALUE, AttributeAlias, MethodAlias, UsersHelper, note_old_override
from fedsim.compat.keywords import accept_current_keywords, accept_old_keyword
from fedsim.compat.name_clashes import find_helpers, find_own_field, has_own_use_for, is_built_in
from fedsim.compat.patches import forward_to_old_name
from fedsim.compat.signatures import list_users_members


def add_member_aliases(base: type[Any], new_names: Mapping[str, str], *, patchable: bool = False) -> None:
    """Make the old and the new name of each renamed member equivalent, in a class and in all its subclasses.

    A subclass may override a member under either name, and callers may use either name. Constructors of dataclasses
    and pickles may use the old names of attributes. With `patchable`, a method may also be replaced under its old name
    later, which slows each call by a microsecond.

    >>> class Model:
    ...     def count_outputs(self):
    ...         return 1
    >>> add_member_aliases(Model, {"outputs": "count_outputs"})
    >>> class OldModel(Model):
    ...     def outputs(self):
    ...         return super().outputs() + 1
    >>> OldModel().count_outputs()
    2
    """

    def add_to(cls: type[Any]) -> None:
        renamed = {}
        for old, new in new_names.items():
            if own_field := find_own_field(cls, base, old, new):
                type.__setattr__(cls, old, own_field)
            else:
                renamed[old] = new
        helpers = find_helpers(cls, base, renamed)
        for old, new in renamed.items():
            if new not in helpers:
                _add_missing_name(cls, base, old, new, patchable)
            elif helpers[new] is not MISSING:
                _install_helper(cls, old, new, helpers[new], _collect_old_keywords(base, new))
        for subclass in cls.__subclasses__():
            add_to(subclass)

    def init_subclass(cls: type[Any], /, **options: Any) -> None:
        super(base, cls).__init_subclass__(**options)
        add_to(cls)

    type.__setattr__(base, "__init_subclass__", classmethod(init_subclass))
    add_to(base)
    for old, new in new_names.items():
        if is_dataclass(base) and any(field.name == new for field in fields(base)):
            add_keyword_alias(base, "__init__", old, new)
    attributes = {old: new for old, new in new_names.items() if _is_stored_in_instance(base, old)}
    if attributes:
        upgrade_when_unpickled(base, attributes)


def _add_missing_name(cls: type[Any], base: type[Any], old: str, new: str, patchable: bool) -> None:
    """Add an alias to a class that defines a renamed member under only its old name or only its new name."""
    owner = next((owner for owner in cls.__mro__ if old in vars(owner) or new in vars(owner)), object)
    members = vars(owner)
    is_done = owner is not cls and issubclass(owner, base)
    if is_done or isinstance(members.get(old), MethodAlias) or (old in members and new in members):
        return
    if old not in members and any(has_own_use_for(parent, base, old, new) for parent in cls.__mro__[1:]):
        return
    defined, missing = (old, new) if old in members else (new, old)
    if defined == old:
        note_old_override(cls, old, new)
    value = members.get(defined, NO_VALUE)
    old_keywords = _collect_old_keywords(cls, new)
    can_forward = (isfunction(value) or type(value) is property) and not getattr(value, "__isabstractmethod__", False)
    if patchable and can_forward and (defined == old or is_built_in(cls, base)):
        forward_to_old_name(cls, old, new, value, old_keywords)
        return
    if defined == old and isfunction(value):
        value = accept_current_keywords(value, old_keywords)
    is_method = isinstance(value, property) or isroutine(value)
    alias = (MethodAlias if is_method else AttributeAlias)(defined, value)
    if isinstance(alias, AttributeAlias) and missing == old:
        alias.own_old_name = old
    type.__setattr__(cls, missing, alias)


def _collect_old_keywords(cls: type, name: str) -> dict[str, str]:
    return dict(ChainMap(*(getattr(vars(owner).get(name), "old_keywords", {}) for owner in cls.__mro__)))


def _install_helper(cls: type, old: str, new: str, member: Any, old_keywords: Mapping[str, str]) -> None:
    """Hide the member that a class has under the name `new` from fedsim."""
    if isinstance(member, UsersHelper):
        return
    if getattr(member, "__globals__", {}).get("__name__", "").startswith("fedsim."):
        # fedsim derived this class from a plugin, to report the errors of the real method.
        type.__setattr__(cls, old, member)
        type.__delattr__(cls, new)
    else:
        type.__setattr__(cls, new, UsersHelper(old, member, old_keywords))
        if old in list_users_members(cls):
            note_old_override(cls, old, new)


def _is_stored_in_instance(cls: type, old: str) -> bool:
    alias = getattr_static(cls, old, None)
    return isinstance(alias, AttributeAlias) or isinstance(getattr(alias, "value", None), cached_property)


def upgrade_when_unpickled(base: type[Any], new_names: Mapping[str, str]) -> None:
    """Give the attributes in an old pickle their current names, and fields that were added since their defaults."""
    own = vars(base).get("__setstate__")
    # Other defaults are class attributes, so an instance has them anyway.
    added = [field for field in fields(base) if field.default_factory is not MISSING] if is_dataclass(base) else []
    factories: dict[str, Any] = {field.name: field.default_factory for field in added}
    if not (new_names or factories):
        return

    def set_state(self: Any, state: Any) -> None:
        if isinstance(state, dict) and not new_names.keys().isdisjoint(state):
            # A subclass that declares an attribute under its old name also stores it under that name.
            renamed = {old: new for old, new in new_names.items() if _is_stored_in_instance(type(self), old)}
            state = {renamed.get(name, name): value for name, value in state.items()}
        if isinstance(state, dict) and not factories.keys() <= state.keys():
            state = {name: create() for name, create in factories.items() if name not in state} | state
        if own is not None:
            own(self, state)
        elif inherited := getattr(super(base, self), "__setstate__", None):
            inherited(state)
        else:
            attributes, slots = state if isinstance(state, tuple) else (state, {})
            if attributes:
                vars(self).update(attributes)
            for name, value in slots.items():
                object.__setattr__(self, name, value)

    type.__setattr__(base, "__setstate__", set_state)


def add_keyword_alias(holder: Any, name: str, old: str, new: str) -> None:
    """Let the function `name` of a module or class, and every alias of it, accept the old name of a keyword."""
    definition = getattr_static(holder, name)
    if name in vars(holder) and hasattr(definition, "old_keywords"):
        definition.old_keywords[old] = new
        return
    if hasattr(definition, "old_name"):
        method = accept_old_keyword(definition.__wrapped__, old, new)
        forward_to_old_name(holder, definition.old_name, name, method, vars(method)["old_keywords"])
        return
    if isinstance(definition, classmethod | staticmethod):
        definition = type(definition)(accept_old_keyword(definition.__func__, old, new))
    else:
        definition = accept_old_keyword(definition, old, new)
    setattr(holder, name, definition)
    for alias in vars(holder).values():
        if isinstance(alias, MethodAlias) and alias.name == name:
            alias.value = definition
