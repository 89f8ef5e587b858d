"""Unions of frozen dataclasses that are distinguished by one key, such as `kind: bernoulli`.

`Annotated[A | B, Tagged("kind")]` declares that each class has a field like `kind: Literal["a"] = "a"`. The marker
implements pydantic's schema protocol with plain dictionaries, so that config modules need not import pydantic.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, fields
from typing import Any, get_args


@dataclass(frozen=True)
class TaggedConfigUnion:
    """Marks a union of config classes, of which a scenario selects one by the value of `key`, such as `kind`."""

    key: str

    def get_tag(self, cls: type) -> str:
        """Return the name that selects a config class in a scenario, such as `cosine` in `kind: cosine`.

        The name is the default value of the class's field `key`.
        """
        tag = next(f.default for f in fields(cls) if f.name == self.key)
        assert isinstance(tag, str), f"{cls.__name__}.{self.key} needs a default"
        return tag

    def get_config_classes(self, union: Any) -> dict[str, type]:
        """Return the config classes of a union, by the names that select them in a scenario."""
        return {self.get_tag(cls): cls for cls in (get_args(union) or (union,))}

    def __get_pydantic_core_schema__(self, source: Any, handler: Any) -> dict[str, Any]:
        """Return a tagged-union core schema, so that validation errors refer only to the selected member."""
        choices = {tag: handler.generate_schema(cls) for tag, cls in self.get_config_classes(source).items()}
        return {"type": "tagged-union", "discriminator": self.key, "choices": choices}


@dataclass(frozen=True)
class OneOf(TaggedConfigUnion):
    """A type annotation for a config field whose value is chosen by name from a catalog, such as a strategy.

    `key` is the scenario key that holds the name.

    The classes are looked up on demand, because a catalog can grow and configs can be nested. With an extension point,
    the field also accepts a plugin: `./file.py:Name`, `package.module:Name`, or a name registered by an installed
    package. A bare name is short for the mapping `{key: name}`.
    """

    get_catalog: Callable[[], Mapping[str, type]]
    extension_point: object = None
    """The extension point that accepts plugins here, or its name `package.module:NAME`, imported on first use."""
    expand_shorthand: Callable[[str], Mapping[str, Any]] | None = None
    """Expands a shorthand that also sets options, such as `top_5`, to a mapping."""

    def get_config_classes(self, union: Any) -> dict[str, type]:
        """Return the built-in config classes that the field accepts, by name."""
        return dict(self.get_catalog())
