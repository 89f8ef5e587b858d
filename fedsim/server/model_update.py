"""Apply the aggregated update to the global model x: x <- x + rate * (optimizer(update) - weight_decay * x)."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from fedsim.core import Layout, Rule
from fedsim.core.column_blocks import map_blocks
from fedsim.core.contracts import Parameters, Vector
from fedsim.core.gpu_arrays import is_on_gpu
from fedsim.optimizers.server import ServerStepInfo
from fedsim.plugins.extension_point import copy_value_if_passed_to_plugin
from fedsim.server.base import ServerState


def update_model(
    state: ServerState, update: Vector | None, rule: Rule, rate: float, round: int, layout: Layout | None
) -> ServerState:
    """Apply a rule's update to the global model, and return the state with the new parameters and optimizer state.

    The arithmetic is in float64, and the result is rounded to the model's type once. Buffers are not changed.

    Parameters
    ----------
    state : the server's state. It holds the global model as one vector: the parameters followed by the buffers.
    update : (d,) the aggregated update, or None if the round produced none. Even without an update, a server optimizer
        can change the model, for example through its momentum.
    rule : the aggregation rule, which sets the server optimizer and the server's weight decay.
    rate : the server's learning rate in this round.
    round : the number of the round.
    layout : the model's tensors and buffers; None for a plain vector without buffers.
    """
    size = len(state.params) - (0 if layout is None else layout.buffers.size)
    params = state.params[:size]
    buffers = state.params[size:]
    optimizer = state.optimizer
    if rule.server_optimizer is not None:
        update, server = copy_value_if_passed_to_plugin(
            rule.server_optimizer, (update, ServerStepInfo(round, params, rate, layout))
        )
        if update is None:
            optimizer, update = rule.server_optimizer.apply_without_update(optimizer, server)
        else:
            optimizer, update = rule.server_optimizer.apply(optimizer, update, server)
    if update is None:
        return replace(state, optimizer=optimizer)
    if rule.server_weight_decay:
        update = update - rule.server_weight_decay * params.astype(np.float64)
    model = np.empty_like(state.params)
    model[size:] = buffers
    _take_step(params, update if is_on_gpu(update) else np.asarray(update), rate, model[:size])
    return replace(state, params=model, optimizer=optimizer)


def _take_step(params: Parameters, update: Vector, rate: float, out: Parameters) -> None:
    if update.shape != params.shape:
        update = np.broadcast_to(update, params.shape)

    def move(columns: slice) -> None:
        step = update[columns] if rate == 1 and update.dtype == np.float64 else rate * update[columns]
        # An overflow becomes inf, which the loop reports as divergence.
        with np.errstate(over="ignore"):
            np.add(params[columns], step, out=out[columns])

    map_blocks(move, len(params), like=params)
