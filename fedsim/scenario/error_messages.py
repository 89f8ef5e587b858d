"""Format values and allowed types for error messages."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin

import annotated_types as at

from fedsim.core.wording import pluralize
from fedsim.plugins.typo_suggestions import did_you_mean as did_you_mean

_MAX_TEXT = 60


def format_value(value: Any) -> str:
    """Format a value for an error message, in YAML notation and shortened if it is long.

    >>> [format_value(v) for v in (True, None, "x", 1.0, [1, 2], {}, float("nan"))]
    ['true', 'null', "'x'", '1.0', 'a list of 2', 'an empty mapping', '.nan']
    """
    if isinstance(value, bool) or value is None:
        return {True: "true", False: "false", None: "null"}[value]
    if isinstance(value, str):
        return repr(value if len(value) <= _MAX_TEXT else value[:_MAX_TEXT] + "...")
    if isinstance(value, float):
        return repr(value).replace("nan", ".nan").replace("inf", ".inf")
    if isinstance(value, Mapping):
        return f"a mapping with {_format_truncated_name_list(value)}" if value else "an empty mapping"
    if isinstance(value, Sequence):
        return f"a list of {len(value)}" if value else "an empty list"
    text = str(getattr(value, "__qualname__", value))  # Show a function or class by its name.
    return text if len(text) <= _MAX_TEXT else text[:_MAX_TEXT] + "..."


def escape_control_characters(text: str) -> str:
    r"""Escape control characters, so that text from a file cannot move the terminal's cursor or start a new line.

    >>> escape_control_characters("a" + chr(27) + "[2J")
    'a\\x1b[2J'
    """
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode("ascii") for c in text)


def _format_truncated_name_list(names: Iterable[Any]) -> str:
    shown = [str(name)[:_MAX_TEXT] for name in names]
    return ", ".join(shown[:5]) + (f" and {len(shown) - 5} more" if len(shown) > 5 else "")


def join_with_or(alternatives: Sequence[str]) -> str:
    """Join alternatives with commas and "or".

    >>> join_with_or(["a", "b", "c"])
    'a, b or c'
    """
    return alternatives[0] if len(alternatives) == 1 else f"{', '.join(alternatives[:-1])} or {alternatives[-1]}"


_NAMES: dict[Any, str] = {
    int: "a whole number",
    float: "a number",
    str: "text",
    bool: "true or false",
    NoneType: "null",
    Any: "anything",
}


def describe_type(annotation: Any, limits: str = "") -> str:
    """Describe the values that a type annotation allows.

    >>> describe_type(Annotated[int, at.Ge(1)] | Literal["auto"])
    "a whole number of at least 1 or 'auto'"
    >>> describe_type(Annotated[list[Annotated[float, at.Gt(0), at.Le(1)]], at.MinLen(1)])
    'a list of at least 1 value (each a number above 0 and at most 1)'
    """
    origin = get_origin(annotation)
    parts = get_args(annotation)
    if origin is Annotated:
        return describe_type(parts[0], limits + _describe_value_constraints(parts[0], parts[1:]))
    if origin is Literal:
        return join_with_or([format_value(value) for value in parts])
    if origin in (Union, UnionType):
        return join_with_or(list(dict.fromkeys(describe_type(arm, limits) for arm in parts)))
    if origin is tuple and parts[-1] is not Ellipsis:
        return f"a list of {len(parts)}: " + ", ".join(describe_type(part) for part in parts)
    if origin in (tuple, list):
        return f"a list{limits} (each {describe_type(parts[0])})"
    if origin is Mapping:
        return f"a mapping{limits} (each value {describe_type(parts[1])})"
    return _NAMES.get(annotation, "a mapping") + ("" if annotation is NoneType else limits)


def _describe_value_constraints(inner: Any, constraints: Sequence[Any]) -> str:
    return _describe_numeric_bounds(constraints) + _describe_length_limits(
        constraints, "character" if inner is str else "value"
    )


def _describe_numeric_bounds(constraints: Sequence[Any]) -> str:
    lower = [
        f"of at least {c.ge}" if isinstance(c, at.Ge) else f"above {c.gt}"
        for c in constraints
        if isinstance(c, at.Ge | at.Gt)
    ]
    upper = [
        f"at most {c.le}" if isinstance(c, at.Le) else f"below {c.lt}"
        for c in constraints
        if isinstance(c, at.Le | at.Lt)
    ]
    return " and".join(f" {bound}" for bound in lower[:1] + upper[:1])


def get_annotation_length_limits(constraints: Sequence[Any]) -> tuple[int, int]:
    """Return the minimum and maximum length of a list or string, from the constraints in its type annotation.

    A maximum of 0 means no limit.
    """
    shortest = max((c.min_length for c in constraints if isinstance(c, at.MinLen | at.Len)), default=0)
    return shortest, min(
        (c.max_length for c in constraints if isinstance(c, at.MaxLen | at.Len) and c.max_length), default=0
    )


def _describe_length_limits(constraints: Sequence[Any], unit: str) -> str:
    shortest, longest = get_annotation_length_limits(constraints)
    if longest:
        return f" of {shortest} to {longest} {unit}s"
    return f" of at least {shortest} {pluralize(unit, shortest)}" if shortest else ""
