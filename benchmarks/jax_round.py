"""A round of FedAvg as one compiled JAX function, on one thread. The cohort's size is fixed, and nothing is logged."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
from torch import nn

from benchmarks.native.jax_steps import compute_loss, convert_weights, jax
from benchmarks.workloads import Workload
from fedsim.clients.kernels.tracing.tracer import trace_table


def compile_round(workload: Workload, module: nn.Module) -> Callable[[], None]:
    """Return a function that draws a cohort and its batches, trains it, and waits for the new model."""
    table, start = trace_table(module, workload.shape), convert_weights(module)
    x, y = workload.arrays()
    data = jax.device_put((np.moveaxis(x, 1, -1), y))

    @jax.jit
    def average(weights: Any, rows: Any, x: Any, y: Any) -> Any:
        def train(batches: Any) -> Any:
            own = weights
            for batch in batches:
                gradient = jax.grad(lambda w, batch=batch: compute_loss(table, w, x[batch], y[batch]))(own)
                own = jax.tree.map(lambda w, g: w - workload.work.lr * g, own, gradient)
            return own

        return jax.tree.map(lambda stacked: stacked.mean(0), jax.vmap(train)(rows))

    stream, weights = np.random.default_rng(1), start
    owned = np.arange(len(y)).reshape(workload.clients, -1)

    def run_round() -> None:
        nonlocal weights
        rows = stream.permuted(owned[stream.choice(workload.clients, workload.cohort, replace=False)], axis=1)
        batches = rows.reshape(workload.cohort, -1, workload.work.batch_size)
        weights = jax.block_until_ready(average(weights, batches, *data))

    return run_round
