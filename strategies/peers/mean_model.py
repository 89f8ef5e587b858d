"""Whose models count in gossip's mean model. A client is *active* if it has trained and has not left for good."""

from __future__ import annotations

import numpy as np

from fedsim.core.contracts import Ids, Vector
from fedsim.core.rng import Mask
from fedsim.strategies.gossip import Gossip

MAX_INACTIVE_SHARE = 1 / 5 + 1e-9


def mark_trained(has_trained: Mask | None, trained: Ids, round: int, num_clients: int) -> Mask | None:
    """Return who has trained after a round. It stays None in a run whose checkpoint did not record it."""
    if has_trained is None and round > 1:
        return None
    marked = np.zeros(num_clients, bool) if has_trained is None else has_trained.copy()
    marked[trained] = True
    return marked


def select_counted(rule: Gossip, active: Mask | None, weights: Vector) -> Mask:
    """Return the clients whose models count in the mean model and in the `node_*` metrics."""
    if active is not None and rule.mean_of == "active" and weights[active].any():
        return active
    return np.ones(len(weights), bool)


def describe_inactive(rule: Gossip, active: Mask | None, weights: Vector) -> str | None:
    """Return a warning with its remedy if too much of the mean model comes from clients that are not active."""
    if active is None or not active.any() or rule.mean_of == "active":
        return None
    share = weights[~active].sum() / weights.sum()
    if share <= MAX_INACTIVE_SHARE:
        return None
    fact = f"{share:.0%} of the mean model comes from clients that never trained or have left for good"
    return f"{fact}, so its scores may not describe the others; set `mean_of: active` to leave them out"
