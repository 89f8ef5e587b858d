"""Load custom local training for `client.work`: a user's class with a `train` method."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any

from fedsim.core.training_method import CLIENT_ARGUMENT, SHARED_ARGUMENT, TRAIN_ARGUMENTS, TrainingMethod
from fedsim.plugins.errors import running_user_code
from fedsim.plugins.extension_point import (
    ExtensionPoint,
    build_invalid_plugin_error,
    build_plugin_config,
    read_plugin_options,
)
from fedsim.plugins.reference import PluginRef


def find_optional_train_arguments(train: Callable[..., object], *, unbound: bool = False) -> list[str]:
    """Return the names of the optional arguments that a user's own local training function accepts.

    fedsim offers two optional arguments, named `shared` and `client`, and passes each only if the function declares it.
    Pass `unbound=True` if the function is a method whose signature still includes `self`.
    """
    # The required arguments are passed by position, so they may have any name.
    names = [*inspect.signature(train).parameters]
    further = names[len(TRAIN_ARGUMENTS) + unbound :]
    return [
        *([SHARED_ARGUMENT] if SHARED_ARGUMENT in names else []),
        *([CLIENT_ARGUMENT] if CLIENT_ARGUMENT in further else []),
    ]


def build_config_class(extension_point: ExtensionPoint, plugin_ref: PluginRef) -> type:
    """Build the dataclass that holds the options of a user's local training method (`client.work` in a scenario)."""
    target = plugin_ref.target
    train = getattr(plugin_ref.target, "train", None)
    if inspect.isroutine(target) or not callable(train):
        raise build_invalid_plugin_error(extension_point, plugin_ref)
    signature = inspect.signature(train)
    optional = dict.fromkeys(find_optional_train_arguments(train, unbound=isinstance(target, type)))
    try:
        # None for self, where the function is not bound yet
        signature.bind(*([None] if isinstance(target, type) else []), *TRAIN_ARGUMENTS, **optional)
    except TypeError:
        raise build_invalid_plugin_error(
            extension_point,
            plugin_ref,
            f"defines train{signature}, but fedsim calls it with ({', '.join(TRAIN_ARGUMENTS)})",
        ) from None
    options, _ = read_plugin_options(extension_point, plugin_ref) if isinstance(target, type) else ((), None)

    def build(self: Any, folder: str, client: Any) -> Any:
        with running_user_code(str(plugin_ref.text)):
            return target(**self.options()) if isinstance(target, type) else target

    def count_uploaded_scalars(self: Any, client: Any) -> int:
        with running_user_code(str(plugin_ref.text)):
            return int(build(self, "", client).count_uploaded_scalars(client))

    methods = {"build": build, "sends_scalars": callable(getattr(target, "restore", None))}
    if callable(getattr(target, "count_uploaded_scalars", None)):
        methods["count_uploaded_scalars"] = count_uploaded_scalars
    methods["personalizes"] = callable(getattr(target, "personalize", None))
    return build_plugin_config(extension_point, plugin_ref, "name", TrainingMethod, options=options, methods=methods)


EXTENSION_POINT = ExtensionPoint(
    "fedsim.client_work", f"local training: a class with train({', '.join(TRAIN_ARGUMENTS)})", build_config_class
)
"""The extension point for `client.work`."""
