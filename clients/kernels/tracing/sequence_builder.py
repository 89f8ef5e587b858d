"""Build the table of a model that may take tokens, have recurrent layers, and move its batch axis.

A value's shape leaves out the batch axis wherever it lies, so (step, batch, channel) and (batch, step, channel) are the
same value.
"""

from __future__ import annotations

import operator
from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, fx, nn

from fedsim.clients.kernels.tracing import sequence_spellings
from fedsim.clients.kernels.tracing import table as ops
from fedsim.clients.kernels.tracing.builder import TableBuilder, list_leaves
from fedsim.clients.kernels.tracing.spellings import BATCH, Operations
from fedsim.clients.kernels.tracing.table import Call, Layer, Operation, Shape, UnsupportedError
from fedsim.models.modules import torch_private
from fedsim.models.modules.recurrent import read_last_token, run_gru

_KEEPING_ZEROS = *sequence_spellings.COPIES, "detach", "requires_grad_", "type_as", torch.zeros_like
_MOVING = ops.SelectStep, ops.Concatenate, ops.Transpose, ops.Reshape


class SequenceBuilder(TableBuilder):
    """A `TableBuilder` that also reads `sequence_spellings`, and recurrent layers whose state starts at zero."""

    spellings = TableBuilder.spellings | sequence_spellings.READERS.keys()

    def __init__(self, module: nn.Module, x: Tensor) -> None:
        super().__init__(module, x)
        self._zeros: set[int] = set()
        self._cell_states: set[int] = set()

    def _may_drop(self, operation: Operation) -> bool:
        return isinstance(operation, _MOVING) or super()._may_drop(operation)

    def _find_border(self, result: Any) -> int | None:
        is_recurrent = isinstance(result, tuple) and result and id(result[0]) in self.batch_axes
        return self._find_value(result[0] if is_recurrent else result)

    def _run_call(self, node: fx.Node, call: Call, args: Any, name: str) -> Any:
        x = args[0] if args else None
        if call.spelling is operator.getitem and isinstance(x, tuple):
            return x[args[1]]
        if id(x) in self._cell_states:
            raise UnsupportedError(f"{name} reads the cell state of an LSTM")
        if isinstance(x, nn.Parameter) and call.spelling != "new_zeros":
            raise UnsupportedError(f"{name} uses a parameter outside a layer, as tied weights do")
        if _makes_zero_state(call, args) or (id(x) in self._zeros and call.spelling in _KEEPING_ZEROS):
            zeros = self._execute(node, call, args)
            self._zeros.add(id(zeros))
            self.batch_axes[id(zeros)] = 1
            return zeros
        if call.spelling not in (nn.LSTM, nn.GRU, run_gru, read_last_token):
            return super()._run_call(node, call, args, name)
        value = self._get_input(x, name)
        result = self._execute(node, call, args)
        if isinstance(call.module, nn.RNNBase):
            self._check_recurrent(call.module, args[0], [call.args, call.kwargs], name)
            self._add_recurrent(call.module, value, result, name)
        elif call.spelling is run_gru:
            self._assign(result, self._add_gru(call, value, name))
        else:
            tokens, padding = call.args
            select = ops.SelectStep(tokens.shape[1] - 1, padding)
            self._assign(result, self._append(name, select, [value, self._get_input(tokens, name)], result.shape[1:]))
        return result

    def _read(self, call: Call, operands: Sequence[Tensor], y: Any) -> Operations:
        x = operands[0]
        reader = sequence_spellings.READERS.get(call.spelling)
        dtype = torch.float32 if call.spelling is nn.Embedding else x.dtype
        is_readable = isinstance(y, Tensor) and y.dtype == dtype
        if reader and is_readable and (reading := reader(call, x, y, self.batch_axes.get(id(x), 0))):
            operations, self.batch_axes[id(y)] = reading
            return operations
        if any(self.batch_axes.get(id(tensor)) for tensor in (*operands, *call.args)):
            return None
        return super()._read(call, operands, y)

    def _check_recurrent(self, layer: nn.RNNBase, x: Tensor, state: object, name: str) -> None:
        if x.ndim != 3 or self.batch_axes.get(id(x), 0) != (0 if layer.batch_first else 1):
            raise UnsupportedError(f"{name} takes the examples of a batch for steps; check `batch_first`")
        if layer.proj_size:
            raise UnsupportedError(f"{name} has `proj_size`")
        if any(part is not None and id(part) not in self._zeros for part in list_leaves(state)):
            raise UnsupportedError(f"{name} starts from a state other than zeros")

    def _add_recurrent(self, layer: nn.RNNBase, value: int, result: tuple[Tensor, Any], name: str) -> None:
        """Add a row for each layer and direction, and rows that collect their final states."""
        append = partial(self._append, name)
        steps = self._get_shape(value)[0]
        units = layer.hidden_size
        finals = []
        for depth in range(layer.num_layers):
            if depth and layer.training and layer.dropout:
                dropout = ops.Dropout(layer.dropout, channels=False, batch_axis=1)
                value = append(dropout, [value], self._get_shape(value))
            directions = []
            for is_reversed in (False, True)[: 1 + layer.bidirectional]:
                directions.append(append(_read_direction(layer, depth, is_reversed), [value], (steps, units)))
                finals.append(append(ops.SelectStep(0 if is_reversed else steps - 1), directions[-1:], (units,)))
            value = directions[0]
            if layer.bidirectional:
                value = append(ops.Concatenate(by_steps=True), directions, (steps, 2 * units))
        output, state = result
        if isinstance(layer, nn.LSTM):
            state, cell = state
            self._cell_states.add(id(cell))
        joined = append(ops.Concatenate(), finals, (len(finals) * units,))
        self._assign(output, value, batch_axis=0 if layer.batch_first else 1)
        self._assign(state, append(ops.Reshape(), [joined], (len(finals), units)), batch_axis=1)

    def _add_gru(self, call: Call, value: int, name: str) -> int:
        inputs, state, all_steps = call.args
        if not type(inputs) is type(state) is nn.Linear:
            raise UnsupportedError(f"{name} is supported only with plain linear layers")
        steps = self._get_shape(value)[0]
        units = state.in_features
        gru = ops.Recurrent("gru", inputs.weight, inputs.bias, state.weight, state.bias)
        value = self._append(name, gru, [value], (steps, units))
        return value if all_steps else self._append(name, ops.SelectStep(steps - 1), [value], (units,))

    def _append(self, name: str, operation: Operation, inputs: Sequence[int], shape: Shape) -> int:
        self._layers.append(Layer(operation, tuple(inputs), tuple(shape), name))
        return len(self._layers)

    def _assign(self, tensor: Tensor, value: int, batch_axis: int = 0) -> None:
        self._values[id(tensor)] = value, torch_private.get_version(tensor)
        self.batch_axes[id(tensor)] = batch_axis


def _makes_zero_state(call: Call, args: Any) -> bool:
    """Whether a call returns zeros (layer, batch, unit)."""
    if call.spelling not in (torch.zeros, "new_zeros"):
        return False
    sizes = list_leaves(args if call.spelling is torch.zeros else call.args)
    return [size is BATCH for size in sizes] == [False, True, False]


def _read_direction(layer: nn.RNNBase, depth: int, is_reversed: bool) -> ops.Recurrent:
    def read(name: str) -> Any:
        suffix = "_reverse" if is_reversed else ""
        return getattr(layer, f"{name}_l{depth}{suffix}", None)

    return ops.Recurrent(
        cell="lstm" if isinstance(layer, nn.LSTM) else "gru",
        weight=read("weight_ih"),
        bias=read("bias_ih"),
        state_weight=read("weight_hh"),
        state_bias=read("bias_hh"),
        is_reversed=is_reversed,
    )
