"""Recognize a custom module that is a plain MLP, so that batched matrix products can train many clients at once."""

from __future__ import annotations

import operator
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor, fx, nn
from torch.nn import functional

from fedsim.models.modules.fx_tracing import trace

_FLATTEN_OPS: frozenset[Any] = frozenset({"flatten", "view", "reshape", torch.flatten, torch.reshape})
_RELU_OPS: frozenset[Any] = frozenset({"relu", "relu_", torch.relu, torch.relu_, functional.relu, functional.relu_})
_LOG_SOFTMAX_OPS: frozenset[Any] = frozenset({"log_softmax", torch.log_softmax, functional.log_softmax})
_SHAPE_OPS: frozenset[Any] = frozenset({"size", getattr, operator.getitem, len, operator.mul})
_IDENTITY_OPS: frozenset[Any] = frozenset({"contiguous", "float"})


def is_plain_mlp(module: nn.Module, x: Tensor, *, log_softmax: bool = False) -> bool:
    """Return whether a module is a plain MLP: linear layers with biases and ReLU between them, on flattened inputs.

    `x` is a batch of sample inputs. The module must give the same outputs and gradients on it as a plain MLP would.
    With `log_softmax`, the last layer must be followed by a log-softmax over the classes.
    """
    try:
        steps = _trace_mlp_layers(module, log_softmax)
    except Exception:  # An MLP can be traced. Any other problem is reported when the module runs.
        return False
    if steps is None:
        return False
    layers = [step for step in steps if step is not None]
    alternating = all((one is None) != (other is None) for one, other in pairwise(steps))
    if not layers or not alternating or steps[0] is None or steps[-1] is None:
        return False
    traced_ids = [id(value) for layer in layers for value in (layer.weight, layer.bias)]
    if traced_ids != [id(value) for value in module.parameters() if value.requires_grad]:
        return False  # The order differs, a layer is used twice, or some parameters are frozen.
    # The torch.fx graph does not show gradient hooks, so the traced layers must also reproduce the module's outputs and
    # gradients, both on the whole batch and on its first example.
    return all(_module_matches_traced_mlp(module, layers, part, log_softmax) for part in (x, x[:1]))


def _module_matches_traced_mlp(module: nn.Module, layers: list[nn.Linear], x: Tensor, log_softmax: bool) -> bool:
    originals = [value for layer in layers for value in (layer.weight, layer.bias)]
    copies = [value.detach().requires_grad_() for value in originals]  # The same values without their hooks.
    h = x.flatten(1)
    for depth, (weight, bias) in enumerate(zip(copies[::2], copies[1::2], strict=True)):
        if h.shape[1] != weight.shape[1]:
            return False
        h = functional.linear(h.relu() if depth else h, weight, bias)
    if log_softmax:
        h = h.log_softmax(1)
    output = module(x)
    return torch.equal(output, h) and all(
        map(torch.allclose, _compute_weight_gradients(output, originals), _compute_weight_gradients(h, copies))
    )


def _compute_weight_gradients(output: Tensor, weights: list[Tensor]) -> tuple[Tensor, ...]:
    return torch.autograd.grad(output.square().sum(), weights, allow_unused=True, materialize_grads=True)


def _trace_mlp_layers(module: nn.Module, log_softmax: bool) -> list[nn.Linear | None] | None:
    """Return an MLP's linear layers in order, with None for each ReLU. Return None for any other module."""
    if isinstance(module, nn.Linear):
        return [module] if _is_hook_free_layer_of_type(module, nn.Linear) else None
    graph = trace(module)
    parts = dict(module.named_modules())
    steps: list[nn.Linear | None] = []
    for node in graph.nodes:
        part = parts[node.target] if node.op == "call_module" else None
        if node.op in ("placeholder", "output") or node.target in _SHAPE_OPS | _IDENTITY_OPS:
            continue
        if log_softmax and _is_log_softmax(node, part) and [user.op for user in node.users] == ["output"]:
            continue
        if isinstance(part, nn.Linear) and _is_hook_free_layer_of_type(part, nn.Linear) and part.bias is not None:
            steps.append(part)
        elif (part is not None and _is_hook_free_layer_of_type(part, nn.ReLU)) or node.target in _RELU_OPS:
            steps.append(None)
        elif not (_is_flatten_operation(node, part) and not steps) and not (
            part is not None and _is_hook_free_layer_of_type(part, nn.Identity)
        ):
            return None
    return steps


def _is_log_softmax(node: fx.Node, part: nn.Module | None) -> bool:
    return node.target in _LOG_SOFTMAX_OPS if part is None else _is_hook_free_layer_of_type(part, nn.LogSoftmax)


def _is_flatten_operation(node: fx.Node, part: nn.Module | None) -> bool:
    return node.target in _FLATTEN_OPS if part is None else _is_hook_free_layer_of_type(part, nn.Flatten)


def _is_hook_free_layer_of_type(part: nn.Module, kind: type[nn.Module]) -> bool:
    """Return whether a layer has exactly the type `kind` and no hooks."""
    return type(part) is kind and not (part._forward_hooks or part._forward_pre_hooks or part._backward_hooks)
