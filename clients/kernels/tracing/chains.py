"""The tables that the PyTorch kernels accept: chains, in which each layer reads only the one before."""

from __future__ import annotations

import operator
from collections.abc import Set

import torch
from torch import Tensor, nn
from torch.nn import functional

from fedsim.clients.kernels.tracing.table import Idiom, Shape, Table, UnsupportedError
from fedsim.clients.kernels.tracing.tracer import trace_table
from fedsim.models.modules.building import list_trainable_parameters

_COMMON: set[object] = {
    *(nn.Linear, nn.Identity, nn.ReLU, functional.relu, torch.relu, "relu"),
    *(nn.Flatten, torch.flatten, torch.reshape, "flatten", "view", "reshape"),
    *(nn.LogSoftmax, functional.log_softmax, torch.log_softmax, "log_softmax"),
}
_ACTIVATIONS = (
    *(nn.Tanh, torch.tanh, "tanh", nn.Sigmoid, torch.sigmoid, "sigmoid"),
    *(nn.SiLU, functional.silu, nn.GELU, functional.gelu, nn.LeakyReLU, functional.leaky_relu, nn.ELU, functional.elu),
)
_NOT_IN_DENSE = torch.relu_, "relu_", "contiguous", "float", operator.mul, operator.imul
STACK = _COMMON | {*_NOT_IN_DENSE, operator.getitem, len, Idiom.DICT_OUTPUT}
DENSE = _COMMON | {*_ACTIVATIONS, nn.LayerNorm}


def trace_chain(module: nn.Module, input_shape: Shape, spellings: Set[object]) -> Table:
    """Return the table of a chain that uses each trainable parameter once, and no other, or raise UnsupportedError."""
    table = trace_table(module, input_shape, only=spellings)
    if any(layer.inputs != (depth,) for depth, layer in enumerate(table.layers)):
        raise UnsupportedError("the module is not a chain")
    if sorted(map(id, list_parameters(table))) != sorted(map(id, list_trainable_parameters(module))):
        raise UnsupportedError("a parameter is frozen, unused or used twice")
    return table


def list_parameters(table: Table) -> list[Tensor]:
    """Return the weights and biases in the order of their use."""
    tensors = (getattr(layer.operation, name, None) for layer in table.layers for name in ("weight", "bias"))
    return [tensor for tensor in tensors if tensor is not None]
