"""Format values and allowed types for error messages."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin

import annotated_types as at

from fedsim.plugins.suggestions import did_you_mean as did_you_mean

_MAX_TEXT = 60


def format_value(value: Any) -> str:
    """Return a value as it would be written in YAML, shortened.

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
        return f"a mapping with {_format_names(value)}" if value else "an empty mapping"
    if isinstance(value, Sequence):
        return f"a list of {len(value)}" if value else "an empty list"
    text = str(getattr(value, "__qualname__", value))  # a function has a name
    return text if len(text) <= _MAX_TEXT else text[:_MAX_TEXT] + "..."


def escape_control_characters(text: str) -> str:
    r"""Escape control characters, so that text from a file cannot move the terminal's cursor or start a new line.

    >>> escape_control_characters("a" + chr(27) + "[2J")
    'a\\x1b[2J'
    """
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode("ascii") for c in text)


def _format_names(names: Iterable[Any]) -> str:
    shown = [str(name)[:_MAX_TEXT] for name in names]
    return ", ".join(shown[:5]) + (f" and {len(shown) - 5} more" if len(shown) > 5 else "")


def join_with_or(words: Sequence[str]) -> str:
    """Join alternatives with commas and "or".

    >>> join_with_or(["a", "b", "c"])
    'a, b or c'
    """
    return words[0] if len(words) == 1 else f"{', '.join(words[:-1])} or {words[-1]}"


_NAMES: dict[Any, str] = {
    int: "a whole number",
    float: "a number",
    str: "text",
    bool: "true or false",
    NoneType: "null",
    Any: "anything",
}


def describe(annotation: Any, limits: str = "") -> str:
    """Describe the values that a type annotation allows.

    >>> describe(Annotated[int, at.Ge(1)] | Literal["auto"])
    "a whole number of at least 1 or 'auto'"
    >>> describe(Annotated[list[Annotated[float, at.Gt(0), at.Le(1)]], at.MinLen(1)])
    'a list of at least 1 value (each a number above 0 and at most 1)'
    """
    origin, parts = get_origin(annotation), get_args(annotation)
    if origin is Annotated:
        return describe(parts[0], limits + _describe_limits(parts[0], parts[1:]))
    if origin is Literal:
        return join_with_or([format_value(value) for value in parts])
    if origin in (Union, UnionType):
        return join_with_or(list(dict.fromkeys(describe(arm, limits) for arm in parts)))
    if origin is tuple and parts[-1] is not Ellipsis:
        return f"a list of {len(parts)}: " + ", ".join(describe(part) for part in parts)
    if origin in (tuple, list):
        return f"a list{limits} (each {describe(parts[0])})"
    if origin is Mapping:
        return f"a mapping{limits} (each value {describe(parts[1])})"
    return _NAMES.get(annotation, "a mapping") + ("" if annotation is NoneType else limits)


def _describe_limits(inner: Any, marks: Sequence[Any]) -> str:
    return _describe_bounds(marks) + _describe_lengths(marks, "character" if inner is str else "value")


def _describe_bounds(marks: Sequence[Any]) -> str:
    low = next(
        (f"of at least {m.ge}" if isinstance(m, at.Ge) else f"above {m.gt}" for m in marks if _is_lower_bound(m)), ""
    )
    high = next(
        (f"at most {m.le}" if isinstance(m, at.Le) else f"below {m.lt}" for m in marks if _is_upper_bound(m)), ""
    )
    return "".join(f" {word}" for word in (low, "and" if low and high else "", high) if word)


def _is_lower_bound(mark: Any) -> bool:
    return isinstance(mark, at.Ge | at.Gt)


def _is_upper_bound(mark: Any) -> bool:
    return isinstance(mark, at.Le | at.Lt)


def _describe_lengths(marks: Sequence[Any], unit: str) -> str:
    least = max((m.min_length for m in marks if isinstance(m, at.MinLen | at.Len)), default=0)
    most = min(
        (m.max_length for m in marks if isinstance(m, at.MaxLen | at.Len) if m.max_length is not None), default=0
    )
    if most:
        return f" of {least} to {most} {unit}s"
    return f" of at least {least} {unit}{'s' if least > 1 else ''}" if least else ""
