"""Inspect type annotations: the members of a union, and the item types of lists and mappings."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from types import UnionType
from typing import Annotated, Any, Union, get_args, get_origin


def get_union_members(annotation: Any) -> Sequence[Any]:
    """Return the members of a union type, each with the union's `Annotated` metadata.

    >>> get_union_members(int | None), get_union_members(int)
    ((<class 'int'>, <class 'NoneType'>), [<class 'int'>])
    """
    origin = get_origin(annotation)
    if origin is Annotated:
        inner, *metadata = get_args(annotation)
        return [Annotated[(member, *metadata)] for member in get_union_members(inner)]
    return get_args(annotation) if origin in (Union, UnionType) else [annotation]


def get_container_item_type(annotation: Any, key: str) -> Any:
    """Return the type of the item at `key` in a list or mapping type, or Any if it is unknown.

    >>> (
    ...     get_container_item_type(list[int] | None, "0"),
    ...     get_container_item_type(tuple[int, str], "1"),
    ...     get_container_item_type(dict[str, float], "x"),
    ...     get_container_item_type(int, "0"),
    ... )
    (<class 'int'>, <class 'str'>, <class 'float'>, typing.Any)
    """
    for member in get_union_members(annotation):
        bare = get_args(member)[0] if get_origin(member) is Annotated else member
        arguments = get_args(bare)
        if get_origin(bare) in (dict, Mapping):
            return arguments[1]
        if get_origin(bare) is tuple and arguments[-1:] != (...,):
            return arguments[int(key)] if key.isdecimal() and int(key) < len(arguments) else Any
        if arguments and get_origin(bare) in (list, tuple, Sequence):
            return arguments[0]
    return Any
