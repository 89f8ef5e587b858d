"""Choose the order and the implementation of a chain's layers. The choice depends only on shapes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from torch import Tensor

from fedsim.clients.kernels import winograd
from fedsim.clients.kernels.conv_layers import (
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
    WindowConvolution,
    WinogradConvolution,
)


def reorder_layers_for_speed(
    layers: list[Layer], images: dict[int, tuple[int, ...]], weights: Sequence[Tensor]
) -> tuple[tuple[Layer, ...], int]:
    """Speed up a convolutional network: run max pooling earlier, and use the fastest code for each convolution."""
    # The choice of an implementation depends only on the shapes of the images and the weights.
    for depth in range(len(layers)):
        # Pooling first leaves a quarter of the entries to the layers that it passes.
        while layers[depth] == Pool2x2() and depth and _commutes_with_max_pool(layers[depth - 1]):
            layers[depth - 1], layers[depth] = layers[depth], layers[depth - 1]
            depth -= 1
    first, start = next((depth, item) for depth, item in enumerate(layers) if isinstance(item, Dense | Convolution))
    layers[first] = replace(start, is_first=True)
    for depth in reversed(range(len(layers))):
        if isinstance(layer := layers[depth], Convolution) and layer.has_no_stride_dilation_or_groups:
            layers[depth:] = _choose_fastest_convolution(
                layer, layers[depth + 1 :], images[layer.weight], weights[layer.weight]
            )
    return tuple(layers), first


def _commutes_with_max_pool(layer: Layer) -> bool:
    """Return whether applying a layer before max pooling equals applying it afterward."""
    if isinstance(layer, Dropout):
        return layer.channels
    return isinstance(layer, ConvolutionBias | Relu) or (isinstance(layer, AutogradLayer) and layer.increasing)


def _is_elementwise_layer(layer: Layer) -> bool:
    return isinstance(layer, ConvolutionBias | Relu) or (isinstance(layer, AutogradLayer) and layer.elementwise)


def _choose_fastest_convolution(
    layer: Convolution, rest: list[Layer], image: tuple[int, ...], weight: Tensor
) -> list[Layer]:
    """Replace a convolution layer with its fastest implementation, and return it followed by the remaining layers.

    `rest` holds the layers after the convolution. A pooling layer among them may be fused with it.
    """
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
    if min(height, width) >= 5 and channels * filters <= (12 if layer.is_first else 200):
        windows = WindowConvolution(layer, image, weight.shape)
        return [windows, *rest[:between], PoolingAfterWindowConvolution(pool.mean), *rest[between + 1 :]]
    if between == 0 and not pool.mean:
        # The sparse weight gradient needs rows that fill SIMD vectors, and many windows per sum.
        return [PooledConvolution(layer, sparse=channels >= 16 and image[1] * image[2] >= 100), *rest[1:]]
    return [layer, *rest]
