"""Lay out the memory of a program for a batch size, and describe it to the library."""

from __future__ import annotations

import ctypes
from collections import defaultdict
from typing import Any

from fedsim.clients.kernels.native import structs
from fedsim.clients.kernels.native.arrays import LINE, Floats, allocate, round_up
from fedsim.clients.kernels.native.library import load_library
from fedsim.clients.kernels.native.lowering import CONVOLUTIONS, RECURRENT, Node, Program, Value
from fedsim.clients.kernels.native.structs import Kind

_IN_PLACE = (Kind.NORM, Kind.SUM, Kind.SCALE_CHANNELS, Kind.TANH, Kind.SIGMOID, Kind.DROPOUT)
"""These layers may overwrite their output's gradient with that of their first input."""


class Memory:
    """The library's layers with their activations and gradients, for up to `capacity` examples.

    A block of memory is used again once nothing reads it. `blocks` holds them all.
    """

    def __init__(self, program: Program, capacity: int, parameters: ctypes.Array[Any], *, for_training: bool) -> None:
        self.capacity = capacity
        self.blocks: list[Floats] = []
        self._program = program
        self._free: dict[int, list[Floats]] = defaultdict(list)
        self.layers = (structs.Layer * len(program.nodes))()
        for index, node in enumerate(program.nodes):
            layer = structs.Layer(kind=node.kind, planned_batch=capacity, **node.options)
            for name, number in node.parameters.items():
                setattr(layer, name, ctypes.addressof(parameters[number]))
            self.layers[index] = layer
        self._place_values(for_training)
        if for_training:
            self._place_gradients()
        query = structs.Call(layers=ctypes.addressof(self.layers), num_layers=len(self.layers), input=self.input)
        self.scratch = self._allocate(load_library().fedsim_scratch_size(ctypes.byref(query)))

    def _allocate(self, size: int) -> Floats:
        # Blocks that start at the same place in a page would compete for the same sets of the cache.
        skipped = 5 * LINE * len(self.blocks) % 1024
        block = allocate(skipped + size)[skipped:]
        # Subnormal leftovers in the padding would be slow.
        block.fill(0)
        self.blocks.append(block)
        return block

    def _take_for(self, value: Value) -> Floats:
        size = self.capacity * value.example_stride
        return self._free[size].pop() if self._free[size] else self._allocate(size)

    def _view_results(self, blocks: dict[Value, Floats]) -> list[Floats]:
        program = self._program
        output, *features = (blocks[value].reshape(self.capacity, -1)[:, : value.channels] for value in program.results)
        if program.class_axis == 0:
            return [output.reshape(-1, *program.output_shape[::-1]).swapaxes(1, 2), *features]
        return [output.reshape(-1, *program.output_shape), *features]

    def _place_values(self, for_training: bool) -> None:
        program = self._program
        blocks = {program.input: self._take_for(program.input)}
        last_readers = {value: node for node in program.nodes for value in node.inputs}
        self.input = _describe(program.input, blocks[program.input])
        needed = set(program.features)
        if for_training:
            needed.update(*map(_list_saved_values, program.nodes))
        for node, layer in zip(program.nodes, self.layers, strict=True):
            blocks[node.output] = self._take_for(node.output)
            layer.y = _describe(node.output, blocks[node.output])
            for name, value in zip(("x", "other"), node.inputs, strict=False):
                setattr(layer, name, _describe(value, blocks[value]))
            if node.reads_one_row:
                for tensor in (layer.x, layer.y):
                    tensor.width = tensor.height
                    tensor.height = 1
            if node.kind == Kind.NORM:
                layer.saved = self._allocate(2 * self.capacity * node.output.pixel_stride).ctypes.data
            elif for_training and (node.kind == Kind.MAX_POOL or layer.has_pool):
                layer.saved = self._take_for(node.output).ctypes.data
            elif for_training and node.kind in RECURRENT:
                layer.saved = self._allocate(self.capacity * _count_saved_floats(node)).ctypes.data
            for value in dict.fromkeys(node.inputs):
                if last_readers[value] is node and value not in needed:
                    self._free[len(blocks[value])].append(blocks[value])
        self.results = self._view_results(blocks)

    def _place_gradients(self) -> None:
        nodes = self._program.nodes
        trained: set[Value] = set()
        for node in nodes:
            if node.parameters or trained.intersection(node.inputs):
                trained.add(node.output)
        totals = {value: self._take_for(value) for value in self._program.results}
        self.result_gradients = self._view_results(totals)
        for node, layer in zip(reversed(nodes), reversed(self.layers), strict=True):
            if node.output not in trained:
                continue
            layer.y.gradient = totals[node.output].ctypes.data
            done = [totals[node.output]]
            for position, (tensor, value) in enumerate(zip((layer.x, layer.other), node.inputs, strict=False)):
                if value not in trained:
                    continue
                own = done.pop() if position == 0 and node.kind in _IN_PLACE else self._take_for(value)
                tensor.gradient = own.ctypes.data
                if totals.setdefault(value, own) is not own:
                    tensor.total = totals[value].ctypes.data
                    done.append(own)
            for block in done:
                self._free[len(block)].append(block)


def _describe(value: Value, block: Floats) -> structs.Tensor:
    return structs.Tensor(
        values=block.ctypes.data,
        height=value.height,
        width=value.width,
        channels=value.channels,
        pixel=value.pixel_stride,
        example=value.example_stride,
    )


def _count_saved_floats(node: Node) -> int:
    """Return how much `c/recurrent.c` saves for one example."""
    units = node.output.channels
    vectors = 5 if node.kind == Kind.LSTM else 4
    state = round_up(units + 1, LINE) | LINE
    return (1 + node.inputs[0].pixels) * (vectors * round_up(units, LINE) + state)


def _list_saved_values(node: Node) -> list[Value]:
    """Return the values that a layer's backward pass reads."""
    if node.kind == Kind.SELECT_STEP:
        return node.inputs[1:]
    reads_inputs = node.kind in (*CONVOLUTIONS, *RECURRENT, Kind.EMBEDDING, Kind.DENSE, Kind.NORM, Kind.SCALE_CHANNELS)
    reads_relu = "has_relu" in node.options and node.kind != Kind.NORM
    reads_output = reads_relu or node.kind in (Kind.TANH, Kind.SIGMOID, Kind.SOFTMAX, Kind.LOG_SOFTMAX)
    saved = list(node.inputs) if reads_inputs else []
    if reads_output:
        saved.append(node.output)
    return saved


def describe_parameters(program: Program) -> tuple[ctypes.Array[structs.Parameter], int]:
    """Return the library's table of parameters, and the size of a row of per-example gradients."""
    parameters = (structs.Parameter * len(program.sizes))()
    dense = {node.weight: node.output.channels for node in program.nodes if node.kind == Kind.DENSE}
    column = 0
    for index, size in enumerate(program.sizes):
        parameters[index] = structs.Parameter(program.offsets[index], size, column)
        column += round_up(dense.get(index, size), LINE)
    return parameters, column | LINE
