"""Turn a table of layers into the library's layers: translate each one, fuse neighbors, and choose the algorithms.

Every choice here depends only on shapes, and is part of `library.VERSION`.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, reduce
from itertools import accumulate
from math import prod
from typing import Any

import torch
from torch import Tensor

from fedsim.clients.kernels.native.arrays import LINE, Floats, allocate, round_up
from fedsim.clients.kernels.native.statistics import Statistics
from fedsim.clients.kernels.native.structs import LANES, Algorithm, Kind
from fedsim.clients.kernels.tracing import table as ops
from fedsim.clients.kernels.tracing.table import Layer, Shape, Table, UnsupportedError
from fedsim.core.vector_pool import VectorPool

_MAX_ENTRIES = 1 << 24
"""Positions within an example are float32 or int32."""
_POOL_2X2 = (2, 2, 2, 2, 0, 0)
_POINTWISE = (1, 1, 1, 1, 0, 0)
_WINOGRAD_WINDOWS = ((3, 3, 1, 1), (5, 5, 1, 1))
_MAX_TAPS_WITHOUT_WINNERS = 16
"""For a patch up to this length, listing the winners of the pooling costs more than it saves."""
CONVOLUTIONS = (Kind.CONVOLUTION, Kind.POINTWISE, Kind.DEPTHWISE, Kind.GROUPED)
RECURRENT = (Kind.LSTM, Kind.GRU)
_TAKING_RELU6 = (Kind.NORM, Kind.SUM)
_TAKING_RELU = (*_TAKING_RELU6, *CONVOLUTIONS, Kind.DENSE, Kind.MAX_POOL, Kind.AVERAGE_POOL)


@dataclass(frozen=True, eq=False)
class Value:
    """A tensor between layers. Unless it `is_compact`, its channels are padded to whole vectors."""

    channels: int
    height: int = 1
    width: int = 1
    is_compact: bool = False

    @property
    def shape(self) -> Shape:
        return self.channels, self.height, self.width

    @property
    def pixels(self) -> int:
        return self.height * self.width

    @property
    def pixel_stride(self) -> int:
        return self.channels if self.is_compact else round_up(self.channels, LANES)

    @property
    def example_stride(self) -> int:
        if self.pixels > 1:
            return self.pixels * self.pixel_stride
        # With an odd number of cache lines, the examples fall into different sets of the cache.
        return round_up(self.channels, LINE) | LINE


@dataclass(eq=False)
class Node:
    """One of the library's layers. Weights and biases index the parameters, and `options` are fields of `Layer`."""

    kind: Kind
    inputs: list[Value]
    output: Value
    weight: int | None = None
    bias: int | None = None
    options: dict[str, Any] = field(default_factory=dict)
    state_weight: int | None = None
    state_bias: int | None = None
    frozen: Tensor | None = None
    """The weight of an embedding that does not train."""
    reads_one_row: bool = False
    """Whether the layer takes its tensors' column of pixels as a row, which has the same memory."""

    @property
    def parameters(self) -> dict[str, int]:
        names = "weight", "bias", "state_weight", "state_bias"
        return {name: index for name in names if (index := getattr(self, name)) is not None}

    @property
    def positions(self) -> int:
        """How often the layer applies its weights to one example."""
        if self.kind in RECURRENT:
            return self.inputs[0].pixels
        return self.output.pixels * (4 if self.options.get("has_pool") else 1)

    @property
    def is_relu(self) -> bool:
        return self.is_relu_or_relu6 and "has_ceiling" not in self.options

    @property
    def is_relu_or_relu6(self) -> bool:
        return self.kind == Kind.SUM and len(self.inputs) == 1


@dataclass(frozen=True, eq=False)
class Program:
    """A module as the library runs it. Its input and its output are flat.

    `sizes` are those of the parameters. `dropouts` has each mask's layer, shape and operation, in the order of drawing.
    """

    table: Table
    input: Value
    nodes: list[Node]
    sizes: list[int]
    statistics: Statistics
    dropouts: list[tuple[Node, Shape, ops.Dropout]]
    features: tuple[Value, ...] = ()
    """Flat values that a pass returns after the output, and whose gradients it takes."""
    class_axis: int | None = None
    """If each step has an output, the axis of `output_shape` with the classes. The library stores them last."""

    @cached_property
    def vocabulary(self) -> int:
        """The number of valid tokens, or 0 if the input is not tokens."""
        return min((node.options["vocabulary"] for node in self.nodes if node.kind == Kind.EMBEDDING), default=0)

    @cached_property
    def used_parameters(self) -> set[int]:
        return {index for node in self.nodes for index in node.parameters.values()}

    @cached_property
    def results(self) -> tuple[Value, ...]:
        return self.nodes[-1].output, *self.features

    @cached_property
    def offsets(self) -> list[int]:
        return [0, *accumulate(self.sizes)]

    @cached_property
    def output_shape(self) -> Shape:
        return self.table.layers[-1].shape

    @cached_property
    def batch_norms(self) -> list[Node]:
        """The layers through which a batch's examples depend on each other."""
        norms = [node for node in self.nodes if node.kind == Kind.NORM and "groups" not in node.options]
        return [node for node in norms if node.options["smallest_batch"] < sys.maxsize]

    @cached_property
    def products(self) -> int:
        """The multiply-adds of one example's forward pass, by the textbook."""
        return sum(
            self.sizes[weight] * node.positions
            for node in self.nodes
            for weight in (node.weight, node.state_weight)
            if weight is not None and node.kind != Kind.EMBEDDING
        )

    def allocate_vector(self, size: int | None = None, pool: VectorPool | None = None) -> Floats:
        """Return an empty flat vector in which the largest parameter is aligned."""
        largest = self.sizes.index(max(self.sizes))
        return allocate(self.offsets[-1] if size is None else size, self.offsets[largest], pool)


def lower(
    table: Table, weights: Sequence[Tensor], statistics: Statistics, *, needs_two_examples: bool = False
) -> Program:
    """Return the program of a table, or raise UnsupportedError.

    If the module `needs_two_examples`, a batch of one is normalized with the running statistics.
    """
    translator = _Translator(table, weights, statistics, needs_two_examples)
    for layer in table.layers:
        translator.values.append(translator.translate(layer))
    output, class_axis = translator.finish()
    nodes = translator.nodes
    read = {output, *(value for node in nodes for value in node.inputs)}
    if not nodes or any(node.output not in read for node in nodes):
        raise UnsupportedError("the model computes a value that its output does not depend on")
    for rewrite in _swap, _fuse, _keep_last_state:
        while _rewrite_one_pair(nodes, rewrite):
            pass
    for node in nodes:
        if node.kind in (Kind.CONVOLUTION, Kind.GROUPED):
            _choose_algorithm(node)
    sizes = [weight.numel() for weight in weights]
    return Program(table, translator.values[0], nodes, sizes, statistics, translator.dropouts, class_axis=class_axis)


class _Translator:
    def __init__(
        self, table: Table, weights: Sequence[Tensor], statistics: Statistics, needs_two_examples: bool
    ) -> None:
        self._table = table
        self._statistics = statistics
        self._needs_two_examples = needs_two_examples
        self._unused = {id(weight): index for index, weight in enumerate(weights)}
        self.values = [Value(prod(table.input_shape))]
        self.nodes: list[Node] = []
        self.dropouts: list[tuple[Node, Shape, ops.Dropout]] = []
        self._by_steps: set[int] = set()
        """The values whose entries PyTorch orders as [pixel][channel], like a sequence's, and not as an image's."""
        self._concatenations: dict[tuple[Value, Value], Value] = {}

    def translate(self, layer: Layer) -> Value:
        op = layer.operation
        before = self._table.get_shape(layer.inputs[0])
        if not all(0 < prod(shape) <= _MAX_ENTRIES for shape in (before, layer.shape)):
            raise UnsupportedError(f"{layer.name} has an empty tensor, or over {_MAX_ENTRIES} entries per example")
        by_steps = self._is_by_steps(layer)
        if by_steps:
            self._by_steps.add(len(self.values))
        match op:
            case ops.Reshape() | ops.Dropout(p=0):
                return self.values[layer.inputs[0]]
            case ops.Transpose():
                return self._arrange(layer.inputs[0], by_steps=not by_steps)
            case ops.Embedding() if layer.inputs == (0,):
                return self._add_embedding(layer, op)
            case ops.Recurrent():
                return self._add_recurrent(layer, op)
            case ops.SelectStep():
                inputs = [self._arrange(index, by_steps=True) for index in layer.inputs]
                options = {"step": op.step, "padding_token": op.padding or 0}
                return self._append(Node(Kind.SELECT_STEP, inputs, Value(layer.shape[0]), options=options))
            case ops.Dense() if by_steps:
                return self._add(Kind.POINTWISE, layer, op, before[1])
            case ops.Dense() if len(before) == 1:
                return self._add(Kind.DENSE, layer, op, before[0])
            case ops.Convolution():
                return self._add_convolution(layer, op, before[0])
            case ops.Activation(name="relu"):
                return self._add(Kind.SUM, layer, has_relu=True)
            case ops.Activation(name="tanh"):
                return self._add(Kind.TANH, layer)
            case ops.Activation(name="relu6"):
                return self._add(Kind.SUM, layer, has_relu=True, has_ceiling=True)
            case ops.Activation(name="sigmoid"):
                return self._add(Kind.SIGMOID, layer)
            case ops.ScaleChannels():
                return self._add(Kind.SCALE_CHANNELS, layer)
            case ops.Concatenate():
                return reduce(self._concatenate, (self._arrange(index, by_steps=by_steps) for index in layer.inputs))
            case ops.Add():
                return self._add(Kind.SUM, layer)
            case ops.Pool():
                kind = Kind.MAX_POOL if op.kind == "max" else Kind.AVERAGE_POOL
                return self._add(
                    kind, layer, window=(*op.size, *op.stride, *op.padding), counts_padding=op.counts_padding
                )
            case ops.Mean() if len(before) <= 3 and 0 not in op.axes:
                channels, height, width = _as_image(before)
                rows = height if 1 in op.axes else 1
                columns = width if 2 in op.axes else 1
                pooled = replace(layer, shape=(channels, height // rows, width // columns))
                return self._add(Kind.AVERAGE_POOL, pooled, window=(rows, columns, rows, columns, 0, 0))
            case ops.Subsample():
                return self._add(Kind.AVERAGE_POOL, layer, window=(1, 1, *op.stride, 0, 0))
            case ops.PadChannels() if min(op.before, op.after) >= 0:
                return self._add(Kind.PAD_CHANNELS, layer, first_channel=op.before)
            case ops.Dropout():
                output = self._add(Kind.DROPOUT, layer, drops_channels=op.channels, is_by_steps=by_steps)
                self.dropouts.append((self.nodes[-1], before[:1] if op.channels else before, op))
                return output
            case ops.GroupNorm():
                return self._add(Kind.NORM, layer, op, groups=op.groups, eps=op.eps, statistics=-1)
            case ops.LayerNorm():
                return self._add(Kind.NORM, layer, op, groups=1, eps=op.eps, statistics=-1)
            case ops.BatchNorm():
                return self._add_batch_norm(layer, op)
            case ops.Softmax():
                return self._add(Kind.SOFTMAX, layer)
            case ops.LogSoftmax():
                return self._add(Kind.LOG_SOFTMAX, layer)
        raise UnsupportedError(f"the library has no layer for {layer.name}")

    def _is_by_steps(self, layer: Layer) -> bool:
        source = layer.inputs[0]
        match layer.operation:
            case ops.Embedding() | ops.Recurrent() | ops.Dense() | ops.Softmax() | ops.LogSoftmax():
                return len(layer.shape) == 2
            case ops.Concatenate(by_steps):
                return by_steps
            case ops.Reshape() | ops.Dropout(p=0):
                return source in self._by_steps
            case ops.Activation() | ops.Add() | ops.Dropout():
                return source in self._by_steps and len(layer.shape) == 2
            case ops.Transpose() if self.values[source].pixels == 1:
                # Either order is right. Most series have more steps than channels, and then need no second copy.
                return layer.shape[0] > layer.shape[1]
            case ops.Transpose():
                return source not in self._by_steps
        return False

    def _add_embedding(self, layer: Layer, op: ops.Embedding) -> Value:
        if len(op.weight) > _MAX_ENTRIES or not op.weight.is_contiguous():
            raise UnsupportedError(f"{layer.name} has over {_MAX_ENTRIES} tokens, or a weight that is not contiguous")
        padding = -1 if op.padding is None else op.padding
        output = self._add(Kind.EMBEDDING, layer, vocabulary=len(op.weight), padding_token=padding)
        if op.weight.requires_grad:
            self.nodes[-1].weight = self._use(layer, op.weight, op.weight.numel())
        else:
            self.nodes[-1].frozen = op.weight
        return output

    def _add_recurrent(self, layer: Layer, op: ops.Recurrent) -> Value:
        kind, gates = (Kind.LSTM, 4) if op.cell == "lstm" else (Kind.GRU, 3)
        output = self._add(kind, layer, is_reversed=op.is_reversed)
        node = self.nodes[-1]
        rows = gates * output.channels
        node.weight = self._use(layer, op.weight, rows * node.inputs[0].channels)
        node.bias = self._use(layer, op.bias, rows)
        node.state_weight = self._use(layer, op.state_weight, rows * output.channels)
        node.state_bias = self._use(layer, op.state_bias, rows)
        return output

    def _add_convolution(self, layer: Layer, op: ops.Convolution, channels: int) -> Value:
        if op.dilation != (1, 1):
            raise UnsupportedError(f"{layer.name} has dilation")
        window = (prod(op.weight.shape[2:-1]), op.weight.shape[-1], *op.stride, *op.padding)
        kind = Kind.GROUPED
        if op.groups == 1:
            kind = Kind.CONVOLUTION
        elif op.groups == channels == layer.shape[0]:
            kind = Kind.DEPTHWISE
        output = self._add(kind, layer, op, channels // op.groups * prod(window[:2]), window=window, groups=op.groups)
        self.nodes[-1].reads_one_row = op.weight.ndim == 3
        return output

    def _concatenate(self, first: Value, second: Value) -> Value:
        # A DenseNet may join a growing list in each layer, which then copies only once.
        if (first, second) not in self._concatenations:
            output = replace(first, channels=first.channels + second.channels)
            self._concatenations[first, second] = self._append(Node(Kind.CONCATENATE, [first, second], output))
        return self._concatenations[first, second]

    def _add_batch_norm(self, layer: Layer, op: ops.BatchNorm) -> Value:
        offset = -1
        smallest = 0
        if op.running is not None:
            if id(op.running[0]) not in self._statistics.offsets:
                raise UnsupportedError(f"{layer.name} has running statistics only in evaluation")
            offset = self._statistics.offsets[id(op.running[0])]
            smallest = 1 + self._needs_two_examples if op.uses_batch else sys.maxsize
        momentum = -1 if op.momentum is None else op.momentum
        return self._add(
            Kind.NORM, layer, op, statistics=offset, smallest_batch=smallest, eps=op.eps, momentum=momentum
        )

    def _add(self, kind: Kind, layer: Layer, owner: Any = None, fan_in: int = 1, **options: Any) -> Value:
        by_steps = self._is_by_steps(layer)
        inputs = [
            self._arrange(index, by_steps=by_steps, for_convolution=kind == Kind.CONVOLUTION) for index in layer.inputs
        ]
        node = Node(kind, inputs, Value(*_as_image(layer.shape, by_steps)), options=options)
        if owner is not None:
            node.weight = self._use(layer, owner.weight, node.output.channels * fan_in)
            node.bias = self._use(layer, owner.bias, node.output.channels)
        return self._append(node)

    def _append(self, node: Node) -> Value:
        self.nodes.append(node)
        return node.output

    def _use(self, layer: Layer, parameter: Tensor | None, size: int) -> int | None:
        if parameter is None:
            return None
        if id(parameter) not in self._unused:
            raise UnsupportedError(f"{layer.name} has a parameter that is used twice or does not train")
        if parameter.numel() != size or parameter.dtype != torch.float32:
            raise UnsupportedError(f"{layer.name} has a parameter that is broadcast or not float32")
        return self._unused.pop(id(parameter))

    def finish(self) -> tuple[Value, int | None]:
        """Return the flat output, and the program's `class_axis`."""
        layers = self._table.layers
        by_steps = len(layers) in self._by_steps
        if layers and isinstance(layers[-1].operation, ops.Transpose):
            return self._flatten(self.values[-1], by_steps=not by_steps), 0
        class_axis = 1 if by_steps and len(layers[-1].shape) == 2 else None
        return self._flatten(self.values[-1], by_steps=by_steps), class_axis

    def _flatten(self, value: Value, *, by_steps: bool) -> Value:
        if value.pixels == 1:
            return value
        return self._append(Node(Kind.TO_FLAT, [value], Value(prod(value.shape)), options={"is_by_steps": by_steps}))

    def _arrange(self, index: int, *, by_steps: bool, for_convolution: bool = False) -> Value:
        """Return a value in the layout of its shape. A reshape has left it in that of an earlier one."""
        value = self.values[index]
        shape = _as_image(self._table.get_shape(index), by_steps)
        if value.shape != shape or by_steps != (index in self._by_steps):
            value = self._flatten(value, by_steps=index in self._by_steps)
        if value.shape == shape:
            return value
        is_compact = for_convolution and value is self.values[0] and shape[0] <= LANES // 2
        image = Value(*shape, is_compact=is_compact)
        return self._append(Node(Kind.TO_IMAGE, [value], image, options={"is_by_steps": by_steps}))


def _as_image(shape: Shape, by_steps: bool = False) -> tuple[int, int, int]:
    if by_steps:
        shape = shape[::-1]
    return prod(shape[:1]), prod(shape[1:2]), prod(shape[2:])


def _rewrite_one_pair(nodes: list[Node], rewrite: Callable[[list[Node], Node, Node], bool]) -> bool:
    """Try `rewrite` on each layer with the only reader of its output, until it changes something."""
    readers = Counter(value for node in nodes for value in node.inputs)
    writers = {node.output: node for node in nodes if readers[node.output] == 1}
    return any(rewrite(nodes, writers[node.inputs[0]], node) for node in nodes if node.inputs[0] in writers)


def _swap(nodes: list[Node], first: Node, second: Node) -> bool:
    """Pool before a function that keeps the order of a channel's entries, and apply a ReLU before dropout."""
    keeps_order = first.is_relu or first.kind == Kind.TANH or first.options.get("drops_channels")
    if not ((keeps_order and second.kind == Kind.MAX_POOL) or (first.kind == Kind.DROPOUT and second.is_relu)):
        return False
    between = Value(*_as_image(second.output.shape))
    second.inputs = first.inputs
    first.inputs = [between]
    first.output = second.output
    second.output = between
    i = nodes.index(first)
    j = nodes.index(second)
    nodes[i] = second
    nodes[j] = first
    return True


def _fuse(nodes: list[Node], first: Node, second: Node) -> bool:
    is_halved = second.output.shape[1:] == (first.output.height // 2, first.output.width // 2)
    is_pool = second.kind == Kind.MAX_POOL and second.options["window"] == _POOL_2X2 and is_halved
    if is_pool and first.kind == Kind.CONVOLUTION and "has_pool" not in first.options:
        first.options["has_pool"] = True
    elif not (second.is_relu_or_relu6 and first.kind in (_TAKING_RELU if second.is_relu else _TAKING_RELU6)):
        return False
    first.options |= {name: True for name in ("has_relu", "has_ceiling") if name in second.options}
    first.output = second.output
    nodes.remove(second)
    return True


def _keep_last_state(nodes: list[Node], first: Node, second: Node) -> bool:
    if first.kind not in RECURRENT or second.kind != Kind.SELECT_STEP or len(second.inputs) > 1:
        return False
    if second.options["step"] != (0 if first.options["is_reversed"] else first.output.pixels - 1):
        return False
    first.output = second.output
    nodes.remove(second)
    return True


def _choose_algorithm(node: Node) -> None:
    x = node.inputs[0]
    y = node.output
    window = node.options["window"]
    has_pool = node.options.get("has_pool", False)
    channels = x.channels // node.options["groups"]
    is_pointwise = window == _POINTWISE and x.shape[1:] == y.shape[1:] and not (has_pool or x.is_compact)
    if is_pointwise and node.kind == Kind.CONVOLUTION:
        node.kind = Kind.POINTWISE
        return
    algorithm = Algorithm.DIRECT
    if window[:4] in _WINOGRAD_WINDOWS and min(y.height, y.width) << has_pool >= 3:
        if x.is_compact and channels in (1, 3) and y.width << has_pool >= 4:
            algorithm = Algorithm.WINOGRAD_ROWS
        elif channels > LANES // 2:
            algorithm = Algorithm.WINOGRAD
    skips_losers = has_pool and channels * window[0] * window[1] > _MAX_TAPS_WITHOUT_WINNERS
    node.options |= {"algorithm": algorithm, "skips_losers": skips_losers}
