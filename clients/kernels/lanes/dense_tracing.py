"""Recognize a custom module as a sequence of the `dense` kernel's layers."""

from __future__ import annotations

import operator
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import Tensor, fx, nn
from torch.nn import functional

from fedsim.clients.kernels.convnets.convnet_tracing import has_pytorch_hooks
from fedsim.clients.kernels.lanes.dense_layers import Activation, DenseStepper, Layer, LayerNorm, Linear
from fedsim.models.modules.building import list_trainable_parameters
from fedsim.models.modules.fx_tracing import trace
from fedsim.task import Loss
from fedsim.task.loss_detection import is_cross_entropy
from fedsim.task.losses.cross_entropy import CrossEntropy

aten = torch.ops.aten

# Each operation is listed as a layer class, as functions, and as the names of tensor methods.
_RELU = {nn.ReLU, functional.relu, torch.relu, "relu"}
_TANH = {nn.Tanh, torch.tanh, "tanh"}
_SIGMOID = {nn.Sigmoid, torch.sigmoid, "sigmoid"}
_LOG_SOFTMAX = {nn.LogSoftmax, functional.log_softmax, torch.log_softmax, "log_softmax"}
_SHAPE = {"size", getattr, operator.getitem, operator.mul}
_FLATTEN = {nn.Flatten, torch.flatten, torch.reshape, "flatten", "view", "reshape"}


def trace_dense_network(module: nn.Module, loss: Loss, x: Tensor, y: Tensor) -> DenseStepper | None:
    """Return the `dense` kernel's step for a module and a loss, or None if it does not reproduce them on (x, y)."""
    if has_pytorch_hooks(module) or not x.is_floating_point() or x.ndim < 2:
        return None
    weights = list_trainable_parameters(module)
    try:
        layers, log_softmax = _translate(module, weights)
        *hidden, last = layers
        if not isinstance(last, Linear) or last.bias is None:
            return None
        stepper = DenseStepper((*hidden, replace(last, bias=None)), last.bias, loss)
        with torch.no_grad():
            logits = stepper.forward(x[None], [weight[None] for weight in weights])[0][0] + weights[last.bias]
            output = module(x.clone())
        torch.testing.assert_close(logits.log_softmax(1) if log_softmax else logits, output, rtol=1e-4, atol=1e-4)
    except Exception:  # The module is of another kind. It has already passed the checks that report errors.
        return None
    if is_cross_entropy(loss, output, y, of_log_softmax=log_softmax):
        return replace(stepper, loss=CrossEntropy())
    return stepper if loss.has_analytic_gradient and not log_softmax else None


def _translate(module: nn.Module, weights: list[nn.Parameter]) -> tuple[list[Layer], bool]:
    """Return the layers, and whether a log-softmax follows. Raise an error for any other module."""
    # Taking each index out rejects a parameter that is frozen or used twice.
    indices = {id(weight): k for k, weight in enumerate(weights)}
    nodes = _list_chain(trace(module))
    layers: list[Layer] = []
    log_softmax = False
    for node in nodes:
        part: Any = module.get_submodule(str(node.target)) if node.op == "call_module" else None
        kind = node.target if part is None else type(part)
        if kind is nn.Linear:
            bias = None if part.bias is None else indices.pop(id(part.bias))
            layers.append(Linear(indices.pop(id(part.weight)), bias, is_first=not layers))
        elif kind is nn.LayerNorm and len(part.normalized_shape) == 1:
            layers.append(LayerNorm(indices.pop(id(part.weight)), indices.pop(id(part.bias)), part.eps))
        elif kind in _LOG_SOFTMAX and node is nodes[-1]:
            log_softmax = True
        elif kind is not nn.Identity and not (kind in _FLATTEN and not layers):
            layers.append(_translate_activation(kind, node, part))
    if indices:
        raise ValueError("a parameter is unused")
    return layers, log_softmax


def _list_chain(graph: fx.Graph) -> list[fx.Node]:
    """Return the operations that lead from the input to the output, each of which takes the one before."""
    *nodes, output = graph.nodes
    chain: list[fx.Node] = []
    node = output.args[0]
    while node.op != "placeholder":
        chain.insert(0, node)
        node = node.args[0]
    # Any other operation must be on the input's shape, because it could change a tensor in place.
    for other in set(nodes) - {node, *chain}:
        if other.target not in _SHAPE:
            raise ValueError("the module is not a sequence")
    return chain


def _translate_activation(kind: Any, node: fx.Node, part: nn.Module | None) -> Activation:
    options: dict[str, Any] = dict(node.kwargs) if part is None else vars(part)
    if len(node.args) > 1:
        raise ValueError("an option is positional")
    if kind in _RELU:
        return Activation(torch.relu, lambda error, x, y: aten.threshold_backward.default(error, y, 0))
    if kind in _TANH:
        return Activation(torch.tanh, lambda error, x, y: aten.tanh_backward.default(error, y))
    if kind in _SIGMOID:
        return Activation(torch.sigmoid, lambda error, x, y: aten.sigmoid_backward.default(error, y))
    if kind in (nn.SiLU, functional.silu):
        return Activation(functional.silu, lambda error, x, y: aten.silu_backward.default(error, x))
    if kind in (nn.GELU, functional.gelu):
        form = options.get("approximate", "none")
        gelu = partial(functional.gelu, approximate=form)
        return Activation(gelu, lambda error, x, y: aten.gelu_backward.default(error, x, approximate=form))
    if kind in (nn.LeakyReLU, functional.leaky_relu):
        slope = options["negative_slope"]
        leaky = partial(functional.leaky_relu, negative_slope=slope)
        return Activation(leaky, lambda error, x, y: aten.leaky_relu_backward.default(error, x, slope, False))
    if kind in (nn.ELU, functional.elu):
        alpha = options["alpha"]
        elu = partial(functional.elu, alpha=alpha)
        return Activation(elu, lambda error, x, y: aten.elu_backward.default(error, alpha, 1, 1, False, x))
    raise ValueError(f"the dense kernel has no {kind}")
