"""Check a scenario against the limits of its execution engine and of Flower's built-in strategies (`stock`)."""

from __future__ import annotations

from typing import Any

from fedsim.core import LocalTrainingConfig
from fedsim.scenario.checks.triggers import ProblemIterator, register_check
from fedsim.scenario.sections import DEFAULT_NODES, MemoryOptions
from fedsim.strategies.shorthands.fedprox import FedProx


@register_check("engine.nodes")
def check_node_count(data: Any, engine: Any) -> ProblemIterator:
    """Reject an `engine.nodes` (the number of client groups) that exceeds the number of clients."""
    if data.num_clients is not None and engine.nodes > data.num_clients:
        yield ("engine", "nodes"), f"must not exceed the number of clients ({data.num_clients}), got {engine.nodes}"


@register_check("engine.hosts")
def check_host_count(data: Any, engine: Any) -> ProblemIterator:
    """Reject more worker processes (`engine.hosts`) than there are client groups (nodes) to run on them."""
    # This covers the default number of nodes. The engine's config checks an explicit `engine.nodes` itself.
    nodes = None if data.num_clients is None else min(DEFAULT_NODES, data.num_clients)
    if isinstance(engine.hosts, int) and engine.nodes is None and nodes is not None and engine.hosts > nodes:
        text = (
            f"must not exceed the number of nodes ({nodes} by default), got {engine.hosts}; lower it, or set "
            "engine.nodes"
        )
        yield ("engine", "hosts"), text


@register_check("engine.kind=flower")
def reject_gossip_on_flower_engine(engine: Any, strategy: Any) -> ProblemIterator:
    """Reject decentralized (gossip) training on Flower's engine, where clients cannot message each other."""
    if strategy.name == "gossip":
        text = "Flower's engine sends models only to the server, but gossip sends them between nodes; use serial or ray"
        yield ("engine", "kind"), text


@register_check("engine.kind=flower")
def reject_disk_storage_on_flower_engine(engine: Any, memory: MemoryOptions) -> ProblemIterator:
    """Reject storing client updates on disk (`memory.tier: disk`) when running on Flower's simulation engine."""
    # That engine keeps the stored updates in Flower's `Context` objects.
    if memory.tier == "disk":
        yield (
            ("memory", "tier"),
            "Flower's engine cannot store updates on disk; use tier: ram, or the engine serial or ray",
        )


@register_check("engine.kind=flower")
def reject_probe_on_flower_engine(engine: Any, probe: Any) -> ProblemIterator:
    """Reject the bias and variance probe on Flower's simulation engine, which does not support it."""
    # Flower's messages cannot carry the probe's requests.
    if probe is not None:
        yield ("probe",), "is not available on Flower's engine; use serial or ray, which give the same results"


@register_check("strategy.name=stock")
def require_node_per_client_for_flower(strategy: Any, data: Any, engine: Any) -> ProblemIterator:
    """Require one node per client for Flower's built-in strategies, which treat each node as one client."""
    count = data.num_clients
    given = count if count is None else engine.nodes or min(DEFAULT_NODES, count)
    if given != count:
        text = f"a built-in Flower strategy needs one client per node: write nodes: {count}, got {given}"
        yield ("engine", "nodes"), text


@register_check("strategy.name=stock")
def reject_flower_strategy_on_flower_engine(strategy: Any, engine: Any) -> ProblemIterator:
    """Reject Flower's built-in strategies on Flower's engine, where their results may not be reproducible."""
    if engine.kind == "flower":
        yield ("engine", "kind"), "a built-in Flower strategy is not reproducible on Flower's engine; use serial or ray"


@register_check("strategy.name=stock")
def reject_checkpoint_with_flower_strategy(strategy: Any, checkpoint: Any) -> ProblemIterator:
    """Reject checkpoints with Flower's built-in strategies, whose state fedsim cannot save."""
    if checkpoint is not None:
        yield ("checkpoint",), "the state of a built-in Flower strategy cannot be saved; remove this section"


@register_check("strategy.name=stock")
def check_flower_strategy_proximal_mu(strategy: Any, client: LocalTrainingConfig) -> ProblemIterator:
    """Reject a `client.proximal_mu` that Flower's FedProx would override with the value in its messages."""
    sent = strategy.proximal_mu
    if sent is not None and client.proximal_mu not in (0.0, sent):
        text = f"Flower's FedProx sends its own value, {sent:g}; remove this key and set strategy.options.proximal_mu"
        yield ("client", "proximal_mu"), text


@register_check("client.proximal_mu", for_each_strategy=True)
def reject_proximal_mu_set_twice(strategy: Any, client: LocalTrainingConfig) -> ProblemIterator:
    """Reject `client.proximal_mu` with the FedProx strategy, because the two proximal terms would add up."""
    if isinstance(strategy.rule, FedProx):
        text = (
            f"fedprox has its own proximal_mu; remove this key and set strategy.proximal_mu to {client.proximal_mu:g}"
        )
        yield ("client", "proximal_mu"), text


@register_check("client.carry_batches")
def reject_resuming_minibatches_with_flower(strategy: Any, client: LocalTrainingConfig) -> ProblemIterator:
    """Reject `client.carry_batches` (continuing a client's mini-batch order across rounds) with Flower's strategies.

    The clients of Flower's built-in strategies keep no state between rounds.
    """
    if strategy.name == "stock":
        yield ("client", "carry_batches"), "clients of a built-in Flower strategy keep no state; remove this key"


@register_check("model.buffers=local")
def reject_local_buffers_in_flower_strategy(model: Any, strategy: Any) -> ProblemIterator:
    """Reject `model.buffers: local` with Flower's built-in strategies, whose clients keep no state between rounds."""
    if strategy.name == "stock":
        text = f"clients keep no state under Flower's {strategy.flower}; use average or frozen, or strategy: "
        yield ("model", "buffers"), text + "{name: fedavg}"
