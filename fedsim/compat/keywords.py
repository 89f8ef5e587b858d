"""Translate between the old and the current names of keyword arguments."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import wraps
from inspect import isfunction, unwrap
from typing import Any

from fedsim.plugins.type_hints import signature


def accept_old_keyword(function: Callable[..., Any], old: str, new: str) -> Callable[..., Any]:
    """Return a function that also accepts the old name of a keyword argument.

    The old name takes precedence, because `dataclasses.replace` passes it together with the field's current value.
    The function's attribute `old_keywords` maps each old name to the current one.
    """
    old_keywords = getattr(function, "old_keywords", {}) | {old: new}

    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        if not kwargs or old_keywords.keys().isdisjoint(kwargs):
            return plain(*args, **kwargs)
        for name in old_keywords.keys() & kwargs.keys():
            kwargs[old_keywords[name]] = kwargs.pop(name)
        return function(*args, **kwargs)

    # A function with several old names has a wrapper for each, which a call without them can skip.
    plain = unwrap(function, stop=lambda inner: not isfunction(inner) or inner.__globals__ is not globals())
    vars(call)["old_keywords"] = old_keywords
    return call


def accept_current_keywords(function: Any, old_keywords: Mapping[str, str]) -> Any:
    """Let a user's function that has old parameter names accept the current ones, which fedsim passes."""
    if old_keywords and callable(function) and not hasattr(function, "old_keywords"):
        for old in old_keywords.keys() & signature(function).parameters.keys():
            function = accept_old_keyword(function, old_keywords[old], old)
    return function
