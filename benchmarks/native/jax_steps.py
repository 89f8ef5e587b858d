"""A module's SGD steps and forward passes, compiled by XLA for one thread."""

from __future__ import annotations

import os
import time
from functools import partial
from typing import Any

os.environ.setdefault("XLA_FLAGS", "--xla_cpu_multi_thread_eigen=false intra_op_parallelism_threads=1")
os.environ.setdefault("NPROC", "1")
os.environ.setdefault("JAX_PLATFORMS", "cpu")

import jax
from jax import lax
from jax import numpy as jnp
from torch import nn

from fedsim.clients.kernels.tracing import table as ops
from fedsim.clients.kernels.tracing.tracer import trace_table


def _run_layer(layer: ops.Layer, weights: dict[int, Any], key: Any, x: Any, other: Any = None) -> Any:
    """Images have their channels last, which XLA prefers. Without a `key`, the layer evaluates."""
    match op := layer.operation:
        case ops.Dense():
            return x @ weights[id(op.weight)] + weights.get(id(op.bias), 0)
        case ops.Convolution():
            padding, axes = [(side, side) for side in op.padding], ("NHWC", "HWIO", "NHWC")
            z = lax.conv_general_dilated(
                x, weights[id(op.weight)], op.stride, padding, dimension_numbers=axes, feature_group_count=op.groups
            )
            return z + weights.get(id(op.bias), 0)
        case ops.Pool():
            # These networks' windows do not overlap, and this form has a faster gradient than `reduce_window`.
            (channels, height, width), (rows, columns) = layer.shape, op.size
            windows = x[:, : height * rows, : width * columns].reshape(-1, height, rows, width, columns, channels)
            return windows.max((2, 4)) if op.kind == "max" else windows.mean((2, 4))
        case ops.BatchNorm():
            if key is not None:
                x = (x - x.mean((0, 1, 2))) * lax.rsqrt(x.var((0, 1, 2)) + op.eps)
            return x * weights[id(op.weight)] + weights[id(op.bias)]
        case ops.Dropout():
            shape = (len(x), 1, 1, x.shape[3]) if op.channels else x.shape
            return x if key is None else x * jax.random.bernoulli(key, 1 - op.p, shape) / (1 - op.p)
        case ops.Activation():
            return getattr(jax.nn, op.name)(x)
        case ops.Add():
            return x + other
        case ops.ScaleChannels():
            return x * other
        case ops.Concatenate():
            return jnp.concatenate([x, other], -1)
        case ops.Subsample():
            return x[:, :: op.stride[0], :: op.stride[1]]
        case ops.PadChannels():
            return jnp.pad(x, [(0, 0)] * 3 + [(op.before, op.after)])
        case ops.Reshape():
            return x.reshape(-1, *layer.shape[1:], layer.shape[0])
        case ops.LogSoftmax():
            return jax.nn.log_softmax(x)
    raise ops.UnsupportedError(layer.name)


def convert_weights(module: nn.Module) -> dict[int, Any]:
    return {
        id(w): jnp.array((w.permute(2, 3, 1, 0) if w.ndim == 4 else w.t()).detach().numpy())
        for w in module.parameters()
    }


def predict(table: ops.Table, weights: Any, x: Any, key: Any = None) -> Any:
    values = [x]
    for layer in table.layers:
        values.append(_run_layer(layer, weights, key, *(values[index] for index in layer.inputs)))
    return values[-1]


def compute_loss(table: ops.Table, weights: Any, x: Any, y: Any, key: Any = None) -> Any:
    return -jnp.take_along_axis(jax.nn.log_softmax(predict(table, weights, x, key)), y[:, None], 1).mean()


class JaxSteps:
    """Times steps on one random batch, and an evaluation on `evaluated` examples."""

    def __init__(self, module: nn.Module, shape: tuple[int, ...], batch: int, evaluated: int, momentum: float) -> None:
        table, key = trace_table(module, shape), jax.random.key(0)
        self._batch = batch
        self._start = convert_weights(module)
        self._data = jax.random.uniform(key, (batch, *shape[1:], shape[0])), jnp.arange(batch) % 10, key
        self._passes = -(-evaluated // 512)
        self._test = jax.random.uniform(key, (evaluated // self._passes, *shape[1:], shape[0]))

        def step(weights: Any, velocity: Any, *data: Any) -> Any:
            gradient = jax.grad(partial(compute_loss, table))(weights, *data)
            if momentum:
                velocity = gradient = jax.tree.map(lambda v, g: momentum * v + g, velocity, gradient)
            return jax.tree.map(lambda w, g: w - 0.001 * g, weights, gradient), velocity

        self._step, self._predict = jax.jit(step, donate_argnums=(0, 1)), jax.jit(partial(predict, table))
        self.measure(batch)

    def measure(self, trained: int) -> float:
        """Return the CPU seconds of training on so many examples, and of the evaluation."""
        state = jax.block_until_ready((jax.tree.map(jnp.copy, self._start), jax.tree.map(jnp.zeros_like, self._start)))
        began = time.process_time()
        for _ in range(round(trained / self._batch)):
            state = self._step(*state, *self._data)
        jax.block_until_ready([self._predict(state[0], self._test) for _ in range(self._passes)])
        return time.process_time() - began
