"""Custom partitions: a user's function or class that assigns each training example to a client.

The function, or the class's method `assign_clients` (or `owners`), is called with `(labels, clients, seed)`.
"""

from __future__ import annotations

import inspect
from abc import ABC, abstractmethod
from typing import Any

import numpy as np

from fedsim.data.partitions import flower_partitioner
from fedsim.data.partitions.assignment import Ints
from fedsim.data.partitions.config import PooledDataPartition
from fedsim.plugins.errors import PluginError, running_user_code
from fedsim.plugins.extension_point import (
    ExtensionPoint,
    build_invalid_plugin_error,
    build_plugin_config,
    read_plugin_options,
)
from fedsim.plugins.reference import PluginRef

PARTITION_ARGUMENTS = ("labels", "clients", "seed")
"""The arguments that a custom partition is called with."""


class Relabeling(ABC):
    """The base class of a card's partition that also changes labels. Other custom partitions only assign clients."""

    @abstractmethod
    def apply_label_changes(self, labels: Ints, owners: Ints, clients: int, seed: int) -> Ints:
        """Return the labels that the clients see, given the client of each example."""


def build_config_class(extension_point: ExtensionPoint, plugin_ref: PluginRef) -> type:
    """Build the dataclass that holds the options of a user's own data partitioner (`data.partition`)."""
    target = plugin_ref.target
    if flower_partitioner.is_flower_partitioner(target):
        return flower_partitioner.build_config_class(extension_point, plugin_ref)
    is_class = isinstance(target, type)
    method = "owners" if hasattr(target, "owners") else "assign_clients"
    function = getattr(target, method, None) if is_class or not inspect.isroutine(target) else target
    if not callable(function):
        raise build_invalid_plugin_error(extension_point, plugin_ref)
    is_instance = not is_class and function is not target
    supplied = () if is_class else PARTITION_ARGUMENTS
    options, argument_names = (
        ((), frozenset[str]()) if is_instance else read_plugin_options(extension_point, plugin_ref, without=supplied)
    )
    try:
        if function is not target:
            inspect.signature(function).bind(*([None] if is_class else []), *PARTITION_ARGUMENTS)
        elif not {"labels", "clients"} <= argument_names:
            raise TypeError
    except TypeError:
        signature = f"{getattr(function, '__name__', method)}{inspect.signature(function)}"
        raise build_invalid_plugin_error(
            extension_point,
            plugin_ref,
            f"has the signature {signature}, but fedsim calls it with ({', '.join(PARTITION_ARGUMENTS)})",
        ) from None

    def assign_clients(self: Any, labels: Ints, clients: int, seed: int) -> Ints:
        values = dict(zip(PARTITION_ARGUMENTS, (labels, clients, seed), strict=True))
        with running_user_code(str(plugin_ref.text), seed):
            if function is target:
                assignment = target(**{name: values[name] for name in argument_names}, **self.options())
            else:
                partitioner = target(**self.options()) if is_class else plugin_ref.copy_plugin_object()
                assignment = getattr(partitioner, method)(labels, clients, seed)
        return _check_assignment(assignment, len(labels), clients, plugin_ref)

    def apply_label_changes(self: Any, labels: Ints, owners: Ints, clients: int, seed: int) -> Ints:
        partition: Relabeling = target(**self.options())
        return partition.apply_label_changes(labels, owners, clients, seed)

    methods: dict[str, Any] = {"assign_clients": assign_clients}
    if is_class and issubclass(target, Relabeling):
        methods |= {"apply_label_changes": apply_label_changes, "needs_class_labels": True}
    return build_plugin_config(
        extension_point, plugin_ref, "kind", PooledDataPartition, options=options, methods=methods
    )


def _check_assignment(assignment: Any, examples: int, clients: int, plugin_ref: PluginRef) -> Ints:
    """Check that a custom partition returned one valid client index per example, and left no client empty."""
    owners = np.asarray(assignment)
    if owners.shape != (examples,) or owners.dtype.kind not in "iu":
        got = f"{owners.dtype} of shape {owners.shape}"
        raise PluginError(
            f"{plugin_ref.text}: {plugin_ref.location}: must return one integer client index per example, "
            f"shape ({examples},), got {got}"
        )
    counts = np.bincount(owners[(owners >= 0) & (owners < clients)], minlength=clients)
    if counts.sum() < examples:
        raise PluginError(
            f"{plugin_ref.text}: {plugin_ref.location}: must return client indices from 0 to {clients - 1}"
        )
    if not counts.all():
        raise PluginError(
            f"{plugin_ref.text}: {plugin_ref.location}: client {int(np.argmin(counts))} gets no example; "
            "the partition must give every client at least one"
        )
    return owners.astype(np.int64)


EXTENSION_POINT = ExtensionPoint(
    "fedsim.partitions",
    "a partition: assign_clients(labels, clients, seed), as a function or in a class",
    build_config_class,
)
"""Describes how fedsim loads a custom partition that is named in `data.partition.kind`."""
