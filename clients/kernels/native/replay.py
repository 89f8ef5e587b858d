"""Replay a tape for several clients at once. A value is one *stack* for all of them, or a *row* for each."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import repeat
from typing import Any

import torch
from torch import Tensor

from fedsim.clients.kernels.native.arrays import Floats, allocate
from fedsim.clients.kernels.native.stacking import Stacked, fill_in, find_stacked_form, keeps_bits
from fedsim.clients.kernels.native.tape import MODEL, STEP, Operation, Tape, Value, copy_like
from fedsim.clients.kernels.step_hooks.models import ALIGNMENT

MIN_STACKED_CLIENTS = 3
"""For fewer clients, stacking costs more than it saves."""
LONG_VECTOR = 1 << 15


class Values:
    """The values of a replay for `count` clients, each converted to the other form when that is first needed.

    The rows of a value in `examples` get the strides and the alignment of its example.
    """

    def __init__(self, examples: dict[Value, Tensor], count: int) -> None:
        self.count = count
        self.stacks: dict[Value, Tensor] = {}
        self.rows: dict[Value, Sequence[Any]] = {}
        self._examples = examples

    def copy(self) -> Values:
        other = Values(self._examples, self.count)
        other.stacks = self.stacks.copy()
        other.rows = self.rows.copy()
        return other

    def read_stack(self, value: Value) -> Tensor:
        if value not in self.stacks:
            self.stacks[value] = torch.stack(tuple(self.rows[value]))
        return self.stacks[value]

    def read_rows(self, argument: Any) -> Iterable[Any]:
        """Return an argument for each client."""
        if type(argument) is list and any(type(part) is Value for part in argument):
            return map(list, zip(*map(self.read_rows, argument), strict=True))
        if type(argument) is not Value:
            return repeat(argument, self.count)
        if argument not in self.rows:
            self.rows[argument] = self._unstack(self.stacks[argument], self._examples.get(argument))
        return self.rows[argument]

    def _unstack(self, stack: Tensor, example: Tensor | None) -> Sequence[Tensor]:
        rows = stack.unbind()
        if example is None:
            return rows
        is_aligned = not (stack.data_ptr() - example.data_ptr()) % ALIGNMENT
        is_aligned &= not stack.stride(0) * stack.element_size() % ALIGNMENT
        if not example.ndim or (is_aligned and rows[0].stride() == example.stride()):
            return rows
        return [copy_like(row, example) for row in rows]


class Replay:
    """Computes the `outputs` of a tape. `reads_long_vectors` says that each step has PyTorch work on a large model."""

    def __init__(self, tape: Tape, outputs: Sequence[Value | Tensor]) -> None:
        self._examples = tape.examples
        # The library's results do not depend on where its inputs lie.
        by_pytorch = [operation for operation in tape.calls if operation.operator is not None]
        self._operands = {value: tape.examples[value] for one in by_pytorch for value in one.list_inputs()}
        self._outputs = outputs
        self._steady = [operation for operation in tape.calls if operation.is_steady]
        self._varying = [operation for operation in tape.calls if not operation.is_steady]
        operands = [value for one in by_pytorch if not one.is_steady for value in one.list_inputs()]
        self.reads_long_vectors = any(tape.examples[value].numel() > LONG_VECTOR for value in operands)
        self._forms: dict[Operation, Stacked] = {}
        stacked: set[Value] = set()
        for operation in tape.calls:
            if (form := find_stacked_form(operation, tape.examples, stacked)) is not None:
                self._forms[operation] = form
            if form is not None or operation.returns_arrays:
                stacked.update(operation.results)
        self._forms_by_count: dict[int, dict[Operation, Stacked]] = {}
        last_readers = {value: operation for operation in self._varying for value in operation.list_inputs()}
        self._freed: dict[Operation, list[Value]] = {operation: [] for operation in tape.calls}
        for value in last_readers.keys() - {output for output in outputs if isinstance(output, Value)}:
            self._freed[last_readers[value]].append(value)

    def prepare(self, steps: Sequence[Any]) -> Values:
        """Return the values that stay the same in all steps of these clients' round."""
        values = Values(self._operands, len(steps))
        values.rows[STEP] = steps
        self._apply(self._steady, values)
        return values

    def run(self, steady: Values, steps: Sequence[Any], models: Sequence[Any]) -> list[tuple[Tensor, ...]]:
        """Return each client's outputs."""
        values = steady.copy()
        values.rows[STEP] = steps
        values.rows[MODEL] = models
        self._apply(self._varying, values)
        return list(zip(*map(values.read_rows, self._outputs), strict=True))

    def choose_forms(self, count: int) -> dict[Operation, Stacked]:
        """Return the operations that are stacked for so many clients."""
        if count not in self._forms_by_count:
            forms = self._forms if count >= MIN_STACKED_CLIENTS else {}
            self._forms_by_count[count] = {
                operation: form
                for operation, form in forms.items()
                if keeps_bits(form, operation, self._examples, count)
            }
        return self._forms_by_count[count]

    def _apply(self, operations: Sequence[Operation], values: Values) -> None:
        forms = self.choose_forms(values.count)
        for operation in operations:
            if (form := forms.get(operation)) is not None:
                stacks = form(*fill_in(operation.arguments, values.read_stack))
                if operation.returns_list:
                    values.stacks.update(zip(operation.results, stacks, strict=True))
                else:
                    values.stacks[operation.results[0]] = stacks
            else:
                rows = list(map(operation.function, *map(values.read_rows, operation.arguments)))
                columns = zip(*rows, strict=True) if operation.returns_list else [rows]
                if operation.returns_arrays:
                    values.stacks.update(zip(operation.results, map(_stack_arrays, columns), strict=True))
                else:
                    # A function that returns None has no results.
                    values.rows.update(zip(operation.results, columns, strict=False))
            for value in self._freed[operation]:
                values.rows.pop(value, None)
                values.stacks.pop(value, None)


def _stack_arrays(rows: Sequence[Floats]) -> Tensor:
    stack = allocate(len(rows) * rows[0].size).reshape(len(rows), *rows[0].shape)
    for client, row in enumerate(rows):
        stack[client] = row
    return torch.from_numpy(stack)
