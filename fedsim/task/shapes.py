"""How a model's outputs line up with the targets. All shapes here begin with the batch axis."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate
from math import prod
from operator import mul
from typing import TYPE_CHECKING, Literal

if TYPE_CHECKING:
    from torch import Tensor

ClassAxis = Literal[1, -1]


def fits_elementwise(output: Sequence[int], y: Sequence[int]) -> bool:
    """Return whether two shapes differ only by axes of size one, or by flattening.

    >>> fits_elementwise((2, 12), (2, 1, 3, 4)), fits_elementwise((2, 4, 3), (2, 3, 4))
    (True, False)
    """
    one, other = ({1, *accumulate(shape, mul)} for shape in (output, y))
    return prod(output) == prod(y) and (one <= other or other <= one)


def find_class_axes(output: Sequence[int], y: Sequence[int], stated: ClassAxis | None = None) -> list[ClassAxis]:
    """Return the axes of the outputs that can hold the classes, with the preferred one first.

    >>> find_class_axes((2, 3, 8, 8), (2, 1, 8, 8)), find_class_axes((2, 8, 8, 8), (2, 8, 8))
    ([1], [-1, 1])
    """
    if len(output) < 2 or output[0] != y[0]:
        return []
    pixels: dict[ClassAxis, Sequence[int]] = {-1: output[1:-1], 1: output[2:]}
    return [
        axis
        for axis, size in pixels.items()
        if stated in (None, axis) and output[axis] > 1 and _squeeze(size) in (_squeeze(y[1:]), [prod(y[1:])])
    ]


def _squeeze(shape: Sequence[int]) -> list[int]:
    return [size for size in shape if size != 1]


def flatten_class_scores(output: Tensor, y: Tensor, stated: ClassAxis | None) -> tuple[Tensor, Tensor]:
    """Return scores (batch, classes, pixels) and labels (batch, pixels). Raise ValueError if they do not fit."""
    axes = find_class_axes(output.shape, y.shape, stated)
    if not axes:
        where = "axis 1 or the last axis" if stated is None else f"axis {stated} (task.class_axis)"
        raise ValueError(f"the outputs need the targets' axes in the same order, and the classes on {where}")
    scores = output.movedim(axes[0], 1)
    return scores.reshape(*scores.shape[:2], -1), y.reshape(len(y), -1)


def flatten_channels(output: Tensor, y: Tensor, channel_axis: int | None) -> tuple[Tensor, Tensor]:
    """Return the logits and the binary masks, both as (batch, channels, pixels)."""
    # A volume that is stored without a channel axis looks like an image with many channels.
    if channel_axis is None or output.shape[1:] == (1, *y.shape[1:]):
        return output.reshape(len(y), 1, -1), y.reshape(len(y), 1, -1)
    return output.reshape(y.shape).movedim(channel_axis, 1).flatten(2), y.movedim(channel_axis, 1).flatten(2)
