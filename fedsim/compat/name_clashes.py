"""Handle a user's class with a helper method whose name a later release gave to a renamed method."""

from __future__ import annotations

import logging
import sys
from collections.abc import Mapping
from inspect import Parameter, isfunction
from types import CodeType
from typing import Any

from fedsim.compat.keywords import accept_current_keywords
from fedsim.compat.signatures import get_function
from fedsim.compat.type_hints import signature

log = logging.getLogger(__name__)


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


def install_helper(cls: type, old: str, new: str, member: Any, old_keywords: Mapping[str, str]) -> None:
    """Hide the member that a class has under the name `new` from fedsim."""
    if isinstance(member, UsersHelper):
        return
    if getattr(member, "__globals__", {}).get("__name__", "").startswith("fedsim."):
        # fedsim derived this class from a plugin, to report the errors of the real method.
        type.__setattr__(cls, old, member)
        type.__delattr__(cls, new)
    else:
        type.__setattr__(cls, new, UsersHelper(old, member, old_keywords))


def is_helper(cls: type, old: str, new: str, members: Mapping[str, Any], expected: Any, release: str | None) -> bool:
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
        return release == "old" and not _can_replace(under_new, expected)
    if not _can_replace(under_old, expected):
        return False
    if not _can_replace(under_new, expected):
        return True
    if release == "new" or _mentions(under_new, old):
        return False
    if release == "old" or _mentions(under_old, new):
        return True
    log.warning(
        "%s defines both `%s` and its current name `%s`; fedsim calls `%s`. If that is your own helper, rename it",
        *(cls.__qualname__, old, new, new),
    )
    return False


def _can_replace(member: Any, expected: Any) -> bool:
    """Return whether `member` can be used in the way in which fedsim uses `expected`."""
    if get_function(member) is None or get_function(expected) is None:
        return not (isfunction(member) or isfunction(expected))
    if isinstance(member, property) != isinstance(expected, property):
        return False
    needed, accepted = _count_arguments(member)
    fewest, most = _count_arguments(expected)
    return needed <= most and accepted >= fewest


def _count_arguments(member: Any) -> tuple[int, int]:
    """Return the least and the greatest number of arguments that a method takes, including `self`."""
    parameters = signature(get_function(member)).parameters.values()
    named = [one for one in parameters if one.kind not in (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)]
    implicit = int(isinstance(member, staticmethod))
    required = implicit + sum(one.default is Parameter.empty for one in named)
    return required, (implicit + len(named) if len(named) == len(parameters) else sys.maxsize)


def _mentions(member: Any, name: str) -> bool:
    def is_in(code: CodeType) -> bool:
        return name in code.co_names or any(is_in(part) for part in code.co_consts if isinstance(part, CodeType))

    function = get_function(member)
    return function is not None and is_in(function.__code__)
