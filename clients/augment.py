"""Reproducible image augmentation (random crops and flips), applied to training batches as they are read.

The random numbers for an image depend only on the seed, the round, the client, the local step and the image's index
within the client's data. The result is therefore the same on a CPU and on a GPU, and however clients are batched.
A mask gets the numbers of its image, and all slices of a volume move together.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from fedsim.core import ScenarioError, TargetSpec, rng
from fedsim.core.contracts import Ids
from fedsim.core.model_input_fields import IGNORE_INDEX
from fedsim.data.reading.arrays import detect_channels_last

Integers = npt.NDArray[np.int64]
UniformDraws = npt.NDArray[np.float64]

CROP_PADDING = 4
"""The number of pixels added on each side of an image before it is cropped to its original size."""


@dataclass(frozen=True)
class TrainingImageAugmenter:
    """Applies the configured image augmentations to the training batches of one round.

    `names` are keys of `AUGMENTATIONS`, such as "crop" and "flip". They are applied in the given order.
    """

    names: tuple[str, ...]
    seed: int
    round: int

    def apply(
        self, x: Tensor, clients: Ids, first_step: int, positions: Integers, black: Tensor | None = None
    ) -> Tensor:
        """Return augmented copies of the training images of several clients and local steps.

        Parameters
        ----------
        x : the images, (clients, steps, batch, channels, height, width).
        clients : the client IDs.
        first_step : the index of the first local step in `x`.
        positions : each image's index within its client's data, (clients, steps, batch).
        black : the value of a black pixel after standardization, (channels, 1, 1). None means 0.
        """
        flat = x.reshape(positions.size, -1, *x.shape[-2:])
        if black is not None and x.ndim > 6:
            black = black.expand(*x.shape[3:-2], 1, 1).reshape(-1, 1, 1)
        for name in self.names:
            flat = AUGMENTATIONS[name](flat, self._draw(name, clients, first_step, positions), black)
        return flat.view(x.shape)

    def list_moves(self, clients: Ids, positions: Integers) -> Integers:
        """Return what `apply` does to the images (clients, steps, batch): down, right and mirrors for each name."""
        moves = np.zeros((positions.size, len(self.names), 3), np.int64)
        for index, name in enumerate(self.names):
            draws = self._draw(name, clients, 0, positions)
            if name == "flip":
                moves[:, index, 2] = draws[0] < 0.5
            else:
                moves[:, index, :2] = _choose_corners(draws).T - CROP_PADDING
        return moves

    def _draw(self, name: str, clients: Ids, first_step: int, positions: Integers) -> list[UniformDraws]:
        key = rng.derive_rng_key(self.seed, f"augment.{name}", self.round)
        steps = np.arange(first_step, first_step + positions.shape[1])[None, :, None]
        count = 1 if name == "flip" else 2
        return [rng.draw_uniforms(key, clients[:, None, None], steps, positions, k).reshape(-1) for k in range(count)]

    def move_targets(
        self, y: Tensor, targets: TargetSpec, clients: Ids, first_step: int, positions: Integers
    ) -> Tensor:
        """Move masks or maps as `apply` moves their images, and return other targets unchanged.

        A crop pads them with ignored pixels if the loss knows those, and otherwise with 0.
        """
        if targets.pixel_axes is None:
            return y
        plane = targets.pixel_axes[-2:]
        masks = y.reshape(*positions.shape, *targets.shape).movedim(plane, (-2, -1))
        moved = self.apply(masks, clients, first_step, positions)
        if targets.has_masked_targets or targets.ignores_padding:
            inside = self.apply(torch.ones_like(masks, dtype=torch.bool), clients, first_step, positions)
            moved = moved.where(inside, IGNORE_INDEX)
        return moved.movedim((-2, -1), plane).reshape(y.shape).contiguous()


def _choose_corners(draws: Sequence[UniformDraws]) -> Integers:
    return (np.array(draws) * (2 * CROP_PADDING + 1)).astype(np.int64)


def random_crop(x: Tensor, draws: Sequence[UniformDraws], black: Tensor | None) -> Tensor:
    """Pad each image with 4 black pixels on every side, and crop it to its original size at a random offset.

    `x` has the shape (images, channels, height, width). This equals torchvision's `RandomCrop(height, padding=4)`
    applied before standardization.
    """
    count, channels, height, width = x.shape
    top, left = _choose_corners(draws)
    padded = x.new_empty((count, channels, height + 2 * CROP_PADDING, width + 2 * CROP_PADDING))
    padded[:] = 0 if black is None else black
    padded[:, :, CROP_PADDING:-CROP_PADDING, CROP_PADDING:-CROP_PADDING] = x
    if x.device.type != "cpu":
        windows = padded.unfold(2, height, 1).unfold(3, width, 1)
        rows, columns = (_copy_array_to_tensor_device(x, offsets) for offsets in (top, left))
        return windows[torch.arange(count, device=x.device), :, rows, columns].contiguous()
    # NumPy copies whole rows of a window, where PyTorch would index every pixel.
    views = np.lib.stride_tricks.sliding_window_view(padded.numpy(), (height, width), (2, 3))
    # Rounding depends on alignment, so the result must be PyTorch's own allocation.
    return x.new_empty(x.shape).copy_(torch.from_numpy(views[np.arange(count), :, top, left]))


def random_crop_mean_padded(x: Tensor, draws: Sequence[UniformDraws], black: Tensor | None) -> Tensor:
    """Pad each standardized image with 0 (the mean color), and crop it to its original size at a random offset.

    This equals torchvision's `RandomCrop` applied after standardization.
    """
    return random_crop(x, draws, None)


def random_flip(x: Tensor, draws: Sequence[UniformDraws], black: Tensor | None) -> Tensor:
    """Mirror each image of a batch (images, channels, height, width) left to right with probability 1/2."""
    if x.device.type == "cpu":
        rows = torch.from_numpy(np.flatnonzero(draws[0] < 0.5))
        return x.index_copy(0, rows, x.index_select(0, rows).flip(3))
    mirrored = _copy_array_to_tensor_device(x, draws[0] < 0.5)
    return torch.where(mirrored[:, None, None, None], x.flip(3), x)


def _copy_array_to_tensor_device(x: Tensor, array: npt.NDArray[Any]) -> Tensor:
    """Copy a NumPy array to the device of the tensor `x`, without making the CPU wait for a GPU."""
    tensor = torch.from_numpy(array)
    return tensor.pin_memory().to(x.device, non_blocking=True) if x.is_cuda else tensor


AUGMENTATIONS: dict[str, Callable[[Tensor, Sequence[UniformDraws], Tensor | None], Tensor]] = {
    "crop": random_crop,
    "crop_mean": random_crop_mean_padded,
    "flip": random_flip,
}


def check_image_shape(names: Sequence[str], input_shape: tuple[int, ...]) -> None:
    """Raise ScenarioError if augmentations are requested and the examples are not images with channels first."""
    if names and len(input_shape) not in (3, 4):
        text = f"needs images (channels, height, width), but the examples have shape {input_shape}; remove this key"
        raise ScenarioError(f"client.augment: {text}")
    if names and detect_channels_last(input_shape) is not None:
        text = (
            f"examples of shape {input_shape} look like images with channels last: write `data.layout: channels_last`"
        )
        raise ScenarioError(f"client.augment: {text}")
