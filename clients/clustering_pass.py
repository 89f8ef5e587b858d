"""Train clients once from their cluster's model, so that the server can compare the whole results."""

from __future__ import annotations

from copy import copy
from dataclasses import replace

import numpy as np

from fedsim.clients.node import Node
from fedsim.core import Task
from fedsim.core.client_hooks import Rows
from fedsim.core.contracts import Ids, Parameters


def train_for_clustering(node: Node, params: Parameters, clients: Ids, round: int, epochs: int | None) -> Rows:
    """Return each client's change of the parameters and the buffers, or NaN if it fails. Nothing is stored."""
    if epochs is not None:
        work = replace(
            node.trainer.work, local_steps=None, local_epochs=epochs, group_lengths=None, carry_batches=False
        )
        node = copy(node)
        node.trainer = node.trainer.with_training_settings(work, node.hooks.setup.seed)
    size = node.trainer.layout.size
    changes = np.full((len(clients), len(params)), np.nan, np.float32)
    node.store.begin_round(round)
    # A drift correction would hide the differences between the clients, and faults belong to real rounds.
    delivery = node.prepare(Task(round, params, clients, {}), node.hooks.without_strategy()).delivery
    delivery.faults = None
    for lane in delivery.iterate_valid_lanes():
        rows = clients.searchsorted(lane.clients)
        changes[rows, :size] = np.asarray(lane.deltas)
        changes[rows, size:] = 0 if lane.buffers is None else np.asarray(lane.buffers) - params[size:]
    return changes
