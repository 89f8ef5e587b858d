"""Record one client's step as a *tape*: the operations of PyTorch below autograd, and the calls of the library.

A tensor is known by its place in memory. One that depends on no input of the step is a constant. A write in place
becomes a write to a copy, so that the values of a tape never change.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from hashlib import blake2b
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from fedsim.clients.kernels.graphs.rehearsal import NotReplayableError, Recorder, flatten_arguments
from fedsim.clients.kernels.native.arrays import copy_to_aligned_tensor
from fedsim.clients.kernels.step_hooks.models import ALIGNMENT

READS_VALUE = "the step reads a tensor's values in Python, as `.item()` or a branch on a tensor does"
_READERS = {
    *("numpy", "tolist", "item", "data_ptr", "untyped_storage", "storage", "apply_", "map_", "map2_"),
    *("__array__", "__dlpack__", "__reduce_ex__", "__deepcopy__", "__repr__", "__format__"),
    *("__bool__", "__int__", "__index__", "__float__"),
}
"""The methods of a tensor that may reach its values without an operation."""
_READ_ONLY_SHAPES = {
    *("empty_like", "zeros_like", "ones_like", "full_like"),
    *("new_empty", "new_empty_strided", "new_zeros", "new_ones", "new_full"),
}


@dataclass(frozen=True, eq=False)
class Value:
    """Stands for something that differs between clients or steps."""

    index: int


STEP = Value(0)
MODEL = Value(1)


@dataclass(frozen=True, eq=False)
class Operation:
    """One call. Its `arguments` are values, constants, or lists of these.

    Attributes
    ----------
    operator : PyTorch's operator, or None for a function of fedsim.
    results : the value of each tensor that `function` returns.
    returns_list : whether it returns a sequence, and not a single tensor or None.
    is_steady : whether the results are the same in all steps of a client's round.
    returns_arrays : whether it returns NumPy's arrays, which its next call for the same client overwrites.
    """

    function: Callable[..., Any]
    operator: Any
    arguments: tuple[Any, ...]
    options: Mapping[str, Any]
    results: tuple[Value, ...]
    returns_list: bool
    is_steady: bool
    returns_arrays: bool = False

    def list_inputs(self) -> list[Value]:
        return [value for value in flatten_arguments(self.arguments) if isinstance(value, Value)]


class Tape(Recorder):  # type: ignore[no-untyped-call]
    """Records while it is entered. `examples` has the tensor that each value was in this step."""

    def __init__(self) -> None:
        super().__init__(())
        self.calls: list[Operation] = []
        self.examples: dict[Value, Tensor] = {}
        self.num_literals = 0
        self.is_paused = False
        self._values: dict[tuple[Any, ...], Value] = {}
        self._steady: set[Value] = set()
        self._results: dict[Hashable, tuple[Value, ...]] = {}
        self._recorded_storages: set[int] = set()
        # The tensors keep their memory from being used again.
        self._own_storages: dict[int, Tensor] = {}
        self._forbidden: list[Tensor] = []

    def refuse(self, obstacle: str) -> NotReplayableError:
        """Return the error to raise. The obstacle stays even if a hook catches it."""
        self.obstacle = self.obstacle or obstacle
        return NotReplayableError(obstacle)

    @contextmanager
    def paused(self) -> Iterator[None]:
        before = self.is_paused
        self.is_paused = True
        try:
            yield
        finally:
            self.is_paused = before

    def add_input(self, name: Hashable, read: Callable[[Any], Tensor], of: Value, example: Tensor) -> None:
        """Note that a replay gets the tensor `example` from `read(of)`."""
        self.operations.append((repr(name), str(example.dtype), str(example.shape)))
        with self.paused():
            self._add(read, None, (of,), {}, example, is_steady=False)

    def add_steady_input(self, name: Hashable, read: Callable[[Any], Tensor], step: object) -> Tensor:
        """Return `read(step)`, which is the same in all steps of a client's round."""
        with self.paused():
            # Two inputs may share memory for this client, and not for the next.
            example = read(step).clone()
            self.operations.append((repr(name), str(example.dtype), str(example.shape)))
            self._add(read, None, (STEP,), {}, example, is_steady=True)
        return example

    def call(self, function: Callable[..., Any], model: object, *arguments: Any, returns_arrays: bool = False) -> Any:
        """Return `function(model, *arguments)`. A replay calls it too, with each client's own model."""
        with self.paused():
            recorded = self._record_arguments(arguments)
            self.operations.append((function.__name__, *map(self._describe, flatten_arguments(arguments))))
            result = function(model, *arguments)
            if returns_arrays:
                result = list(map(copy_to_aligned_tensor, result))
            self._add(function, None, (MODEL, *recorded), {}, result, is_steady=False)
            self.calls[-1] = replace(self.calls[-1], returns_arrays=returns_arrays)
            self._own(result)
        return result

    def record_outputs(self, tensors: Sequence[Tensor]) -> list[Value | Tensor]:
        with self.paused():
            self.operations.append(tuple(map(self._describe, tensors)))
            return list(self._record_arguments(tensors))

    def forbid(self, tensors: Iterable[Tensor]) -> None:
        """Refuse any use of tensors that differ between steps, and that a replay does not have."""
        for tensor in tensors:
            self._recorded_storages.add(_get_storage(tensor))
            self._forbidden.append(tensor)

    def is_recorded(self, value: Any) -> bool:
        """Whether something is a tensor that depends on the step's inputs."""
        if not isinstance(value, Tensor) or value.layout != torch.strided:
            return False
        return _get_storage(value) in self._recorded_storages or _locate(value) in self._values

    def __torch_dispatch__(
        self, func: Any, types: object, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        if self.is_paused:
            return func(*args, **kwargs)
        with self.paused():
            return self._record(func, types, args, kwargs)

    def _record(self, func: Any, types: object, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        name = func.overloadpacket.__name__
        self.num_literals += name == "lift_fresh"
        is_recorded = name not in _READ_ONLY_SHAPES and any(map(self.is_recorded, flatten_arguments(args)))
        writes = name.endswith("_") and isinstance(args[0], Tensor)
        self._check(func, args, kwargs, is_recorded=is_recorded, writes=writes)
        if not is_recorded or name == "detach":
            result = func(*args, **kwargs)
            # `lift_fresh` also wraps a NumPy array, which the hook may keep.
            is_literal = name == "lift_fresh" and result.untyped_storage().resizable()
            if is_literal or not (func.is_view or writes):
                self._own(result)
            return result
        arguments = self._record_arguments(args)
        result = super().__torch_dispatch__(func, types, args, kwargs)
        if not all(isinstance(part, Tensor) for part in flatten_arguments([result])):
            raise self.refuse(READS_VALUE)
        function = partial(func, **kwargs) if kwargs else func
        if writes:
            function = partial(_write_to_copy, function)
            storage = _get_storage(result)
            self._values = {place: value for place, value in self._values.items() if place[0] != storage}
        elif not func.is_view:
            self._own(result)
        elif isinstance(result, Tensor) and _locate(result) in self._values:
            return result
        # An operation that the step repeats on the same values is replayed once.
        lengths = [len(part) for part in arguments if isinstance(part, list)]
        key = func, self.operations[-1], *kwargs, *lengths
        if key in self._results:
            self._values.update(zip(map(_locate, flatten_arguments([result])), self._results[key], strict=True))
            self._recorded_storages.update(filter(None, map(_get_storage, flatten_arguments([result]))))
            return result
        inputs = [value for value in flatten_arguments(arguments) if isinstance(value, Value)]
        self._add(function, func, arguments, kwargs, result, is_steady=self._steady.issuperset(inputs))
        self._results[key] = self.calls[-1].results
        return result

    def _check(
        self, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any], *, is_recorded: bool, writes: bool
    ) -> None:
        name = func.overloadpacket.__name__
        if func.namespace != "aten":
            raise self.refuse(f"the step calls {func}, which is not one of PyTorch's own operators")
        if torch.Tag.nondeterministic_seeded in func.tags:
            raise self.refuse("the step draws random numbers on the CPU")
        if any(isinstance(value, Tensor) for value in flatten_arguments([*kwargs.values()])):
            raise self.refuse(f"the step gives {name} a tensor by keyword, such as `out`")
        is_own = writes and name != "set_" and _get_storage(args[0]) in self._own_storages
        if name.endswith("_") and not is_own:
            raise self.refuse("the step writes to a tensor that it has not created")
        has_dynamic_shape = torch.Tag.dynamic_output_shape in func.tags
        if name == "index":
            has_dynamic_shape = any(index is not None and index.element_size() == 1 for index in args[1])
        if is_recorded and has_dynamic_shape:
            raise self.refuse(f"the values of a tensor decide the shape of the result of {name}")

    def _own(self, result: Any) -> None:
        for tensor in flatten_arguments([result]):
            if isinstance(tensor, Tensor) and tensor.layout == torch.strided:
                self._own_storages[_get_storage(tensor)] = tensor

    def _add(
        self,
        function: Callable[..., Any],
        operator: Any,
        arguments: tuple[Any, ...],
        options: Mapping[str, Any],
        result: Any,
        *,
        is_steady: bool,
    ) -> None:
        results = []
        for tensor in flatten_arguments([] if result is None else [result]):
            if tensor.layout != torch.strided or not tensor.is_cpu or tensor.is_complex():
                raise self.refuse("the step has a tensor that is sparse, complex or not on the CPU")
            value = Value(len(self.examples) + 2)
            self.examples[value] = tensor.detach()
            self._values[_locate(tensor)] = value
            if tensor.numel():
                self._recorded_storages.add(_get_storage(tensor))
            results.append(value)
        if is_steady:
            self._steady.update(results)
        returns_list = isinstance(result, list | tuple)
        self.calls.append(Operation(function, operator, arguments, options, tuple(results), returns_list, is_steady))

    def _record_arguments(self, arguments: Sequence[Any]) -> tuple[Any, ...]:
        return tuple(
            list(map(self._record_argument, part)) if isinstance(part, list | tuple) else self._record_argument(part)
            for part in arguments
        )

    def _record_argument(self, argument: Any) -> Any:
        if not isinstance(argument, Tensor):
            return argument
        if argument.layout != torch.strided:
            raise self.refuse("the step has a sparse tensor")
        if (value := self._values.get(_locate(argument))) is not None:
            return value
        if self.is_recorded(argument):
            raise self.refuse("the step differentiates the model itself, or writes to a part of a tensor")
        return copy_like(argument.detach(), argument)

    def _describe(self, value: Any) -> str:
        if not isinstance(value, Tensor):
            return repr(value)
        if (known := self._values.get(_locate(value))) is not None:
            return repr(known)
        content = value.detach().clone(memory_format=torch.contiguous_format).reshape(-1).view(torch.uint8)
        return f"{value.dtype} {value.shape} {value.stride()} {blake2b(content.numpy().tobytes()).hexdigest()}"


class RefusingReads(TorchFunctionMode):
    """Keeps Python from reading the values of a tape, which a replay would take for constants."""

    def __init__(self, tape: Tape) -> None:
        super().__init__()
        self._tape = tape

    def __torch_function__(
        self, func: Any, types: object, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        tape = self._tape
        kwargs = kwargs or {}
        if tape.is_paused:
            return func(*args, **kwargs)
        if getattr(func, "__name__", "") in _READERS and tape.is_recorded(args[0]):
            raise tape.refuse(READS_VALUE)
        literals = tape.num_literals
        result = func(*args, **kwargs)
        # `torch.tensor([loss])` and `x[[y[0], y[1]]]` read the tensors in their lists.
        if tape.num_literals > literals and any(map(tape.is_recorded, _find_in_lists([*args, *kwargs.values()]))):
            raise tape.refuse(READS_VALUE)
        return result


def _find_in_lists(values: Sequence[Any], *, is_inside: bool = False) -> Iterator[Any]:
    for value in values:
        if isinstance(value, list | tuple):
            yield from _find_in_lists(value, is_inside=True)
        elif is_inside:
            yield value


def copy_like(tensor: Tensor, example: Tensor) -> Tensor:
    """Return a copy with the strides and the alignment of `example`, on which rounding can depend.

    The strides of the two may differ only along axes of length 1.
    """
    if not tensor.numel():
        return tensor.clone()
    source = view_memory(tensor)
    offset = example.data_ptr() % ALIGNMENT // example.element_size()
    memory = tensor.new_empty(offset + len(source))
    memory[offset:] = source
    return memory.as_strided(example.shape, example.stride(), offset)


def view_memory(tensor: Tensor) -> Tensor:
    """Return the memory from a tensor's first entry to its last."""
    extent = 1 + sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
    return tensor.as_strided((extent,), (1,))


def _write_to_copy(function: Callable[..., Tensor], target: Tensor, *arguments: Any) -> Tensor:
    return function(copy_like(target, target), *arguments)


def _get_storage(tensor: Tensor) -> int:
    return tensor.untyped_storage().data_ptr()


def _locate(tensor: Tensor) -> tuple[Any, ...]:
    return _get_storage(tensor), tensor.storage_offset(), tensor.shape, tensor.stride(), tensor.dtype
