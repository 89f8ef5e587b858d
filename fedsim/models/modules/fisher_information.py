"""The diagonal Fisher information of a module: how strongly its predictions depend on each parameter."""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor, nn
from torch.func import jacrev

from fedsim.models.modules.quiet_vmap import quiet_vmap
from fedsim.models.modules.tied_weights import call_with_parameters
from fedsim.system.memory_limit import is_allocation_error
from fedsim.task import Loss

CHUNK_ELEMENTS = 1 << 22
"""The maximum number of Jacobian entries that are held in memory at once."""


def compute_fisher_information(module: nn.Module, loss: Loss, weights: dict[str, Tensor], x: Tensor) -> Tensor:
    """Return the diagonal Fisher information of a module at `weights`, as a flat vector summed over the batch `x`.

    For one example, it is the expected squared gradient of log p(y), where the label y is drawn from the model's
    predicted distribution p.
    """

    def compute_scores(parameters: dict[str, Tensor], example: Tensor) -> Tensor:
        # The squared gradients of these values sum to the example's Fisher information.
        values = loss.compute_fisher_scores(call_with_parameters(module, parameters, example.unsqueeze(0)))
        assert values is not None, "scenario validation rejects a loss without Fisher scores"
        return values.reshape(-1)

    if x.is_cuda and any(isinstance(chunk_size, nn.RNNBase) for chunk_size in module.modules()):
        return _compute_fisher_by_autograd(compute_scores, weights, x)
    size = sum(weight.numel() for weight in weights.values())
    rows = compute_scores(weights, x[0]).numel()
    chunk_size = max(
        1, CHUNK_ELEMENTS // (size * rows)
    )  # The chunk size affects rounding, so only the module decides it.
    compute_jacobians = quiet_vmap(jacrev(compute_scores), in_dims=(None, 0))
    total = torch.zeros(size, dtype=torch.float64, device=x.device)
    for first in range(0, len(x), chunk_size):
        try:
            jacobians = compute_jacobians(weights, x[first : first + chunk_size])  # Each is (batch, rows, *shape).
        except torch.OutOfMemoryError:
            raise
        except RuntimeError as error:  # torch.func cannot transform this module
            if is_allocation_error(error):
                raise
            return _compute_fisher_by_autograd(compute_scores, weights, x)
        total += torch.cat([jacobians[name].square().sum((0, 1)).flatten() for name in weights]).double()
    return total


def _compute_fisher_by_autograd(
    compute_scores: Callable[[dict[str, Tensor], Tensor], Tensor], weights: dict[str, Tensor], x: Tensor
) -> Tensor:
    """Compute the diagonal Fisher information with one backward pass for each example and model output.

    This is the fallback for modules that do not work with `torch.func`, such as recurrent networks on a GPU.
    """
    leaves = {name: weight.detach().requires_grad_() for name, weight in weights.items()}
    total = torch.zeros(sum(weight.numel() for weight in weights.values()), dtype=torch.float64, device=x.device)
    # cuDNN is turned off because it has no backward pass for a recurrent module in evaluation mode.
    enabled = torch.backends.cudnn.enabled
    torch.backends.cudnn.enabled = False
    try:
        with torch.enable_grad():
            for example in x:
                for score in compute_scores(leaves, example):
                    parts = torch.autograd.grad(score, [*leaves.values()], retain_graph=True, materialize_grads=True)
                    total += torch.cat([part.flatten() for part in parts]).square()
    finally:
        torch.backends.cudnn.enabled = enabled
    return total
