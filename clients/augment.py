"""Reproducible image augmentation, applied as the batches are read.

The random draws for an example depend only on (seed, round, client, step, position), where the position is the
example's index within its client. The result is therefore the same in any lane, on the CPU and on a GPU.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor
from torch.nn.functional import pad

from fedsim.core import ScenarioError, rng
from fedsim.core.contracts import Ids
from fedsim.data.reading.arrays import channels_last

Integers = npt.NDArray[np.int64]
Draws = npt.NDArray[np.float64]

PADDING = 4
"""The number of pixels added on each side of an image before it is cropped to its original size."""


@dataclass(frozen=True)
class RoundAugmenter:
    """The augmentations of one round. `names` are keys of `AUGMENTATIONS` and are applied in the given order."""

    names: tuple[str, ...]
    seed: int
    round: int

    def apply(self, x: Tensor, clients: Ids, first: int, positions: Integers, black: Tensor | None = None) -> Tensor:
        """Augment the images x (clients, steps, batch, channels, height, width), starting at local step `first`.

        `positions` (clients, steps, batch) are the examples' indices within their clients. `black` (c, 1, 1) is the
        value of a black pixel after standardization, or None if that value is 0.
        """
        steps = np.arange(first, first + positions.shape[1])[None, :, None]
        flat = x.reshape(-1, *x.shape[3:])
        for name in self.names:
            key = rng.digest(self.seed, f"augment.{name}", self.round)
            # Every augmentation gets two random numbers per image, so that all have the same signature.
            here = [rng.uniforms(key, clients[:, None, None], steps, positions, k).reshape(-1) for k in range(2)]
            flat = AUGMENTATIONS[name](flat, here, black)
        return flat.view(x.shape)


def crop(x: Tensor, draws: Sequence[Draws], black: Tensor | None) -> Tensor:
    """Pad images (n, c, h, w) with 4 black pixels on each side, and crop them to h x w at a uniform random offset.

    This equals torchvision's `RandomCrop(h, padding=4)` applied before standardization.
    """
    height, width = x.shape[2:]
    top, left = (_to_device_of(x, (u * (2 * PADDING + 1)).astype(np.int64)) for u in draws)
    wide = pad(x, [PADDING] * 4)
    if black is not None:
        # `pad` fills with 0, which is not black after standardization.
        wide = torch.where(pad(torch.ones_like(x[:1], dtype=torch.bool), [PADDING] * 4), wide, black)
    rows = (top[:, None] + torch.arange(height, device=x.device))[:, None, :, None]
    columns = (left[:, None] + torch.arange(width, device=x.device))[:, None, None, :]
    image, channel = (torch.arange(n, device=x.device) for n in x.shape[:2])
    return wide[image[:, None, None, None], channel[None, :, None, None], rows, columns]  # four indices that broadcast


def crop_mean(x: Tensor, draws: Sequence[Draws], black: Tensor | None) -> Tensor:
    """Like `crop`, but pad with 0, the mean color. This equals `RandomCrop` applied after standardization."""
    return crop(x, draws, None)


def flip(x: Tensor, draws: Sequence[Draws], black: Tensor | None) -> Tensor:
    """Return images (n, c, h, w), each mirrored left to right with probability 1/2."""
    mirrored = _to_device_of(x, draws[0] < 0.5)
    return torch.where(mirrored[:, None, None, None], x.flip(3), x)


def _to_device_of(x: Tensor, array: npt.NDArray[Any]) -> Tensor:
    """Return an array as a tensor on the device of `x`, without waiting for a GPU."""
    tensor = torch.from_numpy(array)
    return tensor.pin_memory().to(x.device, non_blocking=True) if x.is_cuda else tensor


AUGMENTATIONS: dict[str, Callable[[Tensor, Sequence[Draws], Tensor | None], Tensor]] = {
    "crop": crop,
    "crop_mean": crop_mean,
    "flip": flip,
}


def check_image_shape(names: Sequence[str], input_shape: tuple[int, ...]) -> None:
    """Raise ScenarioError if augmentations are requested and the examples are not images with channels first."""
    if names and len(input_shape) != 3:
        text = f"needs images (channels, height, width), but the examples have shape {input_shape}; remove this key"
        raise ScenarioError(f"client.augment: {text}")
    if names and channels_last(input_shape) is not None:
        text = (
            f"examples of shape {input_shape} look like images with channels last: write `data.layout: channels_last`"
        )
        raise ScenarioError(f"client.augment: {text}")
