"""Layers with hand-written backward passes, with which convolutional networks train faster on a CPU.

Calling a layer returns its output and a function that maps the gradient of the output to the gradient of the input.
That function also stores the gradient of the layer's parameter. Images always have the shape (batch, channels, height,
width), but each convolution stores them in the memory order that suits it: channels last, or examples last.

Some layers can train several clients at once. Their inputs and weights then have a leading client axis.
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

from fedsim.clients.kernels.convnets import winograd

aten = torch.ops.aten
BackwardFunction = Callable[[Tensor], Tensor]
Pair = tuple[int, int]

_SIMD_WIDTH = 8
"""The number of float32 values in an AVX2 vector."""


@dataclass
class ForwardBackwardState:
    """The weights, gradients and options that the hand-written layers share in one forward and backward pass.

    Attributes
    ----------
    weights : the module's trainable parameters, detached.
    training : whether a backward pass follows.
    sgd_rate : if given, linear layers take a plain SGD step with this learning rate in place, and store no gradient.
    lane_shape : the leading axis of all tensors: (clients,) if several clients train at once, and otherwise ().
    gradients : the gradients by parameter index. The backward pass fills them in.
    """

    weights: Sequence[Tensor]
    training: bool = True
    sgd_rate: float | None = None
    lane_shape: tuple[int, ...] = ()
    gradients: dict[int, Tensor] = field(default_factory=dict)


class Layer(Protocol):
    """A network layer with a hand-written backward pass."""

    def __call__(self, x: Tensor, state: ForwardBackwardState, /) -> tuple[Tensor, BackwardFunction]:
        """Return the layer's output for the batch `x`, and a function that runs its backward pass."""


@dataclass(frozen=True)
class Dense:
    """A linear layer with a hand-written backward pass. `weight` and `bias` are indices into the model's parameters.

    If the layer is the network's first (`is_first`), it does not compute the gradient of its input.
    """

    weight: int
    bias: int | None
    is_first: bool = False

    def __call__(self, x: Tensor, state: ForwardBackwardState) -> tuple[Tensor, BackwardFunction]:
        """Apply a linear layer to a batch. Return the output and a function that runs the backward pass."""
        weight = state.weights[self.weight]

        def backward(error: Tensor) -> Tensor:
            input_gradient = error if self.is_first else error @ weight  # This must precede the change of the weights.
            if state.sgd_rate is None:
                state.gradients[self.weight] = error.mT @ x
            else:
                (weight.baddbmm_ if state.lane_shape else weight.addmm_)(error.mT, x, alpha=-state.sgd_rate)
            if self.bias is not None:
                state.gradients[self.bias] = error.sum(-2)
            return input_gradient

        y = x @ weight.mT
        return y if self.bias is None else y.add_(state.weights[self.bias].unsqueeze(-2)), backward


@dataclass(frozen=True)
class ConvolutionBias:
    """Adds a convolution's bias to images in place. It is a separate layer so that it can run after the pooling."""

    weight: int

    def __call__(self, x: Tensor, state: ForwardBackwardState) -> tuple[Tensor, BackwardFunction]:
        """Add a convolution's bias to its output. Return the result and a function that runs the backward pass."""
        bias = state.weights[self.weight].view(*state.lane_shape, 1, -1, 1, 1)

        def backward(error: Tensor) -> Tensor:
            state.gradients[self.weight] = error.sum_to_size(bias.shape).reshape(*state.lane_shape, -1)
            return error

        return x.add_(bias), backward


@dataclass(frozen=True)
class Relu:
    """The ReLU activation, max(x, 0)."""

    def __call__(self, x: Tensor, state: ForwardBackwardState) -> tuple[Tensor, BackwardFunction]:
        """Apply ReLU to a batch. Return the output and a function that runs the backward pass."""
        y = x.relu()
        return y, lambda error: aten.threshold_backward.default(error, y, 0)


@dataclass(frozen=True)
class Dropout:
    """A dropout layer that drops single entries, or whole `channels`, with the same random masks as PyTorch's own."""

    p: float
    channels: bool = False

    def __call__(self, x: Tensor, state: ForwardBackwardState) -> tuple[Tensor, BackwardFunction]:
        """Apply dropout to a batch. Return the output and a function that runs the backward pass."""
        # PyTorch fills a mask in the order of its memory, so the mask must not inherit the order of `x`.
        mask = functional.dropout(torch.ones((*x.shape[:2], 1, 1) if self.channels else x.shape), self.p)
        return x * mask, lambda error: error * mask


@dataclass(frozen=True)
class Reshape:
    """Reshapes each example of a batch to `shape`."""

    shape: tuple[int, ...]

    def __call__(self, x: Tensor, state: ForwardBackwardState) -> tuple[Tensor, BackwardFunction]:
        """Reshape each example of a batch. Return the result and a function that runs the backward pass."""
        # The copy restores the memory order of `x`, in which the earlier layers are fastest.
        return x.reshape(*state.lane_shape, -1, *self.shape), lambda error: torch.empty_like(x).copy_(
            error.reshape(x.shape)
        )


@dataclass(frozen=True)
class AutogradLayer:
    """Wraps a PyTorch operation without parameters as a network layer, and uses autograd for its backward pass.

    Set `elementwise` if the operation treats each entry of its input separately. Also set `increasing` if it is
    monotonically increasing, like tanh.
    """

    apply: Callable[[Tensor], Tensor]
    elementwise: bool = False
    increasing: bool = False

    def __call__(self, x: Tensor, state: ForwardBackwardState) -> tuple[Tensor, BackwardFunction]:
        """Apply the wrapped PyTorch operation to a batch. Return its output and its backward function."""
        if not state.training:
            return self.apply(x.clone() if self.elementwise else x), lambda error: error
        with torch.inference_mode(mode=False):
            leaf = x.clone().requires_grad_()
            if self.elementwise:
                y = self.apply(leaf.clone())  # An activation may work in place.
            else:
                y = torch.unflatten(self.apply(leaf.flatten(0, len(state.lane_shape))), 0, (*state.lane_shape, -1))
        return y.detach(), lambda error: torch.autograd.grad(y, leaf, error)[0]


@dataclass(frozen=True)
class Pool2x2:
    """A 2x2 pooling layer: max pooling by default, or average pooling if `mean` is set."""

    mean: bool = False

    def __call__(self, x: Tensor, state: ForwardBackwardState) -> tuple[Tensor, BackwardFunction]:
        """Apply 2x2 pooling to a batch of images. Return the output and a function that runs the backward pass."""
        x = to_channels_last(x)
        if self.mean:
            return AutogradLayer(lambda x: functional.avg_pool2d(x, 2))(x, state)
        if not state.training:
            return max_pool_2x2_without_indices(x), lambda error: error
        y, indices = max_pool_2x2(x)
        return y, lambda error: backpropagate_max_pool(error, x, indices)


@dataclass(frozen=True)
class Convolution:
    """A 2D convolution layer without bias, computed in the channels-last memory format.

    `weight` is an index into the model's parameters. A layer with `is_first` does not compute the gradient of its
    input. With `pads_sides`, the forward pass pads the left and right itself, because oneDNN is slow with wide padding.
    """

    weight: int
    stride: Pair
    padding: Pair
    dilation: Pair
    groups: int
    is_first: bool = False
    pads_sides: bool = False

    @property
    def has_no_stride_dilation_or_groups(self) -> bool:
        """Whether the convolution has no stride, no dilation and no groups."""
        return (self.stride, self.dilation, self.groups) == ((1, 1), (1, 1), 1)

    def __call__(self, x: Tensor, state: ForwardBackwardState) -> tuple[Tensor, BackwardFunction]:
        """Convolve a batch of images. Return the output and a function that runs the backward pass."""
        x = to_channels_last(x)
        weight = to_channels_last(state.weights[self.weight])

        def backward(error: Tensor) -> Tensor:
            input_gradient, state.gradients[self.weight] = self.compute_gradients(
                error, x, weight, (not self.is_first, True)
            )
            return input_gradient

        return self.convolve(x, weight), backward

    def convolve(self, x: Tensor, weight: Tensor) -> Tensor:
        """Return the convolution of the images `x` with `weight`, using this layer's stride, padding and dilation."""
        top, side = self.padding
        if self.pads_sides:
            x = functional.pad(x, (side, side))
            side = 0
        return functional.conv2d(x, weight, None, self.stride, (top, side), self.dilation, self.groups)

    def compute_gradients(
        self, error: Tensor, x: Tensor, weight: Tensor, wanted: tuple[bool, bool]
    ) -> tuple[Tensor, Tensor]:
        """Return the gradients of a convolution's input and weight. `wanted` says which of the two to compute."""
        geometry = self.stride, self.padding, self.dilation, False, (0, 0), self.groups
        of_input, of_weight, _ = aten.convolution_backward.default(error, x, weight, None, *geometry, (*wanted, False))
        return of_input, of_weight


@dataclass(frozen=True)
class WinogradConvolution:
    """A 3x3 convolution computed with Winograd's algorithm, which is faster for layers with many channels."""

    weight: int

    def __call__(self, x: Tensor, state: ForwardBackwardState) -> tuple[Tensor, BackwardFunction]:
        """Convolve images with Winograd's algorithm. Return the output and a function that runs the backward pass."""
        if winograd.is_small_batch(x):
            return self._convolve_directly(x.contiguous(), state)
        x = to_channels_last(x)
        weight = state.weights[self.weight]

        def backward(error: Tensor) -> Tensor:
            input_gradient, state.gradients[self.weight] = winograd.compute_gradients(error, x, weight)
            return input_gradient

        return winograd.convolve(x, weight), backward

    def _convolve_directly(self, x: Tensor, state: ForwardBackwardState) -> tuple[Tensor, BackwardFunction]:
        layer = Convolution(self.weight, (1, 1), (1, 1), (1, 1), 1)
        weight = state.weights[self.weight]

        def backward(error: Tensor) -> Tensor:
            input_gradient, state.gradients[self.weight] = layer.compute_gradients(error, x, weight, (True, True))
            return input_gradient

        return layer.convolve(x, weight), backward


@dataclass(frozen=True)
class PooledConvolution:
    """A convolution with stride 1 that is fused with the following 2x2 max pooling, in the channels-last format.

    Max pooling passes a gradient to only one of the four outputs in each window. If `sparse` is set, the backward pass
    saves time by computing the weight gradient from these outputs only.
    """

    convolution: Convolution
    sparse: bool

    def __call__(self, x: Tensor, state: ForwardBackwardState) -> tuple[Tensor, BackwardFunction]:
        """Convolve and max-pool a batch of images. Return the output and a function that runs the backward pass."""
        layer = self.convolution
        x = to_channels_last(x)
        weight = state.weights[layer.weight]
        filters = weight.shape[0]
        # Convolution and pooling are several times as fast if the filters fill whole SIMD vectors.
        weight = to_channels_last(_zero_pad_tensor_axis(weight, 0, -filters % _SIMD_WIDTH))
        unpooled = layer.convolve(x, weight)
        if not state.training:
            return max_pool_2x2_without_indices(unpooled)[:, :filters], lambda error: error
        y, indices = max_pool_2x2(unpooled)

        def backward(error: Tensor) -> Tensor:
            error = _zero_pad_tensor_axis(error, 1, -filters % _SIMD_WIDTH)
            wanted = not layer.is_first, not self.sparse
            input_gradient, gradient = layer.compute_gradients(
                backpropagate_max_pool(error, unpooled, indices), x, weight, wanted
            )
            if self.sparse:
                gradient = self._compute_sparse_gradient(error, indices, x, weight.shape)
            state.gradients[layer.weight] = gradient[:filters]
            return input_gradient

        return y[:, :filters], backward

    def _compute_sparse_gradient(self, error: Tensor, indices: Tensor, x: Tensor, shape: torch.Size) -> Tensor:
        """Compute the weight gradient of a convolution followed by max pooling, without the terms that are zero.

        Only the input patches that produced a maximum contribute to the gradient. `embedding_bag` computes their
        weighted sum. It is called once per filter row, so that its input is small enough for the CPU cache.
        """
        filters, channels, height, width = shape
        top_padding, side_padding = self.convolution.padding
        padded = functional.pad(x.permute(0, 2, 3, 1), (0, 0, side_padding, side_padding, top_padding, top_padding))
        patch_rows = padded.unfold(2, width, 1).transpose(3, 4)  # (B, padded height, output width, width, channels)
        examples, rows, columns = patch_rows.shape[:3]
        table = patch_rows.reshape(-1, width * channels)
        corners = indices.contiguous().add(torch.arange(examples).view(-1, 1, 1, 1) * (rows * columns)).view(-1)
        bags = torch.arange(0, len(corners), prod(indices.shape[2:]))  # There is one bag per example and filter.
        factors = error.contiguous().view(-1)
        gradient = torch.empty((height, filters, width, channels))
        for row in range(height):
            sums = torch.embedding_bag(table[row * columns :], corners, bags, per_sample_weights=factors)[0]
            torch.sum(sums.view(examples, filters, width, channels), 0, out=gradient[row])
        return gradient.permute(1, 3, 0, 2)


class WindowConvolution:
    """A convolution that precedes 2x2 pooling, computed as one matrix product. This is fastest for few channels.

    The output has the shape (4, batch, filters, height / 2, width / 2). Its first axis holds the four values of each
    pooling window, which the next layer (`PoolingAfterWindowConvolution`) reduces to one.

    The argument `image` is the input's shape (channels, height, width), and `filters` is the weight's shape.
    """

    # For a k x k filter, the four outputs of a pooling window read one input patch of size (k + 1) x (k + 1). Each
    # filter is copied to its four offsets in such a patch, which gives a matrix (4 * filters, patch). That matrix
    # multiplies the patches (patch, windows * batch). Compared with the usual unfolding (im2col), there are a quarter
    # as many patches to copy, and the matrix is less narrow. The output has the examples last in memory.

    def __init__(self, convolution: Convolution, image: Sequence[int], filters: Sequence[int]) -> None:
        self._convolution = convolution
        self._image = image
        count, channels, height, width = filters
        top_padding, side_padding = convolution.padding
        # Pixels are numbered from 1, and the padding is pixel 0.
        numbers = functional.pad(
            torch.arange(1, prod(image) + 1).view(*image), (side_padding, side_padding, top_padding, top_padding)
        )
        patches = numbers.unfold(1, height + 1, 2).unfold(2, width + 1, 2).permute(0, 3, 4, 1, 2)
        self._windows = patches.shape[3:]
        self._pixels = patches.flatten()
        # For the backward pass: the entries of the patches, sorted by pixel, and where each pixel's entries start.
        uses = torch.bincount(self._pixels, minlength=prod(image) + 1)
        self._entries = self._pixels.argsort(stable=True)[int(uses[0]) :]
        self._starts = uses.cumsum(0)[:-1] - uses[0]
        # The indices of the four copies in the matrix, and the weight at each index. A zero follows the last weight.
        self._matrix = 4 * count, channels * (height + 1) * (width + 1)
        indices = torch.arange(prod(self._matrix)).view(2, 2, count, channels, height + 1, width + 1)
        copies = [indices[i, j, :, :, i : i + height, j : j + width] for i in (0, 1) for j in (0, 1)]
        self._copies = torch.stack(copies).flatten()
        self._sources = torch.full((prod(self._matrix),), prod(filters))
        self._sources[self._copies] = torch.arange(prod(filters)).repeat(4)

    def __call__(self, x: Tensor, state: ForwardBackwardState) -> tuple[Tensor, BackwardFunction]:
        """Convolve the images, and group the outputs by the 2x2 window in which the next pooling layer combines them.

        Return the grouped outputs and a function that runs the backward pass.
        """
        index = self._convolution.weight
        lane = state.lane_shape
        examples = x.shape[-4]
        weight = state.weights[index]
        rows, size = self._matrix
        pixels = torch.empty((*lane, 1 + prod(self._image), examples))
        pixels[..., 0, :] = 0.0
        torch.unflatten(pixels[..., 1:, :], -2, self._image).copy_(x.movedim(-4, -1))
        patches = pixels.index_select(-2, self._pixels).view(*lane, size, -1)
        matrix = functional.pad(weight.flatten(-4), (0, 1)).index_select(-1, self._sources).view(*lane, rows, size)

        def backward(error: Tensor) -> Tensor:
            error = error.movedim((0, -4), (-5, -1)).reshape(*lane, rows, -1)
            copies = (error @ patches.mT).flatten(-2).index_select(-1, self._copies)
            state.gradients[index] = copies.view(*lane, 4, -1).sum(-2).view(weight.shape)
            if self._convolution.is_first:
                return error
            spread = (matrix.mT @ error).view(prod(lane), -1, examples)
            summed = torch.stack(
                [torch.embedding_bag(client_rows, self._entries, self._starts)[0] for client_rows in spread]
            )
            return summed.mT.view(x.shape)

        return (matrix @ patches).view(*lane, 4, -1, *self._windows, examples).movedim((-5, -1), (0, -4)), backward


@dataclass(frozen=True)
class PoolingAfterWindowConvolution:
    """A 2x2 max or average (`mean`) pooling layer for convolution outputs that are already grouped by pooling window.

    `WindowConvolution` produces its outputs in this form.
    """

    mean: bool = False

    def __call__(self, x: Tensor, state: ForwardBackwardState) -> tuple[Tensor, BackwardFunction]:
        """Finish 2x2 pooling: reduce the four convolution outputs in each pooling window to their maximum or mean.

        Return the pooled images and a function that runs the backward pass.
        """
        examples, filters, height, width = x.shape[-4:]
        clients = prod(state.lane_shape)
        size = examples * filters * height * width
        inner = 1, height * width * examples, width * examples, examples
        x = _copy_if_strides_differ(x, (size, *[4 * size] * len(state.lane_shape), *inner))
        strides = (*[size] * len(state.lane_shape), *inner)
        if self.mean or not state.training:
            rows = x.as_strided((clients, 4, size), (4 * size, size, 1))
            y = (rows.mean(1) if self.mean else rows.amax(1)).as_strided(x.shape[1:], strides)
            return y, lambda error: torch.empty_like(x).copy_(error / 4)
        # As a 2x2 image with very many channels, the windows use PyTorch's vectorized pooling and its rule for ties.
        image = x.as_strided((clients, size, 2, 2), (4 * size, 1, 2 * size, size))
        y, indices = max_pool_2x2(image)

        def backward(error: Tensor) -> Tensor:
            error = _copy_if_strides_differ(error, strides).as_strided(y.shape, y.stride())
            return backpropagate_max_pool(error, image, indices).as_strided(x.shape, x.stride())

        return y.as_strided(x.shape[1:], strides), backward


def _copy_if_strides_differ(x: Tensor, strides: tuple[int, ...]) -> Tensor:
    """Return the tensor `x` with the given memory strides. It is copied only if its strides differ."""
    return x if x.stride() == strides else torch.empty_strided(x.shape, strides).copy_(x)


def _zero_pad_tensor_axis(x: Tensor, axis: int, zeros: int) -> Tensor:
    """Pad a four-dimensional tensor with zeros at the end of one axis. `zeros` is the length of the padding."""
    return functional.pad(x, (0, 0) * (3 - axis) + (0, zeros)) if zeros else x


def to_channels_last(x: Tensor) -> Tensor:
    """Return a batch of images in the channels-last memory format, with matching strides even for a single channel."""
    return x.to(memory_format=torch.channels_last)


def may_module_crash_in_channels_last(module: nn.Module) -> bool:
    """Return whether a module has a convolution for which oneDNN may access invalid memory in the channels-last format.

    - A strided 1x1 convolution whose channels do not fill whole SIMD vectors, of up to 16 values, overruns a buffer.
      That corrupts the weight gradient or ends the process; see https://github.com/uxlfoundation/oneDNN/issues/6035.
    - A convolution with both stride and dilation along one axis ends the process on very narrow images.
    """
    layers = (part for part in module.modules() if isinstance(part, nn.Conv2d | nn.ConvTranspose2d))
    return any(may_crash_in_channels_last(part.weight, part.stride, part.dilation) for part in layers)


def may_crash_in_channels_last(weight: Tensor, stride: int | Sequence[int], dilation: int | Sequence[int]) -> bool:
    """Apply the test of `may_module_crash_in_channels_last` to one convolution."""
    strides = as_height_width_pair(stride)
    overruns = max(strides) > 1 and set(weight.shape[2:]) == {1} and weight.shape[1] % 16 != 0
    return overruns or any(min(pair) > 1 for pair in zip(strides, as_height_width_pair(dilation), strict=True))


class ChannelsLastCrashDetector(TorchFunctionMode):
    """Detects convolution calls inside a `with` block that could crash oneDNN in the channels-last memory format.

    Unlike `may_module_crash_in_channels_last`, which inspects layers, this also sees direct calls of `F.conv2d`.
    """

    has_unsafe_call = False

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: Collection[type],
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        """Run a PyTorch call, and record whether it is a convolution that is unsafe in the channels-last format."""
        if func is torch.conv2d or func is torch.conv_transpose2d:
            last = ("dilation",) if func is torch.conv2d else ("output_padding", "groups", "dilation")
            arguments = dict(zip(("input", "weight", "bias", "stride", "padding", *last), args, strict=False))
            arguments |= kwargs or {}
            self.has_unsafe_call |= may_crash_in_channels_last(
                arguments["weight"], arguments.get("stride", 1), arguments.get("dilation", 1)
            )
        return func(*args, **(kwargs or {}))


def as_height_width_pair(value: int | Sequence[int]) -> Pair:
    """Convert a layer option such as the stride to a (height, width) pair. A single integer applies to both."""
    return (value, value) if isinstance(value, int) else (value[0], value[-1])


def max_pool_2x2(x: Tensor) -> tuple[Tensor, Tensor]:
    """Apply 2x2 max pooling to channels-last images. Return the maxima and their flat indices within each image."""
    y, indices = aten.max_pool2d_with_indices.default(x, (2, 2))
    return y, indices


def max_pool_2x2_without_indices(x: Tensor) -> Tensor:
    """Return the maxima of `max_pool_2x2`, in less than half of the time."""
    height = x.shape[2] // 2 * 2
    width = x.shape[3] // 2 * 2
    rows = torch.maximum(x[:, :, 0:height:2], x[:, :, 1:height:2])
    return torch.maximum(rows[..., 0:width:2], rows[..., 1:width:2])


def backpropagate_max_pool(error: Tensor, x: Tensor, indices: Tensor) -> Tensor:
    """Run the backward pass of 2x2 max pooling: route each gradient to the position of its maximum in `x`."""
    geometry = (2, 2), (2, 2), (0, 0), (1, 1), False
    spread: Tensor = aten.max_pool2d_with_indices_backward.default(to_channels_last(error), x, *geometry, indices)
    return spread
