"""Lower a custom module's table to the `dense` kernel."""

from __future__ import annotations

import operator
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import dropwhile

import torch
from torch import Tensor, nn
from torch.nn import functional

from fedsim.clients.kernels.lanes.dense_layers import RELU, Activation, DenseStepper, Layer, LayerNorm, Linear
from fedsim.clients.kernels.tracing import table as ops
from fedsim.clients.kernels.tracing.tracer import trace_table
from fedsim.models.modules.building import list_trainable_parameters
from fedsim.task import Loss
from fedsim.task.loss_detection import is_cross_entropy
from fedsim.task.losses.cross_entropy import CrossEntropy

aten = torch.ops.aten
_SPELLINGS: set[object] = {
    *(nn.Linear, nn.LayerNorm, nn.Identity, "contiguous", "float", operator.mul, operator.imul),
    *(nn.Flatten, torch.flatten, torch.reshape, "flatten", "view", "reshape", operator.getitem, len),
    *(nn.ReLU, functional.relu, torch.relu, "relu", torch.relu_, "relu_"),
    *(nn.Tanh, torch.tanh, "tanh", nn.Sigmoid, torch.sigmoid, "sigmoid"),
    *(nn.SiLU, functional.silu, nn.GELU, functional.gelu, nn.LeakyReLU, functional.leaky_relu, nn.ELU, functional.elu),
    *(nn.LogSoftmax, functional.log_softmax, torch.log_softmax, "log_softmax", ops.Idiom.DICT_OUTPUT),
}
_CHAIN_RULES: dict[str, Callable[..., Tensor]] = {
    "relu": lambda error, x, y: aten.threshold_backward.default(error, y, 0),
    "tanh": lambda error, x, y: aten.tanh_backward.default(error, y),
    "sigmoid": lambda error, x, y: aten.sigmoid_backward.default(error, y),
    "silu": lambda error, x, y: aten.silu_backward.default(error, x),
    "gelu": lambda error, x, y, approximate: aten.gelu_backward.default(error, x, approximate=approximate),
    "leaky_relu": lambda error, x, y, negative_slope: aten.leaky_relu_backward.default(error, x, negative_slope, False),
    "elu": lambda error, x, y, alpha: aten.elu_backward.default(error, alpha, 1, 1, False, x),
}


def trace_dense_network(module: nn.Module, loss: Loss, x: Tensor, y: Tensor) -> DenseStepper | None:
    """Return the `dense` kernel's step for a module and a loss on batches like (x, y), or None if there is none."""
    steps = _list_operations(module, x)
    stepper = _lower(module, steps, loss)
    if stepper is None:
        return None
    log_softmax = steps[-1] == ops.LogSoftmax()
    if loss.has_analytic_gradient and not log_softmax:
        return stepper
    if is_cross_entropy(loss, module(x.clone()).detach(), y, of_log_softmax=log_softmax):
        return replace(stepper, loss=CrossEntropy())
    return None


def predicts_as_plain_mlp(module: nn.Module, x: Tensor) -> bool:
    """Return whether a module, in its current mode, ranks the classes as linear layers with ReLU between them do."""
    stepper = _lower(module, _list_operations(module, x), CrossEntropy())
    return stepper is not None and stepper.is_plain_mlp


def _lower(module: nn.Module, steps: list[ops.Operation], loss: Loss) -> DenseStepper | None:
    """Return the step of these operations without their final log-softmax, or None if the kernel lacks one of them."""
    index = {id(weight): k for k, weight in enumerate(list_trainable_parameters(module))}
    layers: list[Layer] = []
    for step in steps[:-1] if steps[-1:] == [ops.LogSoftmax()] else steps:
        match step:
            case ops.Dense(weight, bias):
                layers.append(Linear(index[id(weight)], index.get(id(bias)), is_first=not layers))
            case ops.LayerNorm(Tensor(), Tensor()):
                layers.append(LayerNorm(index[id(step.weight)], index[id(step.bias)], step.eps))
            case ops.Activation("relu") if layers and isinstance(layers[-1], Linear):
                layers.append(RELU)
            case ops.Activation(name, options):
                function = partial(getattr(functional, name), **options)
                layers.append(Activation(function, partial(_CHAIN_RULES[name], **options)))
            case _:
                return None
    if not layers or not isinstance(last := layers.pop(), Linear) or last.bias is None:
        return None
    return DenseStepper((*layers, replace(last, bias=None)), last.bias, loss)


def _list_operations(module: nn.Module, x: Tensor) -> list[ops.Operation]:
    """Return a module's operations after it has flattened its input.

    Return none unless each reads only the one before, and they use each trainable parameter once, and no other.
    """
    weights = list_trainable_parameters(module)
    if not x.is_floating_point() or x.ndim < 2 or any(weight.ndim > 2 for weight in weights):
        return []
    try:
        traced = nn.Sequential(module) if type(module) is nn.Linear else module
        layers = trace_table(traced, tuple(x.shape[1:]), only=_SPELLINGS).layers
    except ops.UnsupportedError:
        return []
    is_chain = all(layer.inputs == (depth,) for depth, layer in enumerate(layers))
    used = (getattr(layer.operation, name, None) for layer in layers for name in ("weight", "bias"))
    if not is_chain or sorted(id(tensor) for tensor in used if tensor is not None) != sorted(map(id, weights)):
        return []
    steps = (layer.operation for layer in layers if not _multiplies_by_one(layer.call))
    return [*dropwhile(lambda step: step == ops.Reshape(), steps)]


def _multiplies_by_one(call: ops.Call | None) -> bool:
    return call is not None and call.spelling in (operator.mul, operator.imul) and call.args == (1,)
