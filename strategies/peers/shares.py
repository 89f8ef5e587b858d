"""Each client's share of gossip's mean model, from which `objective_tv` and `group_weight` follow.

Without the variance correction's factor, a model is a linear mix of updates. C_ij is the work of client j in the model
of client i, at first 0:

    pull from j    C_i = C_j
    train          C_ii += the number of local steps
    merge          C_i = sum_j m_ij C_j

The shares are the mean of the rows, with the weights of the mean model, scaled to sum to 1.
"""

from __future__ import annotations

from itertools import pairwise

import numpy as np

from fedsim.core import EnvironmentInfo
from fedsim.core.contracts import Ids, Vector
from fedsim.graphs.topology import has_directed_edges
from fedsim.strategies.gossip import Gossip, find_custom_average
from fedsim.strategies.peers.exchange import GossipExchangeResult, post_messages
from fedsim.strategies.peers.mixing_matrix import build_mixing_matrix
from fedsim.strategies.peers.model_averaging import Matrix

MAX_CLIENTS = 1000
"""C takes 8 MB for so many clients."""


def follow_work(work: Matrix, exchange: GossipExchangeResult, trained: Ids, steps: Ids) -> None:
    """Advance C by one round, in place, because only the participants' rows change."""
    pulls = exchange.pulls
    rows = exchange.rows
    work[pulls.receivers] = work[pulls.senders]
    work[trained, trained] += steps
    merged = np.empty((len(rows.clients), len(work)))
    for row, (first, end) in zip(merged, pairwise(rows.starts.tolist()), strict=True):
        np.einsum("i,ij->j", rows.weights[first:end], work[rows.senders[first:end]], out=row)
    work[rows.clients] = merged


def compute_shares(work: Matrix, mean_weights: Vector) -> Vector | None:
    """Return the shares (N,), or None while the mean model holds no work."""
    total: Vector = np.einsum("i,ij->j", mean_weights, work)
    return total / total.sum() if total.sum() > 0 else None


def explain_missing_shares(rule: Gossip, num_clients: int) -> str | None:
    """Return why the shares of a run cannot be followed, or None if they can."""
    if rule.asynchronous is not None:
        return "the clients' shares are not followed through asynchronous messages"
    if find_custom_average(rule) is not None:
        return "a custom average does not reveal each model's share"
    if num_clients > MAX_CLIENTS:
        return f"gossip follows the shares of at most {MAX_CLIENTS:,} clients, and this run has {num_clients:,}"
    return None


def describe_favoring_graph(rule: Gossip, world: EnvironmentInfo, weights: Vector) -> str | None:
    """Return a warning if a merge of all clients over a list of directed edges changes their shares a_i."""
    if not has_directed_edges(rule.topology, world):
        return None
    mail = post_messages(rule.topology.draw(world, 0), None, world.seed, 1, weights)
    rows = build_mixing_matrix(
        mail.receivers,
        mail.senders,
        mail.sent,
        mail.out_degrees,
        now=1,
        method=rule.mixing,
        self_weight=rule.self_weight,
        client_weights=weights,
    )
    gains = np.bincount(rows.senders, weights[rows.receivers] * rows.weights, len(weights)).astype(float)
    gains[rows.clients] -= weights[rows.clients]
    if gains.max() <= 1e-9 * weights.max():
        return None
    fact = f"the directed edges favor some clients, such as client {gains.argmax()}, even if all are present"
    return f"{fact}, so gossip settles away from the optimum; to use each edge both ways, set `directed: false`"
