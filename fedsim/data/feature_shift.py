"""Rotation and noise, which a partition applies to the features whenever they are read."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.core import ScenarioError, TargetSpec, rng
from fedsim.data.partitions.assignment import Ints

Array = npt.NDArray[Any]
_CHUNK_VALUES = 1 << 15
"""The number of values whose noise is drawn at a time, so that the intermediate arrays stay in the cache."""


@dataclass(frozen=True)
class FeatureShift:
    """How each row of a dataset is changed.

    Attributes
    ----------
    turns, test_turns : the counterclockwise quarter turns of each row, and of each example of the global test set.
    noise_sd : the standard deviation of each row's noise.
    """

    turns: Ints | None
    test_turns: Ints | None
    noise_sd: npt.NDArray[np.float64] | None
    seed: int

    def apply(self, x: Array, rows: Ints) -> None:
        """Change the features `x` of `rows` in place. `x` is a new array, with one example per row."""
        if self.turns is not None:
            rotate(x, self.turns[rows])
        if self.noise_sd is None:
            return
        key = rng.derive_rng_key(self.seed, "partition.feature_noise")
        size = x[:1].size
        step = max(1, _CHUNK_VALUES // max(size, 1))
        for first in range(0, len(rows), step):
            chunk = rows[first : first + step, None]
            noise = _convert_to_normals(rng.draw_random_bits(key, chunk, np.arange(size)))
            noise *= self.noise_sd[chunk].astype(np.float32)
            x[first : first + step] += noise.reshape(-1, *x.shape[1:])

    def rotate_targets(self, y: Array, y_test: Array, input_shape: tuple[int, ...]) -> tuple[Array, Array]:
        """Return masks or maps turned like their images, and other targets unchanged."""
        axes = TargetSpec(y.shape[1:], 0, input_shape=input_shape).pixel_axes
        if axes is None or self.turns is None or self.test_turns is None:
            return y, y_test
        self.check_features(input_shape, are_floats=True)
        turned = y.copy(), y_test.copy()
        for masks, turns in zip(turned, (self.turns, self.test_turns), strict=True):
            rotate(masks, turns, (axes[-2], axes[-1]))
            masks.setflags(write=False)
        return turned

    def reverse(self) -> FeatureShift:
        """Return the shift with the opposite rotations."""
        turns, test_turns = (None if one is None else -one % 4 for one in (self.turns, self.test_turns))
        return replace(self, turns=turns, test_turns=test_turns)

    def check_features(self, shape: tuple[int, ...], *, are_floats: bool) -> None:
        """Raise ScenarioError if examples of this shape and type cannot be changed."""
        if self.noise_sd is not None and not are_floats:
            raise ScenarioError(
                "data.partition: feature_noise needs one array of floats, but the features are text, integers or a "
                "dict; convert them, or choose another partition"
            )
        if self.turns is None:
            return
        if len(shape) not in (3, 4):
            raise ScenarioError(
                f"data.partition: rotation needs images of shape (channels, height, width), got examples of shape "
                f"{shape}; choose another partition"
            )
        assert self.test_turns is not None
        if shape[-2] != shape[-1] and ((self.turns % 2).any() or (self.test_turns % 2).any()):
            raise ScenarioError(
                f"data.partition: rotation by 90 or 270 degrees needs square images, got {shape[-2]} x {shape[-1]} "
                "pixels; use the angles 0 and 180, or set `data.layout` if the channels are last"
            )

    def renumber(self, rows: Ints, test_rows: Ints) -> FeatureShift:
        """Return the shift of a reader that holds the examples at `rows`, and the test examples at `test_rows`."""
        count = max(rows.max(), test_rows.max(initial=0)) + 1
        turns = None
        noise_sd = None
        if self.turns is not None:
            turns = np.zeros(count, np.int64)
            turns[rows] = self.turns
            turns[test_rows] = self.test_turns
        if self.noise_sd is not None:
            noise_sd = np.zeros(count)
            noise_sd[rows] = self.noise_sd
        return FeatureShift(turns, self.test_turns, noise_sd, self.seed)


def rotate(images: Array, turns: Ints, axes: tuple[int, int] = (-2, -1)) -> None:
    """Turn each image counterclockwise by its number of quarter turns, in place."""
    for turn in np.unique(turns[turns > 0]).tolist():
        chosen = turns == turn
        images[chosen] = np.rot90(images[chosen], turn, axes=axes)


def _convert_to_normals(bits: npt.NDArray[np.uint64]) -> npt.NDArray[np.float32]:
    """Apply the Box-Muller transform to the highest and the lowest 24 bits."""
    radius = ((bits >> np.uint64(40)).astype(np.float32) + 1) * np.float32(2**-24)
    angle = (bits & np.uint64(2**24 - 1)).astype(np.float32) * np.float32(2 * np.pi * 2**-24)
    normals: npt.NDArray[np.float32] = np.sqrt(-2 * np.log(radius)) * np.cos(angle)
    return normals
