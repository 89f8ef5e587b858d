"""What reaches the device, and how: arrays with their bits and without waiting, examples, and a lane's batches.

Examples are gathered on the host, or out of a pool that lives on the GPU.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from dataclasses import dataclass
from math import prod
from typing import Any, Protocol
from weakref import WeakValueDictionary

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from fedsim.clients.augment import Augment
from fedsim.clients.batches import Batches
from fedsim.clients.device import DeviceArray, upload
from fedsim.core import CapacityError, ClientData
from fedsim.core.contracts import Ids
from fedsim.data import Partitioned

_DTYPES = {np.dtype(np.float32): torch.float32, np.dtype(np.int64): torch.int64, np.dtype(np.uint8): torch.uint8}


def fresh(array: npt.NDArray[Any], device: torch.device) -> Tensor:
    """Copy a float32, int64 or uint8 array into a new torch allocation on the device.

    Matrix products depend on the alignment of their operands, and an array out of a message may lie anywhere (and be
    read-only): torch's own allocations are aligned. The array may already be on the GPU (`DeviceArray`).
    """
    if isinstance(array, DeviceArray):
        return array.tensor.to(device, copy=True, memory_format=torch.contiguous_format)
    if device.type != "cpu":
        return upload(array, device)
    if array.flags.carray:
        return torch.from_numpy(array).clone()
    host = torch.empty(array.shape, dtype=_DTYPES[array.dtype])
    np.copyto(host.numpy(), array)
    return host


def shared(array: npt.NDArray[Any], device: torch.device) -> Tensor:
    """Return an array as a tensor that must not be modified. It is copied only if it is not on the device yet."""
    if isinstance(array, DeviceArray):
        return array.tensor.to(device)
    if device.type != "cpu":
        return fresh(array, device)
    if array.flags.writeable:
        return torch.from_numpy(array)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # torch warns that it could write to a read-only array
        return torch.from_numpy(array)


class Buffer:
    """A float32 matrix of `width` columns that is kept between rounds and grows to the longest lane seen."""

    def __init__(self, width: int, device: torch.device) -> None:
        self._width = width
        self._device = device
        self._rows = torch.empty((0, width), device=device)

    def rows(self, count: int) -> Tensor:
        """Return the first `count` rows, whatever they hold."""
        if count > len(self._rows):
            self._rows = torch.empty((count, self._width), device=self._device)
        return self._rows[:count]


class Source(Protocol):
    """Gives the examples of some clients as tensors on the device, each call in allocations of its own."""

    @property
    def counts(self) -> npt.NDArray[np.int64]:
        """Examples of each client, (N,)."""

    @property
    def example_bytes(self) -> int:
        """Bytes of one example's features as float32."""

    @property
    def black(self) -> Tensor | None:
        """What a feature of 0 became in each channel (c, 1, ...); None where it stayed 0."""

    @property
    def key(self) -> Any:
        """Whose examples these are: sources of the same data have the same one."""

    def rows(self, clients: Ids, positions: npt.NDArray[np.int64]) -> tuple[Tensor, Tensor]:
        """Return x (C, B, *input_shape) and y (C, B, *target_shape) for positions (C, B) inside each client (C,)."""


_POOLS: WeakValueDictionary[tuple[int, torch.device], Source] = WeakValueDictionary()
"""The pools in use, by data and device. All trainers and runs of a process share one copy of the data on a GPU."""


def source(data: ClientData, device: torch.device) -> Source:
    """Choose: pooled examples are gathered by torch where it trains; all others by the data itself, on the host."""
    if not isinstance(data, Partitioned):
        return Gathered(data, device)
    try:
        return _POOLS.get((id(data), device)) or _POOLS.setdefault((id(data), device), Pooled(data, device))
    except torch.OutOfMemoryError as error:
        raise CapacityError(f"the data ({data.nbytes} bytes) does not fit on {device}") from error


class Gathered:
    """Gathers on the host and copies what was gathered to the device."""

    def __init__(self, data: ClientData, device: torch.device) -> None:
        self._data, self._device = data, device
        self.black: Tensor | None = None
        self.key = id(data)
        self.counts = data.num_examples
        self.example_bytes = 4 * prod(data.input_shape)

    def rows(self, clients: Ids, positions: npt.NDArray[np.int64]) -> tuple[Tensor, Tensor]:
        """Return the examples; see `Source.rows`."""
        examples = self._data.rows(clients, positions)
        return fresh(examples.x, self._device), fresh(examples.y, self._device)


class Pooled:
    """Gathers out of a pool on the device; on the host the pool is the data itself. Equal to `Gathered` bit for bit."""

    def __init__(self, data: Partitioned, device: torch.device) -> None:
        self._data = data  # While the pool lives, no other object can get the id that `_POOLS` knows it by.
        self._x, self._y = shared(data.x, device), shared(data.y, device)
        self._order, self._offsets, self._divisor = data.order, data.offsets, data.divisor
        self._statistics, self.black = None, None
        if data.mean is not None and data.std is not None:
            self._statistics = fresh(data.mean, device), fresh(data.std, device)
            self.black = -self._statistics[0] / self._statistics[1]
        self.key = id(data)
        self._device = device
        self.counts = data.num_examples
        self.example_bytes = 4 * prod(data.input_shape)

    def rows(self, clients: Ids, positions: npt.NDArray[np.int64]) -> tuple[Tensor, Tensor]:
        """Return the examples; see `Source.rows`."""
        starts, last = self._offsets[clients], self._offsets[clients + 1] - 1
        places = np.minimum(positions + starts[:, None], last[:, None])
        index = shared(self._order[places].reshape(-1), self._device)
        x = self._x.index_select(0, index).view(*positions.shape, *self._x.shape[1:])  # (C, B, *input_shape)
        y = self._y.index_select(0, index).view(*positions.shape, *self._y.shape[1:])
        if x.dtype == torch.int64:  # tokens
            return x, y
        # operation by operation as on the host, for equal bits
        x = x.float() if self._divisor == 1.0 else x.float().div_(self._divisor)
        if self._statistics is None:
            return x, y
        mean, std = self._statistics
        return x.sub_(mean).div_(std), y


_GATHER_BYTES = 1 << 22
"""Features gathered in one call: enough to make calls rare, little enough to stay in cache."""


@dataclass(frozen=True)
class Step:
    """One step of a lane: the batches of its first A clients, those that have not finished.

    Attributes
    ----------
    x : (A, B, *input_shape) features.
    y : (A, B, *target_shape) targets.
    scale : (A, B) float32, 1/size for the examples of a batch of that size, 0 for the rows that only fill up; or
        (1, B) when it is the same for all.
    """

    x: Tensor
    y: Tensor
    scale: Tensor


def steps(
    source: Source, clients: Ids, batches: Batches, device: torch.device, augment: Augment | None = None
) -> Iterator[Step]:
    """Yield the steps of a lane whose clients are sorted by their number of steps, most first."""
    # where clients are alike `cuts` has one row for all of them
    cuts, many = batches.cuts, len(clients) if batches.cuts.alike else 1
    broad = batches.positions.shape[2]
    chunk = max(1, _GATHER_BYTES // max(1, len(clients) * broad * source.example_bytes))
    for first in range(0, len(cuts.active), chunk):
        active = cuts.active[first : first + chunk]
        here, part = active[0] * many, slice(first, first + len(active))
        x, y = _rows(source, clients[:here], first, batches.positions[:here, part], augment)
        scale = fresh(cuts.scale[: active[0], part], device)
        for k, count in enumerate(active):
            rows, width = count * many, cuts.widths[first + k]
            columns = slice(k * broad, k * broad + width)  # x is (A, K * B, ...): step k of what was gathered
            yield Step(x[:rows, columns], y[:rows, columns], scale[:count, k, :width])


def alone(
    source: Source, client: Ids, batches: Batches, place: int, augment: Augment | None = None
) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield the batches of one client (1,), x (B, *input_shape), y (B, *target_shape); `place` is its row in `batches`.

    Each is an allocation of its own, so that its alignment does not depend on the clients before it.
    """
    sizes = batches.cuts.of(place)
    broad = batches.positions.shape[2]
    chunk = max(1, _GATHER_BYTES // max(1, broad * source.example_bytes))
    for first in range(0, len(sizes), chunk):
        here = sizes[first : first + chunk]
        x, y = _rows(source, client, first, batches.positions[place : place + 1, first : first + len(here)], augment)
        for k, size in enumerate(here):
            rows = slice(k * broad, k * broad + size)
            yield x[0, rows].clone(), y[0, rows].clone()


def _rows(
    source: Source, clients: Ids, first: int, positions: npt.NDArray[np.int64], augment: Augment | None
) -> tuple[Tensor, Tensor]:
    """Return x (A, K * B, ...) and y of steps `first`, `first` + 1, ... with positions (A, K, B), augmented."""
    x, y = source.rows(clients, positions.reshape(len(clients), -1))
    if augment is None:
        return x, y
    images = x.view(*positions.shape, *x.shape[2:])
    return augment.apply(images, clients, first, positions, source.black).view(x.shape), y
