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
    """A type annotation for a scenario section that can be one of several config classes.

    For example, in `schedule: {kind: cosine}`, the value of `kind` selects the class. The attribute `key` holds the
    name of this selecting field.
    """

    key: str

    def get_scenario_name_of_class(self, cls: type) -> str:
        """Return the name that selects a config class in a scenario, such as `cosine` in `kind: cosine`."""
        # The name is the default value of the selecting field, which is `kind` in this example.
        tag = next(f.default for f in fields(cls) if f.name == self.key)
        assert isinstance(tag, str), f"{cls.__name__}.{self.key} needs a default"
        return tag

    def get_config_classes(self, union: Any) -> dict[str, type]:
        """Return the alternative config classes of a scenario section, keyed by the names that select them."""
        return {self.get_scenario_name_of_class(cls): cls for cls in (get_args(union) or (union,))}

    def __get_pydantic_core_schema__(self, source: Any, handler: Any) -> dict[str, Any]:
        """Return the Pydantic schema for a scenario section that can be one of several config classes.

        Pydantic then reports errors only for the class that the scenario selects, not for all the alternatives.
        """
        choices = {tag: handler.generate_schema(cls) for tag, cls in self.get_config_classes(source).items()}
        return {"type": "tagged-union", "discriminator": self.key, "choices": choices}


@dataclass(frozen=True)
class OneOf(TaggedConfigUnion):
    """A type annotation for a scenario section that selects a config class by its name, such as `strategy:`.

    In `strategy: {name: fedavg}`, the field `name` selects the class. The attribute `key` holds the name of this field.
    A scenario may also use the short form `strategy: fedavg`.

    If the attribute `extension_point` is set, the section also accepts a plugin: `./file.py:Name`,
    `package.module:Name`, or a name registered by an installed package.
    """

    # The catalog, which maps names to config classes, is read on demand, because it can grow and configs can be nested.

    get_catalog: Callable[[], Mapping[str, type]]
    extension_point: object = None
    """The extension point that accepts plugins here, or its name `package.module:NAME`, imported on first use."""
    expand_shorthand: Callable[[str], Mapping[str, Any]] | None = None
    """Expands a shorthand that also sets options, such as `top_5`, to a mapping."""
    default_tag: str | None = None
    """The name to assume if a section has none."""
    packages: tuple[str, ...] = ()
    """Where a class can be imported by its name, without the rest of the catalog."""

    def get_config_classes(self, union: Any) -> dict[str, type]:
        """Return a dict from name to class of the built-in choices for a scenario section, such as all strategies."""
        return dict(self.get_catalog())
