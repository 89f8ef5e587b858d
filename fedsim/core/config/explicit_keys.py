"""Track which config keys were set explicitly. An explicit value overrides a preset, even if it equals the default."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar, Self


class TracksExplicitKeys:
    """A mixin for frozen config dataclasses that records which keys the user set explicitly.

    >>> from dataclasses import dataclass
    >>> @dataclass(frozen=True, kw_only=True)
    ... class Optimizer(TracksExplicitKeys):
    ...     momentum: float = 0.0
    >>> Optimizer().was_key_set_by_user("momentum"), Optimizer(momentum=0.0).was_key_set_by_user("momentum")
    (False, True)
    """

    _presets: ClassVar[Mapping[str, Mapping[str, Any]]] = {}
    _explicit_keys: frozenset[str] = frozenset()

    def __new__(cls, *_: Any, **options: Any) -> Self:
        """Create the config and record the names of the keyword arguments. `__init__` sets their values."""
        config = super().__new__(cls)
        object.__setattr__(config, "_explicit_keys", frozenset(options))
        return config

    def was_key_set_by_user(self, key: str) -> bool:
        """Return whether the user set a config key explicitly, even to its default value."""
        return key in self._explicit_keys

    @property
    def implied_defaults(self) -> Mapping[str, Any]:
        """The defaults that follow from other keys, such as an optimizer's learning rate."""
        return {}

    def apply_implied_defaults(self) -> None:
        """Give these defaults to the keys that the user did not set. `__post_init__` calls this."""
        for key, value in self.implied_defaults.items():
            if not self.was_key_set_by_user(key):
                object.__setattr__(self, key, value)


def get_implied_defaults(config: object) -> Mapping[str, Any]:
    """Return the defaults of any config that follow from its other keys."""
    return config.implied_defaults if isinstance(config, TracksExplicitKeys) else {}


def list_implied_keys(config: object) -> list[str]:
    """Return the keys of any config whose values follow from its other keys, because the user did not set them."""
    if not isinstance(config, TracksExplicitKeys):
        return []
    return [key for key in config.implied_defaults if not config.was_key_set_by_user(key)]


def get_presets(cls: type) -> Mapping[str, Mapping[str, Any]]:
    """Return the options that each value of a config class's key `preset` stands for."""
    return cls._presets if issubclass(cls, TracksExplicitKeys) else {}
