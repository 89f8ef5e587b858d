"""Apply an operation of a tape to the stacked tensors of several clients, if each keeps the bits that it gets alone.

Copies, views and correctly rounded arithmetic always do. Sums and the softmax do if PyTorch treats each row alike,
which a trial shows for each number of clients. Functions such as `exp` and matrix products are never stacked: PyTorch
and MKL round them differently at the end of a tensor, or for another shape.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from math import ceil
from typing import Any

import torch
from torch import Tensor

from fedsim.clients.kernels.native.tape import Operation, Value, copy_like, view_memory
from fedsim.clients.kernels.step_hooks.checks import is_interruption

aten = torch.ops.aten
Stacked = Callable[..., Any]
"""Takes an operation's arguments, in which each value has a first axis of clients."""

MAX_ENTRIES = 1 << 13
"""For a larger tensor, the cache matters more than the cost of a call."""
_TRIAL_RESULTS = 48
"""Two orders of a sum often give the same bits, so a trial compares at least so many results."""
_ELEMENTWISE = {
    *("add", "sub", "rsub", "mul", "div", "neg", "abs", "sgn", "sign", "reciprocal", "pow", "clone", "_to_copy"),
    *("eq", "ne", "lt", "le", "gt", "ge", "logical_and", "logical_or", "logical_not", "bitwise_not", "where"),
    *("masked_fill", "clamp", "clamp_min", "clamp_max", "relu", "threshold_backward"),
}
_NO_REDUCTION = 0
_MEAN = 1
_COPIES = {"gather", "stack", "cat"}
_SOFTMAXES = {"_softmax", "_log_softmax", "_softmax_backward_data", "_log_softmax_backward_data"}
_SUMS = {"sum", "mean", "linalg_vector_norm", "scatter_add", *_SOFTMAXES}


def find_stacked_form(operation: Operation, examples: Mapping[Value, Tensor], stacked: set[Value]) -> Stacked | None:
    """Return None if the clients must take turns. `stacked` has the values that come from stacked operations."""
    operator = operation.operator
    inputs = operation.list_inputs()
    if operator is None or any(not 0 < examples[v].numel() <= MAX_ENTRIES for v in (*inputs, *operation.results)):
        return None
    name = operator.overloadpacket.__name__
    if operator.is_view or name == "_unsafe_view":
        form = _stack_view(operation, examples) if stacked.issuperset(inputs) else None
    elif name.removesuffix("_") in _ELEMENTWISE:
        form = _stack_elementwise(operation, examples)
    elif name in _COPIES | _SUMS and all(value in stacked or examples[value].is_contiguous() for value in inputs):
        form = _stack_along_axis(operation, examples)
    elif operator is aten.nll_loss_backward.default:
        form = _stack_loss_gradient(operation, examples)
    else:
        return None

    def repeat(value: Value) -> list[Tensor]:
        return [examples[value] if value in stacked else examples[value].contiguous()] * 2

    return form if form is not None and _agrees(form, operation, examples, repeat) else None


def keeps_bits(form: Stacked, operation: Operation, examples: Mapping[Value, Tensor], count: int) -> bool:
    """Return whether a stacked form rounds for `count` clients as the operation does for each."""
    if operation.operator.overloadpacket.__name__ not in _SUMS:
        return True
    results = [examples[value] for value in operation.results]
    # Stacking the rows of a loop instead would change the strides.
    if not all(result.is_contiguous() for result in results):
        return False
    generator = torch.Generator().manual_seed(0)

    def draw(value: Value) -> list[Tensor]:
        rows = [copy_like(examples[value], examples[value]) for _ in range(count)]
        for row in rows if rows[0].is_floating_point() else ():
            view_memory(row).uniform_(-3, 0.5, generator=generator)
        return rows

    trials = ceil(_TRIAL_RESULTS / (count * results[0].numel()))
    return all(_agrees(form, operation, examples, draw) for _ in range(trials))


def has_same_bits(one: Tensor, other: Tensor) -> bool:
    """Unlike `torch.equal`, compare the types, NaN and the sign of zero too."""
    if one.dtype != other.dtype or one.shape != other.shape:
        return False
    return _read_bytes(one) == _read_bytes(other)


def _read_bytes(tensor: Tensor) -> bytes:
    plain = tensor.detach().float() if tensor.dtype == torch.bfloat16 else tensor.detach()
    return plain.numpy().tobytes()


def _agrees(
    form: Stacked, operation: Operation, examples: Mapping[Value, Tensor], make_rows: Callable[[Value], list[Tensor]]
) -> bool:
    rows = {value: make_rows(value) for value in operation.list_inputs()}
    stacks = {value: _stack_with_strides(own) for value, own in rows.items()}
    try:
        together = form(*fill_in(operation.arguments, stacks.__getitem__))
    except Exception as error:
        if is_interruption(error):
            raise
        return False
    together = together if operation.returns_list else [together]
    for client in range(len(together[0])):
        own = {value: tensors[client] for value, tensors in rows.items()}
        alone = operation.function(*fill_in(operation.arguments, own.__getitem__))
        results = zip(together, alone if operation.returns_list else [alone], operation.results, strict=True)
        for stack, result, value in results:
            if not has_same_bits(stack[client], result) or _list_strides(stack[client]) != _list_strides(
                examples[value]
            ):
                return False
    return True


def fill_in(arguments: Sequence[Any], read: Callable[[Value], Any]) -> list[Any]:
    """Return the arguments with `read(value)` in place of each value."""
    filled = []
    for argument in arguments:
        if type(argument) is Value:
            filled.append(read(argument))
        else:
            filled.append(fill_in(argument, read) if type(argument) is list else argument)
    return filled


def _list_strides(tensor: Tensor) -> list[int]:
    return [stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True) if size > 1]


def _stack_with_strides(rows: list[Tensor]) -> Tensor:
    memory = torch.stack([view_memory(row) for row in rows])
    return memory.as_strided((len(rows), *rows[0].shape), (memory.shape[1], *rows[0].stride()))


def _stack_view(operation: Operation, examples: Mapping[Value, Tensor]) -> Stacked | None:
    source = examples[operation.arguments[0]]
    results = [examples[value] for value in operation.results]
    if any(result.dtype != source.dtype for result in results):
        return None
    places = [(result.shape, result.stride(), result.storage_offset() - source.storage_offset()) for result in results]

    def view(stack: Tensor, *_: Any) -> Any:
        views = [
            stack.as_strided((stack.shape[0], *shape), (stack.stride(0), *strides), stack.storage_offset() + offset)
            for shape, strides, offset in places
        ]
        return views if operation.returns_list else views[0]

    return view


def _stack_elementwise(operation: Operation, examples: Mapping[Value, Tensor]) -> Stacked | None:
    name = operation.operator.overloadpacket.__name__.removesuffix("_")
    arguments = fill_in(operation.arguments, examples.__getitem__)
    # A factor or a mode of rounding adds a second operation, which only some of PyTorch's code fuses with the first.
    has_factor = name in ("add", "sub", "rsub") and [*arguments[2:], *operation.options.values()] not in ([], [1])
    is_power = name == "pow" and (isinstance(arguments[1], Tensor) or arguments[1] not in (1, 2))
    if has_factor or is_power or operation.options.get("rounding_mode"):
        return None
    numbers = [tensor for tensor in arguments if isinstance(tensor, Tensor) and tensor.dtype != torch.bool]
    types = {tensor.dtype for tensor in numbers}
    # A tensor without axes counts less in the choice of the result's type.
    if len(types) > 1 and not all(tensor.ndim for tensor in numbers):
        return None
    if not types <= {torch.float32, torch.float64, torch.int64}:
        return None
    # The form that writes to no tensor has the same name of the overload.
    overload = str(operation.operator).rpartition(".")[2]
    if not hasattr(getattr(aten, name), overload):
        return None
    function = partial(getattr(getattr(aten, name), overload), **operation.options)
    ndim = examples[operation.results[0]].ndim
    padded = [
        (position, (slice(None), *[None] * (ndim - examples[value].ndim)))
        for position, value in enumerate(operation.arguments)
        if isinstance(value, Value) and examples[value].ndim < ndim
    ]

    def apply(*stacks: Any) -> Any:
        aligned = list(stacks)
        for position, index in padded:
            aligned[position] = stacks[position][index]
        return function(*aligned)

    return apply if padded else function


def _stack_loss_gradient(operation: Operation, examples: Mapping[Value, Tensor]) -> Stacked | None:
    """The gradient of a batch's mean is that of the single losses, each with the same share."""
    _, logs, labels, class_weights, reduction, _, _ = operation.arguments
    is_plain_mean = class_weights is None and reduction == _MEAN
    if not (is_plain_mean and isinstance(logs, Value) and isinstance(labels, Value) and examples[logs].ndim == 2):
        return None

    def apply(error: Tensor, logs: Tensor, labels: Tensor, _: None, __: int, ignored: int, count: Tensor) -> Any:
        shares = (error / count).repeat_interleave(labels.shape[1])
        flat = operation.operator(shares, logs.flatten(0, 1), labels.flatten(), None, _NO_REDUCTION, ignored, count[0])
        return flat.view(logs.shape)

    return apply


def _stack_along_axis(operation: Operation, examples: Mapping[Value, Tensor]) -> Stacked | None:
    operator = operation.operator
    name = operator.overloadpacket.__name__
    arguments = operation.arguments
    first = examples[operation.list_inputs()[0]]
    if first.dtype not in (torch.float32, torch.float64, torch.int64) or not (first.ndim or name == "stack"):
        return None
    if name == "linalg_vector_norm" and arguments[1:2] != (2,):
        return None
    position = 2 if name == "linalg_vector_norm" or name.endswith("_backward_data") else 1
    axes = arguments[position] if position < len(arguments) else None
    if name in _SOFTMAXES and axes not in (-1, first.ndim - 1):
        return None
    shifted: int | list[int]
    if name in _COPIES or isinstance(axes, int):
        shifted = _shift(axes or 0)
    else:
        shifted = list(map(_shift, axes or range(first.ndim)))
    operator = {aten.sum.default: aten.sum.dim_IntList, aten.mean.default: aten.mean.dim}.get(operator, operator)
    value = operation.list_inputs()[0]
    has_constants = any(isinstance(part, Tensor) for part in (*arguments, *_get_list(arguments[0])))

    def apply(*stacks: Any) -> Any:
        if has_constants:
            stacks = _repeat_constants(arguments, stacks, value)
        return operator(*stacks[:position], shifted, *stacks[position + 1 :], **operation.options)

    return apply


def _shift(axis: int) -> int:
    return axis if axis < 0 else axis + 1


def _get_list(argument: Any) -> list[Any]:
    return argument if isinstance(argument, list) else []


def _repeat_constants(arguments: Sequence[Any], stacks: Sequence[Any], value: Value) -> tuple[Any, ...]:
    pairs = zip([*arguments, *_get_list(arguments[0])], [*stacks, *_get_list(stacks[0])], strict=True)
    count = next(len(stack) for argument, stack in pairs if argument is value)

    def repeat(argument: Any, stack: Any) -> Any:
        if isinstance(argument, list):
            return list(map(repeat, argument, stack))
        return stack.expand(count, *stack.shape) if isinstance(argument, Tensor) else stack

    return tuple(map(repeat, arguments, stacks))
