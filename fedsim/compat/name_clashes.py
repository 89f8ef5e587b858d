"""Handle a user's class with a helper method whose name a later release gave to a renamed method."""

from __future__ import annotations

import logging
from collections import ChainMap
from collections.abc import Mapping
from dataclasses import MISSING, Field
from inspect import getattr_static, isfunction
from typing import Any

from fedsim.compat.descriptors import UsersHelper
from fedsim.compat.signatures import (
    accepts,
    can_replace,
    count_equal_names,
    find_own_callers,
    get_function,
    mentions,
    read_signature,
)
from fedsim.compat.type_hints import signature

log = logging.getLogger(__name__)


def _is_helper(cls: type, old: str, new: str, members: Mapping[str, Any], expected: Any, release: str | None) -> bool:
    """Return whether the member named `new` is a helper of the user's, and not an override.

    Parameters
    ----------
    members : what the user defined under the two names.
    expected : the definition in fedsim's base class.
    release : "old" or "new" if the other members of the class have only old or only current names.
    """
    under_old, under_new = members.get(old), members[new]
    if get_function(under_new) is None or under_old is under_new:
        return False
    if under_old is None:
        return release == "old" and not can_replace(under_new, expected)
    if not can_replace(under_old, expected):
        return False
    if not can_replace(under_new, expected):
        return True
    if release == "new" or mentions(under_new, old):
        return False
    if release == "old" or mentions(under_old, new):
        return True
    log.warning(
        "%s defines both `%s` and its current name `%s`; fedsim calls `%s`. If that is your own helper, rename it",
        *(cls.__qualname__, old, new, new),
    )
    return False


def has_own_use_for(cls: type, base: type, old: str, new: str) -> bool:
    """Return whether a user's class overrides a method under its current name and has a helper with the old name."""
    helper, override = vars(cls).get(old), vars(cls).get(new)
    is_separate = isfunction(helper) and isfunction(override) and helper is not override
    return is_separate and not hasattr(override, "old_name") and not is_built_in(cls, base)


def is_built_in(cls: type, base: type) -> bool:
    return cls is base or cls.__module__.startswith("fedsim.")


def find_helpers(cls: type[Any], base: type[Any], new_names: Mapping[str, str]) -> dict[str, Any]:
    """Return the user's helpers that have the current name of a renamed member. An inherited one is MISSING."""
    if is_built_in(cls, base):
        return {}
    mixins = [owner for owner in cls.__mro__[1:] if not (issubclass(owner, base) or issubclass(base, owner))]
    members = ChainMap(*(dict(vars(owner)) for owner in (cls, *mixins) if not is_built_in(owner, base)))
    styles = {
        "old" if old in members else "new" for old, new in new_names.items() if (old in members) != (new in members)
    }
    helpers = set()
    for old, new in new_names.items():
        if any(isinstance(vars(owner).get(new), UsersHelper) for owner in cls.__mro__):
            helpers.add(new)
        elif new in members:
            is_old = "old" in styles and (old not in members or "new" not in styles)
            release = "old" if is_old else "new" if styles == {"new"} else None
            if _is_helper(cls, old, new, members, getattr_static(base, new, None), release):
                helpers.add(new)
    return {name: members.get(name, MISSING) for name in helpers}


def is_unrelated_field(base: type, name: str, member: Any, annotation: str) -> bool:
    """Return whether a field with the name of a later member is an option, and no override."""
    default = member.default if isinstance(member, Field) else member
    # A field may override any other property, but `Strategy.rule` is never a plain value.
    if name == "rule":
        return isinstance(default, str | int | float)
    is_override = callable(default) or "Callable" in annotation
    return isfunction(vars(base)[name]) and not is_override


def is_earlier_helper(cls: type, base: type, name: str, member: Any) -> bool:
    """Return whether a member with the name of a later member is a helper, and no override."""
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
