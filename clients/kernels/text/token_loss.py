"""A language model's cross-entropy, with one new array of the logits' size where PyTorch makes three."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from fedsim.core.model_input_fields import IGNORE_INDEX


def compute_mean_token_loss(logits: Tensor, targets: Tensor) -> Tensor:
    """Return the mean loss of logits (tokens, vocabulary), of which all have a target, or none."""
    loss: Tensor = _CrossEntropy.apply(logits, targets.clamp(min=0)[:, None])  # type: ignore[no-untyped-call]
    return loss * (targets[0] != IGNORE_INDEX)


class _CrossEntropy(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, logits: Tensor, targets: Tensor) -> Tensor:
        logarithms = logits.log_softmax(1)
        context.save_for_backward(logarithms, targets)
        return -logarithms.gather(1, targets).mean()

    @staticmethod
    def backward(context: Any, *gradients: Tensor) -> tuple[Tensor, None]:
        logarithms, targets = context.saved_tensors
        probabilities = logarithms.exp_()
        errors = probabilities.scatter_(1, targets, probabilities.gather(1, targets) - 1)
        return errors.mul_(gradients[0] / len(targets)), None
