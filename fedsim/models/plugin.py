"""Custom models: any callable that returns a `torch.nn.Module`, or, from Python, a module instance.

The callable receives `input_shape`, `num_classes` and `num_outputs` if its signature names them. The other keys of
`model:` become keyword arguments.
"""

from __future__ import annotations

from copy import deepcopy
from typing import TYPE_CHECKING, Any

from fedsim.models.config import OwnModule
from fedsim.plugins.errors import ForeignError, running_user_code
from fedsim.plugins.extension_point import Door, Foreign, made, options_of, refuse
from fedsim.plugins.reference import Thing

if TYPE_CHECKING:
    from torch import nn

SHAPES = ("input_shape", "num_classes", "num_outputs")
"""The arguments that fedsim supplies to a custom model."""


def config(door: Door, thing: Thing) -> type:
    """Build the config class for `model: {name: ...}` from a user's callable or module."""
    if not callable(thing.target):
        raise refuse(door, thing)
    ready = _is_module(thing.target)
    options, named = ((), frozenset[str]()) if ready else options_of(door, thing, without=SHAPES)

    def module(self: Any, input_shape: tuple[int, ...], num_classes: int) -> nn.Module:
        from torch import nn

        from fedsim.models.modules.sharing import overlapping

        if ready:
            if groups := overlapping(thing.target):
                raise ForeignError(
                    f"{thing.text}: {' and '.join(name for name, _ in groups[0])} share memory, and a copy of the "
                    "module would not; pass the class or a function that builds the module, instead of an instance"
                )
            copy: nn.Module = deepcopy(thing.target)
            return copy
        shapes = {"input_shape": input_shape, "num_classes": num_classes, "num_outputs": num_classes}
        with running_user_code(str(thing.text)):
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
    """Return whether a target is a module instance. Each run trains a copy, which starts from the current values."""
    # Compare by name, because torch may not be imported yet.
    return any(cls.__module__ == "torch.nn.modules.module" for cls in type(target).__mro__)


DOOR = Door("fedsim.models", "a model: a class or function that returns a torch.nn.Module", config)
"""The extension point for `model: {name: ...}`."""
