"""GPU arrays with NumPy's interface, so that aggregation and drift corrections need only one implementation.

On a CPU, the updates of clients are NumPy arrays. On a GPU they are `NumpyLikeGpuArray`s, which implement NumPy's
dispatch protocols (NEP 13 and NEP 18) with PyTorch, as CuPy does with its own kernels. An expression such as
`np.where(mask, a - b, 0.0)` then runs on the GPU and has the dtype that NumPy would give it.

- An operand that is a NumPy array is copied to the GPU.
- `np.asarray(x)` copies to the CPU, and so does assigning to a NumPy array.
- A NumPy function that is not implemented here runs on CPU copies of its operands. This is slower but correct.

User code never sees a `NumpyLikeGpuArray`: custom client hooks and codecs receive NumPy arrays.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from math import prod
from typing import Any, cast

import numpy as np
import numpy.typing as npt
import torch
from numpy.lib.mixins import NDArrayOperatorsMixin
from torch import Tensor

from fedsim.core.column_blocks import BLOCK
from fedsim.core.gpu_arrays import GpuArray

Array = npt.NDArray[Any]
"""A NumPy array, or a `NumpyLikeGpuArray` that stands in for one."""

MIN_FREE_GPU_SHARE = 0.5
"""The fraction of GPU memory that must stay free for training when optional data is cached on the GPU."""
FLOAT64_CHUNK_BYTES = 128 << 20
"""The size limit of the temporary float64 copy that is made when a large GPU array is summed."""

_NAMES = ("bool", "uint8", "int8", "int16", "int32", "int64", "float16", "float32", "float64")
_TORCH_DTYPES: dict[np.dtype[Any], torch.dtype] = {np.dtype(name): getattr(torch, name) for name in _NAMES}
_NUMPY_DTYPES = {torch_dtype: numpy_dtype for numpy_dtype, torch_dtype in _TORCH_DTYPES.items()}


def view_tensor_as_array(tensor: Tensor) -> Array:
    """Return a tensor as an array that shares its memory: a NumPy array on a CPU, else a `NumpyLikeGpuArray`."""
    return tensor.numpy() if tensor.is_cpu else cast(Array, NumpyLikeGpuArray(tensor))


def view_array_as_tensor(array: Array) -> Tensor:
    """Return a writable array as a tensor that shares its memory; the inverse of `view_tensor_as_array`."""
    return tensor if (tensor := get_gpu_tensor(array)) is not None else torch.from_numpy(array)


def get_gpu_tensor(array: object) -> Tensor | None:
    """Return the PyTorch tensor inside a NumPy-like GPU array (`NumpyLikeGpuArray`), or None for any other value."""
    return array.tensor if isinstance(array, NumpyLikeGpuArray) else None


def upload_to_gpu(array: Array, device: torch.device) -> Tensor:
    """Copy a NumPy array to a GPU through pinned memory, which does not make the CPU wait for the GPU."""
    return _pin(array).to(device, non_blocking=True)


def download_tensors(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Return the tensors on the CPU, which waits once for all of them."""
    copies = [tensor.to("cpu", non_blocking=True) for tensor in tensors]
    if any(tensor.is_cuda for tensor in tensors):
        torch.cuda.current_stream().synchronize()
    return copies


def _pin(array: Array) -> Tensor:
    pinned = torch.empty(array.shape, dtype=_TORCH_DTYPES[array.dtype], pin_memory=True)
    np.copyto(pinned.numpy(), array)
    return pinned


class TrainingDevice:
    """Moves NumPy arrays to the device on which clients train. If that is the CPU, the arrays are left as they are."""

    def __init__(self, device: torch.device | str = "cpu") -> None:
        self.device = torch.device(device)
        self.is_gpu = self.device.type != "cpu"
        self._cached: dict[str, tuple[Array, Array]] = {}
        self._last_seen: dict[str, tuple[weakref.ref[Array], int | None]] = {}

    def move_array(self, array: Array) -> Array:
        """Return an array on the training device. It is copied only if it is not there yet."""
        if not self.is_gpu or get_gpu_tensor(array) is not None:
            return array
        return view_tensor_as_array(upload_to_gpu(array, self.device))

    def move_array_or_reuse_copy(self, name: str, array: Array, round: int | None = None) -> Array:
        """Return an array on the training device, reusing a cached copy if the array's values have not changed.

        `name` is the cache key. Do not write to the result, because other callers share it. An array that is passed
        again with the same `round` counts as unchanged.
        """
        # With this cache, training and evaluation in one process share one GPU copy of the model. The cache compares
        # values, not identities, because messages arrive in shared memory that the next round overwrites.
        if not self.is_gpu or get_gpu_tensor(array) is not None:
            return array
        seen = self._last_seen.get(name)
        if seen is not None and round is not None and seen[0]() is array and seen[1] == round:
            return self._cached[name][1]
        if name not in self._cached or not _are_bitwise_equal(self._cached[name][0], array):
            pinned = _pin(array)
            self._cached[name] = pinned.numpy(), view_tensor_as_array(pinned.to(self.device, non_blocking=True))
        self._last_seen[name] = weakref.ref(array), round
        return self._cached[name][1]

    def has_free_memory(self, nbytes: int) -> bool:
        """Return whether this is a GPU that would still have half of its memory free after allocating `nbytes`."""
        if not self.is_gpu:
            return False
        # The driver's figures include other processes, so hosts that share a GPU also share this budget.
        free, total = torch.cuda.mem_get_info(self.device)
        # The driver counts PyTorch's cache of freed blocks as used, although this process can allocate from it.
        cached = torch.cuda.memory_reserved(self.device) - torch.cuda.memory_allocated(self.device)
        return bool(free + cached - nbytes >= MIN_FREE_GPU_SHARE * total)

    def allocate(self, shape: tuple[int, ...], dtype: np.dtype[Any]) -> Array | None:
        """Return an uninitialized array on the GPU, or None if that would leave too little GPU memory for training."""
        if not self.has_free_memory(prod(shape) * dtype.itemsize):
            return None
        try:
            return view_tensor_as_array(torch.empty(shape, dtype=_TORCH_DTYPES[dtype], device=self.device))
        except torch.OutOfMemoryError:  # Another process was faster, or the free memory is fragmented.
            return None


CPU = TrainingDevice()


def _are_bitwise_equal(left: Array, right: Array) -> bool:
    if left.shape != right.shape or left.dtype != right.dtype:
        return False
    bits = f"u{left.itemsize}"  # As floats, 0.0 would equal -0.0 and NaN would differ from itself.
    left = left.reshape(-1).view(bits)
    right = right.reshape(-1).view(bits)
    # A new model usually differs in its first block.
    return all(np.array_equal(left[k : k + BLOCK], right[k : k + BLOCK]) for k in range(0, len(left), BLOCK))


class NumpyLikeGpuArray(GpuArray, NDArrayOperatorsMixin):
    """A tensor on a GPU that supports NumPy's operators and functions, so that the same code runs on both devices."""

    __slots__ = ("tensor",)

    def __init__(self, tensor: Tensor) -> None:
        self.tensor = tensor

    @property
    def shape(self) -> tuple[int, ...]:
        """The length of each axis, as in `numpy.ndarray.shape`."""
        return tuple(self.tensor.shape)

    @property
    def ndim(self) -> int:
        """The number of axes of the array."""
        return self.tensor.ndim

    @property
    def size(self) -> int:
        """The total number of elements in the array."""
        return self.tensor.numel()

    @property
    def nbytes(self) -> int:
        """The size of the array's elements in bytes."""
        return self.tensor.nbytes

    @property
    def dtype(self) -> np.dtype[Any]:
        """The NumPy dtype that corresponds to the tensor's PyTorch dtype."""
        return _NUMPY_DTYPES[self.tensor.dtype]

    def astype(self, dtype: npt.DTypeLike, *, copy: bool = True) -> NumpyLikeGpuArray:
        """Return the array converted to another NumPy dtype, on the same GPU."""
        return NumpyLikeGpuArray(self.tensor.to(_TORCH_DTYPES[np.dtype(dtype)], copy=copy))

    def view(self, dtype: npt.DTypeLike) -> NumpyLikeGpuArray:
        """Return a view that interprets the array's bytes as another dtype."""
        return NumpyLikeGpuArray(self.tensor.view(_TORCH_DTYPES[np.dtype(dtype)]))

    def reshape(self, *shape: Any) -> NumpyLikeGpuArray:
        """Return an array with the same elements in another shape."""
        return NumpyLikeGpuArray(self.tensor.reshape(*shape))

    def ravel(self) -> NumpyLikeGpuArray:
        """Return the elements as a vector."""
        return self.reshape(-1)

    @property
    def T(self) -> NumpyLikeGpuArray:  # noqa: N802
        """The transpose of a matrix."""
        return NumpyLikeGpuArray(self.tensor.t())

    def copy(self) -> NumpyLikeGpuArray:
        """Return a contiguous copy on the same device."""
        return NumpyLikeGpuArray(self.tensor.clone(memory_format=torch.contiguous_format))

    def __pow__(self, exponent: Any) -> Any:
        # NumPy squares too, which is exact to the last bit where `pow` may not be.
        return self * self if type(exponent) is int and exponent == 2 else np.power(self, exponent)

    def __len__(self) -> int:
        return len(self.tensor)

    def __iter__(self) -> Iterator[NumpyLikeGpuArray]:
        return map(NumpyLikeGpuArray, self.tensor)

    def __bool__(self) -> bool:
        return bool(self.tensor)

    def __float__(self) -> float:
        return float(self.tensor)

    def __repr__(self) -> str:
        return f"NumpyLikeGpuArray({self.tensor!r})"

    def __getitem__(self, key: Any) -> NumpyLikeGpuArray:
        return NumpyLikeGpuArray(self.tensor[self._convert_numpy_index_to_torch(key)])

    def __setitem__(self, key: Any, value: Any) -> None:
        # Kernels allocate in inference mode, and only in that mode can their tensors be modified.
        with torch.inference_mode():
            self.tensor[self._convert_numpy_index_to_torch(key)] = self.convert_operand_to_tensor(value, self.dtype)

    def __array__(self, dtype: npt.DTypeLike | None = None, copy: bool | None = None) -> Array:
        return np.asarray(self.tensor.cpu().numpy(), dtype)

    def __deepcopy__(self, memo: dict[int, Any]) -> Array:
        """Return a NumPy copy on the CPU. User code receives deep copies of its arguments, and expects NumPy arrays."""
        return np.asarray(self)

    def __reduce__(self) -> tuple[Any, ...]:
        """Reach another process as a NumPy array, because that process may have another GPU."""
        return np.asarray, (np.asarray(self),)

    def __getattr__(self, name: str) -> Any:
        """Look up any other attribute of NumPy arrays, such as `tolist`, on a CPU copy of this array."""
        if name.startswith("_") or not hasattr(np.ndarray, name):
            raise AttributeError(name)
        return getattr(_copy_to_numpy(self), name)

    def __array_ufunc__(self, ufunc: np.ufunc, method: str, *inputs: Any, **options: Any) -> Any:
        (out, *_) = options.get("out", (None,))
        function = _UFUNCS.get(ufunc) if method == "__call__" and options.keys() <= {"out"} else None
        if function is not None and not isinstance(out, np.ndarray):
            dtypes = _resolve_dtypes(ufunc, *map(_get_operand_dtype, inputs))
            result = NumpyLikeGpuArray(function(*self._convert_operands(ufunc, inputs, dtypes)))
        elif isinstance(out, NumpyLikeGpuArray):
            result = getattr(ufunc, method)(
                *_copy_to_numpy(inputs), **_copy_to_numpy(options) | {"out": np.asarray(out)}
            )
        else:
            return getattr(ufunc, method)(*_copy_to_numpy(inputs), **_copy_to_numpy(options))
        if out is None:
            return result
        out[...] = result
        return out

    def _convert_operands(self, ufunc: np.ufunc, inputs: Sequence[Any], dtypes: Sequence[Any]) -> list[Any]:
        # A number then needs no tensor, which would be one more call. PyTorch divides by it only approximately.
        if ufunc in (np.add, np.multiply) and dtypes[0].kind == "f":
            for number, array in inputs, inputs[::-1]:
                if isinstance(number, float):
                    return [self.convert_operand_to_tensor(array, dtypes[0]), float(number)]
        return [*map(self.convert_operand_to_tensor, inputs, dtypes)]

    def __array_function__(self, function: Any, types: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        result = _FUNCTIONS[function](self, *args, **kwargs) if function in _FUNCTIONS else NotImplemented
        if result is NotImplemented:
            return function(*_copy_to_numpy(args), **_copy_to_numpy(kwargs))
        return NumpyLikeGpuArray(result) if isinstance(result, Tensor) else result

    def convert_operand_to_tensor(self, value: Any, dtype: npt.DTypeLike) -> Tensor:
        """Convert the other operand of an arithmetic operation to a tensor of `dtype` on the same GPU as this array."""
        torch_dtype = _TORCH_DTYPES[np.dtype(dtype)]
        device = self.tensor.device
        if isinstance(value, NumpyLikeGpuArray):
            return value.tensor if value.tensor.dtype == torch_dtype else value.tensor.to(torch_dtype)
        array = np.asarray(value)
        if not array.ndim:
            return torch.full((), array.astype(dtype).item(), dtype=torch_dtype, device=device)
        return upload_to_gpu(array if array.dtype in _TORCH_DTYPES else array.astype(dtype), device).to(torch_dtype)

    def _convert_numpy_index_to_torch(self, key: Any) -> Any:
        if isinstance(key, int | slice):
            return key
        if isinstance(key, tuple):
            return tuple(map(self._convert_numpy_index_to_torch, key))
        if isinstance(key, NumpyLikeGpuArray):
            return key.tensor
        if isinstance(key, np.integer):
            return int(key)
        if not isinstance(key, np.ndarray | list):
            return key
        index = np.asarray(key)
        if index.dtype != np.bool_:
            return self.convert_operand_to_tensor(index, np.int64)
        # With a mask, the CPU would have to wait for the GPU to learn the shape of the result.
        return (
            self.convert_operand_to_tensor(np.flatnonzero(index), np.int64)
            if index.ndim == 1
            else self.convert_operand_to_tensor(index, np.bool_)
        )


@lru_cache(maxsize=None, typed=True)
def _resolve_dtypes(ufunc: np.ufunc, *dtypes: Any) -> tuple[np.dtype[Any], ...]:
    return ufunc.resolve_dtypes((*dtypes, None))[:-1]


def _get_operand_dtype(value: Any) -> Any:
    """Return the dtype of an array, or the type of a Python number, for use in NumPy's type promotion."""
    if type(value) in (int, float):
        return type(value)
    return value.dtype if isinstance(value, NumpyLikeGpuArray) else np.asarray(value).dtype


def _copy_to_numpy(value: Any) -> Any:
    """Replace the GPU arrays in a nested value with NumPy copies.

    The copies are read-only, so that a write raises an error and is not silently lost.
    """
    if isinstance(value, NumpyLikeGpuArray):
        copy = np.asarray(value)
        copy.setflags(write=False)
        return copy
    if isinstance(value, dict):
        return {name: _copy_to_numpy(item) for name, item in value.items()}
    return type(value)(map(_copy_to_numpy, value)) if type(value) in (list, tuple) else value


_UFUNCS: dict[np.ufunc, Callable[..., Tensor]] = {
    np.add: torch.add,
    np.subtract: torch.sub,
    np.multiply: torch.mul,
    np.divide: torch.div,
    np.negative: torch.neg,
    np.absolute: torch.abs,
    np.sqrt: torch.sqrt,
    np.square: torch.square,
    np.sign: torch.sign,
    np.matmul: torch.matmul,
    np.isnan: torch.isnan,
    np.floor: torch.floor,
    np.maximum: torch.maximum,
    np.minimum: torch.minimum,
    np.isfinite: torch.isfinite,
    np.equal: torch.eq,
    np.not_equal: torch.ne,
    np.less: torch.lt,
    np.less_equal: torch.le,
    np.greater: torch.gt,
    np.greater_equal: torch.ge,
    np.invert: torch.bitwise_not,
    np.bitwise_and: torch.bitwise_and,
    np.bitwise_or: torch.bitwise_or,
    np.bitwise_xor: torch.bitwise_xor,
    np.left_shift: torch.bitwise_left_shift,
    np.right_shift: torch.bitwise_right_shift,
}


# Each function below implements the NumPy function of its name. `like` is an operand that is on the device.
# A function returns NotImplemented for arguments that it does not support.


def _promote_to_common_dtype(like: NumpyLikeGpuArray, values: Sequence[Any]) -> list[Tensor]:
    dtype = np.result_type(*(value if type(value) in (int, float) else _get_operand_dtype(value) for value in values))
    return [like.convert_operand_to_tensor(value, dtype) for value in values]


def _run_numpy_where_on_gpu(like: NumpyLikeGpuArray, condition: Any, *choices: Any) -> Any:
    return (
        torch.where(like.convert_operand_to_tensor(condition, np.bool_), *_promote_to_common_dtype(like, choices))
        if choices
        else NotImplemented
    )


def _concatenate_on_gpu(like: NumpyLikeGpuArray, arrays: Sequence[Any], axis: int = 0, **others: Any) -> Any:
    return NotImplemented if others else torch.cat(_promote_to_common_dtype(like, arrays), axis)


def _stack_on_gpu(like: NumpyLikeGpuArray, arrays: Sequence[Any], axis: int = 0, **others: Any) -> Any:
    return NotImplemented if others else torch.stack(_promote_to_common_dtype(like, arrays), axis)


def _broadcast_to(like: NumpyLikeGpuArray, array: NumpyLikeGpuArray, shape: tuple[int, ...]) -> Tensor:
    return array.tensor.broadcast_to(shape)


def _create_zeros_on_gpu(like: NumpyLikeGpuArray, shape: Any, dtype: npt.DTypeLike = np.float64) -> Tensor:
    return like.tensor.new_zeros(shape, dtype=_TORCH_DTYPES[np.dtype(dtype)])


def _create_empty_like(like: NumpyLikeGpuArray, array: NumpyLikeGpuArray, *others: Any, **options: Any) -> Any:
    return NotImplemented if others or options else torch.empty_like(array.tensor)


def _compare_on_gpu(like: NumpyLikeGpuArray, one: Any, other: Any) -> bool:
    return torch.equal(*_promote_to_common_dtype(like, (one, other)))


def _create_arange_on_gpu(like: NumpyLikeGpuArray, stop: int) -> Tensor:
    return torch.arange(stop, device=like.tensor.device)


def _compute_max_on_gpu(
    like: NumpyLikeGpuArray, array: NumpyLikeGpuArray, axis: int | None = None, initial: Any = None, **others: Any
) -> Any:
    if others or axis is None or not array.size:
        return NotImplemented
    largest = array.tensor.amax(axis)
    return largest if initial is None else largest.clamp(min=initial)


def _copy_into_gpu_array(like: NumpyLikeGpuArray, target: Any, source: Any, where: Any = None) -> None:
    if where is not None:
        source = np.where(where, source, target)
    if isinstance(target, np.ndarray) and target.flags.carray and target.dtype == source.dtype:
        # This downloads without a temporary array.
        torch.from_numpy(target).copy_(source.tensor)
    else:
        target[...] = source


def _compute_weighted_bincount(like: NumpyLikeGpuArray, bins: Any, weights: Any = None, minlength: int = 0) -> Any:
    """Implement `np.bincount` with weights on a GPU. `minlength` must exceed the largest value in `bins`."""
    # `minlength` gives the number of bins, so the CPU need not wait for the GPU to find that number.
    if weights is None or not minlength:
        return NotImplemented
    values = like.convert_operand_to_tensor(weights, np.float64)
    return values.new_zeros(minlength).index_add_(0, like.convert_operand_to_tensor(bins, np.int64), values)


def _compute_einsum(
    like: NumpyLikeGpuArray, subscripts: str, *operands: Any, dtype: npt.DTypeLike | None = None
) -> Any:
    """Implement three cases of `np.einsum` in float64: a weighted sum of rows, one dot product, and one per row."""
    dtypes = [_get_operand_dtype(operand) for operand in operands]
    if subscripts not in ("i,ij->j", "i,i->", "ij,ij->i") or (dtype or np.result_type(*dtypes)) != np.float64:
        return NotImplemented
    left, right = map(like.convert_operand_to_tensor, operands, dtypes)
    if subscripts == "i,i->":
        return torch.dot(left.double(), right.double())
    columns = max(1, FLOAT64_CHUNK_BYTES // (8 * max(1, len(right))))
    parts = torch.split(right, columns, 1)
    if subscripts == "i,ij->j":
        sums = [left.double() @ part.double() for part in parts]
        return sums[0] if len(sums) == 1 else torch.cat(sums)
    products = [
        (left_part.double() * part).sum(1) for left_part, part in zip(torch.split(left, columns, 1), parts, strict=True)
    ]
    return sum(products[1:], products[0])


_FUNCTIONS: dict[Any, Callable[..., Any]] = {
    np.where: _run_numpy_where_on_gpu,
    np.concatenate: _concatenate_on_gpu,
    np.stack: _stack_on_gpu,
    np.broadcast_to: _broadcast_to,
    np.zeros: _create_zeros_on_gpu,
    np.empty_like: _create_empty_like,
    np.array_equal: _compare_on_gpu,
    np.arange: _create_arange_on_gpu,
    np.max: _compute_max_on_gpu,
    np.copyto: _copy_into_gpu_array,
    np.bincount: _compute_weighted_bincount,
    np.einsum: _compute_einsum,
}
