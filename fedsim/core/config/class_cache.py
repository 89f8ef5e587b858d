"""Caches keyed by config class, which can be cleared together to release the user's objects."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import TYPE_CHECKING, TypeVar

if TYPE_CHECKING:
    from functools import _lru_cache_wrapper

T = TypeVar("T")
_caches: list[_lru_cache_wrapper[object]] = []


def cache_per_class(function: Callable[[type], T]) -> _lru_cache_wrapper[T]:
    """Cache a function's result for each class until `clear_class_caches` is called."""
    cached = lru_cache(maxsize=512)(function)
    _caches.append(cached)
    return cached


def clear_class_caches() -> None:
    """Clear all per-class caches, so that they no longer keep large user objects, such as datasets, in memory."""
    for cached in _caches:
        cached.cache_clear()
