"""What features may ask a node between rounds. A query is a function of the node, and is called by its name."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from fedsim.clients.clustering_pass import train_for_clustering
from fedsim.clients.node import Node
from fedsim.clients.personal import own_models
from fedsim.clients.update_random_projection import project_updates, project_updates_for_probe
from fedsim.system.remote_checkpoint_folder import call_node_with_remote_checkpoint, try_writing

_FUNCTIONS: tuple[Callable[..., Any], ...] = (
    try_writing,
    train_for_clustering,
    project_updates,
    project_updates_for_probe,
    own_models.compute_client_losses,
    own_models.evaluate_clients,
    own_models.find_personalized_clients,
    own_models.measure_losses,
    own_models.read_client_tensors,
)
QUERIES = {function.__name__: function for function in _FUNCTIONS}


def call_node(node: Node, name: str, arguments: Sequence[Any]) -> Any:
    """Run a query, or a method of the node."""
    if name in QUERIES:
        return QUERIES[name](node, *arguments)
    return call_node_with_remote_checkpoint(node, name, arguments)
