"""Run a recorded graph on a trial batch, and note the layers of each operation."""

from __future__ import annotations

import operator
from collections.abc import Mapping, Sequence, Set
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, fx, nn

from fedsim.clients.kernels.tracing.spellings import (
    BATCH,
    CONCATENATIONS,
    PRODUCTS,
    READERS,
    SUMS,
    TAKING_PARAMETERS,
    VIEWS,
    Operations,
)
from fedsim.clients.kernels.tracing.table import (
    BatchNorm,
    Call,
    Dropout,
    Idiom,
    Layer,
    Operation,
    Table,
    Transpose,
    UnsupportedError,
)
from fedsim.models.modules import torch_private
from fedsim.models.modules.input_output_hooks import select_logits


def list_leaves(arguments: Any) -> list[Any]:
    """Return the items of nested tuples, lists and dicts."""
    leaves: list[Any] = []
    fx.node.map_aggregate(arguments, leaves.append)
    return leaves


class TableBuilder(fx.Interpreter):
    """Takes the nodes of a graph one after the other in `run_node`, with the input `x`.

    `only` limits the spellings. The output must then be the logits alone, or a dict that holds nothing else.
    """

    spellings: Set[object] = READERS.keys()

    def __init__(self, module: nn.Module, x: Tensor, only: Set[object] | None = None) -> None:
        super().__init__(module, garbage_collect_values=False, graph=fx.Graph())
        self.args_iter = iter([x.clone()])
        self._input_shape = tuple(x.shape[1:])
        self._output = 0
        self._drops_unused = False
        self._layers: list[Layer] = []
        self._only = only
        self._borders: dict[str, list[int | None]] = {}
        self._own = {id(tensor) for tensor in (*module.parameters(), *module.buffers())}
        self._values: dict[int, tuple[int, int]] = {}
        """The value and the version of each tensor, by its id. An operation in place gives a tensor a new value."""
        self._sizes: dict[fx.Node, Any] = {}
        """The results that contain `BATCH`."""
        self._expanded: dict[int, Tensor] = {}
        """The tensor that each result of `expand_as` repeats, by the result's id."""
        self.batch_axes: dict[int, int] = {}
        """The batch axis of each tensor, by its id. The default is 0."""

    def build(self) -> Table:
        """Return the table, without the layers that serve only other outputs than the logits."""
        used = {0, self._output}
        for value, layer in reversed([*enumerate(self._layers, 1)]):
            if value in used:
                used.update(layer.inputs)
            elif not self._may_drop(layer.operation):
                raise UnsupportedError(f"the logits do not depend on {layer.name}")
        numbers: dict[int | None, int] = {value: number for number, value in enumerate(sorted(used))}
        kept = (layer for value, layer in enumerate(self._layers, 1) if value in used)
        layers = tuple(replace(layer, inputs=tuple(numbers[value] for value in layer.inputs)) for layer in kept)
        submodules = {}
        for name, borders in self._borders.items():
            match borders:
                case [first, last] if first in numbers and last in numbers:
                    submodules[name] = numbers[first], numbers[last]
        submodules[""] = 0, len(layers)
        return Table(self._input_shape, layers, submodules)

    def run_node(self, n: fx.Node) -> Any:
        args, kwargs = fx.node.map_arg((n.args, n.kwargs), lambda node: self._sizes.get(node, self.env[node]))
        if n.op == "output":
            return self._read_output(args[0])
        if n.op in ("placeholder", "get_attr"):
            result = super().run_node(n)
            if n.op == "get_attr":
                self._check_spelling(Idiom.ATTRIBUTE)
            elif not self._values:
                self._values[id(result)] = 0, torch_private.get_version(result)
        elif isinstance(n.target, type) and self._only is None:
            # A named tuple or a dataclass of outputs.
            result = super().run_node(n)
        elif _computes_size(n, args, kwargs):
            result = self._run_size(n, args, kwargs)
        elif n.op == "call_method" and n.target == "expand_as":
            self._check_spelling(n.target)
            result = super().run_node(n)
            self._expanded[id(result)] = self.env[n.all_input_nodes[0]]
        else:
            result = self._run_layer(n, args, kwargs)
        self.env[n] = result
        for name, node in n.meta.get("borders", ()):
            # Inserting anew sorts the submodules by their end.
            self._borders[name] = [*self._borders.pop(name, ()), self._find_border(self.env.get(node))]
        return result

    def _may_drop(self, operation: Operation) -> bool:
        return self._drops_unused and not isinstance(operation, Dropout | BatchNorm)

    def _find_border(self, result: Any) -> int | None:
        return self._find_value(result)

    def _get_shape(self, value: int) -> tuple[int, ...]:
        return self._layers[value - 1].shape if value else self._input_shape

    def _check_spelling(self, spelling: object) -> None:
        if self._only is not None and spelling not in self._only:
            raise UnsupportedError(f"the kernel does not take {spelling}")

    def _find_value(self, tensor: Any) -> int | None:
        """Return None for anything but a value, such as a tensor that was changed through another view."""
        value, version = self._values.get(id(tensor), (None, None))
        return value if value is not None and version == torch_private.get_version(tensor) else None

    def _read_output(self, output: Any) -> Any:
        if isinstance(output, Mapping):
            self._check_spelling(Idiom.DICT_OUTPUT)
        logits = select_logits(self.module, output)
        last = self._find_value(logits)
        if last is None:
            raise UnsupportedError("forward does not return the output of one layer")
        if self.batch_axes.get(id(logits)):
            raise UnsupportedError("the first axis of the output is not the batch")
        self._output = last
        self._drops_unused = self._only is None and logits is not output
        return logits

    def _run_size(self, node: fx.Node, args: Any, kwargs: Any) -> Any:
        result = size = super().run_node(node)
        if node.meta.get("is_len"):
            self._check_spelling(Idiom.LEN)
        if node.target not in ("size", getattr, operator.getitem, operator.mul, operator.imul):
            self._check_spelling(len if node.target is len else Idiom.SIZE_ARITHMETIC)
        if id(args[0]) in self._values:
            shape = (BATCH, *args[0].shape[1:])
            if isinstance(result, torch.Size):
                size = shape
            elif node.target in ("size", len):
                size = shape[next(iter((*args[1:], *kwargs.values())), 0)]
        elif any(leaf is BATCH for leaf in list_leaves((args, kwargs))):
            if node.target not in (operator.getitem, operator.add) or not isinstance(args[0], tuple):
                raise UnsupportedError(f"forward{node.meta['place']} computes with the batch size")
            size = self.call_function(node.target, args, kwargs)
        if BATCH in list_leaves(size):
            self._sizes[node] = size
        return result

    def _run_layer(self, node: fx.Node, args: Any, kwargs: Any) -> Any:
        part = node.meta.get("layer")
        if part is None and node.op == "call_module":
            part = self.fetch_attr(str(node.target))
        if node.target in PRODUCTS and all(isinstance(arg, Tensor) for arg in args):
            args = sorted((self._expanded.get(id(arg), arg) for arg in args), key=Tensor.numel, reverse=True)
        call = Call(node.target if part is None else type(part), part, tuple(args[1:]), kwargs)
        name = _describe(node, call)
        if part is not None and torch_private.has_replaced_forward(part):
            raise UnsupportedError(f"{name} is not supported")
        return self._run_call(node, call, args, name)

    def _execute(self, node: fx.Node, call: Call, args: Any) -> Any:
        return super().run_node(node) if call.module is None else call.module(*args, **call.kwargs)

    def _read(self, call: Call, operands: Sequence[Tensor], y: Any) -> Operations:
        x = operands[0]
        is_batch = isinstance(y, Tensor) and y.dtype == torch.float32 and y.shape[:1] == x.shape[:1]
        return READERS[call.spelling](call, x, y) if is_batch and call.spelling in READERS else None

    def _run_call(self, node: fx.Node, call: Call, args: Any, name: str) -> Any:
        if call.spelling not in self.spellings:
            raise UnsupportedError(f"{name} is not supported")
        operands = args[0] if args and call.spelling in CONCATENATIONS else args[:1]
        inputs = self._find_inputs(call, operands or [None], name)
        y = self._execute(node, call, args)
        operations = self._read(call, operands, y)
        if operations is None:
            shapes = " and ".join(str(self._get_shape(value)) for value in inputs)
            raise UnsupportedError(f"{name} is not supported in this form on examples of shape {shapes}")
        self._check_spelling(call.spelling)
        if call.spelling not in VIEWS and not all(isinstance(self.env[n], Tensor) for n in node.all_input_nodes):
            self._check_spelling(Idiom.SIZE_AS_OPTION)
        for index, operation in enumerate(operations, 1):
            shape = tuple(size for axis, size in enumerate(y.shape) if axis != self.batch_axes.get(id(y), 0))
            if isinstance(operation, Transpose):
                shape = self._get_shape(inputs[0])[::-1]
            elif index < len(operations):
                # A mean first leaves one pixel.
                shape = y.shape[1], 1, 1
            self._layers.append(Layer(operation, inputs, shape, name, call if index == len(inputs) == 1 else None))
            inputs = (len(self._layers),)
        self._values[id(y)] = inputs[0], torch_private.get_version(y)
        return y

    def _find_inputs(self, call: Call, operands: Sequence[object], name: str) -> tuple[int, ...]:
        options = list_leaves((call.args, call.kwargs))
        if call.spelling not in VIEWS and any(option is BATCH for option in options):
            raise UnsupportedError(f"{name} depends on the batch size")
        own = self._own if call.spelling in TAKING_PARAMETERS else set()
        others = [option for option in options if isinstance(option, Tensor) and id(option) not in own]
        if others and call.spelling not in (*SUMS, *PRODUCTS):
            raise UnsupportedError(f"{name} is not supported with a second tensor")
        return tuple(self._get_input(tensor, name) for tensor in (*operands, *others))

    def _get_input(self, tensor: object, name: str) -> int:
        if (value := self._find_value(tensor)) is not None:
            return value
        if id(tensor) in self._values:
            raise UnsupportedError(f"{name} reads a tensor that was changed in place through another view of it")
        raise UnsupportedError(f"{name} is supported only on the outputs of layers, as positional arguments")


def _computes_size(node: fx.Node, args: Any, kwargs: Any) -> bool:
    if node.op == "call_module" or not args:
        return False
    if any(isinstance(leaf, Tensor) for leaf in list_leaves((args, kwargs))):
        is_property = node.target is getattr and args[1] in ("shape", "ndim", "dtype", "device")
        return is_property or node.target in ("size", len)
    return node.op == "call_method" or getattr(node.target, "__module__", None) in ("_operator", "math")


def _describe(node: fx.Node, call: Call) -> str:
    name = str(call.args[0] if call.spelling is getattr else getattr(call.spelling, "__name__", call.spelling))
    if call.module is not None:
        name = f"{node.target} ({name})" if node.target else name
    elif owners := [path for path, _ in node.meta.get("nn_module_stack", {}).values()]:
        name += f" in {owners[-1]}"
    return f"{name}{node.meta['place']}"
