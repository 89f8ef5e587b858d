"""Lazy loading of client data: the targets and the partition are in memory, and features are read batch by batch.

Partitions never look at features. So fedsim partitions row numbers in place of examples, with the same code as for
arrays, and `attach_lazy_example_reader` then attaches the object that reads a row.

Each read has a key that seeds its random transforms:

- in training, the key is derived from (seed, round, client, step, example);
- anywhere else, such as in evaluation, it is derived from (seed, row), so the example is the same every time.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, fields, replace
from math import prod
from typing import Any, cast

import numpy as np
import numpy.typing as npt

from fedsim.core import Examples, ScenarioError, rng
from fedsim.data.example_reader import ExampleReader
from fedsim.data.feature_shift import FeatureShift
from fedsim.data.intended_use import list_fitting_rows
from fedsim.data.lazy_masks import LazyMasks
from fedsim.data.partitioned import GivenArrays, Partitioned
from fedsim.data.partitions.assignment import Ints
from fedsim.data.reading.normalization import ChannelStatistics, Normalization

Array = npt.NDArray[Any]
ALIGNMENT = 64
"""Batches start at a multiple of this many bytes, as PyTorch's own tensors do, so training need not copy them."""
MAX_NORMALIZATION_EXAMPLES = 1024
"""For lazily loaded data, `normalise: channel` computes its statistics from at most this many training examples."""
UNSCALED_BYTES = (
    "data.divide_by: the features are bytes (uint8); write `divide_by: 255` to train on numbers in [0, 1], "
    "or `divide_by: 1` to train on 0 to 255"
)


class ExampleError(ScenarioError):
    """A lazily loaded example cannot be read. This stops the run, instead of counting as a client failure."""


@dataclass(frozen=True, eq=False)
class LazyArray:
    """An array-like object of features, which reads examples from disk only when they are indexed.

    Attributes
    ----------
    rows : for each example, the row number that is passed to `reader`.
    read_shape : the shape in which the reader returns an example.
    example_shape : the shape of an example in this array, with at least one axis, and with channels first for images.
    dtype : int64 for tokens, otherwise float32.
    channels_last : whether the reader's last axis is moved to the front.
    divisor, mean, std : the features are (x / divisor - mean) / std.
    shift : the rotation and the noise that are applied after that.
    """

    reader: ExampleReader
    rows: Ints
    read_shape: tuple[int, ...]
    example_shape: tuple[int, ...]
    dtype: np.dtype[Any]
    seed: int
    channels_last: bool = False
    divisor: float = 1.0
    mean: Array | None = None
    std: Array | None = None
    shift: FeatureShift | None = None

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, index: Any) -> Array:
        """Read the indexed examples from disk, without training augmentation. A repeated index is read only once."""
        rows = np.asarray(self.rows[index])
        distinct, inverse = np.unique(rows, return_inverse=True)
        repeats = len(distinct) < rows.size
        wanted = distinct if repeats else rows.reshape(-1)
        x = self.read(wanted, rng.draw_random_bits(rng.derive_rng_key(self.seed, "lazy.fixed"), wanted), training=False)
        return (x[inverse.reshape(-1)] if repeats else x).reshape(*rows.shape, *self.example_shape)

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> Array:
        return np.asarray(self[:], dtype)

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of the lazily loaded feature array: the number of examples, then the shape of one example."""
        return len(self), *self.example_shape

    @property
    def nbytes(self) -> int:
        """The bytes that this lazy feature array takes in memory. It stores only an index per example, not features."""
        return self.rows.nbytes

    def astype(self, dtype: npt.DTypeLike) -> LazyArray:
        """Return a lazy array that gives the features in another dtype. Nothing is read yet."""
        return replace(self, dtype=np.dtype(dtype))

    def read(self, rows: Ints, keys: npt.NDArray[np.uint64], *, training: bool) -> Array:
        """Read a batch of examples from disk by their row numbers, and return their scaled features.

        `keys` holds one seed per example, for its random augmentation.
        """
        x = _allocate_aligned_array((len(rows), *self.example_shape), self.dtype)
        with self.reader.batch_reading_context():
            for index, (row, key) in enumerate(zip(rows.tolist(), (keys >> np.uint64(1)).tolist(), strict=True)):
                example = self._check_example_shape_and_dtype(self.reader.read(row, key, training=training), row)
                x[index] = np.moveaxis(example, -1, 0) if self.channels_last else example
                if example.dtype.kind == "f" and not np.isfinite(x[index]).all():
                    raise ExampleError(
                        f"{self.reader.describe_example_location(row)} contains NaN or infinite numbers; "
                        "fix or remove it"
                    )
        # These float32 operations are those of `Partitioned`, so lazy and in-memory data are bitwise identical.
        if self.divisor != 1.0:
            x /= np.float32(self.divisor)
        if self.mean is not None:
            x -= self.mean
            x /= self.std
        if self.shift is not None:
            self.shift.apply(x, rows)
        return x

    def _check_example_shape_and_dtype(self, example: Array, row: int) -> Array:
        if example.shape != self.read_shape:
            text = f"has shape {example.shape}, but the first example has {self.read_shape}; give all examples one size"
            raise ExampleError(f"{self.reader.describe_example_location(row)} {text}")
        if example.dtype.kind not in ("iub" if self.dtype == np.int64 else "fiub"):
            raise ExampleError(
                f"{self.reader.describe_example_location(row)} has type {example.dtype}, but {self.dtype} is needed"
            )
        return example


@dataclass(frozen=True)
class LazyData(Partitioned):
    """Partitioned client data whose training and test features are read on demand instead of held in memory."""

    @property
    def features(self) -> LazyArray:
        """The training features `x`, which are read from disk when they are indexed."""
        return cast("LazyArray", self.x)

    def rows(self, clients: Ints, positions: Ints) -> Examples:
        """Read a batch of training examples for each given client, without random augmentation.

        `positions` has the shape (clients, batch), and holds indices into each client's own examples.
        """
        index = self.find_example_indices(clients, positions)
        return Examples(self.features[index], self.y[index])

    def select_examples(self, index: Ints) -> Examples:
        """Select examples by their indices in the whole dataset, without reading their features yet."""
        y: Any = self.y
        x: Any = replace(self.features, rows=self.features.rows[index])
        return Examples(x, cast("Any", y.select(index)) if isinstance(y, LazyMasks) else y[index])

    def batches(self, clients: Ints, positions: Ints, sizes: Ints, round: int, first: int) -> Examples:
        """Read the training batches of several clients and local steps from disk, with new random augmentation.

        Parameters
        ----------
        positions : indices into each client's own examples, with shape (clients, steps, batch).
        sizes : the number of examples in each batch, not counting padding, with shape (clients, steps).
        round : the round number, which is part of the augmentation's seed.
        first : the number of the first local step. The step number is also part of the seed.

        Returns
        -------
        The features and targets, with shape (clients, steps * batch, ...).
        """
        features = self.features
        count, steps, width = positions.shape
        index = self.find_example_indices(clients, positions.reshape(count, -1))
        step_numbers = np.arange(first, first + steps)[:, None]
        keys = rng.draw_random_bits(
            rng.derive_rng_key(features.seed, "lazy.train", round), clients[:, None, None], step_numbers, positions
        )
        used = (np.arange(width) < sizes[:, :, None]).reshape(-1)

        def read(array: LazyArray | LazyMasks) -> Array:
            values = array.read(array.rows[index.reshape(-1)[used]], keys.reshape(-1)[used], training=True)
            if not used.all():  # Padding repeats the previous example instead of reading it again.
                values = values[np.maximum(np.cumsum(used) - 1, 0)]
            return values.reshape(count, steps * width, *array.shape[1:])

        y: Any = self.y
        return Examples(read(features), read(y) if isinstance(y, LazyMasks) else y[index])


def create_row_number_placeholders(start: int, stop: int) -> Ints:
    """Return the row numbers from `start` to `stop` as an (n, 1) array of placeholder features.

    The placeholders are partitioned among the clients, so that the real features need not be loaded.
    """
    return np.arange(start, stop, dtype=np.int64)[:, None]


def attach_lazy_example_reader(
    numbered: Partitioned,
    reader: ExampleReader,
    seed: int,
    *,
    divisor: float | None,
    normalise: Normalization,
    channels_last: bool = False,
    series: str | None = None,
) -> LazyData:
    """Return a copy of a partitioned dataset whose features are read from disk on demand by `reader`.

    In the given dataset, each example's features are only a placeholder: its row number for `reader`. One example is
    read now, to find the shape and the dtype of the real features.

    Parameters
    ----------
    divisor : the number by which the features are divided (`data.divide_by`).
    normalise : how the features are standardized per channel (`data.normalise`).
    channels_last : whether images have the shape (height, width, channels).
    series : `data.layout`, if it is that of a series.

    Raises
    ------
    ScenarioError : the first example cannot be read, or does not fit the other arguments.
    """
    assert numbered.test is not None
    rows, test_rows = (cast("Ints", x[:, 0]) for x in (numbered.x, numbered.test.x))
    with reader.batch_reading_context():
        first = reader.read(int(rows[0]), 0, training=False)
    if series and first.ndim != 2:
        raise ScenarioError(f"data.layout: {series} needs examples with two axes, but one has the shape {first.shape}")
    may_be_tokens = first.dtype.kind in "iu" and divisor in (None, 1.0) and normalise is None and not series
    given = replace(
        numbered.given_arrays or GivenArrays(),
        has_added_axis=first.ndim == 2 and not series,
        has_narrow_integers=may_be_tokens and first.dtype != np.int64,
        lacks_divisor=first.dtype == np.uint8 and divisor is None and normalise != "channel",
    )
    if given.lacks_divisor and not (may_be_tokens and first.ndim == 1):
        raise ScenarioError(UNSCALED_BYTES)
    divisor = divisor or 1.0
    move_channels = channels_last and first.ndim in (3, 4)
    dtype = np.dtype(np.int64 if first.dtype == np.int64 and may_be_tokens else np.float32)
    shape = np.moveaxis(first, -1, 0).shape if move_channels else first.shape
    shape = (1, *shape) if first.ndim == 0 or given.has_added_axis else shape
    x = LazyArray(reader, rows, first.shape, shape, dtype, seed, move_channels, divisor)
    if normalise is not None:
        x = _normalize_channels(x, normalise, list_fitting_rows(numbered), axis=int(series == "series"))
    y = numbered.y
    y_test = numbered.test.y
    if numbered.shift is not None:
        y, y_test = numbered.shift.rotate_targets(y, y_test, shape)
        x = replace(x, shift=numbered.shift.renumber(rows, test_rows))
    values = {field.name: getattr(numbered, field.name) for field in fields(Partitioned)} | {"given_arrays": given}
    test = Examples(cast("Any", replace(x, rows=test_rows)), y_test)
    return LazyData(**values | {"x": x, "y": y, "test": test, "divisor": divisor, "mean": x.mean, "std": x.std})


def attach_lazy_masks(data: LazyData, reader: ExampleReader, codes: Ints, classes: Ints) -> LazyData:
    """Replace the placeholders for the targets with masks. `reader` has the images' rows, and returns `codes`."""
    assert data.test is not None
    x = data.features
    x_test = cast("LazyArray", data.test.x)
    turns = None if x.shift is None else x.shift.turns
    y: Any = LazyMasks(reader, x.rows, (x.shape[-2], x.shape[-1]), codes, classes, turns)
    test = Examples(data.test.x, replace(y, rows=x_test.rows))
    return replace(data, y=y, test=test, num_classes=int(classes.max()) + 1, values=None)


def _allocate_aligned_array(shape: tuple[int, ...], dtype: np.dtype[Any]) -> Array:
    size = prod(shape) * dtype.itemsize
    memory = np.empty(size + ALIGNMENT, np.uint8)
    start = -memory.ctypes.data % ALIGNMENT
    return memory[start : start + size].view(dtype).reshape(shape)


def _normalize_channels(x: LazyArray, normalization: Normalization, training: Ints, axis: int) -> LazyArray:
    channels = x.example_shape[axis]
    mean, std = (
        normalization.to_arrays(channels)
        if isinstance(normalization, ChannelStatistics)
        else _estimate_channel_mean_and_std(x, np.sort(training), axis)
    )
    shape = (channels, *[1] * (len(x.example_shape) - 1 - axis))
    return replace(x, mean=mean.astype(np.float32).reshape(shape), std=std.astype(np.float32).reshape(shape))


def _estimate_channel_mean_and_std(x: LazyArray, training: Ints, axis: int) -> tuple[Array, Array]:
    """Return the mean and the standard deviation of each channel over a seeded sample of the training examples."""
    sample = rng.create_generator(x.seed, "lazy.statistics").permutation(training)[:MAX_NORMALIZATION_EXAMPLES]
    means, variances = (np.array(column) for column in zip(*_iterate_channel_statistics(x, sample, axis), strict=True))
    mean = means.mean(axis=0)
    std = np.sqrt(variances.mean(axis=0) + means.var(axis=0))
    return mean, np.where(std > np.finfo(np.float32).eps * np.abs(mean), std, 1.0)  # A constant channel is not scaled.


def _iterate_channel_statistics(x: LazyArray, sample: Ints, axis: int) -> Iterator[tuple[Array, Array]]:
    for index in sample:
        values = x[index].astype(np.float64).swapaxes(0, axis).reshape(x.example_shape[axis], -1)
        yield values.mean(axis=1), values.var(axis=1)
