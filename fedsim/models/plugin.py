"""Custom models: any callable that returns a `torch.nn.Module`, or, from Python, a module instance.

The callable receives `input_shape`, `num_classes` and `num_outputs` if its signature names them. The other keys of
`model:` become keyword arguments.
"""

from __future__ import annotations

from copy import deepcopy
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Literal

from fedsim.models.config import OwnModule
from fedsim.models.lora import Lora
from fedsim.plugins.errors import PluginError, running_user_code
from fedsim.plugins.extension_point import (
    ExtensionPoint,
    build_mismatch_error,
    build_plugin_config,
    read_plugin_options,
    takes_any_keyword,
)
from fedsim.plugins.reference import PluginRef

if TYPE_CHECKING:
    from torch import nn

SHAPES = ("input_shape", "num_classes", "num_outputs")
"""The arguments that fedsim supplies to a custom model."""
YIELDED = ("lora", "save")
"""The keys of `model:` that go to the module instead of fedsim if its signature accepts them."""


@dataclass(frozen=True, kw_only=True)
class _KeywordModule(OwnModule):
    """A custom model that takes `**kwargs`, and so receives the `YIELDED` keys itself.

    fedsim's defaults for these keys must not be saved, because the module would receive them on resume.
    """

    lora: Lora | None = field(default=None, metadata={"internal": True})
    save: Literal["all", "trainable"] = field(default="all", metadata={"internal": True})


def build_config_class(extension_point: ExtensionPoint, plugin_ref: PluginRef) -> type:
    """Build the config class for `model: {name: ...}` from a user's callable or module."""
    if not callable(plugin_ref.target):
        raise build_mismatch_error(extension_point, plugin_ref)
    ready = _is_module(plugin_ref.target)
    options, named = (
        ((), frozenset[str]()) if ready else read_plugin_options(extension_point, plugin_ref, without=SHAPES)
    )

    def module(self: Any, input_shape: tuple[int, ...], num_classes: int) -> nn.Module:
        from torch import nn

        from fedsim.models.modules.sharing import find_shared_memory

        if ready:
            if groups := find_shared_memory(plugin_ref.target):
                raise PluginError(
                    f"{plugin_ref.text}: {' and '.join(name for name, _ in groups[0])} share memory, and a copy of the "
                    "module would not; pass the class or a function that builds the module, instead of an instance"
                )
            copy: nn.Module = deepcopy(plugin_ref.target)
            return copy
        shapes = {"input_shape": input_shape, "num_classes": num_classes, "num_outputs": num_classes}
        with running_user_code(str(plugin_ref.text)):
            built = plugin_ref.target(**{name: shapes[name] for name in named}, **self.options())
        if not isinstance(built, nn.Module):
            raise PluginError(
                f"{plugin_ref.text}: {plugin_ref.location}: must return a torch.nn.Module, got {type(built).__name__}"
            )
        return built

    # A module with `**kwargs` received these keys before fedsim had them, and still does.
    options = tuple(replace(option, loose=False) if option.name in YIELDED else option for option in options)
    base = _KeywordModule if not ready and takes_any_keyword(plugin_ref.target) else OwnModule
    return build_plugin_config(
        extension_point, plugin_ref, "name", base, options=options, methods={"module": module}, yields=YIELDED
    )


def _is_module(target: Any) -> bool:
    """Return whether a target is a module instance. Each run trains a copy, which starts from the current values."""
    # Compare by name, because torch may not be imported yet.
    return any(cls.__module__ == "torch.nn.modules.module" for cls in type(target).__mro__)


EXTENSION_POINT = ExtensionPoint(
    "fedsim.models", "a model: a class or function that returns a torch.nn.Module", build_config_class
)
"""The extension point for `model: {name: ...}`."""
