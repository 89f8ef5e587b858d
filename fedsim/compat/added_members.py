"""Keep a user's subclass working when its base class gains a member of the same name, or a method gains arguments."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Mapping
from dataclasses import MISSING
from functools import wraps
from inspect import isfunction
from typing import Any

from fedsim.compat.descriptors import HiddenAttribute, HiddenField, HiddenHelper
from fedsim.compat.name_clashes import HIDDEN_OPTIONS, is_earlier_helper, is_unrelated_field
from fedsim.compat.signatures import assigns_attribute, list_users_members
from fedsim.plugins.type_hints import get_annotations, signature

log = logging.getLogger("fedsim")

_LOSS_OPTIONS = frozenset(HIDDEN_OPTIONS["Bce"] + HIDDEN_OPTIONS["ClassOptions"])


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
    for name in set(names).difference(members, annotations):
        if _is_frozen_field(cls, name) and any(assigns_attribute(member, name) for member in members.values()):
            _keep_own_attribute(cls, name)
    for name in _LOSS_OPTIONS.intersection(names).difference(members, annotations):
        if _is_set_by_constructor(members, name):
            base = next(base for base in cls.__mro__ if name in vars(base))
            type.__setattr__(cls, name, HiddenField(base, name, MISSING))
    for name, member in (dict.fromkeys(annotations, MISSING) | members).items():
        if isinstance(member, HiddenHelper) or (name not in names and f"{name}()" not in names):
            continue
        base = next(base for base in cls.__mro__ if base.__module__.startswith("fedsim.") and name in vars(base))
        if name in names and name in annotations:
            if is_unrelated_field(cls, base, name, member, str(annotations[name])):
                is_constant = "ClassVar" in str(annotations[name]) and name in _LOSS_OPTIONS and member is not MISSING
                descriptor = HiddenHelper if is_constant else HiddenField
                type.__setattr__(cls, name, descriptor(base, name, member))
        elif name in names and is_earlier_helper(cls, base, name, member):
            type.__setattr__(cls, name, HiddenHelper(base, name, member))
        elif f"{name}()" in names and isfunction(member):
            expected = getattr(base, name)
            if len(signature(member).parameters) < len(signature(expected).parameters):
                type.__setattr__(cls, name, _drop_added_arguments(member, expected))


def _is_frozen_field(cls: type[Any], name: str) -> bool:
    return name in getattr(cls, "__dataclass_fields__", ()) and cls.__dataclass_params__.frozen


def _keep_own_attribute(cls: type[Any], name: str) -> None:
    """Let a plain subclass of a frozen dataclass assign an attribute that has the name of a later field."""
    base = next((base for base in cls.__mro__ if base.__module__.startswith("fedsim.") and name in vars(base)), None)
    if base is None:
        return
    own_name = f"_own_{name}"
    inherited: Any = cls.__setattr__

    def set_attribute(self: Any, key: str, value: Any) -> None:
        inherited(self, own_name if key == name else key, value)

    type.__setattr__(cls, name, HiddenAttribute(base, name, own_name))
    type.__setattr__(cls, "__setattr__", set_attribute)


def _is_set_by_constructor(members: Mapping[str, Any], name: str) -> bool:
    # A frozen class sets an attribute with `object.__setattr__`, which takes the name as a string.
    methods = (members.get("__init__"), members.get("__post_init__"))
    written = (one for one in methods if isfunction(one) and one.__code__.co_filename != "<string>")
    return any(name in one.__code__.co_consts for one in written)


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
