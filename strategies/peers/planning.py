"""Plan a gossip round without its models: who pulls, who trains, and who merges what.

Simulations and deployments both call `plan_round`, copy the pulled models, train, call `plan_merge`, and `merge`.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np

from fedsim.core import EnvironmentInfo
from fedsim.core.contracts import Ids, Vector
from fedsim.graphs.graph import Graph, mark_clients
from fedsim.graphs.sampled import TopologyAmongPresent
from fedsim.strategies.gossip import Gossip, GossipState, find_graph
from fedsim.strategies.participation_intervals import update_interval_estimator
from fedsim.strategies.peers.exchange import GossipExchangeResult, drop_edges


@dataclass(frozen=True)
class RoundPlan:
    """A round before its training.

    Attributes
    ----------
    training : the present clients that are due to train.
    pulls : each receiver copies its sender's model as it was at the start of the round, and keeps it even if it fails.
    """

    round: int
    state: GossipState
    present: Ids
    training: Ids
    pulls: Graph


def plan_round(rule: Gossip, state: GossipState, world: EnvironmentInfo, round: int, present: Ids) -> RoundPlan:
    """Decide which of the present clients pull, and which train."""
    state, training = rule.select_training_clients(state, world, round, present)
    if isinstance(rule.topology, TopologyAmongPresent):
        state = replace(state, sampled_among=present)
    pulls = Graph.empty(world.num_clients)
    if state.ages is not None:
        graph = find_graph(rule, world, round, present)
        is_present, trains = (mark_clients(clients, world.num_clients) for clients in (present, training))
        graph = graph.select_edges(is_present[graph.senders] & trains[graph.receivers])
        pulls = state.ages.choose_pulls(drop_edges(graph, rule.edge_drop_fraction, world.seed, round))
    return RoundPlan(round, state, present, training, pulls)


def plan_merge(
    rule: Gossip, plan: RoundPlan, world: EnvironmentInfo, trained: Ids, client_weights: Vector | None = None
) -> tuple[GossipState, GossipExchangeResult]:
    """Return the next state and what each client merges. A client that failed to train neither sends nor merges."""
    has_failed = mark_clients(plan.training, world.num_clients) & ~mark_clients(trained, world.num_clients)
    present = np.flatnonzero(mark_clients(plan.present, world.num_clients) & ~has_failed)
    intervals = plan.state.balance_intervals
    if intervals is not None:
        client_weights = intervals.weight if client_weights is None else client_weights * intervals.weight
    state, exchange = rule.exchange_messages(plan.state, world, plan.round, present, trained, client_weights)
    if state.ages is not None:
        state = replace(state, ages=state.ages.add_round(plan.pulls, trained, exchange.rows))
    if intervals is not None:
        intervals = update_interval_estimator(intervals, trained, rule.cutoff)
        state = replace(state, balance_intervals=intervals)
    return state, exchange.add_pulls(plan.pulls)
