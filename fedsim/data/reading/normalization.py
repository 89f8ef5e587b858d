"""Standardize each channel of the features to zero mean and unit variance, for the key `data.normalise`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Annotated, Any, Literal

import numpy as np
import numpy.typing as npt
from annotated_types import Gt, MinLen

from fedsim.core import Examples, ScenarioError
from fedsim.data.intended_use import list_fitting_rows
from fedsim.data.partitioned import Features, Partitioned, standardize_features

Vector = npt.NDArray[np.float64]

FLOAT64_NOISE = 1e-11
"""A relative deviation that sums in float64 can give a constant column."""
_MAX_ROUNDING_NOISE = 0.01
"""The share of a channel's standard deviation that rounding may add before the channel is refused."""
_CHUNK_ROWS = 4096
"""The number of examples that are converted to float64 at a time."""


@dataclass(frozen=True, kw_only=True)
class ChannelStatistics:
    """The mean and standard deviation of each input channel, with which the features are standardized."""

    mean: Annotated[tuple[float, ...], MinLen(1)]
    """The mean of each channel, after the division by `divide_by`. For images, the scale is [0, 1]."""
    std: Annotated[tuple[Annotated[float, Gt(0)], ...], MinLen(1)]
    """The standard deviation of each channel, on the same scale as `mean`."""

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield a (scenario key, error message) pair if `mean` and `std` have different lengths."""
        if len(self.mean) != len(self.std):
            yield "std", f"must have as many entries as `mean` ({len(self.mean)}), got {len(self.std)}"

    def to_arrays(self, channels: int) -> tuple[Vector, Vector]:
        """Return the per-channel means and standard deviations for normalizing features, as two arrays.

        Raise ScenarioError if their length differs from the number of channels in the data.
        """
        if len(self.mean) != channels:
            text = f"give one number per channel: expected {channels}, got {len(self.mean)}"
            if channels == 1:
                text += "; for sensors, set `data.layout` to series or series_channels_first"
            raise ScenarioError(f"data.normalise.mean: {text}")
        return np.array(self.mean), np.array(self.std)


Normalization = ChannelStatistics | Literal["channel"] | None
"""The type of `data.normalise`: given statistics, `channel` to compute them from the training set, or None."""


def find_blurred_channels(
    x: npt.NDArray[Any], layout: str | None, names: Sequence[str] = ()
) -> Iterator[tuple[str, str]]:
    """Yield a problem if float32, in which arrays are stored before they are scaled, would blur a channel."""
    if x.dtype.kind not in "fiu" or x.dtype.itemsize <= 4:
        return
    if layout == "series":
        x = x.swapaxes(1, 2)
    elif x.ndim == 1 or (x.ndim == 3 and layout != "series_channels_first"):
        x = x[:, None]
    sample = x[:: max(1, len(x) // _CHUNK_ROWS)]
    for index in range(x.shape[1]):
        if is_blurred_by_float32(sample[:, index]) and is_blurred_by_float32(x[:, index]):
            name = f"the column {names[index]!r}" if names else f"channel {index} of x"
            problem = f"{name} varies too little for float32, in which it is stored before it is scaled"
            yield "normalise", f"{problem}; subtract its offset of about {x[:, index].mean():.9g}"


def is_blurred_by_float32(values: npt.NDArray[Any]) -> bool:
    """Return whether rounding would add noise that matters beside the values' own variation."""
    noise = np.std(values - values.astype(np.float32))
    return bool(FLOAT64_NOISE * abs(values.mean()) < values.std() < noise / _MAX_ROUNDING_NOISE)


def normalize_data(
    data: Partitioned, normalization: Normalization, layout: str | None = None, one_hot: Sequence[int] = ()
) -> Partitioned:
    """Return client data whose training and test features are standardized per channel, as (x - mean) / std.

    A channel is an entry on an example's first axis: a color of an image, or one feature of a vector. `normalization`
    either gives the mean and standard deviation, or is "channel". With "channel", both are computed over the training
    examples of the clients that are not held out (the variance has the denominator n).
    A constant channel is divided by 1, and the channels in `one_hot` keep the values 0 and 1.
    With the layout `series`, the channels are the sensors on the last axis.

    Raises
    ------
    ScenarioError : the features are tokens, or the number of statistics differs from the number of channels.
    """
    if normalization is None:
        return data
    if data.x.dtype == np.int64:
        raise ScenarioError("data.normalise: cannot be applied to token ids; remove it")
    x = data.x.swapaxes(1, 2) if layout == "series" else data.x
    channels = x.shape[1]
    if isinstance(normalization, ChannelStatistics):
        mean, std = normalization.to_arrays(channels)
    else:
        mean, std = compute_channel_statistics(x, list_fitting_rows(data), data.divisor)
        mean[[*one_hot]] = 0
        std[[*one_hot]] = 1 / data.divisor
    shape = (1, channels) if layout == "series" else (channels, *[1] * (len(data.input_shape) - 1))
    shift, scale = (values.astype(np.float32).reshape(shape) for values in (mean, std))
    test = data.test
    if test is not None:
        test = Examples(standardize_features(test.x.astype(np.float32), shift, scale), test.y)
        test.x.setflags(write=False)
    for array in (shift, scale):
        array.setflags(write=False)
    return replace(data, test=test, mean=shift, std=scale)


def compute_channel_statistics(x: Features, order: npt.NDArray[np.int64], divisor: float) -> tuple[Vector, Vector]:
    """Return the mean and the standard deviation of each channel, over the examples whose indices are in `order`."""
    channels = x.shape[1]
    count = max(1, len(order) * (x[0].size // x.shape[1]))

    def sum_powers(center: Vector, power: int) -> Vector:
        sums = np.zeros(channels)
        for first in range(0, len(order), _CHUNK_ROWS):
            rows = x[order[first : first + _CHUNK_ROWS]].astype(np.float64).reshape(-1, channels, x[0].size // channels)
            rows /= divisor
            rows -= center[:, None]
            rows **= power
            sums += rows.sum(axis=(0, 2))
        return sums

    mean = sum_powers(np.zeros(channels), 1) / count
    std = np.sqrt(sum_powers(mean, 2) / count)
    # The deviation of a constant channel is only rounding error.
    noise = FLOAT64_NOISE if x.dtype == np.float64 else np.finfo(np.float32).eps
    return mean, np.where(std > noise * np.abs(mean), std, 1.0)
