"""Adaptive server optimizers, which are tuned as in Reddi et al. 2021: by the server's rate, and by `tau`."""

from __future__ import annotations

from fedsim.scenario import Scenario

TAU = "strategy.server_optimizer.tau"
TAU_STEP = 10.0
"""`tau` matters only by its order of magnitude."""


def is_adaptive(scenario: Scenario) -> bool:
    """Return whether a method's server optimizer divides out the size of the update."""
    return bool(getattr(getattr(scenario.strategy, "server_optimizer", None), "is_adaptive", False))


def read_open_tau(scenario: Scenario) -> float | None:
    """Return the `tau` of an adaptive optimizer, unless it has none or the user has changed it."""
    optimizer = getattr(scenario.strategy, "server_optimizer", None)
    default: float | None = getattr(type(optimizer), "tau", None)
    return default if is_adaptive(scenario) and getattr(optimizer, "tau", None) == default else None
