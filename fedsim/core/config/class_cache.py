"""What is known of config classes: asked once, and forgotten before it holds on to what a user has let go of."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import TYPE_CHECKING, TypeVar

if TYPE_CHECKING:
    from functools import _lru_cache_wrapper

T = TypeVar("T")
_asked: list[_lru_cache_wrapper[object]] = []


def of_class(tell: Callable[[type], T]) -> _lru_cache_wrapper[T]:
    """Ask a function once for each class, until `forget`."""
    told = lru_cache(maxsize=512)(tell)
    _asked.append(told)
    return told


def forget() -> None:
    """Let go of all classes: that of a Python object holds the object, an array of gigabytes maybe."""
    for told in _asked:
        told.cache_clear()
