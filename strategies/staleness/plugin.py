"""Load a custom staleness weight: a function of one staleness, or a frozen dataclass derived from `StalenessWeight`."""

from __future__ import annotations

import inspect
from typing import Any

import numpy as np

from fedsim.core.contracts import Ids, Vector
from fedsim.plugins.errors import PluginError, wrap_user_method
from fedsim.plugins.extension_point import (
    ExtensionPoint,
    build_invalid_plugin_error,
    build_plugin_config,
    check_plugin_subclass,
    read_plugin_options,
)
from fedsim.plugins.reference import PluginRef
from fedsim.strategies.staleness import StalenessWeight


def build_config_class(extension_point: ExtensionPoint, plugin_ref: PluginRef) -> type:
    """Validate a user's function or class that weights stale updates, and return a dataclass for its options."""
    if isinstance(plugin_ref.target, type):
        cls = check_plugin_subclass(
            extension_point, plugin_ref, StalenessWeight, "a staleness weight must define compute"
        )
        compute = wrap_user_method(cls.compute, str(plugin_ref.text))

        def compute_with_class(self: StalenessWeight, staleness: Ids) -> Vector:
            return _check_staleness_weights(plugin_ref, staleness, compute(self, staleness.copy()))

        return build_plugin_config(extension_point, plugin_ref, "kind", cls, methods={"compute": compute_with_class})
    if not inspect.isfunction(plugin_ref.target) or not inspect.signature(plugin_ref.target).parameters:
        raise build_invalid_plugin_error(extension_point, plugin_ref)
    first = next(iter(inspect.signature(plugin_ref.target).parameters))
    options, _ = read_plugin_options(extension_point, plugin_ref, without=(first,))
    function = wrap_user_method(plugin_ref.target, str(plugin_ref.text))

    def compute_with_function(self: Any, staleness: Ids) -> Vector:
        distinct, indices = np.unique(staleness, return_inverse=True)
        weights = [function(tau, **self.options()) for tau in distinct.tolist()]
        return _check_staleness_weights(plugin_ref, distinct, weights)[indices]

    methods = {"compute": compute_with_function}
    return build_plugin_config(extension_point, plugin_ref, "kind", StalenessWeight, options=options, methods=methods)


def _check_staleness_weights(plugin_ref: PluginRef, staleness: Ids, returned: Any) -> Vector:
    """Return the weights that a user's staleness function computed, as an array.

    Raise PluginError unless there is one finite, non-negative weight for each update.
    """
    where = f"{plugin_ref.text}: {plugin_ref.location}"
    try:
        weights: Vector = np.asarray(returned, np.float64).reshape(staleness.shape)
    except (TypeError, ValueError):
        raise PluginError(f"{where}: must return one number for each staleness, got {returned!r:.80}") from None
    invalid = np.flatnonzero(~(np.isfinite(weights) & (weights >= 0)))
    if len(invalid):
        index = invalid[0]
        text = f"a weight must be finite and not negative, got {weights[index]} for staleness {staleness[index]}"
        raise PluginError(f"{where}: {text}")
    return weights


EXTENSION_POINT = ExtensionPoint(
    "fedsim.staleness_weights",
    "a staleness weight: a function of the staleness that returns a number, or a frozen dataclass derived from "
    "fedsim.strategies.staleness.StalenessWeight, with compute",
    build_config_class,
)
