"""Check a scenario against the limits of its execution engine and of Flower's built-in strategies (`stock`)."""

from __future__ import annotations

from fedsim.core import LocalTrainingConfig, Strategy
from fedsim.core.strategy_traits import read_traits
from fedsim.data.traits import DataConfig
from fedsim.scenario.checks.triggers import ProblemIterator, register_check
from fedsim.scenario.sections import DEFAULT_NODES, Engine
from fedsim.strategies.shorthands.fedprox import FedProx


@register_check("engine.nodes")
def check_node_count(data: DataConfig, engine: Engine) -> ProblemIterator:
    """Reject an `engine.nodes` (the number of client groups) that exceeds the number of clients."""
    if data.num_clients is not None and engine.nodes is not None and engine.nodes > data.num_clients:
        yield ("engine", "nodes"), f"must not exceed the number of clients ({data.num_clients}), got {engine.nodes}"


@register_check("strategy.has_one_client_per_node")
def require_node_per_client_for_flower(strategy: Strategy, data: DataConfig, engine: Engine) -> ProblemIterator:
    """Require one node per client for Flower's built-in strategies, which treat each node as one client."""
    count = data.num_clients
    given = count if count is None else engine.nodes or min(DEFAULT_NODES, count)
    if given != count:
        text = f"a built-in Flower strategy needs one client per node: write nodes: {count}, got {given}"
        yield ("engine", "nodes"), text


@register_check("strategy.has_one_client_per_node")
def check_flower_strategy_proximal_mu(strategy: Strategy, client: LocalTrainingConfig) -> ProblemIterator:
    """Reject a `client.proximal_mu` that Flower's FedProx would override with the value in its messages."""
    sent = read_traits(strategy).proximal_mu
    if sent is not None and client.proximal_mu not in (0.0, sent):
        text = f"Flower's FedProx sends its own value, {sent:g}; remove this key and set strategy.options.proximal_mu"
        yield ("client", "proximal_mu"), text


@register_check("client.proximal_mu", for_each_strategy=True)
def reject_proximal_mu_set_twice(strategy: Strategy, client: LocalTrainingConfig) -> ProblemIterator:
    """Reject `client.proximal_mu` with the FedProx strategy, because the two proximal terms would add up."""
    if isinstance(strategy.rule, FedProx):
        text = (
            f"fedprox has its own proximal_mu; remove this key and set strategy.proximal_mu to {client.proximal_mu:g}"
        )
        yield ("client", "proximal_mu"), text
