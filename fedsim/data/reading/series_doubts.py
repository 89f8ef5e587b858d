"""Notice arrays that hold overlapping windows, sensors of very different scales, or images."""

from __future__ import annotations

from dataclasses import dataclass
from math import prod
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.data.lazy import LazyData
from fedsim.data.partitioned import Partitioned

Array = npt.NDArray[Any]

_SEARCHED_VALUES = 1 << 18
_MIN_SEARCHED_EXAMPLES = 32
_PROBES = 16
_MAX_CANDIDATES = 1000
_MARGIN_NATS = 5.0
_MIN_IMAGE_SIDE = 8
_MNIST_SIDE = 28


@dataclass(frozen=True)
class Overlap:
    """Examples are windows of `window` steps, of which one begins every `stride` steps."""

    window: int
    stride: int
    is_in_order: bool


def find_overlap(data: Partitioned) -> Overlap | None:
    """Look among the first examples for ones that begin with the end of another, along either of at most two axes."""
    shape = data.input_shape if data.input_fields is None else data.input_fields.fields[0].shape
    sides = [side for side in shape if side > 1]
    if len(sides) not in (1, 2):
        return None
    count = 0 if isinstance(data, LazyData) else _SEARCHED_VALUES // min(sides)
    count = max(_MIN_SEARCHED_EXAMPLES, min(count, 4 * _SEARCHED_VALUES // prod(shape)))
    x: Array = data.x[:count]
    x = x.reshape(len(x), -1)[:, : prod(shape)].reshape(len(x), sides[0], -1)
    return _find_overlap_in_time(x) or _find_overlap_in_time(x.swapaxes(1, 2))


def _find_overlap_in_time(x: Array) -> Overlap | None:
    """Search examples (n, time, sensors). A match counts if it is too unlikely to be chance, unlike a blank margin."""
    count, window, sensors = x.shape
    if window < 3 or count < 4:
        return None
    # One number stands for each step. A matrix product could round equal steps differently.
    signatures = sum(x[:, :, sensor] * np.sqrt(sensor + np.pi) for sensor in range(sensors))
    _, codes, frequencies = np.unique(signatures, return_inverse=True, return_counts=True)
    codes = codes.reshape(count, window)
    surprise = np.log(codes.size / frequencies)
    probes = np.unique(np.linspace(1, count - 1, _PROBES).astype(int))
    matches = [match for probe in probes if (match := _find_predecessor(codes, probe, surprise))]
    if len(matches) < len(probes) / 2:
        return None
    strides, are_earlier = zip(*matches, strict=True)
    return Overlap(window, int(np.quantile(strides, 0.5, method="lower")), bool(np.mean(are_earlier) > 0.85))


def _find_predecessor(codes: Array, probe: int, surprise: Array) -> tuple[int, bool] | None:
    """Return the least shift by which another example leads this one, and whether that example is stored before it."""
    row = codes[probe]
    window = codes.shape[1]
    # Made-up data that repeat a pattern have equal examples, and no split would separate those.
    if (codes == row).all(axis=1).sum() > 1:
        return None
    evidence = np.cumsum(surprise[row] * (np.diff(row, prepend=-1) != 0))
    shortest = max(2, window // 5, 1 + int(np.searchsorted(evidence, np.log(codes.size) + _MARGIN_NATS)))
    if shortest >= window:
        return None
    rarest = int(surprise[row[:shortest]].argmax())
    shifts, others = np.nonzero(row[rarest] == codes[:, 1 + rarest : window - shortest + 1 + rarest].T)
    shifts = shifts + 1
    # A few steps rule out most candidates at once.
    for step in np.argsort(-surprise[row[:shortest]])[:16]:
        fits = codes[others, shifts + step] == row[step]
        shifts = shifts[fits]
        others = others[fits]
    for shift, other in zip(shifts[:_MAX_CANDIDATES], others, strict=False):
        # An image of tiles continues itself.
        if other != probe and np.array_equal(codes[other, shift:], row[:-shift]):
            return int(shift), bool(other < probe)
    return None


def has_unequal_sensors(x: Array) -> bool:
    """Return whether examples with two axes are alike along one, as over time, and differ in scale along the other."""
    spreads = [x.std(axis=axes, dtype=np.float64) for axes in ((0, 1), (0, 2))]
    # The margin of an image varies little too, and most images are square.
    least = x.std(dtype=np.float64) / (1000 if x.shape[1] == x.shape[2] else 10)
    return any(
        steps.max() < 2 * steps.min() and ((sensors > 0) & (sensors < least)).any()
        for steps, sensors in (spreads, spreads[::-1])
    )


def are_plainly_images(x: Array, *, is_convolved: bool) -> bool:
    """Return whether examples with two axes are images. `is_convolved` says that the model has a 2D convolution."""
    short, long = sorted(x.shape[1:])
    is_oblong = long > 2 * short
    if x.dtype == np.uint8 and short >= _MIN_IMAGE_SIDE:
        return not is_oblong or is_convolved or all(_is_smooth(x, axis) for axis in (1, 2))
    if is_oblong or has_unequal_sensors(x):
        return False
    if is_convolved or short < _MIN_IMAGE_SIDE:
        return is_convolved
    has_pixel_values = x.min() >= 0 and (x.max() <= 1 or np.array_equal(x, np.floor(x)))
    smooth = [_is_smooth(x, axis) for axis in (1, 2)]
    is_usual_square = short == long and (has_pixel_values or (short >= _MNIST_SIDE and not any(smooth)))
    return bool(all(smooth) or is_usual_square)


def _is_smooth(x: Array, axis: int) -> bool:
    """Return whether neighbors are more alike than other pairs. Pixels are, but sensors that move together are not."""
    x = x.astype(np.float32)
    # The mean squared difference of all pairs is twice the variance.
    return bool(np.square(np.diff(x, axis=axis)).mean() < 1.5 * x.var(axis, ddof=1).mean())
