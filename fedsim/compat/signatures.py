"""Read from a user's method whether it is meant for fedsim, or is a helper that has the same name."""

from __future__ import annotations

import dis
import sys
from collections.abc import Iterator, Sequence
from inspect import Parameter, Signature, isfunction, unwrap
from itertools import pairwise
from types import CodeType
from typing import Any

from fedsim.plugins.type_hints import signature


def get_function(member: Any) -> Any:
    """Return the plain function behind a method or property, or None."""
    function = getattr(member, "fget", None) or getattr(member, "__func__", member)
    return unwrap(function) if isfunction(function) else None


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


def read_signature(method: Any) -> Signature:
    """Return the signature of a member of a class, without `self`."""
    return signature(method.__get__(object(), object))


def accepts(method: Any, arguments: Sequence[str]) -> bool:
    """Return whether a member of a class is a method that takes these positional arguments."""
    if not (isfunction(method) or isinstance(method, staticmethod | classmethod)):
        return False
    try:
        # A decorator may change the arguments.
        signature(method.__get__(object(), object), follow_wrapped=False).bind(*arguments)
    except (TypeError, ValueError):
        return False
    return True


def count_equal_names(method: Any, arguments: Sequence[str]) -> int:
    """Return how many of a method's parameters have the names of these arguments."""

    def normalize(name: str) -> str:
        return name.strip("_").replace("lane", "inputs")

    pairs = zip(read_signature(method).parameters, arguments, strict=False)
    return sum(normalize(own) == normalize(expected) for own, expected in pairs)


def list_attribute_reads(member: Any) -> Iterator[tuple[object, str]]:
    """Yield ("self", "name") for each `self.name` in a method. After a call such as `super()`, the first is None."""

    def read(code: CodeType) -> Iterator[tuple[object, str]]:
        steps = (step for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG")
        for before, step in pairwise(steps):
            if step.opname in ("LOAD_ATTR", "LOAD_METHOD"):
                # From Python 3.13 on, one instruction can load two variables.
                source = before.argval[-1] if isinstance(before.argval, tuple) and before.argval else before.argval
                yield source if isinstance(source, str) else None, step.argval
        for inner in code.co_consts:
            if isinstance(inner, CodeType):
                yield from read(inner)

    if isfunction(function := get_function(getattr(member, "helper", member) if hasattr(member, "__get__") else None)):
        yield from read(function.__code__)


def find_own_callers(cls: type, name: str) -> set[str]:
    """Return the user's other methods of a class that use its member `name`."""
    own = {(source, name) for source in ("self", "cls", *(base.__name__ for base in cls.__mro__))}
    members = list_users_members(cls).items()
    return {other for other, member in members if other != name and own.intersection(list_attribute_reads(member))}


def can_replace(member: Any, expected: Any) -> bool:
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


def assigns_attribute(member: Any, name: str) -> bool:
    """Return whether a method has the statement `self.NAME = ...`."""
    if not isfunction(member) or name not in member.__code__.co_names or not member.__code__.co_argcount:
        return False
    instance = member.__code__.co_varnames[0]
    for load, store in pairwise(dis.get_instructions(member)):
        # From Python 3.13, one instruction can load two variables.
        loaded = load.argval if isinstance(load.argval, tuple) else (load.argval,)
        if (store.opname, store.argval) == ("STORE_ATTR", name) and loaded[-1] == instance:
            return True
    return False


def mentions(member: Any, name: str) -> bool:
    """Return whether a method's code uses an attribute or a global of this name."""

    def is_in(code: CodeType) -> bool:
        return name in code.co_names or any(is_in(part) for part in code.co_consts if isinstance(part, CodeType))

    function = get_function(member)
    return function is not None and is_in(function.__code__)
