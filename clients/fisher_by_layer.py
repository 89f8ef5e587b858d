"""The diagonal Fisher information of a model that never mixes examples, without a Jacobian for each example.

An example's gradient of a linear weight is g a^T, as in `clipped_gradients`. So the sum of its squares over the
examples and their scores is one product of the squared factors.
"""

from __future__ import annotations

from functools import partial

import torch
from torch import Tensor, nn

from fedsim.clients.kernels.step_hooks.clipped_gradients import (
    factor_gradients,
    find_plain_layers,
    record_layers,
    split_into_chunks,
)
from fedsim.models.modules.tied_weights import call_with_parameters
from fedsim.task import Loss


def compute_fisher_by_layer(module: nn.Module, loss: Loss, weights: dict[str, Tensor], x: Tensor) -> Tensor | None:
    """Return what `compute_fisher_information` does, or None unless only linear layers and convolutions train."""
    if not (layers := find_plain_layers(module)):
        return None
    leaves = {name: weight.detach().requires_grad_() for name, weight in weights.items()}

    def compute_scores(examples: Tensor) -> Tensor:
        scores = loss.compute_fisher_scores(call_with_parameters(module, leaves, examples))
        assert scores is not None, "scenario validation rejects a loss without Fisher scores"
        return scores.reshape(len(examples), -1)

    sizes = [weight.numel() for weight in weights.values()]
    total = torch.zeros(sum(sizes), dtype=torch.float64, device=x.device)
    for chunk in split_into_chunks(len(x), layers, len(total), x.device):
        if (recorded := record_layers(layers, partial(compute_scores, x[chunk]))) is None:
            return None
        scores, inputs, outputs = recorded
        sums: list[Tensor] = []
        for column in torch.eye(scores.shape[1], device=x.device):
            gradients = torch.autograd.grad(scores, outputs, column.expand_as(scores), retain_graph=True)
            terms = [term for parts in zip(layers, inputs, gradients, strict=True) for term in factor_gradients(*parts)]
            squares = [left.square() for left, _ in terms]
            sums = list(map(torch.add, sums, squares)) if sums else squares
        for left, (_, right), part in zip(sums, terms, total.split_with_sizes(sizes), strict=True):
            part.add_(left.sum(0) if right is None else (left.T @ right.square()).view(-1))
    return total
