"""Let a method be replaced under its old name after its class was created, as `mock.patch` does.

Python does not report an assignment to a class. So the old name holds the method, and the current name forwards to it.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import wraps
from inspect import getattr_static
from typing import Any

from fedsim.compat.descriptors import OwnField
from fedsim.compat.keywords import accept_current_keywords


def forward_to_old_name(cls: type, old: str, new: str, method: Any, old_keywords: Mapping[str, str]) -> None:
    """Store a function or property under its old name, and let its current name follow a patch of the old one."""

    def look_up(instance: object) -> Any:
        found: Any = getattr(type(instance), old, None)
        if found is not method:
            found = _find_patch(type(instance), old, new, forwarder, method)
        bind = getattr(type(found), "__get__", None)
        return found if bind is None else bind(found, instance, type(instance))

    def call(self: object, /, *args: Any, **kwargs: Any) -> Any:
        is_unpatched = getattr(type(self), old, None) is method
        if is_unpatched:
            return method(self, *args, **kwargs)
        target = look_up(self)
        if kwargs:
            target = accept_current_keywords(target, old_keywords)
        return target(*args, **kwargs)

    vars(call)["old_name"] = old
    forwarder: Any = wraps(method)(call) if callable(method) else method.getter(wraps(method.fget)(look_up))
    type.__setattr__(cls, old, method)
    type.__setattr__(cls, new, forwarder)


def is_patched(cls: type, name: str) -> bool:
    """Return whether the method with this current name has been replaced under its old name."""
    method = getattr(cls, name)
    if not hasattr(method, "old_name") or getattr(cls, method.old_name, None) is method.__wrapped__:
        return False
    return not isinstance(getattr_static(cls, method.old_name), OwnField)


def _find_patch(owner: type, old: str, new: str, forwarder: Any, method: Any) -> Any:
    """Return what replaces `method` for instances of `owner`, or `method` itself."""
    patch = method
    for cls in owner.__mro__:
        members = cls.__dict__
        if new not in members:
            if old in members and patch is method and hasattr(cls, new) and not isinstance(members[old], OwnField):
                patch = members[old]
        elif members[new] is forwarder:
            return members.get(old, method) if patch is method else patch
        else:
            # The call comes from this override through `super()`, so patches of the classes before it have run.
            patch = method
    return method
