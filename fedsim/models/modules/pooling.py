"""Max pooling for convolutional models."""

from __future__ import annotations

from torch import Tensor, fx
from torch.nn.functional import max_pool2d


def pool_and_relu(x: Tensor) -> Tensor:
    """Apply 2x2 max pooling and then ReLU to a batch of images. Applying ReLU first is equivalent, but slower.

    The pooling uses the channels-last memory format, for which PyTorch's CPU kernel is vectorized. The result keeps
    that format, which also speeds up the next convolution.
    """
    return max_pool2d(store_channels_last(x), 2).relu()


def store_channels_last(x: Tensor) -> Tensor:
    """Return a batch of images in PyTorch's channels-last memory format."""
    # `x.contiguous(memory_format=torch.channels_last)` does not work under `vmap`.
    return x.permute(0, 2, 3, 1).contiguous().permute(0, 3, 1, 2)


fx.wrap("store_channels_last")  # A traced graph shows one call, which is known to change no value.
