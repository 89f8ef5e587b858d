"""Which strategies `fedsim.flower.strategy` can run, whose clients only train and send back their model."""

from __future__ import annotations

from fedsim.core import Rule, Strategy
from fedsim.core.strategy_traits import read_traits
from fedsim.strategies.gossip import Gossip
from fedsim.strategies.shorthands.fedprox import FedProx

UNBOUNDED_NOISE = (
    "strategy.server_noise: the noise needs a bound on the updates, but a ClientApp's updates are not clipped; "
    "remove this option"
)


def explain_undeployable(rule: Strategy) -> str | None:
    """Return the key, the cause and the remedy if a strategy cannot run in a ServerApp."""
    name = read_traits(rule).name or type(rule).__name__
    if isinstance(rule, Gossip):
        if rule.asynchronous is not None:
            return "strategy.asynchronous: a ServerApp runs synchronous rounds; remove this option"
        if rule.tracking:
            return "strategy.tracking: changes the local steps, which the ClientApp controls; turn it off"
        return None
    if not isinstance(rule, Rule):
        advice = "choose gossip, or one of fedsim's aggregation rules that train a single server model, such as fedavg"
        return f"strategy: {name} cannot be used in your own ServerApp; {advice}"
    if getattr(rule, "server_noise", 0.0):
        return UNBOUNDED_NOISE
    if rule.get_correction() is not None or not rule.has_no_hooks:
        text = "changes local training with client-side hooks, which a Flower ClientApp does not run"
        return f"strategy: {name} {text}; use `fedsim run` instead"
    if isinstance(rule, FedProx):
        advice = "add the proximal term in the ClientApp and use fedavg"
        return f"strategy: {name} changes the clients' objective, which the ClientApp controls; {advice}"
    if rule.needs_steps:
        return f"strategy: {name} needs the number of local steps, which a ClientApp does not report; use `fedsim run`"
    return None
