"""Custom personalization methods: a user's frozen dataclass derived from `PersonalMethod`."""

from __future__ import annotations

from fedsim.core.personalization import PersonalMethod
from fedsim.plugins.extension_point import ExtensionPoint, build_plugin_config, check_plugin_subclass
from fedsim.plugins.reference import PluginRef

GUARDED_METHODS = ("find_problems", "select_private", "start")
"""The methods that run while a scenario is read or built. Their errors are reported with the user's file and line."""


def build_config_class(extension_point: ExtensionPoint, plugin_ref: PluginRef) -> type:
    """Validate a user's personalization class, and return its config class for `personal: {method: ...}`."""
    cls = check_plugin_subclass(
        extension_point,
        plugin_ref,
        PersonalMethod,
        "a personalization method must implement all of its abstract methods",
    )
    return build_plugin_config(extension_point, plugin_ref, "method", cls, wrapped_methods=GUARDED_METHODS)


EXTENSION_POINT = ExtensionPoint(
    "fedsim.personal",
    "a personalization method: a frozen dataclass derived from fedsim.core.PersonalMethod",
    build_config_class,
)
