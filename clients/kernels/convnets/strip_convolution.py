"""The first convolution of a narrow network, with its max pooling, as a batched matrix product.

As in `WindowConvolution`, each k x k filter is copied to the four positions of a pooling window, and the examples come
last in memory. The patches are not unfolded in full, though. Each image row is copied once for each column of a patch.
The patches of one row of windows, a *strip*, are then k + 1 adjacent rows of that copy. Strips overlap in memory, so
those of a color image stay in the cache (Cho and Brand, "MEC: memory-efficient convolution for deep neural network",
ICML 2017).
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor
from torch.nn import functional

from fedsim.clients.kernels.convnets.conv_layers import (
    BackwardFunction,
    Convolution,
    ForwardBackwardState,
    backpropagate_max_pool,
    max_pool_2x2,
)


@dataclass(frozen=True)
class StripConvolution:
    """A first convolution with stride 1, followed by 2x2 max pooling. It can train several clients at once."""

    convolution: Convolution

    def __call__(self, x: Tensor, state: ForwardBackwardState) -> tuple[Tensor, BackwardFunction]:
        """Return the pooled images and the backward function."""
        weight = state.weights[self.convolution.weight]
        examples = x.shape[-4]
        filters, channels, height, width = weight.shape[-4:]
        strips = self._cut_strips(x if state.lane_shape else x.unsqueeze(0), height, width)
        clients, rows = strips.shape[:2]
        matrix = torch.zeros((clients, 2, 2, filters, height + 1, channels, width + 1))
        _view_filters(matrix).copy_(weight.view(clients, 1, 1, filters, channels, height, width))
        outputs = torch.empty((clients, rows, 4 * filters, strips.shape[3]))
        for client, own in enumerate(matrix.view(clients, 1, 4 * filters, -1).expand(-1, rows, -1, -1)):
            torch.bmm(own, strips[client], out=outputs[client])
        # As 2x2 images with very many channels, the windows use PyTorch's vectorized pooling and its rule for ties.
        windows = outputs.view(clients * rows, 2, 2, -1).permute(0, 3, 1, 2)
        if state.training:
            y, indices = max_pool_2x2(windows)
        else:
            y = outputs.view(clients * rows, 4, -1).amax(1)

        def backward(error: Tensor) -> Tensor:
            error = error.movedim((-2, -4), (-4, -1)).reshape(y.shape)
            spread = backpropagate_max_pool(error, windows, indices).permute(0, 2, 3, 1).view(outputs.shape)
            for client, own in enumerate(matrix.view(clients, 4 * filters, -1)):
                torch.sum(torch.bmm(spread[client], strips[client].mT), 0, out=own)
            state.gradients[self.convolution.weight] = _view_filters(matrix).sum((1, 2)).reshape(weight.shape)
            return error

        return y.view(*state.lane_shape, rows, filters, -1, examples).movedim((-4, -1), (-2, -4)), backward

    def _cut_strips(self, x: Tensor, height: int, width: int) -> Tensor:
        """Return the overlapping view (clients, rows of windows, entries of a patch, windows of a row * examples)."""
        top, side = self.convolution.padding
        x = functional.pad(x, (side, side, top, top)) if top or side else x
        clients, examples = x.shape[:2]
        # PyTorch transposes a matrix block by block, which is several times as fast as its general copy.
        pixels = x.reshape(clients * examples, -1).t().contiguous().view(*x.shape[2:], clients, examples)
        copies = pixels.unfold(2, width + 1, 2).permute(3, 1, 0, 5, 2, 4).contiguous()
        lines = x.shape[2] * (width + 1)
        columns = copies.shape[4] * examples
        shape = clients, (x.shape[3] - height + 1) // 2, (height + 1) * lines, columns
        return copies.as_strided(shape, (x.shape[3] * lines * columns, 2 * lines * columns, columns, 1))


def _view_filters(matrix: Tensor) -> Tensor:
    """View the four copies of the filters as (clients, 2, 2, filters, channels, height, width)."""
    clients, _, _, filters, height, channels, width = matrix.shape
    client, down, right, each, row, channel, _ = matrix.stride()
    shape = clients, 2, 2, filters, channels, height - 1, width - 1
    return matrix.as_strided(shape, (client, down + row, right + 1, each, channel, row, 1))
