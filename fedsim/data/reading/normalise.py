"""`data.normalise`: standardize the features, channel by channel."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Annotated, Literal

import numpy as np
import numpy.typing as npt
from annotated_types import Gt, MinLen

from fedsim.core import Examples, ScenarioError
from fedsim.data.partitioned import Features, Partitioned, standardize

Vector = npt.NDArray[np.float64]

_ROWS = 4096
"""The number of examples that are converted to float64 at a time."""


@dataclass(frozen=True, kw_only=True)
class Statistics:
    """Known means and standard deviations, for example from a paper, with one number per channel."""

    mean: Annotated[tuple[float, ...], MinLen(1)]
    """The means of the features after `divide_by`; for images, on the scale [0, 1]."""
    std: Annotated[tuple[Annotated[float, Gt(0)], ...], MinLen(1)]
    """The standard deviations."""

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for lists of different lengths."""
        if len(self.mean) != len(self.std):
            yield "std", f"must have as many entries as `mean` ({len(self.mean)}), got {len(self.std)}"

    def to_arrays(self, channels: int) -> tuple[Vector, Vector]:
        """Return the means and the standard deviations. Raise ScenarioError unless there is one per channel."""
        if len(self.mean) != channels:
            text = f"give one number per channel: expected {channels}, got {len(self.mean)}"
            raise ScenarioError(f"data.normalise.mean: {text}")
        return np.array(self.mean), np.array(self.std)


Normalise = Statistics | Literal["channel"] | None
"""Given statistics, or `channel` for those of the training examples. None leaves the features unchanged."""


def normalize_data(data: Partitioned, how: Normalise) -> Partitioned:
    """Return the data with the features (x - mean) / std, for training and test examples.

    A channel is the first axis of an example: a color of an image, or one feature of a vector. `channel` computes the
    mean and standard deviation (denominator n) over the training examples of all clients. A constant channel is divided
    by 1.

    Raises
    ------
    ScenarioError : the features are tokens, or the number of statistics differs from the number of channels.
    """
    if how is None:
        return data
    if data.x.dtype == np.int64:
        raise ScenarioError("data.normalise: cannot be applied to token ids; remove it")
    channels = data.input_shape[0]
    if isinstance(how, Statistics):
        mean, std = how.to_arrays(channels)
    else:
        mean, std = _measure_channels(data.x, data.order, data.divisor)
    shape = (channels, *[1] * (len(data.input_shape) - 1))
    shift, scale = (values.astype(np.float32).reshape(shape) for values in (mean, std))
    test = data.test
    if test is not None:
        test = Examples(standardize(test.x.astype(np.float32), shift, scale), test.y)
        test.x.setflags(write=False)
    for array in (shift, scale):
        array.setflags(write=False)
    return replace(data, test=test, mean=shift, std=scale)


def _measure_channels(x: Features, order: npt.NDArray[np.int64], divisor: float) -> tuple[Vector, Vector]:
    """Return mean and standard deviation of each channel (c,) over the examples in `order`, in two passes."""
    channels, count = x.shape[1], max(1, len(order) * (x[0].size // x.shape[1]))

    def total(of: Vector, power: int) -> Vector:
        found = np.zeros(channels)
        for first in range(0, len(order), _ROWS):
            rows = x[order[first : first + _ROWS]].astype(np.float64).reshape(-1, channels, x[0].size // channels)
            found += ((rows / divisor - of[:, None]) ** power).sum(axis=(0, 2))
        return found

    mean = total(np.zeros(channels), 1) / count
    std = np.sqrt(total(mean, 2) / count)
    # The deviation of a constant channel is only rounding error.
    return mean, np.where(std > np.finfo(np.float32).eps * np.abs(mean), std, 1.0)
