"""The extension point `client.work`: a user's class with a `train` method."""

from __future__ import annotations

import inspect
from typing import Any

from fedsim.core.client_work import ARGUMENTS, SHARED, ClientWork
from fedsim.plugins.errors import running_user_code
from fedsim.plugins.extension_point import ExtensionPoint, made, options_of, refuse
from fedsim.plugins.reference import PluginRef


def config(extension_point: ExtensionPoint, plugin_ref: PluginRef) -> type:
    """Build the config class for `client: {work: {name: ...}}` from a user's class."""
    target, train = plugin_ref.target, getattr(plugin_ref.target, "train", None)
    if inspect.isroutine(target) or not callable(train):
        raise refuse(extension_point, plugin_ref)
    signature = inspect.signature(train)
    more = {SHARED: None} if SHARED in signature.parameters else {}
    try:
        # None for self, where the function is not bound yet
        signature.bind(*([None] if isinstance(target, type) else []), *ARGUMENTS, **more)
    except TypeError:
        raise refuse(
            extension_point, plugin_ref, f"has train{signature}; it is called with ({', '.join(ARGUMENTS)})"
        ) from None
    options, _ = options_of(extension_point, plugin_ref) if isinstance(target, type) else ((), None)

    def build(self: Any, folder: str, client: Any) -> Any:
        with running_user_code(str(plugin_ref.text)):
            return target(**self.options()) if isinstance(target, type) else target

    own = {"build": build, "restores": callable(getattr(target, "restore", None))}
    return made(extension_point, plugin_ref, "name", ClientWork, options=options, methods=own)


EXTENSION_POINT = ExtensionPoint(
    "fedsim.client_work", f"local work: a class with train({', '.join(ARGUMENTS)})", config
)
"""The extension point for `client.work`."""
