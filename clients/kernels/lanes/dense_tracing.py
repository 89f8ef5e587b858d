"""Lower a custom module's table to the kernels for multilayer perceptrons: `stack` and `dense`."""

from __future__ import annotations

import operator
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import dropwhile

import torch
from torch import Tensor, nn
from torch.nn import functional

from fedsim.clients.kernels.lanes.dense_layers import Activation, DenseStepper, Layer, LayerNorm, Linear
from fedsim.clients.kernels.tracing import chains
from fedsim.clients.kernels.tracing import table as ops
from fedsim.models.modules.building import list_trainable_parameters
from fedsim.task import Loss
from fedsim.task.loss_detection import is_cross_entropy
from fedsim.task.losses.cross_entropy import CrossEntropy

aten = torch.ops.aten
_CHAIN_RULES: dict[str, Callable[..., Tensor]] = {
    "relu": lambda error, x, y: aten.threshold_backward.default(error, y, 0),
    "tanh": lambda error, x, y: aten.tanh_backward.default(error, y),
    "sigmoid": lambda error, x, y: aten.sigmoid_backward.default(error, y),
    "silu": lambda error, x, y: aten.silu_backward.default(error, x),
    "gelu": lambda error, x, y, approximate: aten.gelu_backward.default(error, x, approximate=approximate),
    "leaky_relu": lambda error, x, y, negative_slope: aten.leaky_relu_backward.default(error, x, negative_slope, False),
    "elu": lambda error, x, y, alpha: aten.elu_backward.default(error, alpha, 1, 1, False, x),
}


def is_plain_mlp(module: nn.Module, x: Tensor, *, log_softmax: bool = False) -> bool:
    """Return whether a module flattens batches like `x`, and applies linear layers with biases and ReLU between them.

    With `log_softmax`, a log-softmax must follow.
    """
    steps = _list_operations(nn.Sequential(module) if type(module) is nn.Linear else module, x, chains.STACK)
    if log_softmax and not (steps and steps.pop() == ops.LogSoftmax()):
        return False
    if len(steps) % 2 == 0 or any(step != ops.Activation("relu") for step in steps[1::2]):
        return False
    used = [id(getattr(step, name, None)) for step in steps[::2] for name in ("weight", "bias")]
    return used == [id(weight) for weight in list_trainable_parameters(module)]


def trace_dense_network(module: nn.Module, loss: Loss, x: Tensor, y: Tensor) -> DenseStepper | None:
    """Return the `dense` kernel's step for a module and a loss on batches like (x, y), or None if there is none."""
    steps = _list_operations(module, x, chains.DENSE)
    log_softmax = steps[-1:] == [ops.LogSoftmax()]
    index = {id(weight): k for k, weight in enumerate(list_trainable_parameters(module))}
    layers: list[Layer] = []
    for step in steps[:-1] if log_softmax else steps:
        match step:
            case ops.Dense(weight, bias):
                layers.append(Linear(index[id(weight)], index.get(id(bias)), is_first=not layers))
            case ops.LayerNorm(Tensor(), Tensor()):
                layers.append(LayerNorm(index[id(step.weight)], index[id(step.bias)], step.eps))
            case ops.Activation(name, options):
                function = partial(getattr(functional, name), **options)
                layers.append(Activation(function, partial(_CHAIN_RULES[name], **options)))
            case _:
                return None
    if not layers or not isinstance(last := layers.pop(), Linear) or last.bias is None:
        return None
    stepper = DenseStepper((*layers, replace(last, bias=None)), last.bias, loss)
    if is_cross_entropy(loss, module(x.clone()).detach(), y, of_log_softmax=log_softmax):
        return replace(stepper, loss=CrossEntropy())
    return stepper if loss.has_analytic_gradient and not log_softmax else None


def _list_operations(module: nn.Module, x: Tensor, spellings: set[object]) -> list[ops.Operation]:
    """Return a chain's operations after it has flattened its input, and nothing for another module."""
    if not x.is_floating_point() or x.ndim < 2 or any(weight.ndim > 2 for weight in list_trainable_parameters(module)):
        return []
    try:
        table = chains.trace_chain(module, tuple(x.shape[1:]), spellings)
    except ops.UnsupportedError:
        return []
    steps = (layer.operation for layer in table.layers if not _multiplies_by_one(layer.call))
    return [*dropwhile(lambda step: step == ops.Reshape(), steps)]


def _multiplies_by_one(call: ops.Call | None) -> bool:
    return call is not None and call.spelling in (operator.mul, operator.imul) and call.args == (1,)
