"""The layers of the `convolution` kernel, each with a hand-written backward pass.

Calling a layer returns its output and a function that maps the gradient of the output to the gradient of the input.
That function also stores the gradient of the layer's parameter. Images always have the shape (B, C, H, W), but each
convolution stores them in the order that suits it: channels last, or examples last.

The layers in `BATCHABLE` also take a lane of A clients. Their inputs and weights then have a leading axis of length A.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from math import prod
from typing import Any, Protocol

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from fedsim.clients.kernels import winograd

aten = torch.ops.aten
Backward = Callable[[Tensor], Tensor]
Pair = tuple[int, int]

_VECTOR = 8
"""The number of float32 values in an AVX2 vector."""


@dataclass
class Pass:
    """The state of one pass over a batch.

    Attributes
    ----------
    weights : the module's trainable parameters, detached.
    training : whether a backward pass follows.
    rate : if given, dense layers take a plain SGD step with this rate in place, and store no gradient.
    lane : the leading axis of all tensors: (A,) for a lane, and () for a single client.
    gradients : filled by the backward pass, by the index of the parameter.
    """

    weights: Sequence[Tensor]
    training: bool = True
    rate: float | None = None
    lane: tuple[int, ...] = ()
    gradients: dict[int, Tensor] = field(default_factory=dict)


class Layer(Protocol):
    """One operation of a chain."""

    def __call__(self, x: Tensor, state: Pass, /) -> tuple[Tensor, Backward]:
        """Return the output for the batch `x`, and the layer's backward pass."""


@dataclass(frozen=True)
class Dense:
    """A linear layer, y = x W^T + b, that refers to W and b by their indices among the parameters.

    The `first` layer of a chain does not compute the gradient of its input.
    """

    weight: int
    bias: int | None
    first: bool = False

    def __call__(self, x: Tensor, state: Pass) -> tuple[Tensor, Backward]:
        """Return the linear layer's output and its backward function."""
        weight = state.weights[self.weight]

        def backward(error: Tensor) -> Tensor:
            before = error if self.first else error @ weight  # This must precede the change of the weights.
            if state.rate is None:
                state.gradients[self.weight] = error.mT @ x
            else:
                (weight.baddbmm_ if state.lane else weight.addmm_)(error.mT, x, alpha=-state.rate)
            if self.bias is not None:
                state.gradients[self.bias] = error.sum(-2)
            return before

        y = x @ weight.mT
        return y if self.bias is None else y.add_(state.weights[self.bias].unsqueeze(-2)), backward


@dataclass(frozen=True)
class Bias:
    """Adds the bias of a convolution to (..., C, H, W) in place. As a layer of its own, it can follow the pooling."""

    weight: int

    def __call__(self, x: Tensor, state: Pass) -> tuple[Tensor, Backward]:
        """Add the bias, and return the output and the backward function."""
        bias = state.weights[self.weight].view(*state.lane, 1, -1, 1, 1)

        def backward(error: Tensor) -> Tensor:
            state.gradients[self.weight] = error.sum_to_size(bias.shape).reshape(*state.lane, -1)
            return error

        return x.add_(bias), backward


@dataclass(frozen=True)
class Relu:
    """The ReLU activation, max(x, 0)."""

    def __call__(self, x: Tensor, state: Pass) -> tuple[Tensor, Backward]:
        """Apply ReLU, and return the output and the backward function."""
        y = x.relu()
        return y, lambda error: aten.threshold_backward.default(error, y, 0)


@dataclass(frozen=True)
class Dropout:
    """Dropout of single entries, or of whole `channels`. It draws the same mask as PyTorch does in a plain module."""

    p: float
    channels: bool = False

    def __call__(self, x: Tensor, state: Pass) -> tuple[Tensor, Backward]:
        """Apply dropout, and return the output and the backward function."""
        # PyTorch fills a mask in the order of its memory, so the mask must not inherit the order of `x`.
        mask = functional.dropout(torch.ones((*x.shape[:2], 1, 1) if self.channels else x.shape), self.p)
        return x * mask, lambda error: error * mask


@dataclass(frozen=True)
class Reshape:
    """Reshapes each example of a batch to `shape`."""

    shape: tuple[int, ...]

    def __call__(self, x: Tensor, state: Pass) -> tuple[Tensor, Backward]:
        """Reshape the examples, and return the output and the backward function."""
        # The copy restores the memory order of `x`, in which the earlier layers are fastest.
        return x.reshape(*state.lane, -1, *self.shape), lambda error: torch.empty_like(x).copy_(error.reshape(x.shape))


@dataclass(frozen=True)
class Function:
    """Any other operation without parameters. Autograd differentiates it.

    An `elementwise` function treats each entry separately. It may also be `increasing`.
    """

    apply: Callable[[Tensor], Tensor]
    elementwise: bool = False
    increasing: bool = False

    def __call__(self, x: Tensor, state: Pass) -> tuple[Tensor, Backward]:
        """Apply the function, and return the output and the backward function."""
        if not state.training:
            return self.apply(x.clone() if self.elementwise else x), lambda error: error
        with torch.inference_mode(mode=False):
            leaf = x.clone().requires_grad_()
            if self.elementwise:
                y = self.apply(leaf.clone())  # An activation may work in place.
            else:
                y = torch.unflatten(self.apply(leaf.flatten(0, len(state.lane))), 0, (*state.lane, -1))
        return y.detach(), lambda error: torch.autograd.grad(y, leaf, error)[0]


@dataclass(frozen=True)
class Pool:
    """Takes the maximum or the `mean` of each 2x2 window."""

    mean: bool = False

    def __call__(self, x: Tensor, state: Pass) -> tuple[Tensor, Backward]:
        """Pool the images, and return the output and the backward function."""
        x = channels_last(x)
        if self.mean:
            return Function(lambda x: functional.avg_pool2d(x, 2))(x, state)
        y, places = _pool(x)
        return y, lambda error: _unpool(error, x, places)


@dataclass(frozen=True)
class Convolution:
    """A convolution without bias, in the channels-last format. `weight` and `first` are as in `Dense`."""

    weight: int
    stride: Pair
    padding: Pair
    dilation: Pair
    groups: int
    first: bool = False

    @property
    def is_simple(self) -> bool:
        """Whether the convolution has no stride, no dilation and no groups."""
        return (self.stride, self.dilation, self.groups) == ((1, 1), (1, 1), 1)

    def __call__(self, x: Tensor, state: Pass) -> tuple[Tensor, Backward]:
        """Convolve the images, and return the output and the backward function."""
        x, weight = channels_last(x), channels_last(state.weights[self.weight])

        def backward(error: Tensor) -> Tensor:
            before, state.gradients[self.weight] = self.differentiate(error, x, weight, (not self.first, True))
            return before

        return self.convolve(x, weight), backward

    def convolve(self, x: Tensor, weight: Tensor) -> Tensor:
        """Return the output for images `x`."""
        return functional.conv2d(x, weight, None, self.stride, self.padding, self.dilation, self.groups)

    def differentiate(
        self, error: Tensor, x: Tensor, weight: Tensor, wanted: tuple[bool, bool]
    ) -> tuple[Tensor, Tensor]:
        """Return the gradients of the input and of the weight. Only those that are `wanted` are defined."""
        geometry = self.stride, self.padding, self.dilation, False, (0, 0), self.groups
        of_input, of_weight, _ = aten.convolution_backward.default(error, x, weight, None, *geometry, (*wanted, False))
        return of_input, of_weight


@dataclass(frozen=True)
class WinogradConvolution:
    """A 3x3 convolution computed with Winograd's algorithm, which is faster for layers with many channels."""

    weight: int

    def __call__(self, x: Tensor, state: Pass) -> tuple[Tensor, Backward]:
        """Convolve the images, and return the output and the backward function."""
        x, weight = channels_last(x), state.weights[self.weight]

        def backward(error: Tensor) -> Tensor:
            before, state.gradients[self.weight] = winograd.differentiate(error, x, weight)
            return before

        return winograd.convolve(x, weight), backward


@dataclass(frozen=True)
class PooledConvolution:
    """A simple convolution and 2x2 max pooling, in the channels-last format.

    Only the maximum of a window has a gradient, so three quarters of the usual backward pass multiply by zero. If
    `sparse` is set, the weight gradient skips these products.
    """

    convolution: Convolution
    sparse: bool

    def __call__(self, x: Tensor, state: Pass) -> tuple[Tensor, Backward]:
        """Convolve and pool the images, and return the output and the backward function."""
        layer = self.convolution
        x, weight = channels_last(x), state.weights[layer.weight]
        filters = weight.shape[0]
        # Convolution and pooling are several times as fast if the filters fill whole SIMD vectors.
        weight = channels_last(_pad_axis(weight, 0, -filters % _VECTOR))
        unpooled = layer.convolve(x, weight)
        y, places = _pool(unpooled)

        def backward(error: Tensor) -> Tensor:
            error = _pad_axis(error, 1, -filters % _VECTOR)
            wanted = not layer.first, not self.sparse
            before, gradient = layer.differentiate(_unpool(error, unpooled, places), x, weight, wanted)
            if self.sparse:
                gradient = self._sum_patches(error, places, x, weight.shape)
            state.gradients[layer.weight] = gradient[:filters]
            return before

        return y[:, :filters], backward

    def _sum_patches(self, error: Tensor, places: Tensor, x: Tensor, shape: torch.Size) -> Tensor:
        """Return the weight gradient: each filter adds up the input patches of its maxima.

        `embedding_bag` computes such weighted sums of selected rows. It runs once for each row of the filter, because a
        table of patch rows stays in the cache, and a table of whole patches does not.
        """
        filters, channels, height, width = shape
        above, beside = self.convolution.padding
        padded = functional.pad(x.permute(0, 2, 3, 1), (0, 0, beside, beside, above, above))
        patch_rows = padded.unfold(2, width, 1).transpose(3, 4)  # (B, padded height, output width, width, channels)
        examples, rows, columns = patch_rows.shape[:3]
        table = patch_rows.reshape(-1, width * channels)
        corners = places.contiguous().add(torch.arange(examples).view(-1, 1, 1, 1) * (rows * columns)).view(-1)
        bags = torch.arange(0, len(corners), prod(places.shape[2:]))  # There is one bag per example and filter.
        factors = error.contiguous().view(-1)
        gradient = torch.empty((height, filters, width, channels))
        for row in range(height):
            sums = torch.embedding_bag(table[row * columns :], corners, bags, per_sample_weights=factors)[0]
            torch.sum(sums.view(examples, filters, width, channels), 0, out=gradient[row])
        return gradient.permute(1, 3, 0, 2)


class WindowConvolution:
    """A convolution before 2x2 pooling, computed as one matrix product. This is fastest for few channels.

    The four outputs of a pooling window read one input patch with the side k + 1. Each filter is copied to its four
    offsets in such a patch, which gives a matrix (4 * filters, patch). It multiplies the patches (patch, windows * B).
    Compared with the usual unfolding, there are a quarter as many patches to copy, and the matrix is less narrow.

    The output is (4, B, filters, H / 2, W / 2), with the examples last in memory. `WindowPool` reduces its first axis.
    `image` is the shape (C, H, W) of the input, and `filters` that of the weight.
    """

    def __init__(self, convolution: Convolution, image: Sequence[int], filters: Sequence[int]) -> None:
        self._convolution, self._image = convolution, image
        count, channels, height, width = filters
        above, beside = convolution.padding
        # Pixels are numbered from 1, and the padding is pixel 0.
        numbers = functional.pad(torch.arange(1, prod(image) + 1).view(*image), (beside, beside, above, above))
        patches = numbers.unfold(1, height + 1, 2).unfold(2, width + 1, 2).permute(0, 3, 4, 1, 2)
        self._windows, self._pixels = patches.shape[3:], patches.flatten()
        # For the backward pass: the entries of the patches, sorted by pixel, and where each pixel's entries start.
        uses = torch.bincount(self._pixels, minlength=prod(image) + 1)
        self._entries, self._starts = self._pixels.argsort(stable=True)[int(uses[0]) :], uses.cumsum(0)[:-1] - uses[0]
        # The places of the four copies in the matrix, and the weight at each place. A zero follows the last weight.
        self._matrix = 4 * count, channels * (height + 1) * (width + 1)
        places = torch.arange(prod(self._matrix)).view(2, 2, count, channels, height + 1, width + 1)
        copies = [places[i, j, :, :, i : i + height, j : j + width] for i in (0, 1) for j in (0, 1)]
        self._copies = torch.stack(copies).flatten()
        self._sources = torch.full((prod(self._matrix),), prod(filters))
        self._sources[self._copies] = torch.arange(prod(filters)).repeat(4)

    def __call__(self, x: Tensor, state: Pass) -> tuple[Tensor, Backward]:
        """Return the four outputs of each pooling window, and the backward function."""
        index, lane, examples = self._convolution.weight, state.lane, x.shape[-4]
        weight, (rows, size) = state.weights[index], self._matrix
        pixels = torch.empty((*lane, 1 + prod(self._image), examples))
        pixels[..., 0, :], pixels[..., 1:, :] = 0.0, x.flatten(-3).mT
        patches = pixels.index_select(-2, self._pixels).view(*lane, size, -1)
        matrix = functional.pad(weight.flatten(-4), (0, 1)).index_select(-1, self._sources).view(*lane, rows, size)

        def backward(error: Tensor) -> Tensor:
            error = error.movedim((0, -4), (-5, -1)).reshape(*lane, rows, -1)
            copies = (error @ patches.mT).flatten(-2).index_select(-1, self._copies)
            state.gradients[index] = copies.view(*lane, 4, -1).sum(-2).view(weight.shape)
            if self._convolution.first:
                return error
            spread = (matrix.mT @ error).view(prod(lane), -1, examples)
            summed = torch.stack([torch.embedding_bag(one, self._entries, self._starts)[0] for one in spread])
            return summed.mT.view(x.shape)

        return (matrix @ patches).view(*lane, 4, -1, *self._windows, examples).movedim((-5, -1), (0, -4)), backward


@dataclass(frozen=True)
class WindowPool:
    """Takes the maximum or the `mean` over the first axis of the output of a `WindowConvolution`."""

    mean: bool = False

    def __call__(self, x: Tensor, state: Pass) -> tuple[Tensor, Backward]:
        """Pool each window's four outputs, and return the result and the backward function."""
        (examples, filters, height, width), clients = x.shape[-4:], prod(state.lane)
        size = examples * filters * height * width
        inner = 1, height * width * examples, width * examples, examples
        x, strides = _restride(x, (size, *[4 * size] * len(state.lane), *inner)), (*[size] * len(state.lane), *inner)
        if self.mean or not state.training:
            rows = x.as_strided((clients, 4, size), (4 * size, size, 1))
            y = (rows.mean(1) if self.mean else rows.amax(1)).as_strided(x.shape[1:], strides)
            return y, lambda error: torch.empty_like(x).copy_(error / 4)
        # As a 2x2 image with very many channels, the windows use PyTorch's vectorized pooling and its rule for ties.
        image = x.as_strided((clients, size, 2, 2), (4 * size, 1, 2 * size, size))
        y, places = _pool(image)

        def backward(error: Tensor) -> Tensor:
            error = _restride(error, strides).as_strided(y.shape, y.stride())
            return _unpool(error, image, places).as_strided(x.shape, x.stride())

        return y.as_strided(x.shape[1:], strides), backward


BATCHABLE = (Dense, Bias, Relu, Reshape, Function, WindowConvolution, WindowPool)
"""The layers that accept a lane of clients."""


def _restride(x: Tensor, strides: tuple[int, ...]) -> Tensor:
    """Return `x` with the given strides, and copy it only if it has others."""
    return x if x.stride() == strides else torch.empty_strided(x.shape, strides).copy_(x)


def _pad_axis(x: Tensor, axis: int, zeros: int) -> Tensor:
    """Append zeros along one of four axes."""
    return functional.pad(x, (0, 0) * (3 - axis) + (0, zeros)) if zeros else x


def channels_last(x: Tensor) -> Tensor:
    """Return (B, C, H, W) with the channels last in memory, and with strides that show this even if C is 1."""
    return x.to(memory_format=torch.channels_last)


def is_unsafe_in_channels_last(module: nn.Module) -> bool:
    """Return whether a module has a convolution for which oneDNN may access invalid memory in the channels-last format.

    - A strided 1x1 convolution whose channels do not fill whole SIMD vectors, of up to 16 values, overruns a buffer.
      That corrupts the weight gradient or ends the process; see https://github.com/uxlfoundation/oneDNN/issues/6035.
    - A convolution with both stride and dilation along one axis ends the process on very narrow images.
    """
    layers = (part for part in module.modules() if isinstance(part, nn.Conv2d | nn.ConvTranspose2d))
    return any(_is_unsafe_convolution(part.weight, part.stride, part.dilation) for part in layers)


def _is_unsafe_convolution(weight: Tensor, stride: int | Sequence[int], dilation: int | Sequence[int]) -> bool:
    strides = as_pair(stride)
    overruns = max(strides) > 1 and set(weight.shape[2:]) == {1} and weight.shape[1] % 16 != 0
    return overruns or any(min(pair) > 1 for pair in zip(strides, as_pair(dilation), strict=True))


class UnsafeCallDetector(TorchFunctionMode):
    """Applies the test of `is_unsafe_in_channels_last` to the calls in a block, including those of `F.conv2d`."""

    found = False

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: Collection[type],
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        """Make the call, and set `found` if it is an unsafe convolution."""
        if func is torch.conv2d or func is torch.conv_transpose2d:
            last = ("dilation",) if func is torch.conv2d else ("output_padding", "groups", "dilation")
            given = dict(zip(("input", "weight", "bias", "stride", "padding", *last), args, strict=False))
            given |= kwargs or {}
            self.found |= _is_unsafe_convolution(given["weight"], given.get("stride", 1), given.get("dilation", 1))
        return func(*args, **(kwargs or {}))


def as_pair(value: int | Sequence[int]) -> Pair:
    """Return an option of a layer, such as its stride, for both axes."""
    return (value, value) if isinstance(value, int) else (value[0], value[-1])


def _pool(x: Tensor) -> tuple[Tensor, Tensor]:
    """Return the maxima of the 2x2 windows of channels-last images, and their flat places in the image."""
    y, places = aten.max_pool2d_with_indices.default(x, (2, 2))
    return y, places


def _unpool(error: Tensor, x: Tensor, places: Tensor) -> Tensor:
    """Return the gradient of the images `x`: the errors of the maxima at their places, and zero elsewhere."""
    geometry = (2, 2), (2, 2), (0, 0), (1, 1), False
    spread: Tensor = aten.max_pool2d_with_indices_backward.default(channels_last(error), x, *geometry, places)
    return spread
