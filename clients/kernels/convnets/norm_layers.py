"""Batch normalization with a hand-written backward pass, for any memory order.

Batch normalization cancels the bias of the layer before it, so the kernel `convolution` gives that bias a gradient of
exactly zero. Autograd leaves rounding noise there, which Adam can magnify.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from math import prod

import torch
from torch import Tensor
from torch.nn.utils.fusion import fuse_conv_bn_weights

from fedsim.clients.kernels.convnets.conv_layers import BackwardFunction, ForwardBackwardState, aten


@dataclass(frozen=True, eq=False)
class BatchNorm:
    """Batch normalization over all axes but the second, for one client. It updates the module's buffers in place.

    Attributes
    ----------
    scale, shift : the indices of gamma and beta among the model's parameters, if the layer has them.
    running : the running mean and variance, if the layer reads or updates them.
    counter : the number of batches so far, if the layer counts them.
    momentum : the weight of a batch in the running statistics. None gives all counted batches the same weight.
    uses_batch : whether the layer normalizes with the statistics of the batch, and not with the running ones.
    bias : the index of a bias that precedes the layer, but was not added. The mean of the batch cancels it.
    """

    scale: int | None
    shift: int | None
    running: tuple[Tensor, Tensor] | None
    counter: Tensor | None
    momentum: float | None
    eps: float
    uses_batch: bool
    bias: int | None = None

    def __call__(self, x: Tensor, state: ForwardBackwardState) -> tuple[Tensor, BackwardFunction]:
        """Return the output and its backward function."""
        scale, shift = self._get_parameters(state.weights)
        order = sorted(range(x.ndim), key=lambda axis: -x.stride()[axis])
        shape = [x.shape[axis] for axis in order]
        axis = order.index(1)
        blocks = x.permute(order).reshape(prod(shape[:axis]), shape[axis], -1).contiguous()
        if self.uses_batch:
            mean, variance = _compute_statistics(blocks)
            self._update_buffers(mean, variance, x.numel() // len(mean), state.weights)
        else:
            assert self.running is not None, "a layer without running statistics uses those of the batch"
            mean, variance = self.running

        def restore_axes(blocks: Tensor) -> Tensor:
            return blocks.view(shape).permute([order.index(axis) for axis in range(len(order))])

        def backward(error: Tensor) -> Tensor:
            error = error.permute(order).reshape(blocks.shape).contiguous()
            statistics = mean, variance, mean, (variance + self.eps).rsqrt_()
            of_input, of_scale, of_shift = aten.native_batch_norm_backward.default(
                error, blocks, scale, *statistics, self.uses_batch, self.eps, (True, True, True)
            )
            gradients = {self.scale: of_scale, self.shift: of_shift, self.bias: torch.zeros_like(mean)}
            state.gradients.update((index, value) for index, value in gradients.items() if index is not None)
            return restore_axes(of_input)

        y = torch.native_batch_norm(blocks, scale, shift, mean, variance, False, 0.0, self.eps)[0]
        return restore_axes(y), backward

    def fold(self, weights: Sequence[Tensor], weight: Tensor, bias: Tensor | None) -> tuple[Tensor, Tensor]:
        """Return the weight and the bias of a convolution that includes this layer, with its running statistics."""
        assert self.running is not None, "only running statistics can be folded"
        scale, shift = self._get_parameters(weights)
        return fuse_conv_bn_weights(weight, bias, *self.running, self.eps, scale, shift)

    def _get_parameters(self, weights: Sequence[Tensor]) -> list[Tensor | None]:
        return [None if index is None else weights[index] for index in (self.scale, self.shift)]

    def _update_buffers(self, mean: Tensor, variance: Tensor, count: int, weights: Sequence[Tensor]) -> None:
        momentum = self.momentum or 0.0
        if self.counter is not None:
            self.counter.add_(1)
            momentum = 1.0 / float(self.counter) if self.momentum is None else momentum
        if self.running is not None:
            self.running[0].lerp_(mean if self.bias is None else mean + weights[self.bias], momentum)
            self.running[1].lerp_(variance * (count / (count - 1)), momentum)


def _compute_statistics(blocks: Tensor) -> tuple[Tensor, Tensor]:
    """Return the mean and the biased variance of (outer, channels, inner) for each channel."""
    # PyTorch's own statistics are either not vectorized, or lose digits in one long float32 sum.
    count = len(blocks) * blocks.shape[2]
    mean = blocks.sum(0).sum(1).div_(count)
    centered = blocks - mean.unsqueeze(1)
    return mean, centered.mul_(centered).sum(0).sum(1).div_(count)
