"""Tell whether gossip's clients find each other."""

from __future__ import annotations

import numpy as np

from fedsim.core.contracts import Ids
from fedsim.graphs.graph import MAX_ISOLATED_FRACTION
from fedsim.graphs.sampled import Sampled, TopologyAmongPresent
from fedsim.graphs.topology import EdgeList
from fedsim.strategies.gossip import Gossip
from fedsim.strategies.peers.exchange import GossipExchangeResult


def compute_isolated_fraction(exchange: GossipExchangeResult, trained: Ids) -> float:
    """Return the share of the trained clients that receive no model. At least one client must have trained."""
    reached = np.concatenate([exchange.pulls.receivers, exchange.arrived.receivers, exchange.rows.clients])
    return float(np.isin(trained, reached, invert=True).mean())


def describe_isolation(rule: Gossip, mean: float) -> str | None:
    """Return a warning with its remedy if the mean of `isolated_fraction` is too high for synchronous rounds."""
    if rule.asynchronous is not None or mean <= MAX_ISOLATED_FRACTION:
        return None
    if isinstance(rule.topology, Sampled):
        remedy = "let more clients take part in each round, or raise `topology.degree`"
    elif isinstance(rule.topology, TopologyAmongPresent):
        remedy = "let more clients take part in each round, or return more edges between the IDs in `present`"
    elif isinstance(rule.topology, EdgeList) and rule.topology.round_s is not None:
        remedy = f"raise `topology.round_s` above {rule.topology.round_s:g} seconds, so that a round has more contacts"
    else:
        remedy = "draw the neighbors among the present clients with `topology: sampled`, as `preset: churn` does"
        if rule.topology.kind == "complete":
            remedy = "let more clients take part in each round"
    if rule.edge_drop_fraction:
        remedy += ", or lower `edge_drop_fraction`"
    fact = f"on average, {mean:.0%} of a round's training clients received no model (isolated_fraction)"
    return f"{fact}, so the models hardly mix; {remedy}"
