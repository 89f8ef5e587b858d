"""Custom attacks: a user's frozen dataclass derived from `Attack`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

from fedsim.attacks.base import Attack, Attacker, TrialRows
from fedsim.core import ClientData, ServerContext
from fedsim.core.contracts import Vector
from fedsim.plugins.errors import PluginError, running_user_code
from fedsim.plugins.extension_point import (
    ExtensionPoint,
    build_invalid_plugin_error,
    build_plugin_config,
    check_plugin_subclass,
)
from fedsim.plugins.reference import PluginRef
from fedsim.plugins.server_methods import check_reported_metrics

ATTACK_METHODS = ("poison_batch", "collude", "forge")


def build_config_class(extension_point: ExtensionPoint, plugin_ref: PluginRef) -> type:
    """Validate a user's attack, and return its config class."""
    cls = check_plugin_subclass(extension_point, plugin_ref, Attack, "")
    defined = {name for name in (*ATTACK_METHODS, "evaluate") if getattr(cls, name) is not getattr(Attack, name)}
    if defined.isdisjoint(ATTACK_METHODS):
        raise build_invalid_plugin_error(extension_point, plugin_ref, f"defines none of {', '.join(ATTACK_METHODS)}")
    label = str(plugin_ref.text)
    where = f"{plugin_ref.text}: {plugin_ref.location}"

    def forge(self: Attack, row: Vector, attacker: Attacker) -> Vector:
        with running_user_code(label, attacker.setup.seed, attacker.round, attacker.client, 0):
            forged = cls.forge(self, row, attacker)
        return _check_row(forged, len(row), f"{where}: forge")

    def collude(self: Attack, trial: TrialRows) -> Vector:
        with running_user_code(label, trial.server.seed, trial.server.round, 0, 1):
            common = cls.collude(self, trial)
        return _check_row(common, trial.rows.shape[1], f"{where}: collude")

    def evaluate(self: Attack, server: ServerContext, data: ClientData) -> Mapping[str, float]:
        with running_user_code(label, server.seed, server.round, 0, 2):
            metrics = cls.evaluate(self, server, data)
        return check_reported_metrics(metrics, f"{where}: evaluate")

    guarded = {"forge": forge, "collude": collude, "evaluate": evaluate}
    methods = {name: method for name, method in guarded.items() if name in defined}
    wrapped = ("find_problems", *(defined & {"poison_batch"}))
    return build_plugin_config(extension_point, plugin_ref, "kind", cls, methods=methods, wrapped_methods=wrapped)


def _check_row(row: Any, size: int, where: str) -> Vector:
    try:
        checked = np.asarray(row, np.float64)
    except (TypeError, ValueError, RuntimeError):
        checked = np.zeros(())
    if checked.shape != (size,):
        got = f"shape {checked.shape}" if checked.ndim else type(row).__name__
        raise PluginError(f"{where} must return an array of shape ({size},), got {got}")
    return checked


EXTENSION_POINT = ExtensionPoint(
    "fedsim.attacks", "an attack: a frozen dataclass derived from fedsim.attacks.Attack", build_config_class
)
