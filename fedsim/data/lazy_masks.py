"""Segmentation masks that stay on disk until a batch needs them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.data.example_reader import ExampleReader
from fedsim.data.feature_shift import rotate
from fedsim.data.partitions.assignment import Ints

Array = npt.NDArray[Any]


@dataclass(frozen=True, eq=False)
class LazyMasks:
    """An array-like object of targets (examples, height, width), which are read when they are indexed.

    Attributes
    ----------
    rows : for each example, the row number that is passed to `reader`.
    codes, values : the sorted pixel values that the reader returns, and the target for each.
    turns : the quarter turns of each of the reader's rows, if the images are rotated.
    """

    reader: ExampleReader
    rows: Ints
    size: tuple[int, int]
    codes: Ints
    values: Array
    turns: Ints | None = None
    ndim = 3

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, index: Any) -> Array:
        rows = np.asarray(self.rows[index])
        distinct, inverse = np.unique(rows, return_inverse=True)
        y = self.read(distinct, np.zeros(len(distinct), np.uint64), training=False)
        return y[inverse.reshape(-1)].reshape(*rows.shape, *self.size)

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> Array:
        return np.asarray(self[:], dtype)

    @property
    def shape(self) -> tuple[int, ...]:
        """The number of examples, then the size of a mask."""
        return len(self), *self.size

    @property
    def dtype(self) -> np.dtype[Any]:
        """The type of the targets."""
        return self.values.dtype

    @property
    def nbytes(self) -> int:
        """The bytes that are held in memory."""
        return self.rows.nbytes

    def select(self, index: Ints) -> LazyMasks:
        """Return some of the masks, without reading them."""
        return replace(self, rows=self.rows[index])

    def map(self, change: Callable[[Array], Array]) -> LazyMasks:
        """Return the masks with an elementwise change."""
        return replace(self, values=change(self.values))

    def read(self, rows: Ints, keys: npt.NDArray[np.uint64], *, training: bool) -> Array:
        """Read masks by their row numbers. `keys` are those of `LazyArray.read`, so each moves as its image does."""
        y = np.empty((len(rows), *self.size), self.dtype)
        for index, (row, key) in enumerate(zip(rows.tolist(), (keys >> np.uint64(1)).tolist(), strict=True)):
            codes = self.reader.read(row, key, training=training)[0]
            y[index] = self.values.take(self.codes.searchsorted(codes), mode="clip")
        if self.turns is not None:
            rotate(y, self.turns[rows])
        return y
