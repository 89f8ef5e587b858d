"""Load a custom server optimizer: a user's frozen dataclass derived from `UpdateTransform`."""

from __future__ import annotations

from functools import wraps
from typing import Any

import numpy as np

from fedsim.core.server_optimizer import ServerStepInfo, UpdateTransform, Vector
from fedsim.plugins.errors import PluginError, wrap_user_method
from fedsim.plugins.extension_point import ExtensionPoint, build_plugin_config, check_plugin_subclass
from fedsim.plugins.reference import PluginRef

WRAPPED_METHODS = ("init", "apply_without_update")
"""The methods besides `apply` that the server calls. An error in one is reported with the user's file and line."""


def build_config_class(extension_point: ExtensionPoint, plugin_ref: PluginRef) -> type:
    """Validate a user's server optimizer class and return its config class for `server_optimizer:`."""
    cls = check_plugin_subclass(
        extension_point, plugin_ref, UpdateTransform, "a server optimizer must define init and apply"
    )
    apply = wrap_user_method(cls.apply, str(plugin_ref.text))

    @wraps(cls.apply)
    def checked_apply(self: UpdateTransform, state: Any, update: Vector, server: ServerStepInfo) -> Any:
        result = apply(self, state, update, server)
        if not isinstance(result, tuple) or len(result) != 2 or np.shape(result[1]) != np.shape(update):
            text = f"apply must return (state, update), where the update has shape {np.shape(update)}"
            raise PluginError(f"{plugin_ref.text}: {plugin_ref.location}: {text}")
        return result

    return build_plugin_config(
        extension_point, plugin_ref, "kind", cls, methods={"apply": checked_apply}, wrapped_methods=WRAPPED_METHODS
    )


EXTENSION_POINT = ExtensionPoint(
    "fedsim.server_optimizers",
    "a server optimizer: a frozen dataclass derived from fedsim.optimizers.server.UpdateTransform, with the methods "
    "init and apply",
    build_config_class,
)
