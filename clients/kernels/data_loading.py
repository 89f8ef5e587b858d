"""Load the clients' training batches as tensors on the training device.

Examples are gathered in main memory, or from a copy of the dataset on the GPU.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from math import prod
from typing import Any, NamedTuple, Protocol
from weakref import WeakValueDictionary

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from fedsim.clients.augment import TrainingImageAugmenter
from fedsim.clients.batches import Batches
from fedsim.clients.device_arrays import get_gpu_tensor, upload_to_gpu
from fedsim.clients.kernels.batch_prefetching import prefetch_batches
from fedsim.core import CapacityError, ClientData, Examples, TargetSpec
from fedsim.core.contracts import Ids
from fedsim.data import Partitioned
from fedsim.data.lazy import ALIGNMENT, LazyData
from fedsim.data.seeded_client_data import SeededClientData
from fedsim.data.window_array import is_plain_array

_DTYPES = {np.dtype(np.float32): torch.float32, np.dtype(np.int64): torch.int64, np.dtype(np.uint8): torch.uint8}


def copy_to_tensor(array: npt.NDArray[Any], device: torch.device) -> Tensor:
    """Copy a float32, int64 or uint8 array, from the CPU or a GPU, into a new tensor on `device`."""
    # The rounding of a matrix product depends on the memory alignment of its operands. A new PyTorch tensor is aligned,
    # but an array from a message may have any address.
    if (tensor := get_gpu_tensor(array)) is not None:
        return tensor.to(device, copy=True, memory_format=torch.contiguous_format)
    if device.type != "cpu":
        return upload_to_gpu(array, device)
    if array.flags.carray:
        return torch.from_numpy(array).clone()
    host = torch.empty(array.shape, dtype=_DTYPES[array.dtype])
    np.copyto(host.numpy(), array)
    return host


def as_readonly_tensor(array: npt.NDArray[Any], device: torch.device) -> Tensor:
    """Return an array as a tensor that must not be modified. It is copied only if it is not on the device yet."""
    if (tensor := get_gpu_tensor(array)) is not None:
        return tensor.to(device)
    if device.type != "cpu":
        return copy_to_tensor(array, device)
    if array.flags.writeable:
        return torch.from_numpy(array)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # torch warns that it could write to a read-only array
        return torch.from_numpy(array)


def _move_dataset(array: npt.NDArray[Any], device: torch.device) -> Tensor:
    """Return a whole dataset on a device, without pinned memory, which PyTorch would keep until the process ends."""
    if device.type == "cpu":
        return as_readonly_tensor(array, device)
    return as_readonly_tensor(np.ascontiguousarray(array), torch.device("cpu")).to(device)


class PerClientScratchMatrix:
    """A float32 scratch matrix with `width` columns and one row per client, reused so that rounds need not allocate.

    The matrix grows when more rows are needed.
    """

    def __init__(self, width: int, device: torch.device) -> None:
        self._width = width
        self._device = device
        self._rows = torch.empty((0, width), device=device)

    def get_rows(self, count: int) -> Tensor:
        """Return a reusable scratch matrix with `count` rows, one per client. Its contents are arbitrary."""
        if count > self._rows.shape[0]:
            self._rows = torch.empty((count, self._width), device=self._device)
        return self._rows if count == self._rows.shape[0] else self._rows[:count]


class ExampleSource(Protocol):
    """Provides the clients' examples as tensors on the device. Each call returns newly allocated tensors."""

    @property
    def example_counts(self) -> npt.NDArray[np.int64]:
        """The number of training examples of each client."""

    @property
    def bytes_per_example(self) -> int:
        """The size in bytes of one example's features as float32."""

    @property
    def normalized_black_pixel_value(self) -> Tensor | None:
        """The value of a black pixel in each channel after normalization, or None if images are not normalized."""

    def gather_examples(self, clients: Ids, positions: npt.NDArray[np.int64]) -> tuple[Tensor, Tensor]:
        """Return the features and targets of some clients' examples, each with the leading axes (clients, examples).

        `positions` has one row per client, with indices into that client's examples.
        """


_DEVICE_DATASETS: WeakValueDictionary[tuple[int, torch.device], ExampleSource] = WeakValueDictionary()
"""The device copies of datasets, by dataset and device. All trainers and runs of a process share them."""


def create_example_source(data: ClientData, device: torch.device) -> ExampleSource:
    """Return an object that supplies a dataset's examples as tensors on `device`.

    An in-memory dataset is copied to the device once. Any other, or one with a feature shift, is read batch by batch.

    Raises
    ------
    CapacityError : the dataset does not fit on the GPU.
    """
    if not isinstance(data, Partitioned) or not is_plain_array(data.x) or data.shift is not None:
        return CpuExampleSource(data, device)
    try:
        return _DEVICE_DATASETS.get((id(data), device)) or _DEVICE_DATASETS.setdefault(
            (id(data), device), OnDeviceExampleSource(data, device)
        )
    except torch.OutOfMemoryError as error:
        raise CapacityError(
            f"the dataset ({data.nbytes} bytes) does not fit in the memory of {device}; "
            "use a smaller dataset or `--device cpu`"
        ) from error


class CpuExampleSource:
    """Supplies training examples by reading them from the dataset on the CPU and copying each batch to the device."""

    def __init__(self, data: ClientData, device: torch.device) -> None:
        self._data = data
        self._device = device
        self.targets = TargetSpec.from_data(data)
        self.seeded_data = data if isinstance(data, SeededClientData | LazyData) else None
        """The dataset if it may draw random numbers when it returns training batches, and otherwise None."""
        self.normalized_black_pixel_value: Tensor | None = None
        if isinstance(data, Partitioned) and data.mean is not None and data.std is not None:
            self.normalized_black_pixel_value = -copy_to_tensor(data.mean, device) / copy_to_tensor(data.std, device)
        self.example_counts = data.num_examples
        self.bytes_per_example = 4 * prod(data.input_shape)

    def gather_examples(self, clients: Ids, positions: npt.NDArray[np.int64]) -> tuple[Tensor, Tensor]:
        """Read clients' examples (x, y) on the CPU, and copy them to the training device.

        `positions` has one row per client, with indices into that client's examples.
        """
        return self.to_tensors(self._data.rows(clients, positions))

    def to_tensors(self, examples: Examples) -> tuple[Tensor, Tensor]:
        """Convert examples to tensors (x, y) on the training device.

        On a CPU, the features of a lazily loaded dataset are not copied, because they have just been allocated.
        """
        if isinstance(self._data, LazyData) and self._device.type == "cpu" and examples.x.ctypes.data % ALIGNMENT == 0:
            return torch.from_numpy(examples.x), copy_to_tensor(examples.y, self._device)
        return copy_to_tensor(examples.x, self._device), copy_to_tensor(examples.y, self._device)


class OnDeviceExampleSource:
    """Supplies training examples from a copy of the whole dataset on the GPU. On a CPU, the dataset is not copied.

    The results are bitwise identical to those of `CpuExampleSource`.
    """

    def __init__(self, data: Partitioned, device: torch.device) -> None:
        self._data = data  # This reference keeps `id(data)`, the key in `_DEVICE_DATASETS`, from being reused.
        self.targets = TargetSpec.from_data(data)
        self._x = _move_dataset(data.x, device)
        self._y = _move_dataset(data.y, device)
        self.is_on_gpu = device.type != "cpu"
        self._order = data.order
        self._offsets = data.offsets
        self._divisor = data.divisor
        self._statistics = None
        self.normalized_black_pixel_value = None
        if data.mean is not None and data.std is not None:
            self._statistics = copy_to_tensor(data.mean, device), copy_to_tensor(data.std, device)
            self.normalized_black_pixel_value = -self._statistics[0] / self._statistics[1]
        self._device = device
        self.example_counts = data.num_examples
        self.bytes_per_example = 4 * prod(data.input_shape)

    def gather_examples(self, clients: Ids, positions: npt.NDArray[np.int64]) -> tuple[Tensor, Tensor]:
        """Return clients' examples (x, y) from the copy of the dataset on the training device.

        `positions` has one row per client, with indices into that client's examples.
        """
        starts = self._offsets[clients]
        last = self._offsets[clients + 1] - 1
        indices = np.minimum(positions + starts[:, None], last[:, None])
        index = as_readonly_tensor(self._order[indices].reshape(-1), self._device)
        x = self._x.index_select(0, index).view(*positions.shape, *self._x.shape[1:])  # (C, B, *input_shape)
        y = self._y.index_select(0, index).view(*positions.shape, *self._y.shape[1:])
        if x.dtype == torch.int64:  # tokens
            return x, y
        # Use the same operations as `Partitioned.rows`, so that the rounding is the same.
        x = x.float() if self._divisor == 1.0 else x.float().div_(self._divisor)
        if self._statistics is None:
            return x, y
        mean, std = self._statistics
        return x.sub_(mean).div_(std), y


_GATHER_BYTES = 1 << 22
"""The bytes of features to gather in one call: enough to make calls rare, and few enough to stay in the cache."""
_GPU_GATHER_BYTES = 1 << 27


@dataclass(frozen=True)
class LocalStepMinibatches:
    """The mini-batches of one local step, for all clients of a batched group that are still training.

    Attributes
    ----------
    x : the features, (clients, batch, *input_shape).
    y : the targets, (clients, batch, *target_shape).
    example_weights : (clients, batch), 1 / batch size for a real example and 0 for padding. It has a single row if all
        clients have the same batch sizes.
    """

    x: Tensor
    y: Tensor
    example_weights: Tensor


def iterate_minibatches_per_local_step(
    source: ExampleSource,
    clients: Ids,
    batches: Batches,
    device: torch.device,
    augment: TrainingImageAugmenter | None = None,
) -> Iterator[LocalStepMinibatches]:
    """Yield the mini-batches of each local step for clients that train together.

    The clients must be sorted by their number of steps, in descending order.
    """
    # If all clients have the same batch sizes, the table of sizes has a single row.
    batch_sizes = batches.batch_sizes
    clients_per_row = len(clients) if batches.batch_sizes.is_uniform else 1
    padded_size = batches.positions.shape[2]
    parts = _group_steps_into_data_loading_ranges(source, len(batch_sizes.active_counts), len(clients) * padded_size)
    training = [slice(0, batch_sizes.active_counts[part.start] * clients_per_row) for part in parts]
    blocks = [_MinibatchBlock(clients[rows], rows, part) for rows, part in zip(training, parts, strict=True)]
    for part, (x, y) in zip(parts, _load_minibatch_blocks(source, blocks, batches, augment), strict=True):
        first = part.start
        active = batch_sizes.active_counts[part]
        scale = copy_to_tensor(batch_sizes.example_weights[: active[0], part], device)
        for k, count in enumerate(active):
            rows = count * clients_per_row
            width = batch_sizes.max_sizes[first + k]
            columns = slice(
                k * padded_size, k * padded_size + width
            )  # x is (A, K * B, ...); these are the columns of step k.
            yield LocalStepMinibatches(x[:rows, columns], y[:rows, columns], scale[:count, k, :width])


def iterate_client_batches(
    source: ExampleSource, client: Ids, batches: Batches, row: int, augment: TrainingImageAugmenter | None = None
) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield the mini-batches (x, y) on which one client trains in a round.

    `client` is an array with the client's ID. `batches` describes the mini-batches of several clients, and `row` is
    this client's index among them. Each batch is newly allocated, so that its memory alignment, which affects rounding,
    does not depend on other clients.
    """
    sizes = batches.batch_sizes.get_client_batch_sizes(row)
    padded_size = batches.positions.shape[2]
    blocks = [
        _MinibatchBlock(client, slice(row, row + 1), part)
        for part in _group_steps_into_data_loading_ranges(source, len(sizes), padded_size)
    ]
    for block, (x, y) in zip(blocks, _load_minibatch_blocks(source, blocks, batches, augment), strict=True):
        for k, size in enumerate(sizes[block.steps]):
            rows = slice(k * padded_size, k * padded_size + size)
            # A lazy batch is already a new allocation, and large images are slow to copy.
            is_fresh = _is_lazy_dataset(source) and x.shape[1] == size and augment is None
            yield x[0] if is_fresh else x[0, rows].clone(), y[0, rows].clone()


def load_all_steps(
    source: ExampleSource, clients: Ids, batches: Batches, rows: slice, augment: TrainingImageAugmenter | None
) -> tuple[Tensor, Tensor]:
    """Return the padded batches (clients, steps * batch, ...) of the clients in some rows of `batches`."""
    block = _MinibatchBlock(clients, rows, slice(0, batches.positions.shape[1]))
    (examples,) = _load_minibatch_blocks(source, [block], batches, augment)
    return examples


def load_small_group(
    source: ExampleSource, clients: Ids, batches: Batches, augment: TrainingImageAugmenter | None
) -> tuple[Tensor, Tensor] | None:
    """Do `load_all_steps` for a whole group if the data are on the device and the copy is small. That saves calls."""
    size = batches.positions.size * source.bytes_per_example
    if not isinstance(source, OnDeviceExampleSource) or not 0 < size <= _GPU_GATHER_BYTES:
        return None
    return load_all_steps(source, clients, batches, slice(0, len(clients)), augment)


def load_client_examples(
    source: ExampleSource,
    client: int,
    positions: npt.NDArray[np.int64],
    round: int,
    step: int,
    augment: TrainingImageAugmenter | None = None,
) -> tuple[Tensor, Tensor]:
    """Return some of a client's examples, with the random transforms of the local step with index `step`."""
    clients = np.array([client])
    block = positions[None, None]
    if isinstance(source, CpuExampleSource) and source.seeded_data is not None:
        x, y = source.to_tensors(source.seeded_data.batches(clients, block, np.array([[len(positions)]]), round, step))
    else:
        x, y = source.gather_examples(clients, block[0])
    if augment is not None:
        x, y = _augment(augment, source, x, y, clients, step, block)
    return x[0], y[0]


def _augment(
    augment: TrainingImageAugmenter,
    source: ExampleSource,
    x: Tensor,
    y: Tensor,
    clients: Ids,
    first_step: int,
    positions: npt.NDArray[np.int64],
) -> tuple[Tensor, Tensor]:
    assert isinstance(source, CpuExampleSource | OnDeviceExampleSource), "only a dataset's own images are augmented"
    images = x.view(*positions.shape, *x.shape[2:])
    images = augment.apply(images, clients, first_step, positions, source.normalized_black_pixel_value)
    return images.view(x.shape), augment.move_targets(y, source.targets, clients, first_step, positions)


def may_apply_random_transforms(source: ExampleSource) -> bool:
    """Return whether reading examples from `source` may be random, as with a dataset that applies random transforms."""
    return isinstance(source, CpuExampleSource) and source.seeded_data is not None


class _MinibatchBlock(NamedTuple):
    """The mini-batches of some clients for a range of local steps, which are loaded in one call.

    `clients` holds the client IDs. `rows` holds these clients' indices among all clients whose batches were drawn.
    """

    clients: Ids
    rows: slice
    steps: slice


def _is_lazy_dataset(source: ExampleSource) -> bool:
    return isinstance(source, CpuExampleSource) and isinstance(source.seeded_data, LazyData)


def _group_steps_into_data_loading_ranges(source: ExampleSource, steps: int, examples: int) -> list[slice]:
    """Divide a round's local steps into ranges, so that the batches of each range can be loaded in one call.

    For a lazily loaded dataset, each range is a single step.
    """
    budget = _GPU_GATHER_BYTES if isinstance(source, OnDeviceExampleSource) and source.is_on_gpu else _GATHER_BYTES
    chunk = 1 if _is_lazy_dataset(source) else max(1, budget // max(1, examples * source.bytes_per_example))
    return [slice(first, min(first + chunk, steps)) for first in range(0, steps, chunk)]


def _load_minibatch_blocks(
    source: ExampleSource, blocks: list[_MinibatchBlock], batches: Batches, augment: TrainingImageAugmenter | None
) -> Iterator[tuple[Tensor, Tensor]]:
    """Load and augment training examples, and yield one pair (x, y) of shape (clients, examples, ...) per block.

    A block holds the mini-batches of some clients for a range of local steps.
    """
    if isinstance(source, CpuExampleSource) and source.seeded_data is not None:
        loaded = map(source.to_tensors, _read_examples_with_seeded_rng(source.seeded_data, blocks, batches))
    else:
        loaded = map(partial(_gather_minibatch_block_examples, source, batches), blocks)
    for (clients, rows, part), (x, y) in zip(blocks, loaded, strict=True):
        if augment is None:
            yield x, y
        else:
            yield _augment(augment, source, x, y, clients, part.start, batches.positions[rows, part])


def _gather_minibatch_block_examples(
    source: ExampleSource, batches: Batches, block: _MinibatchBlock
) -> tuple[Tensor, Tensor]:
    return source.gather_examples(
        block.clients, batches.positions[block.rows, block.steps].reshape(len(block.clients), -1)
    )


def _read_examples_with_seeded_rng(
    data: SeededClientData | LazyData, blocks: list[_MinibatchBlock], batches: Batches
) -> Iterator[Examples]:
    def read(number: int) -> Examples:
        clients, rows, part = blocks[number]
        sizes = batches.batch_sizes.select_clients(np.arange(rows.start, rows.stop))[:, part]
        return data.batches(clients, batches.positions[rows, part], sizes, batches.round, part.start)

    if isinstance(data, LazyData):
        return prefetch_batches(read, len(blocks), data.features.reader)
    return map(read, range(len(blocks)))
