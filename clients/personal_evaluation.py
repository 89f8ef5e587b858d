"""Evaluate the clients' own models on the node that holds their state."""

from __future__ import annotations

from collections.abc import Callable

from fedsim.clients import gpu
from fedsim.clients.client_evaluation import add_measurements, measure_own_models
from fedsim.clients.evaluation import Evaluator
from fedsim.clients.formats import Rows
from fedsim.clients.kernels.choice import count_fitting
from fedsim.core import LocalWork
from fedsim.core.contracts import Ids, Vector

LAST_SEEN = "last_seen"
"""The memory with the shared part of each client's model, as it was at the end of the client's last training."""
_GROUP_BYTES = 1 << 22
"""The total size of the clients' models that are assembled at a time."""


def score_own_models(
    evaluator: Evaluator,
    get_models: Callable[[Ids], Rows],
    clients: Ids,
    fine_tuning: LocalWork | None = None,
    round: int = 1,
) -> Vector:
    """Return the task's first metric (C,) for each client, with its own model and on its own examples.

    Parameters
    ----------
    get_models : returns the whole models (k, d + b) of some of the clients.
    fine_tuning : local training that is applied to a copy of each model first, with the learning rate of `round`.
    """
    size = count_fitting(_GROUP_BYTES, 4 * evaluator.layout.total)
    if fine_tuning is not None:
        size = evaluator.get_fine_tuning_trainer(fine_tuning).group
    measurements = []
    with gpu.explaining_gpu_errors("while evaluating"):
        for first in range(0, len(clients), size):
            group = clients[first : first + size]
            measurements += measure_own_models(evaluator, get_models(group), group, fine_tuning, max(1, round))
    return add_measurements(evaluator.metrics[0], measurements, clients)
