"""Share a model's large frozen parameters between processes, so that each machine holds them only once.

The main process, the workers and the runs of a study each build their own copies of the module for training and
evaluation. `share_frozen_parameters` moves the frozen parameters of each copy into one memory segment.
A parameter is replaced only by identical bytes, so sharing cannot change a result.

On Linux a segment is an anonymous, sealed file. Other processes of the same user find it through an empty marker file
whose name gives the holder's process id and file descriptor. The system frees the segment when its last user ends, even
after a crash. On other systems it is a temporary file, which others find for as long as its creator uses it.
"""

from __future__ import annotations

import mmap
import os
import tempfile
import weakref
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from hashlib import sha256
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn

from fedsim.system import shared_files
from fedsim.system.process_resources import release_freed_memory

MIN_SHARED_TENSOR_BYTES = 256 << 10
"""The minimum size in bytes of a frozen parameter that is shared between processes. Smaller ones include those that
depend on the seed, such as a frozen LoRA factor."""
MIN_SHARED_MODEL_BYTES = 8 << 20
"""A model's frozen parameters are shared between processes only if the large ones add up to this many bytes."""
_ALIGNMENT = 64
_COMPARED_BYTES = 1 << 20

_segments: weakref.WeakSet[SharedMemorySegment] = weakref.WeakSet()
"""The shared memory segments that the modules of this process use."""


def share_frozen_parameters(
    module: nn.Module, device: torch.device | None = None, *, writable: bool = False
) -> dict[str, Tensor]:
    """Move a CPU module's large frozen parameters to shared memory, which all copies of the same model use.

    Parameters
    ----------
    module : a newly built module. Its frozen parameters keep their values and types.
    device : where the module will run. On a GPU, all modules of one process share one copy of the frozen parameters.
    writable : whether the module's frozen parameters may be modified in place. The module then gets a copy-on-write
        view, which takes memory only for the pages that are written.

    Returns
    -------
    The shared values by parameter name. They must not be modified.

    Examples
    --------
    >>> first, second = (nn.Embedding.from_pretrained(torch.ones(1 << 16, 64)) for _ in range(2))
    >>> [*share_frozen_parameters(first)], [*share_frozen_parameters(second)]
    (['weight'], ['weight'])
    >>> first.weight.data_ptr() == second.weight.data_ptr()
    True
    """
    frozen = _find_shareable_parameters(module)
    if sum(value.nbytes for value in frozen.values()) < MIN_SHARED_MODEL_BYTES:
        return {}
    try:
        segment, names = _find_or_create_shared_memory(frozen)
        private = segment.memory_map_tensors() if writable else None
    except OSError:  # Sharing only saves memory, so a limit on files or mappings does not stop the run.
        return {}
    weakref.finalize(module, lambda _: None, segment)  # The segment stays open for as long as the module lives.
    shared = {name: segment.get_frozen_parameter(name, device or torch.device("cpu")) for name in names}
    for name, value in shared.items():
        frozen[name].data = value if private is None else private[name]
    release_freed_memory()  # Otherwise each process would keep the pages of its own copy.
    return shared


def are_tensors_bitwise_equal(one: Tensor, other: Tensor) -> bool:
    """Return whether two contiguous CPU tensors of the same size hold the same bytes, without copying them."""
    left = _view_as_bytes(one)
    right = _view_as_bytes(other)
    parts = (slice(first, first + _COMPARED_BYTES) for first in range(0, len(left), _COMPARED_BYTES))
    return all(np.array_equal(left[part], right[part]) for part in parts)


class SharedMemorySegment:
    """A memory-mapped file with the frozen parameters of one model, which several processes can share.

    The constructor takes an open file descriptor. The caller must not close it, because this object does so.
    """

    def __init__(self, file: int, key: str, frozen: Mapping[str, Tensor]) -> None:
        self.key = key
        self._file = file
        self._offsets = _compute_parameter_byte_offsets(frozen)
        self._types = {name: (value.dtype, value.shape) for name, value in frozen.items()}
        weakref.finalize(self, os.close, file)
        self._copies = {"cpu": self.memory_map_tensors()}

    def memory_map_tensors(self) -> dict[str, Tensor]:
        """Map the shared file into memory as copy-on-write, and return the frozen parameters as views of it."""
        memory = mmap.mmap(self._file, 0, access=mmap.ACCESS_COPY)
        return {
            name: torch.frombuffer(memory, dtype=dtype, count=shape.numel(), offset=self._offsets[name]).view(shape)
            for name, (dtype, shape) in self._types.items()
        }

    def get_frozen_parameter(self, name: str, device: torch.device) -> Tensor:
        """Return a frozen parameter from shared memory, on `device`. Each process copies it to a device only once."""
        copies = self._copies.setdefault(str(device), {})
        if name not in copies:
            copies[name] = self._copies["cpu"][name].to(device)
        return copies[name]

    def find_equal_parameters(self, frozen: Mapping[str, Tensor]) -> list[str]:
        """Return the names of the given parameters whose bytes equal those in this shared memory segment."""
        return [name for name, value in frozen.items() if are_tensors_bitwise_equal(value, self._copies["cpu"][name])]

    def register_for_other_processes(self, folder: Path) -> None:
        """Create the marker file through which other processes find this shared memory segment."""
        marker = folder / f"{self.key}.{os.getpid()}.{self._file}"
        marker.touch()
        weakref.finalize(self, marker.unlink, missing_ok=True)


def _find_shareable_parameters(module: nn.Module) -> dict[str, Tensor]:
    """Return a dict of the module's frozen parameters that can be moved to memory shared between processes.

    A parameter qualifies if it is a large, dense CPU tensor, and is not a view of a trainable parameter or of a buffer.
    """
    changing = (*(value for value in module.parameters() if value.requires_grad), *module.buffers())
    storages = {value.untyped_storage().data_ptr() for value in changing if value.layout == torch.strided}
    return {
        name: value
        for name, value in module.named_parameters()
        if type(value) is nn.Parameter
        and (value.device.type, value.layout, value.is_quantized) == ("cpu", torch.strided, False)
        and value.is_contiguous()
        and value.nbytes >= MIN_SHARED_TENSOR_BYTES
        and value.untyped_storage().data_ptr() not in storages
    }


def _compute_parameter_byte_offsets(frozen: Mapping[str, Tensor]) -> dict[str, int]:
    """Return the byte offset at which each frozen parameter is stored in a shared memory segment."""
    offsets = {}
    end = 0
    for name, value in frozen.items():
        # Each parameter keeps its original memory alignment, because alignment can affect rounding in Intel's MKL.
        offsets[name] = end + (value.data_ptr() - end) % _ALIGNMENT
        end = offsets[name] + value.nbytes
    return offsets


def _find_or_create_shared_memory(frozen: Mapping[str, Tensor]) -> tuple[SharedMemorySegment, list[str]]:
    """Find a shared memory segment that already holds most of a model's frozen parameters, or create one.

    Return the segment and the names of the parameters that it holds.
    """
    signature = (
        [(name, value.dtype, value.shape) for name, value in frozen.items()],
        _compute_parameter_byte_offsets(frozen),
    )
    key = sha256(repr(signature).encode()).hexdigest()[:16]
    total = sum(value.nbytes for value in frozen.values())
    with _lock_shared_memory_registry() as folder:
        for segment in _list_shared_memory_segments(key, frozen, folder):
            names = segment.find_equal_parameters(frozen)
            if (
                2 * sum(frozen[name].nbytes for name in names) > total
            ):  # Otherwise it is another model with these shapes.
                break
        else:
            segment = _create_segment(key, frozen)
            names = [*frozen]
        if folder is not None and segment not in _segments and shared_files.has_anonymous_files():
            segment.register_for_other_processes(folder)
        _segments.add(segment)
    return segment, names


def _list_shared_memory_segments(
    key: str, frozen: Mapping[str, Tensor], folder: Path | None
) -> Iterator[SharedMemorySegment]:
    """Yield the shared memory segments that may hold a model's frozen parameters.

    The segments of this process come first, followed by those of other processes.
    """
    yield from [segment for segment in _segments if segment.key == key]
    if folder is None:
        return
    if not shared_files.has_anonymous_files():
        # The file of a killed process may be incomplete.
        shared_files.remove_abandoned_files()
        for named in shared_files.list_shared_files(f"fedsim-frozen-{key}"):
            with suppress(OSError):
                yield SharedMemorySegment(os.open(named, os.O_RDONLY | os.O_CLOEXEC), key, frozen)
        return
    for marker in sorted(folder.glob("*.*.*")):
        marker_key, process, file = marker.name.split(".", 2)
        path = f"/proc/{process}/fd/{file}"
        with suppress(OSError):  # The holder may end at any moment.
            if not os.path.exists(path) or not os.readlink(path).startswith(f"/memfd:fedsim-frozen-{marker_key}"):
                marker.unlink()  # Its process was killed.
            elif marker_key == key and process != str(os.getpid()):
                yield SharedMemorySegment(os.open(path, os.O_RDONLY | os.O_CLOEXEC), key, frozen)


def _create_segment(key: str, frozen: Mapping[str, Tensor]) -> SharedMemorySegment:
    """Write a model's frozen parameters into a file that processes can share."""
    label = f"fedsim-frozen-{key}"
    with ExitStack() as removal:
        if is_anonymous := shared_files.has_anonymous_files():
            descriptor = os.memfd_create(label, os.MFD_CLOEXEC | os.MFD_ALLOW_SEALING)
        else:
            descriptor, path = shared_files.create_shared_file(label)
            removal.callback(path.unlink, missing_ok=True)
        with open(descriptor, "wb") as file:
            for name, offset in _compute_parameter_byte_offsets(frozen).items():
                file.seek(offset)
                file.write(_view_as_bytes(frozen[name]).data)
            file.flush()
            if is_anonymous:
                import fcntl

                fcntl.fcntl(file, fcntl.F_ADD_SEALS, fcntl.F_SEAL_WRITE | fcntl.F_SEAL_SHRINK | fcntl.F_SEAL_GROW)
            segment = SharedMemorySegment(os.dup(descriptor), key, frozen)
        weakref.finalize(segment, removal.pop_all().close)
    return segment


@contextmanager
def _lock_shared_memory_registry() -> Iterator[Path | None]:
    """Lock and yield the folder in which processes list the frozen model weights that they hold in shared memory.

    Without the lock, processes that start at the same time would each create their own copy of the weights. Yield None
    if the folder cannot be used.
    """
    folder = Path(tempfile.gettempdir()) / f"fedsim-frozen-{os.getuid()}"
    folder.mkdir(mode=0o700, exist_ok=True)
    if folder.is_symlink() or folder.stat().st_uid != os.getuid():
        yield None
        return
    import fcntl

    lock = os.open(folder, os.O_RDONLY | os.O_CLOEXEC)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield folder
    finally:
        os.close(lock)


def _view_as_bytes(tensor: Tensor) -> np.ndarray[tuple[int, ...], np.dtype[np.uint8]]:
    return tensor.detach().reshape(-1).view(torch.uint8).numpy()
