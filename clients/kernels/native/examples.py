"""Examples for the library to read: a batch of tensors, or rows of a dataset that it standardizes and augments."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from math import prod
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from fedsim.clients.kernels.native import structs
from fedsim.clients.kernels.native.arrays import (
    FLOAT32,
    Floats,
    Integers,
    as_floats,
    copy_to_aligned_tensor,
    get_address,
)
from fedsim.core import ClientData, TargetSpec
from fedsim.core.model_input_fields import IGNORE_INDEX
from fedsim.data import Partitioned
from fedsim.data.window_array import is_plain_array


@dataclass(frozen=True, eq=False)
class Examples:
    """A sequence of examples. `Examples` in `c/network.h` describes the fields."""

    x: npt.NDArray[Any]
    y: npt.NDArray[Any] | None = None
    rows: Integers | None = None
    divisor: float = 1.0
    mean: Floats | None = None
    deviation: Floats | None = None
    moves: Integers | None = None
    fills: Floats | None = None
    whole: Examples | None = None
    """All rows of the same dataset, whose addresses serve for every selection."""

    def __len__(self) -> int:
        return len(self.x if self.rows is None else self.rows)

    @cached_property
    def targets(self) -> npt.NDArray[Any]:
        assert self.y is not None
        return self.y if self.rows is None else self.y[self.rows]

    def read(self, part: slice) -> tuple[Tensor, Tensor]:
        """Return some standardized examples, without augmentation, and their targets."""
        assert self.rows is not None
        x = self.x.take(self.rows[part], 0)
        y = self.targets[part]
        targets = copy_to_aligned_tensor(y) if y.dtype == FLOAT32 else torch.from_numpy(y.copy())
        if x.dtype == np.int64:
            return torch.from_numpy(x), targets
        x = x.astype(np.float32, copy=False)
        if self.divisor != 1:
            x /= np.float32(self.divisor)
        if self.mean is not None and self.deviation is not None:
            x -= self.mean
            x /= self.deviation
        return copy_to_aligned_tensor(x), targets

    @cached_property
    def tokens_needed(self) -> float:
        """The least vocabulary that has all tokens; infinite if the inputs are no tokens."""
        if self.x.dtype != np.int64:
            return np.inf
        return _count_indices(self.x if self.rows is None else self.x[np.unique(self.rows)])

    @property
    def labeled_steps(self) -> int:
        return self.y.shape[1] if self.y is not None and self.y.ndim == 2 else 0

    @cached_property
    def classes_needed(self) -> float:
        """The least number of outputs that the labels can index; infinite if the targets are no such labels."""
        y = self.y
        if (
            y is None
            or y.dtype != np.int64
            or y.shape not in ((len(self.x),), (len(self.x), self.labeled_steps))
            or not (y.flags.c_contiguous and y.flags.aligned)
        ):
            return np.inf
        return _count_indices(self.targets[self.targets != IGNORE_INDEX] if self.labeled_steps else self.targets)

    @cached_property
    def struct(self) -> structs.Examples:
        if self.whole is None:
            struct = self._describe_dataset()
        else:
            struct = structs.Examples.from_buffer_copy(self.whole.struct)
        struct.rows = get_address(self.rows, len(self), np.int64)
        if self.rows is not None and _count_indices(self.rows) > len(self.x):
            raise IndexError(f"a row to read is outside the dataset of {len(self.x)} examples")
        if self.moves is not None and self.fills is not None:
            channels, struct.height, struct.width = self.x.shape[1:]
            struct.augmentations = len(self.fills)
            struct.moves = get_address(self.moves, len(self) * len(self.fills) * 3, np.int64)
            struct.fills = get_address(self.fills, len(self.fills) * channels)
        return struct

    def _describe_dataset(self) -> structs.Examples:
        size = prod(self.x.shape[1:])
        has_bytes = self.x.dtype == np.uint8
        has_tokens = self.x.dtype == np.int64
        struct = structs.Examples(
            has_bytes=has_bytes, has_tokens=has_tokens, labeled_steps=self.labeled_steps, divisor=self.divisor
        )
        struct.x = get_address(self.x, self.x.size, self.x.dtype if has_bytes or has_tokens else np.float32)
        struct.labels = None if self.y is None else self.y.ctypes.data
        if self.mean is not None and self.deviation is not None:
            struct.mean = get_address(self.mean, size)
            struct.deviation = get_address(self.deviation, size)
        return struct


def _count_indices(indices: Integers) -> int:
    # As an unsigned number, a negative index is too large.
    return int(indices.view(np.uint64).max(initial=0)) + 1


class Batch(NamedTuple):
    """`size` consecutive examples, with a mask for each dropout layer."""

    examples: Examples
    first: int
    size: int
    masks: tuple[Floats, ...] = ()

    @classmethod
    def from_tensors(cls, x: Tensor, y: Tensor | None = None) -> Batch:
        inputs = np.ascontiguousarray(x.numpy()) if x.dtype == torch.int64 else as_floats(x.detach().numpy())
        return cls(Examples(inputs, None if y is None else y.detach().numpy()), 0, x.shape[0])

    def weigh_label(self) -> float:
        """Return the weight of one label in the mean over those that count."""
        if not self.examples.labeled_steps:
            return 1 / self.size
        labels = self.examples.targets[self.first : self.first + self.size]
        return 1 / max(1, int(np.count_nonzero(labels != IGNORE_INDEX)))

    def read_targets(self) -> Tensor:
        return torch.tensor(self.examples.targets[self.first : self.first + self.size])

    def split(self, limit: int) -> list[Batch]:
        """Return parts of at most `limit` examples."""
        if self.size <= limit:
            return [self]
        return [
            Batch(self.examples, self.first + k, min(limit, self.size - k), tuple(m[k : k + limit] for m in self.masks))
            for k in range(0, self.size, limit)
        ]


class Dataset:
    """A dataset in memory, which the library reads in place."""

    def __init__(self, data: Partitioned, augment: tuple[str, ...]) -> None:
        self._data = data
        self._mean = self._deviation = None
        self._fills = np.zeros((len(augment), prod(data.input_shape[:1])), np.float32)
        if data.mean is not None and data.std is not None:
            self._mean = as_floats(np.broadcast_to(data.mean, data.input_shape))
            self._deviation = as_floats(np.broadcast_to(data.std, data.input_shape))
            if "crop" in augment:
                self._fills[np.array(augment) == "crop"] = (-data.mean / data.std).reshape(-1)
        self._whole = Examples(data.x, data.y, None, data.divisor, self._mean, self._deviation)

    @classmethod
    def open(cls, data: ClientData, augment: tuple[str, ...]) -> Dataset | None:
        """Return None if Python must load the examples."""
        if not isinstance(data, Partitioned) or not is_plain_array(data.x) or data.shift is not None:
            return None
        if data.x.dtype not in (np.uint8, np.float32, np.int64) or not (
            data.x.flags.c_contiguous and data.x.flags.aligned
        ):
            return None
        has_black = all(part is None or prod(part.shape[-2:]) == 1 for part in (data.mean, data.std))
        # The library moves no mask with its image.
        if augment and not (data.x.ndim == 4 and TargetSpec.from_data(data).pixel_axes is None and has_black):
            return None
        return cls(data, augment)

    def select(self, clients: Integers, positions: Integers, moves: Integers | None) -> Examples:
        """Return some clients' examples. `positions` has equally many for each, and may be padded with any."""
        offsets = self._data.offsets
        places = positions.reshape(len(clients), -1) + offsets[clients, None]
        np.minimum(places, offsets[1:][clients, None] - 1, out=places)
        return self.select_rows(self._data.order[places.reshape(-1)], moves)

    def select_rows(self, rows: Integers, moves: Integers | None = None) -> Examples:
        data = self._data
        rows = np.ascontiguousarray(rows, np.int64)
        return Examples(
            data.x, data.y, rows, data.divisor, self._mean, self._deviation, moves, self._fills, self._whole
        )
