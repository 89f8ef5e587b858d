"""Track which config keys were set explicitly. An explicit value overrides a preset, even if it equals the default."""

from __future__ import annotations

from typing import Any, Self


class TracksExplicitKeys:
    """Mixin for a frozen config that records which keys were set, for use in `__post_init__` and `problems`.

    >>> from dataclasses import dataclass
    >>> @dataclass(frozen=True, kw_only=True)
    ... class Tea(TracksExplicitKeys):
    ...     sugar: int = 0
    >>> Tea().was_set("sugar"), Tea(sugar=0).was_set("sugar")
    (False, True)
    """

    _written: frozenset[str] = frozenset()

    def __new__(cls, **given: Any) -> Self:
        """Record the given keys. The dataclass's `__init__` sets their values."""
        config = super().__new__(cls)
        object.__setattr__(config, "_written", frozenset(given))
        return config

    def was_set(self, key: str) -> bool:
        """Return whether a key was set explicitly."""
        return key in self._written
