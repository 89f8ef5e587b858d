"""Custom hooks for `client.hooks`: a user's class derived from `ClientHooks`."""

from __future__ import annotations

import inspect
from dataclasses import is_dataclass

from fedsim.core.client_hooks import HOOK_METHODS, STEP_METHODS, ClientHooks
from fedsim.core.contracts import Correction, Rule
from fedsim.plugins.extension_point import (
    ExtensionPoint,
    build_invalid_plugin_error,
    build_plugin_config,
    check_plugin_subclass,
)
from fedsim.plugins.reference import PluginRef
from fedsim.plugins.unused_methods import explain_unfit_hook

WRAPPED_METHODS = (
    *(name for name in HOOK_METHODS if name not in STEP_METHODS),
    *("check_setup", "declare_state", "declare_uploads", "get_reference_vectors"),
)
"""The methods whose errors are reported with the user's file and line. The kernel does that for the step methods."""


def build_config_class(extension_point: ExtensionPoint, plugin_ref: PluginRef) -> type:
    """Validate a user's hook class, and return its config class."""
    cls = plugin_ref.target
    if not isinstance(cls, type) or not issubclass(cls, ClientHooks):
        raise build_invalid_plugin_error(extension_point, plugin_ref)
    if issubclass(cls, Rule | Correction):
        raise build_invalid_plugin_error(extension_point, plugin_ref, "has a server side; name it under `strategy`")
    # A class without options needs no decorator.
    if is_dataclass(cls) or inspect.get_annotations(cls) or "__init__" in vars(cls):
        check_plugin_subclass(extension_point, plugin_ref, ClientHooks, "")
    check_hook_class(extension_point, plugin_ref, cls)
    defined = [
        name for name in (*WRAPPED_METHODS, *STEP_METHODS) if getattr(cls, name) is not getattr(ClientHooks, name)
    ]
    if set(defined).isdisjoint(HOOK_METHODS) and not hasattr(cls, "create_client_hooks"):
        raise build_invalid_plugin_error(extension_point, plugin_ref, f"defines none of {', '.join(HOOK_METHODS)}")
    wrapped = [name for name in defined if name in WRAPPED_METHODS]
    return build_plugin_config(extension_point, plugin_ref, "name", cls, wrapped_methods=wrapped)


def check_hook_class(extension_point: ExtensionPoint, plugin_ref: PluginRef, cls: type[ClientHooks]) -> None:
    """Check the client side of a hook, rule or correction."""
    names: object = cls.stored_vectors
    if isinstance(names, str) and len(names) > 1:
        text = f"sets stored_vectors to a string; write the tuple ({cls.stored_vectors!r},)"
        raise build_invalid_plugin_error(extension_point, plugin_ref, text)
    if problem := explain_unfit_hook(cls):
        raise build_invalid_plugin_error(extension_point, plugin_ref, problem)


EXTENSION_POINT = ExtensionPoint(
    "fedsim.client_hooks", "a client hook: a class derived from fedsim.core.ClientHooks", build_config_class
)
