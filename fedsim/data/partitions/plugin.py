"""Custom partitions: a user's `owners(labels, clients, seed)`, as a function or as a method of a class."""

from __future__ import annotations

import inspect
from typing import Any

import numpy as np

from fedsim.data.partitions import hub_partitioner
from fedsim.data.partitions.assignment import Ints
from fedsim.data.partitions.config import Dealing
from fedsim.plugins.errors import PluginError, running_user_code
from fedsim.plugins.extension_point import (
    ExtensionPoint,
    build_mismatch_error,
    build_plugin_config,
    read_plugin_options,
)
from fedsim.plugins.reference import PluginRef

GIVEN = ("labels", "clients", "seed")
"""The arguments that a custom partition is called with."""


def build_config_class(extension_point: ExtensionPoint, plugin_ref: PluginRef) -> type:
    """Build the config class of `data: {partition: {kind: ...}}` for a user's partition."""
    target = plugin_ref.target
    if hub_partitioner.is_partitioner(target):
        return hub_partitioner.build_config_class(extension_point, plugin_ref)
    is_class = isinstance(target, type)
    owners = getattr(target, "owners", None) if is_class or not inspect.isroutine(target) else target
    if not callable(owners):
        raise build_mismatch_error(extension_point, plugin_ref)
    ready = not is_class and owners is not target  # An existing instance.
    options, named = (
        ((), frozenset[str]())
        if ready
        else read_plugin_options(extension_point, plugin_ref, without=() if is_class else GIVEN)
    )
    try:
        if owners is not target:
            inspect.signature(owners).bind(*([None] if is_class else []), *GIVEN)
        elif not {"labels", "clients"} <= named:
            raise TypeError
    except TypeError:
        given = f"{getattr(owners, '__name__', 'owners')}{inspect.signature(owners)}"
        raise build_mismatch_error(
            extension_point, plugin_ref, f"has the signature {given}, but fedsim calls it with ({', '.join(GIVEN)})"
        ) from None

    def assign_owners(self: Any, labels: Ints, clients: int, seed: int) -> Ints:
        values = dict(zip(GIVEN, (labels, clients, seed), strict=True))
        with running_user_code(str(plugin_ref.text), seed):
            if owners is target:
                found = target(**{name: values[name] for name in named}, **self.options())
            else:
                dealer = target(**self.options()) if is_class else plugin_ref.copy_target()
                found = dealer.owners(labels, clients, seed)
        return _check_owners(found, len(labels), clients, plugin_ref)

    return build_plugin_config(
        extension_point, plugin_ref, "kind", Dealing, options=options, methods={"owners": assign_owners}
    )


def _check_owners(found: Any, examples: int, clients: int, plugin_ref: PluginRef) -> Ints:
    """Validate the owners that user code returned: shape (n,), values 0 to clients - 1, and no empty client."""
    owners = np.asarray(found)
    if owners.shape != (examples,) or owners.dtype.kind not in "iu":
        got = f"{owners.dtype} of shape {owners.shape}"
        raise PluginError(
            f"{plugin_ref.text}: {plugin_ref.location}: owners must be whole numbers of shape ({examples},), got {got}"
        )
    held = np.bincount(owners[(owners >= 0) & (owners < clients)], minlength=clients)
    if held.sum() < examples:
        raise PluginError(f"{plugin_ref.text}: {plugin_ref.location}: owners must lie in 0 to {clients - 1}")
    if not held.all():
        raise PluginError(f"{plugin_ref.text}: {plugin_ref.location}: client {int(np.argmin(held))} gets no example")
    return owners.astype(np.int64)


EXTENSION_POINT = ExtensionPoint(
    "fedsim.partitions", "a partition: owners(labels, clients, seed), as a function or in a class", build_config_class
)
"""The extension point for plugin references under `data: {partition: {kind: ...}}`."""
