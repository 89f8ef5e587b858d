"""Find the head of a model: the layer that computes its outputs."""

from __future__ import annotations

from collections.abc import Collection, Sequence

import torch
from torch import Tensor, nn

from fedsim.core import Layout
from fedsim.models.modules import torch_private
from fedsim.models.modules.buffers import evaluation_mode
from fedsim.models.modules.random_generators import restoring_generators
from fedsim.models.modules.restore_after_forward import restoring_module_tensors

HEAD_NAMES = ("head", "classifier")
"""A submodule with one of these names is taken to be the model's head, even if it is not the last layer."""


def list_parameters_by_last_use(module: nn.Module, x: Tensor) -> list[str]:
    """Return the trainable parameters on which the output for the batch `x` depends, in the order of their last use.

    >>> class Net(nn.Module):
    ...     def __init__(self):
    ...         super().__init__()
    ...         self.last, self.unused, self.first = (nn.Linear(2, 2, bias=False) for _ in range(3))
    ...
    ...     def forward(self, x):
    ...         return self.last(self.first(x))
    >>> list_parameters_by_last_use(Net(), torch.ones(1, 2))
    ['first.weight', 'last.weight']
    """
    # Unlike module hooks, the autograd graph also covers TorchScript and functional calls.
    last_use: dict[int, int] = {}
    with restoring_generators(x.device), restoring_module_tensors(module), evaluation_mode([module]):
        with torch.enable_grad():
            output = module(x)
        pending = [output.grad_fn]
        visited = {None}
        while pending:
            if (node := pending.pop()) in visited:
                continue
            visited.add(node)
            for source, _ in node.next_functions:
                pending.append(source)
                if hasattr(source, "variable"):
                    key = id(source.variable)
                    last_use[key] = max(last_use.get(key, 0), torch_private.get_sequence_number(node))
    used = {name: last_use[id(value)] for name, value in module.named_parameters() if id(value) in last_use}
    return sorted(used, key=used.__getitem__)


def find_head_tensors(layout: Layout, used: Sequence[str], skipped_layers: Collection[str]) -> tuple[str, ...]:
    """Return the tensors of the submodule `head` or `classifier`, or else those of the last layer.

    If that would be the whole model, as in a linear model, the head is the last parameter, which is the bias.

    Parameters
    ----------
    used : the parameters in the order in which the model uses them.
    skipped_layers : layers that are no head by themselves. If they follow the last other layer, they join it.
    """
    paths = [name.split(".")[:-1] for name in reversed(used)]
    named = [".".join(path[: k + 1]) for path in paths for k, part in enumerate(path) if part in HEAD_NAMES]
    layers = [get_layer_path(name) for name in used]
    last = max((k for k, layer in enumerate(layers) if layer not in skipped_layers), default=-1)
    for candidate in (named[:1], layers[last:], layers[-1:]):
        prefixes = tuple(f"{layer}." for layer in candidate)
        head = tuple(name for name in layout.names + layout.buffers.writable_names if name.startswith(prefixes))
        if head and not set(head).issuperset(layout.names):
            return head
    return layout.names[-1:]


def get_layer_path(name: str) -> str:
    """Return the path of the layer that owns a tensor, also if `torch.nn.utils.parametrize` has moved the tensor."""
    return name.rpartition(".")[0].partition(".parametrizations.")[0]
