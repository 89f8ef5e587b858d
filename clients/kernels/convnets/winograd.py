"""Winograd's F(2x2, 3x3) convolution (Lavin and Gray 2016), for layers with many channels.

Each 2x2 block of the output depends on a 4x4 tile d of the input. For a filter g it is

    A^T [(G g G^T) * (B^T d B)] A

where * is elementwise, and takes 16 multiplications instead of 36. The sum over the input channels turns these into 16
matrix products. On flattened tiles, each transform is one product with the Kronecker square of its matrix.

An output reads only the pixels that it depends on, so an empty background stays exactly zero. That is not so with
larger tiles or with an FFT, where rounding would decide whether a ReLU passes a gradient.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode

MIN_WINOGRAD_CHANNELS = 256
"""The number of channels from which Winograd's algorithm is faster than an ordinary convolution."""
_TILE_BYTES = 1 << 22
"""The size of the tiles that are transformed at once. It bounds the memory for large batches."""

_B = torch.tensor([[1.0, 0, -1, 0], [0, 1, 1, 0], [0, -1, 1, 0], [0, 1, 0, -1]])
_G = torch.tensor([[1.0, 0, 0], [0.5, 0.5, 0.5], [0.5, -0.5, 0.5], [0, 0, 1]])
_A = torch.tensor([[1.0, 1, 1, 0], [0, 1, -1, -1]])
_INPUT, _FILTER, _OUTPUT = (torch.kron(matrix, matrix) for matrix in (_B, _G, _A))


def is_winograd_faster(shape: Sequence[int], stride: object, padding: object, dilation: object, groups: object) -> bool:
    """Return whether a convolution with this weight shape and these options is faster with Winograd's algorithm."""
    plain = stride == dilation == (1, 1) and padding in ((1, 1), "same") and groups == 1
    return plain and tuple(shape[2:]) == (3, 3) and min(shape[:2]) >= MIN_WINOGRAD_CHANNELS


def has_winograd_layer(module: nn.Module) -> bool:
    """Return whether a module has a convolution layer that Winograd's algorithm would speed up."""
    layers = (part for part in module.modules() if isinstance(part, nn.Conv2d))
    shapes = ((layer, (layer.out_channels, layer.in_channels, *layer.kernel_size)) for layer in layers)
    return any(
        is_winograd_faster(shape, layer.stride, layer.padding, layer.dilation, layer.groups) for layer, shape in shapes
    )


def has_even_height_and_width(shape: Sequence[int]) -> bool:
    """Return whether images of the shape (..., height, width) have an even height and an even width."""
    return shape[-2] % 2 == shape[-1] % 2 == 0


def is_small_batch(x: Tensor) -> bool:
    """Return whether transforming or reordering the filters would cost more than it saves on the images `x`.

    PyTorch's convolution of contiguous images is then the fastest.
    """
    return len(x) < 8 or x[:, 0].numel() < 64


def convolve(x: Tensor, weight: Tensor) -> Tensor:
    """Compute `conv2d(x, weight, padding=1)` with Winograd's algorithm, for 3x3 filters and images with even sides.

    The result has the memory format of `x`.
    """
    y = _allocate_output_images(x, len(weight))
    filters = _transform_filters(weight).mT
    for part, target in zip(*_split_image_batch_into_chunks(x, y), strict=True):
        blocks = _view_as_2x2_pixel_blocks(target)
        blocks.copy_((_OUTPUT @ torch.bmm(_transform_input_tiles(part), filters).view(16, -1)).view(blocks.shape))
    return y


def compute_gradients(error: Tensor, x: Tensor, weight: Tensor) -> tuple[Tensor, Tensor]:
    """Return the gradients of the input and the weight of a Winograd convolution, given the gradient of its output."""
    count, channels = weight.shape[:2]
    height, width = x.shape[2:]
    # The transforms are computed again, because they are four times as large as the images.
    filters = _transform_filters(weight)
    of_input = _allocate_output_images(x, channels)
    of_filters = None
    for part, errors, target in zip(*_split_image_batch_into_chunks(x, error, of_input), strict=True):
        blocks = _view_as_2x2_pixel_blocks(errors.contiguous(memory_format=torch.channels_last)).reshape(4, -1)
        products = (_OUTPUT.t() @ blocks).view(16, -1, count)
        tiles = _transform_input_tiles(part)
        of_filters = torch.bmm(products.mT, tiles) if of_filters is None else of_filters.baddbmm_(products.mT, tiles)
        of_tiles = _INPUT.t() @ torch.bmm(products, filters).view(16, -1)
        # Tiles overlap by half, so each of their four quarters is added separately.
        quarters = of_tiles.view(2, 2, 2, 2, len(part), height // 2, width // 2, channels)
        padded = torch.zeros((len(part), height + 2, width + 2, channels)).permute(0, 3, 1, 2)
        for i, j in ((0, 0), (0, 1), (1, 0), (1, 1)):
            _view_as_2x2_pixel_blocks(padded[:, :, 2 * i : 2 * i + height, 2 * j : 2 * j + width]).add_(
                quarters[i, :, j]
            )
        target.copy_(padded[:, :, 1:-1, 1:-1])
    assert of_filters is not None, "a batch has examples"
    # This product is several times as fast as its transpose, which would be contiguous.
    return of_input, (_FILTER.t() @ of_filters.view(16, -1)).t().view(weight.shape)


def _transform_filters(weight: Tensor) -> Tensor:
    """Apply Winograd's filter transform G g G^T to each filter g. The result is (16, filters, channels)."""
    return (_FILTER @ weight.reshape(-1, 9).t()).view(16, *weight.shape[:2])


def _transform_input_tiles(x: Tensor) -> Tensor:
    """Apply Winograd's input transform B^T d B to each 4x4 tile d. The result is (16, tiles, channels)."""
    padded = functional.pad(x.permute(0, 2, 3, 1), (0, 0, 1, 1, 1, 1)).contiguous()
    tiles = padded.unfold(1, 4, 2).unfold(2, 4, 2).permute(4, 5, 0, 1, 2, 3).reshape(16, -1)
    return (_INPUT @ tiles).view(16, -1, x.shape[1])


def _view_as_2x2_pixel_blocks(images: Tensor) -> Tensor:
    """View images as 2x2 pixel blocks, with the shape (2, 2, batch, height / 2, width / 2, channels)."""
    return images.unfold(2, 2, 2).unfold(3, 2, 2).permute(4, 5, 0, 2, 3, 1)


def _allocate_output_images(x: Tensor, channels: int) -> Tensor:
    order = torch.channels_last if x.stride(1) == 1 else torch.contiguous_format
    return torch.empty((len(x), channels, *x.shape[2:]), memory_format=order)


def _split_image_batch_into_chunks(x: Tensor, *others: Tensor) -> list[tuple[Tensor, ...]]:
    examples = max(1, _TILE_BYTES // (16 * x[0].numel()))
    return [torch.split(tensor, examples) for tensor in (x, *others)]


class _WinogradFunction(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, x: Tensor, weight: Tensor) -> Tensor:
        context.save_for_backward(x, weight)
        return convolve(x, weight)

    @staticmethod
    @torch.autograd.function.once_differentiable
    def backward(context: Any, error: Tensor) -> tuple[Tensor, Tensor]:
        return compute_gradients(error, *context.saved_tensors)


class WinogradMode(TorchFunctionMode):
    """A context manager in which 3x3 convolutions with many channels are computed with Winograd's faster algorithm.

    With `skips_small_batches`, those use PyTorch's convolution, and return channels-last images.
    """

    def __init__(self, *, skips_small_batches: bool = False) -> None:
        super().__init__()
        self._skips_small_batches = skips_small_batches

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: Collection[type],
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        """Compute a suitable `conv2d` call with Winograd's algorithm, and run all other PyTorch calls unchanged."""
        if func is torch.conv2d and len(args) == 7 and is_winograd_faster(args[1].shape, *args[3:]):
            x, weight, bias = args[:3]
            # A frozen layer needs no weight gradient, which `compute_gradients` always computes.
            trains = weight.requires_grad or not (x.requires_grad and torch.is_grad_enabled())
            usual = x.ndim == 4 and len(x) and x.dtype == torch.float32 and not torch.is_autocast_enabled("cpu")
            if usual and self._skips_small_batches and is_small_batch(x):
                return func(x.contiguous(), *args[1:]).contiguous(memory_format=torch.channels_last)
            if trains and usual and has_even_height_and_width(x.shape):
                y = _WinogradFunction.apply(x, weight)  # type: ignore[no-untyped-call]
                return y if bias is None else y.add_(bias.view(-1, 1, 1))
        return func(*args, **(kwargs or {}))
