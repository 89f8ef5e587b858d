"""Models that are not ours: any callable that returns a `torch.nn.Module`, or in Python such a module itself.

It gets `input_shape`, `num_classes` and `num_outputs` where its signature names them, and the other keys of `model:` by
name.
"""

from __future__ import annotations

from copy import deepcopy
from typing import TYPE_CHECKING, Any

from fedsim.models.config import OwnModule
from fedsim.plugins.errors import ForeignError, blamed
from fedsim.plugins.extension_point import Door, Foreign, made, options_of, refuse
from fedsim.plugins.reference import Thing

if TYPE_CHECKING:
    from torch import nn

SHAPES = ("input_shape", "num_classes", "num_outputs")
"""What the run itself gives to a model."""


def config(door: Door, thing: Thing) -> type:
    """Return a user's callable as the config class `model: {name: ...}`."""
    if not callable(thing.target):
        raise refuse(door, thing)
    ready = _is_module(thing.target)
    options, named = ((), frozenset[str]()) if ready else options_of(door, thing, without=SHAPES)

    def module(self: Any, input_shape: tuple[int, ...], num_classes: int) -> nn.Module:
        from torch import nn

        if ready:
            copy: nn.Module = deepcopy(thing.target)
            return copy
        shapes = {"input_shape": input_shape, "num_classes": num_classes, "num_outputs": num_classes}
        with blamed(str(thing.text)):
            built = thing.target(**{name: shapes[name] for name in named}, **_options(self))
        if not isinstance(built, nn.Module):
            raise ForeignError(
                f"{thing.text}: {thing.place}: must return a torch.nn.Module, got {type(built).__name__}"
            )
        return built

    return made(door, thing, "name", OwnModule, options=options, methods={"module": module})


def _options(config: Foreign) -> dict[str, Any]:
    return config.options()


def _is_module(target: Any) -> bool:
    """Return whether a target is a module already: each run trains a copy, from the values that it has."""
    # by name: torch may not be loaded
    return any(cls.__module__ == "torch.nn.modules.module" for cls in type(target).__mro__)


DOOR = Door("fedsim.models", "a model: a class or function that returns a torch.nn.Module", config)
"""How a reference stands under `model: {name: ...}`."""
