"""Custom models: any callable that returns a `torch.nn.Module`, or, from Python, a module instance.

The callable receives `input_shape`, `num_classes`, `num_outputs` and `id_columns` if its signature names them. The
other keys of `model:` become keyword arguments.
"""

from __future__ import annotations

from copy import deepcopy
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Literal

from fedsim.models.config import CustomModel, Model
from fedsim.models.lora import Lora
from fedsim.plugins.errors import PluginError, running_user_code
from fedsim.plugins.extension_point import (
    ExtensionPoint,
    PluginOption,
    accepts_var_kwargs,
    build_invalid_plugin_error,
    build_plugin_config,
    read_plugin_options,
)
from fedsim.plugins.reference import PluginRef

if TYPE_CHECKING:
    from torch import nn

SHAPE_ARGUMENTS = ("input_shape", "num_classes", "num_outputs", "id_columns")
"""The arguments that fedsim supplies to a custom model."""
OVERRIDABLE_KEYS = ("lora", "save", "logits")
"""The keys under `model` that are passed to a custom module, instead of being used by fedsim, if the module's signature
accepts them."""


@dataclass(frozen=True, kw_only=True)
class _PluginModel(CustomModel):
    """The config of a user's callable or module."""

    logits: int | str | None = None
    """The index or the key of the logits, if `forward` returns a tuple or a mapping in which several entries fit. A
    module that has a parameter `logits` or `**kwargs` receives this key instead."""


def find_logits_key(config: Model) -> int | str | None:
    """Return `model.logits`, unless it is an option of the user's module."""
    is_passed = any(option.name == "logits" for option in getattr(config, "passed", ()))
    return config.logits if isinstance(config, _PluginModel) and not is_passed else None


@dataclass(frozen=True, kw_only=True)
class _CustomModelAcceptingKwargs(_PluginModel):
    """The config of a custom model whose constructor takes `**kwargs`.

    For such a model, fedsim does not interpret `OVERRIDABLE_KEYS`. It passes their values to the constructor.
    """

    # The saved scenario omits these keys unless the user sets them. Otherwise a resumed run would pass fedsim's default
    # values to the constructor.
    lora: Lora | None = field(default=None, metadata={"internal": True})
    save: Literal["all", "trainable"] = field(default="all", metadata={"internal": True})
    logits: int | str | None = field(default=None, metadata={"internal": True})


def build_config_class(extension_point: ExtensionPoint, plugin_ref: PluginRef) -> type:
    """Build the config class for `model: {name: ...}` from a user's callable or module."""
    if not callable(plugin_ref.target):
        raise build_invalid_plugin_error(extension_point, plugin_ref)
    is_instance = _is_torch_module_instance(plugin_ref.target)
    options, argument_names = (
        ((), frozenset[str]())
        if is_instance
        else read_plugin_options(extension_point, plugin_ref, without=SHAPE_ARGUMENTS)
    )

    def build_module(self: Any, input_shape: tuple[int, ...], num_classes: int) -> nn.Module:
        from torch import nn

        if is_instance:
            copy: nn.Module = deepcopy(plugin_ref.target)
            return copy
        shapes = {
            "input_shape": input_shape,
            "num_classes": num_classes,
            "num_outputs": num_classes,
            "id_columns": dict(self.numbered_inputs),
        }
        with running_user_code(str(plugin_ref.text)):
            built = plugin_ref.target(**{name: shapes[name] for name in argument_names}, **self.options())
        if not isinstance(built, nn.Module):
            raise PluginError(
                f"{plugin_ref.text}: {plugin_ref.location}: must return a torch.nn.Module, got {type(built).__name__}"
            )
        return built

    def check_can_train(self: Any) -> None:
        if is_instance and (uncopied := _describe_uncopyable_part(plugin_ref.target)):
            raise PluginError(
                f"{plugin_ref.text}: {uncopied} would be lost when fedsim copies the module; pass the class or a "
                "function that builds the module, not an instance"
            )

    # A module with `**kwargs` received these keys before fedsim had them, and still does.
    options = tuple(
        replace(option, is_from_kwargs=False) if option.name in OVERRIDABLE_KEYS else option for option in options
    )
    base: type = _PluginModel
    if not is_instance and accepts_var_kwargs(plugin_ref.target):
        base = _CustomModelAcceptingKwargs
        # fedsim supplies only what the signature names, so the scenario may set the others.
        unnamed = [name for name in SHAPE_ARGUMENTS if name in plugin_ref.option_keys and name not in argument_names]
        options += tuple(PluginOption(name, Any) for name in unnamed)
    return build_plugin_config(
        extension_point,
        plugin_ref,
        "name",
        base,
        options=options,
        methods={"build_module": build_module, "check_can_train": check_can_train},
        replaceable_keys=OVERRIDABLE_KEYS,
    )


def _is_torch_module_instance(target: Any) -> bool:
    """Return whether a plugin is an instance of `nn.Module`, as opposed to a class or a function that builds one."""
    # Compare by name, because torch may not be imported yet.
    return any(cls.__module__ == "torch.nn.modules.module" for cls in type(target).__mro__)


EXTENSION_POINT = ExtensionPoint(
    "fedsim.models", "a model: a class or function that returns a torch.nn.Module", build_config_class
)
"""Describes how fedsim loads a custom model that is named in `model.name`."""


def _describe_uncopyable_part(module: nn.Module) -> str | None:
    """Return what neither `deepcopy` nor pickling would keep of a module, or None."""
    from fedsim.models.modules.tied_weights import find_tensors_sharing_memory
    from fedsim.models.modules.torch_private import has_gradient_hooks

    if groups := find_tensors_sharing_memory(module):
        return f"{' and '.join(name for name, _ in groups[0])} share memory (tied weights), and this tie"
    hooked = [name for name, weight in module.named_parameters() if has_gradient_hooks(weight)]
    return f"{hooked[0]} has a hook on its gradient, and this hook" if hooked else None
