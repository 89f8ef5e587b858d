"""What engines, and strategies of Flower's own, can carry out."""

from __future__ import annotations

from typing import Any

from fedsim.scenario.checks.triggers import Found, about
from fedsim.scenario.sections import DEFAULT_NODES
from fedsim.strategies.shorthands.fedprox import FedProx


@about("engine.nodes")
def nodes_hold_clients(data: Any, engine: Any) -> Found:
    """There are no more nodes than clients."""
    if data.num_clients is not None and engine.nodes > data.num_clients:
        yield ("engine", "nodes"), f"a node holds at least one client: at most {data.num_clients}, got {engine.nodes}"


@about("engine.hosts")
def hosts_run_nodes(data: Any, engine: Any) -> Found:
    """There are no more hosts than nodes, also where the number of nodes is the default."""
    nodes = None if data.num_clients is None else min(DEFAULT_NODES, data.num_clients)
    if isinstance(engine.hosts, int) and engine.nodes is None and nodes is not None and engine.hosts > nodes:
        text = f"a host runs at least one node: nodes is {nodes} by default, got {engine.hosts} hosts; give nodes too"
        yield ("engine", "hosts"), text


@about("engine.kind=flower")
def flower_has_a_server_model(engine: Any, strategy: Any) -> Found:
    """Flower's own engine has no channel between nodes."""
    if strategy.name == "gossip":
        text = "Flower's engine sends models to the server only, gossip sends them between nodes; use serial or ray"
        yield ("engine", "kind"), text


@about("engine.kind=flower")
def flower_keeps_memories_itself(engine: Any, memory: Any) -> Found:
    """Flower carries memories in its own contexts."""
    if memory.tier == "disk":
        yield ("memory", "tier"), "Flower keeps memories in Context.state, in memory; use ram, or engine serial or ray"


@about("engine.kind=flower")
def flower_has_no_probe(engine: Any, probe: Any) -> Found:
    """The probe speaks to nodes in a way that Flower's messages do not carry."""
    if probe is not None:
        yield ("probe",), "asks nodes for what Flower's engine does not carry; use serial or ray, the bits are the same"


@about("strategy.name=stock")
def stock_has_one_client_a_node(strategy: Any, data: Any, engine: Any) -> Found:
    """Flower's own strategies speak to single clients."""
    count = data.num_clients
    given = count if count is None else engine.nodes or min(DEFAULT_NODES, count)
    if given != count:
        text = f"a stock Flower strategy needs one client per node: write nodes: {count}, got {given}"
        yield ("engine", "nodes"), text


@about("strategy.name=stock")
def stock_runs_on_our_grids(strategy: Any, engine: Any) -> Found:
    """Under Flower's own engine the bits of a stock strategy have not been shown to be ours."""
    if engine.kind == "flower":
        yield ("engine", "kind"), "a stock strategy runs on serial and ray, where its bits repeat; use one of them"


@about("strategy.name=stock")
def stock_keeps_its_state(strategy: Any, checkpoint: Any) -> Found:
    """Flower's own strategies cannot be saved."""
    if checkpoint is not None:
        yield ("checkpoint",), "a stock Flower strategy keeps its state to itself and cannot be saved; leave it out"


@about("strategy.name=stock")
def stock_sends_its_own_mu(strategy: Any, client: Any) -> Found:
    """FedProx tells clients its mu with every message; the section of the clients would be passed over."""
    sent = strategy.proximal_mu
    if sent is not None and client.proximal_mu not in (0.0, sent):
        text = f"FedProx sends clients its own, {sent:g}; write strategy.options.proximal_mu, and leave this out"
        yield ("client", "proximal_mu"), text


@about("client.proximal_mu", each=True)
def fedprox_has_one_mu(strategy: Any, client: Any) -> Found:
    """Reject a proximal term that is given twice, because the two would add up."""
    if isinstance(strategy.rule, FedProx):
        text = f"fedprox has its own proximal_mu; remove this key and set the strategy's to {client.proximal_mu:g}"
        yield ("client", "proximal_mu"), text


@about("client.carry_batches")
def stock_does_not_carry_batches(strategy: Any, client: Any) -> Found:
    """Flower's own strategies speak to single clients, whose nodes keep nothing."""
    if strategy.name == "stock":
        yield ("client", "carry_batches"), "a stock Flower strategy has no clients that remember; leave it out"


@about("model.buffers=local")
def stock_clients_keep_nothing(model: Any, strategy: Any) -> Found:
    """Under a strategy of Flower's own no client has a place where its buffers could stay."""
    if strategy.name == "stock":
        text = (
            f"clients keep nothing of their own under Flower's {strategy.flower}; use average or frozen, or strategy: "
        )
        yield ("model", "buffers"), text + "{name: fedavg}"
