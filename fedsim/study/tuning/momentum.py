"""`tune.momentum`: the server's momentum as a tuned key, also of a method that has no server optimizer."""

from __future__ import annotations

from collections.abc import Mapping

from fedsim.analysis.tuning import MOMENTUM
from fedsim.core import ScenarioError
from fedsim.optimizers.server.momentum import Momentum
from fedsim.optimizers.server.muon import MuonBase
from fedsim.scenario import Scenario, override


def read_momentum(scenario: Scenario) -> float:
    """Return the momentum of a method that `explain_no_momentum` accepts."""
    optimizer = getattr(scenario.strategy, "server_optimizer", None)
    return optimizer.momentum if isinstance(optimizer, Momentum | MuonBase) else 0.0


def explain_no_momentum(scenario: Scenario) -> str | None:
    """Return why a method's momentum cannot be tuned, or None if it can."""
    optimizer = getattr(scenario.strategy, "server_optimizer", None)
    if optimizer is not None and not isinstance(optimizer, Momentum | MuonBase):
        return "it has a server optimizer of another kind"
    try:
        override(scenario, [(MOMENTUM, 0.5)])
    except ScenarioError:
        return "it takes no server optimizer"
    return None


def drop_idle_momentum(tuned: Scenario, untuned: Scenario, values: Mapping[str, object]) -> Scenario:
    """Remove an optimizer that tuning added with a momentum of 0, so that these runs are the method's plain ones."""
    had_none = getattr(untuned.strategy, "server_optimizer", None) is None
    if had_none and values.get(MOMENTUM) == 0:
        return override(tuned, [("strategy.server_optimizer", None)])
    return tuned
