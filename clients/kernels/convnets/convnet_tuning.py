"""Choose the order and the implementation of a chain's layers. The choice depends only on shapes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from torch import Tensor

from fedsim.clients.kernels.convnets import winograd
from fedsim.clients.kernels.convnets.conv_layers import (
    AutogradLayer,
    Convolution,
    ConvolutionBias,
    Dense,
    Dropout,
    Layer,
    Pool2x2,
    PooledConvolution,
    PoolingAfterWindowConvolution,
    Relu,
    Reshape,
    WindowConvolution,
    WinogradConvolution,
)
from fedsim.clients.kernels.convnets.norm_layers import BatchNorm
from fedsim.clients.kernels.convnets.strip_convolution import StripConvolution

BATCHABLE_LAYERS = (
    StripConvolution,
    Dense,
    ConvolutionBias,
    Relu,
    Reshape,
    AutogradLayer,
    WindowConvolution,
    PoolingAfterWindowConvolution,
)
"""The types of layers that can train several clients in one batched operation."""


@dataclass(frozen=True)
class FoldedNorm:
    """A batch normalization that evaluation moves into the weight and the bias of the convolution before it."""

    weight: int
    bias: int | None
    norm: BatchNorm


def fold_norms(layers: list[Layer], num_weights: int) -> tuple[FoldedNorm, ...]:
    """Replace each normalization with running statistics that follows a convolution by a bias.

    The indices of these biases follow those of the `num_weights` parameters, in the order of the result.
    """
    folded: list[FoldedNorm] = []
    for depth in reversed(range(len(layers))):
        match layers[depth : depth + 3]:
            case [Convolution(weight), ConvolutionBias(bias), BatchNorm(uses_batch=False) as norm]:
                layers[depth + 1 : depth + 3] = [ConvolutionBias(num_weights + len(folded))]
                folded.append(FoldedNorm(weight, bias, norm))
            case [Convolution(weight), BatchNorm(uses_batch=False) as norm, *_]:
                layers[depth + 1] = ConvolutionBias(num_weights + len(folded))
                folded.append(FoldedNorm(weight, None, norm))
    return tuple(folded)


def reorder_layers_for_speed(
    layers: list[Layer],
    images: dict[int, tuple[int, ...]],
    weights: Sequence[Tensor],
    *,
    evaluation: bool,
) -> tuple[tuple[Layer, ...], int]:
    """Run max pooling as early as possible, and choose the fastest code for each convolution.

    Return the layers, and the position of the first one that has a parameter.
    """
    for depth in reversed(range(len(layers))):
        match layers[depth : depth + 2]:
            case [ConvolutionBias(bias), BatchNorm(uses_batch=True) as norm]:
                layers[depth : depth + 2] = [replace(norm, bias=bias)]
    for depth in range(len(layers)):
        # Pooling first leaves a quarter of the entries to the layers that it passes.
        while layers[depth] == Pool2x2() and depth and _commutes_with_max_pool(layers[depth - 1]):
            layers[depth - 1], layers[depth] = layers[depth], layers[depth - 1]
            depth -= 1
    first, start = next((depth, item) for depth, item in enumerate(layers) if _has_parameters(item))
    if isinstance(start, Dense | Convolution):
        layers[first] = replace(start, is_first=True)
    for depth in reversed(range(len(layers))):
        if isinstance(layer := layers[depth], Convolution) and layer.has_no_stride_dilation_or_groups:
            rest = layers[depth + 1 :]
            weight = weights[layer.weight]
            if _are_strips_faster(layer, rest, weight, evaluation=evaluation):
                layers[depth:] = [StripConvolution(layer), *rest[1:]]
                continue
            layer = replace(layer, pads_sides=layer.padding[1] >= 2 and weight.shape[1] >= 16)
            layers[depth:] = _choose_fastest_convolution(
                layer, rest, images[layer.weight], weight, evaluation=evaluation
            )
    return tuple(layers), first


def _has_parameters(layer: Layer) -> bool:
    if isinstance(layer, BatchNorm):
        return layer.scale is not None or layer.shift is not None
    return isinstance(layer, Dense | Convolution)


def _commutes_with_max_pool(layer: Layer) -> bool:
    """Return whether applying a layer before max pooling equals applying it afterward."""
    if isinstance(layer, Dropout):
        return layer.channels
    return isinstance(layer, ConvolutionBias | Relu) or (isinstance(layer, AutogradLayer) and layer.increasing)


def _is_elementwise_layer(layer: Layer) -> bool:
    return isinstance(layer, ConvolutionBias | Relu) or (isinstance(layer, AutogradLayer) and layer.elementwise)


def _are_strips_faster(layer: Convolution, rest: list[Layer], weight: Tensor, *, evaluation: bool) -> bool:
    filters, channels, height, width = weight.shape
    if not layer.is_first or rest[:1] != [Pool2x2()] or min(height, width) < 5:
        return False
    if evaluation:
        return channels * filters <= 12
    # The window form trains the narrowest layers as fast, and oneDNN's forward pass alone is faster for the others.
    return filters < 16 and 12 < channels * filters <= 32


def _choose_fastest_convolution(
    layer: Convolution,
    rest: list[Layer],
    image: tuple[int, ...],
    weight: Tensor,
    *,
    evaluation: bool,
) -> list[Layer]:
    """Return the fastest form of a convolution, followed by the layers `rest`. It may absorb their pooling."""
    if winograd.is_winograd_faster(
        weight.shape, layer.stride, layer.padding, layer.dilation, 1
    ) and winograd.has_even_height_and_width(image):
        return [WinogradConvolution(layer.weight), *rest]
    between = next((depth for depth, other in enumerate(rest) if not _is_elementwise_layer(other)), None)
    if between is None or not isinstance(pool := rest[between], Pool2x2):
        return [layer, *rest]
    filters, channels, height, width = weight.shape
    # The window form has 1.4 times the operations for 5x5 filters, and 1.8 times for 3x3. It wins where PyTorch's own
    # passes are weak: with few channels, and most of all for the input gradient, which the first layer does not need.
    if min(height, width) >= 5 and channels * filters <= (12 if layer.is_first or evaluation else 200):
        windows = WindowConvolution(layer, image, weight.shape)
        return [windows, *rest[:between], PoolingAfterWindowConvolution(pool.mean), *rest[between + 1 :]]
    if between == 0 and not pool.mean:
        # The sparse weight gradient needs rows that fill SIMD vectors, and many windows per sum.
        return [PooledConvolution(layer, sparse=channels >= 16 and image[1] * image[2] >= 100), *rest[1:]]
    return [layer, *rest]
