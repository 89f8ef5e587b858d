"""The sum of a batch's per-example gradients, each clipped to a norm. A gradient that is not finite counts as 0.

In a model that never mixes examples, one backward pass gives the gradient g of each example's loss at each layer's
output. With the layer's input a, the example's gradient of a linear weight is g a^T, whose norm is |g| |a| (Goodfellow,
arXiv 1510.01799). So those gradients are never formed. A convolution's are, because they are small.

A batch is clipped and added in chunks, so that the memory does not grow with it. The chunks' sizes set the rounding.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor, nn

from fedsim.models.modules import torch_private
from fedsim.models.modules.building import list_trainable_parameters

Layer = nn.Linear | nn.Conv2d
MAX_CHUNK = 256
MAX_CONVOLUTION_CHUNK = 32
MAX_CHUNK_GRADIENT_VALUES = 1 << 22
GPU_CHUNK_FACTOR = 8
"""A CPU is fastest if a chunk fits in its cache, and a GPU if there are few calls."""


def split_into_chunks(count: int, layers: list[Layer], num_parameters: int, device: torch.device) -> list[slice]:
    """Split a batch evenly, for `sum_clipped_by_layer`, or for `sum_clipped_rows` if there are no `layers`."""
    most: float = MAX_CHUNK
    if not layers:
        most = min(most, MAX_CHUNK_GRADIENT_VALUES / num_parameters)
    elif any(isinstance(layer, nn.Conv2d) for layer in layers):
        most = MAX_CONVOLUTION_CHUNK
    if device.type != "cpu":
        most *= GPU_CHUNK_FACTOR
    chunks = -(-count // max(1, int(most)))
    return [slice(*ends) for ends in pairwise(count * k // chunks for k in range(chunks + 1))]


def sum_clipped_rows(rows: Tensor, bound: float) -> Tensor:
    """Return the sum of the clipped rows of (batch, d), which is overwritten."""
    factors = _compute_factors(torch.linalg.vector_norm(rows, dim=1), bound)
    return factors @ rows.nan_to_num_(0.0, 0.0, 0.0)


def _compute_factors(norms: Tensor, bound: float) -> Tensor:
    return torch.where(norms.isfinite(), (bound / norms).clamp(max=1.0), 0.0)


def find_plain_layers(module: nn.Module) -> list[Layer]:
    """Return the linear and convolutional layers if they hold exactly the trained parameters, and otherwise none."""
    layers: list[Any] = [
        layer for layer in module.modules() if type(layer) is nn.Linear or _is_plain_convolution(layer)
    ]
    held = [id(weight) for layer in layers for weight in layer.parameters()]
    return layers if held == [id(weight) for weight in list_trainable_parameters(module)] else []


def _is_plain_convolution(layer: nn.Module) -> bool:
    if type(layer) is not nn.Conv2d:
        return False
    is_zero_padded = layer.padding_mode == "zeros" and not isinstance(layer.padding, str)
    return is_zero_padded and layer.groups == 1 and layer.dilation == (1, 1)


def sum_clipped_by_layer(
    layers: list[Layer], compute_losses: Callable[[], Tensor], bound: float, total: Tensor
) -> Tensor | None:
    """Add the sum to the flat `total`, and return the examples' losses, or None as `record_layers` does."""
    recorded = record_layers(layers, compute_losses)
    if recorded is None:
        return None
    losses, inputs, outputs = recorded
    gradients = torch.autograd.grad(losses, outputs, torch.ones_like(losses))
    terms = [term for parts in zip(layers, inputs, gradients, strict=True) for term in factor_gradients(*parts)]
    norms = torch.stack([_compute_norms(left, right) for left, right in terms])
    factors = _compute_factors(torch.linalg.vector_norm(norms, dim=0), bound)
    sizes = [weight.numel() for layer in layers for weight in layer.parameters()]
    for (left, right), part in zip(terms, total.split_with_sizes(sizes), strict=True):
        rows = left.nan_to_num_(0.0, 0.0, 0.0)
        if right is None:
            part.add_(factors @ rows)
        else:
            part.add_(((rows * factors[:, None]).T @ right.nan_to_num(0.0, 0.0, 0.0)).view(-1))
    return losses.detach()


def record_layers(
    layers: list[Layer], compute: Callable[[], Tensor]
) -> tuple[Tensor, tuple[Tensor, ...], tuple[Tensor, ...]] | None:
    """Return a result with one row for each example, and the layers' inputs and outputs.

    Return None unless every layer runs once, on one row for each example.
    """
    calls: dict[nn.Module, list[tuple[Tensor, Tensor]]] = {layer: [] for layer in layers}

    def record(layer: nn.Module, inputs: tuple[Tensor, ...], output: Tensor) -> None:
        calls[layer].append((inputs[0].detach(), output))

    with ExitStack() as stack, torch.enable_grad():
        for layer in layers:
            stack.enter_context(layer.register_forward_hook(record))
        result = compute()
    if not all(_ran_once_on_batch(layer, calls[layer], len(result)) for layer in layers):
        return None
    inputs, outputs = zip(*(calls[layer][0] for layer in layers), strict=True)
    return result, inputs, outputs


def _ran_once_on_batch(layer: Layer, calls: list[tuple[Tensor, Tensor]], size: int) -> bool:
    if len(calls) != 1:
        return False
    x, output = calls[0]
    # After an in-place activation, the gradient at `output` would be that of the activation's result.
    return x.ndim == layer.weight.ndim and len(x) == size and torch_private.get_version(output) == 0


def factor_gradients(layer: Layer, x: Tensor, gradient: Tensor) -> list[tuple[Tensor, Tensor | None]]:
    """Return each parameter's per-example gradients as rows, or as two factors whose rows' outer products they are."""
    weight: tuple[Tensor, Tensor | None]
    if isinstance(layer, nn.Linear):
        weight = (gradient, x)
        bias = gradient
    else:
        rows = torch.bmm(gradient.flatten(2), _extract_patches(layer, x).transpose(1, 2))
        weight = (rows.reshape(len(x), -1), None)
        bias = gradient.sum((2, 3))
    return [weight] if layer.bias is None else [weight, (bias, None)]


def _extract_patches(layer: Any, x: Tensor) -> Tensor:
    """Return a convolution's input as (batch, inputs of a filter, positions). On a CPU, `F.unfold` is half as fast."""
    rows, columns = layer.padding
    patches = nn.functional.pad(x.contiguous(), (columns, columns, rows, rows))
    for axis, size, stride in zip((2, 3), layer.kernel_size, layer.stride, strict=True):
        patches = patches.unfold(axis, size, stride)
    return patches.permute(0, 1, 4, 5, 2, 3).flatten(1, 3).flatten(2)


def _compute_norms(left: Tensor, right: Tensor | None) -> Tensor:
    norms: Tensor = torch.linalg.vector_norm(left, dim=1)
    return norms if right is None else norms * torch.linalg.vector_norm(right, dim=1)
