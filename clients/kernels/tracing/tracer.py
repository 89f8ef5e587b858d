"""Turn a module into a table of layers, from which every hand-written kernel is built.

Every operation in the module's torch.fx graph must have a reader in `spellings`. As a second guard, the graph and the
module must give the same output and the same autograd graph on a trial batch.
"""

from __future__ import annotations

import operator
from collections.abc import Mapping, Sequence, Set
from typing import Any

import torch
from torch import Tensor, fx, nn
from torch.autograd.function import BackwardCFunction

from fedsim.clients.kernels.tracing.graph import record_graph
from fedsim.clients.kernels.tracing.spellings import (
    BATCH,
    CONCATENATIONS,
    PRODUCTS,
    READERS,
    SUMS,
    TAKING_PARAMETERS,
    VIEWS,
)
from fedsim.clients.kernels.tracing.table import Call, Idiom, Layer, Shape, Table, UnsupportedError
from fedsim.models.modules import random_generators
from fedsim.models.modules.model_output_check import hash_module_attributes
from fedsim.models.modules.trial_run import TRIAL_SEED, trial_run
from fedsim.plugins.variable_change_detection import find_changed_variable_names
from fedsim.system.memory_limit import is_allocation_error

_TRIAL_EXAMPLES = 3


def trace_table(module: nn.Module, input_shape: Shape, *, only: Set[object] | None = None) -> Table:
    """Return the layers that a module runs in its current mode. The module and the generators stay unchanged.

    `only` limits the spellings and idioms for a PyTorch kernel, which must get the models that it got when it was
    released. As then, `forward` may set attributes, but not branch on its optional arguments.

    Raises
    ------
    UnsupportedError : the module does something that a table cannot express.

    >>> [layer.shape for layer in trace_table(nn.Sequential(nn.Flatten(), nn.Linear(6, 4)), (2, 3)).layers]
    [(6,), (4,)]
    """
    device = next((weight.device for weight in module.parameters()), random_generators.CPU)
    try:
        with torch.inference_mode(mode=False), torch.enable_grad(), trial_run(module, device):
            graph = _record_stateless(module) if only is None else record_graph(module, fills_defaults=False)
            x = torch.randn((_TRIAL_EXAMPLES, *input_shape)).to(device)
            builder = _TableBuilder(module, graph, only)
            random_generators.seed_global_generators(TRIAL_SEED, device)
            _compare_with_module(module, x, builder.run(x.clone()))
            return builder.build(tuple(input_shape))
    except Exception as error:  # Tracing fails with many types of error. A broken module is reported elsewhere.
        if isinstance(error, UnsupportedError | torch.OutOfMemoryError) or is_allocation_error(error):
            raise
        cause = str(error).partition("\n")[0][:160]
        raise UnsupportedError(f"{type(module).__name__}.forward cannot be traced: {cause}") from error


def _record_stateless(module: nn.Module) -> fx.Graph:
    before = hash_module_attributes(module)
    graph = record_graph(module, fills_defaults=True)
    stored = [name for part in module.modules() for name, value in vars(part).items() if isinstance(value, fx.Proxy)]
    if changed := stored or find_changed_variable_names(before, hash_module_attributes(module)):
        raise UnsupportedError(f"forward changes {' and '.join(changed)}")
    return graph


def _compare_with_module(module: nn.Module, x: Tensor, traced: Tensor) -> None:
    for has_gradients in (True,) if module.training else (True, False):
        random_generators.seed_global_generators(TRIAL_SEED, x.device)
        with torch.set_grad_enabled(has_gradients):
            output = module(x.clone())
        if has_gradients and _list_backward_steps(output) != _list_backward_steps(traced):
            raise UnsupportedError("forward has a block under no_grad or autocast, or a branch that tracing misses")
        if output.shape != traced.shape or not torch.allclose(output, traced, equal_nan=True):
            raise UnsupportedError("forward gives another output while it is traced")


def _list_backward_steps(output: Tensor) -> list[str]:
    """Name the nodes of an autograd graph. torch.fx sees only the forward half of a user's `autograd.Function`."""
    names: dict[object, str] = {}
    waiting: list[Any] = [output.grad_fn]
    while waiting:
        step = waiting.pop()
        if isinstance(step, BackwardCFunction):
            raise UnsupportedError(f"{type(step).__name__.removesuffix('Backward')} is a torch.autograd.Function")
        if step is not None and step not in names:
            names[step] = step.name()
            waiting += [earlier for earlier, _ in step.next_functions]
    return [*names.values()]


def _list_leaves(arguments: Any) -> list[Any]:
    leaves: list[Any] = []
    fx.node.map_aggregate(arguments, leaves.append)
    return leaves


class _TableBuilder(fx.Interpreter):
    """Runs a graph on a trial batch, and notes the layers of each operation."""

    def __init__(self, module: nn.Module, graph: fx.Graph, only: Set[object] | None) -> None:
        super().__init__(module, garbage_collect_values=False, graph=graph)
        self.extra_traceback = False
        self._layers: list[Layer] = []
        self._only = only
        self._borders: dict[str, list[int | None]] = {}
        self._own = {id(tensor) for tensor in (*module.parameters(), *module.buffers())}
        self._values: dict[int, tuple[int, int]] = {}
        """The value and the version of each tensor, by its id. An operation in place gives a tensor a new value."""
        self._sizes: dict[fx.Node, Any] = {}
        """The results that contain `BATCH`."""

    def build(self, input_shape: Shape) -> Table:
        submodules = {}
        for name, borders in self._borders.items():
            match borders:
                case [int(first), int(last)]:
                    submodules[name] = first, last
        submodules[""] = 0, len(self._layers)
        return Table(input_shape, tuple(self._layers), submodules)

    def run_node(self, n: fx.Node) -> Any:
        args, kwargs = fx.node.map_arg((n.args, n.kwargs), lambda node: self._sizes.get(node, self.env[node]))
        if n.op == "output":
            return self._read_output(args[0])
        if n.op in ("placeholder", "get_attr"):
            result = super().run_node(n)
            if n.op == "get_attr":
                self._check_spelling(Idiom.ATTRIBUTE)
            elif not self._values:
                self._values[id(result)] = 0, result._version
        elif _computes_size(n, args, kwargs):
            result = self._run_size(n, args, kwargs)
        else:
            result = self._run_layer(n, args, kwargs)
        self.env[n] = result
        for name, node in n.meta.get("borders", ()):
            # Inserting anew sorts the submodules by their end.
            self._borders[name] = [*self._borders.pop(name, ()), self._find_value(self.env.get(node))]
        return result

    def _check_spelling(self, spelling: object) -> None:
        if self._only is not None and spelling not in self._only:
            raise UnsupportedError(f"the kernel does not take {spelling}")

    def _find_value(self, tensor: Any) -> int | None:
        """Return None for anything but a value, such as a tensor that was changed through another view."""
        value, version = self._values.get(id(tensor), (None, None))
        return value if value is not None and version == tensor._version else None

    def _read_output(self, output: Any) -> Any:
        if isinstance(output, Mapping):
            self._check_spelling(Idiom.DICT_OUTPUT)
            output = output.get("logits")
        last = self._find_value(output)
        if last is None:
            raise UnsupportedError("forward does not return the output of one layer")
        used = {last, *(value for layer in self._layers for value in layer.inputs)}
        for value, layer in enumerate(self._layers, 1):
            if value not in used:
                raise UnsupportedError(f"the output of {layer.name} is not used")
        return output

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
        elif any(leaf is BATCH for leaf in _list_leaves((args, kwargs))):
            if node.target not in (operator.getitem, operator.add) or not isinstance(args[0], tuple):
                raise UnsupportedError(f"{node.name} depends on the batch size")
            size = self.call_function(node.target, args, kwargs)
        if BATCH in _list_leaves(size):
            self._sizes[node] = size
        return result

    def _run_layer(self, node: fx.Node, args: Any, kwargs: Any) -> Tensor:
        part = self.fetch_attr(str(node.target)) if node.op == "call_module" else None
        if node.target in PRODUCTS and all(isinstance(arg, Tensor) for arg in args):
            args = sorted(args, key=Tensor.numel, reverse=True)
        call = Call(node.target if part is None else type(part), part, tuple(args[1:]), kwargs)
        name = _describe(node, call)
        if call.spelling not in READERS or (part is not None and vars(part).keys() & {"forward", "_conv_forward"}):
            raise UnsupportedError(f"{name} is not supported")
        operands = args[0] if args and call.spelling in CONCATENATIONS else args[:1]
        inputs = self._find_inputs(call, operands or [None], name)
        x, y = operands[0], super().run_node(node)
        is_batch = isinstance(y, Tensor) and y.dtype == torch.float32 and y.shape[:1] == x.shape[:1]
        operations = READERS[call.spelling](call, x, y) if is_batch else None
        if operations is None:
            raise UnsupportedError(f"{name} is not supported with these options on the shape {tuple(x.shape[1:])}")
        self._check_spelling(call.spelling)
        if call.spelling not in VIEWS and not all(isinstance(self.env[n], Tensor) for n in node.all_input_nodes):
            self._check_spelling(Idiom.SIZE_AS_OPTION)
        for index, operation in enumerate(operations, 1):
            # Only a mean has two operations, the first of which leaves one pixel.
            shape = tuple(y.shape[1:]) if index == len(operations) else (y.shape[1], 1, 1)
            self._layers.append(Layer(operation, inputs, shape, name, call if index == len(inputs) == 1 else None))
            inputs = (len(self._layers),)
        self._values[id(y)] = inputs[0], y._version
        result: Tensor = y
        return result

    def _find_inputs(self, call: Call, operands: Sequence[object], name: str) -> tuple[int, ...]:
        options = _list_leaves((call.args, call.kwargs))
        if call.spelling not in VIEWS and any(option is BATCH for option in options):
            raise UnsupportedError(f"{name} depends on the batch size")
        own = self._own if call.spelling in TAKING_PARAMETERS else set()
        others = [option for option in options if isinstance(option, Tensor) and id(option) not in own]
        inputs = [self._find_value(tensor) for tensor in (*operands, *others)]
        if None in inputs or (others and call.spelling not in (*SUMS, *PRODUCTS)):
            raise UnsupportedError(f"{name} is not supported with these operands, or one was changed through a view")
        return tuple(value for value in inputs if value is not None)


def _computes_size(node: fx.Node, args: Any, kwargs: Any) -> bool:
    if node.op == "call_module" or not args:
        return False
    if any(isinstance(leaf, Tensor) for leaf in _list_leaves((args, kwargs))):
        is_property = node.target is getattr and args[1] in ("shape", "ndim", "dtype", "device")
        return is_property or node.target in ("size", len)
    return node.op == "call_method" or getattr(node.target, "__module__", None) in ("_operator", "math")


def _describe(node: fx.Node, call: Call) -> str:
    name = str(call.args[0] if call.spelling is getattr else getattr(call.spelling, "__name__", call.spelling))
    if call.module is not None:
        return f"{node.target} ({name})"
    owners = [path for path, _ in node.meta.get("nn_module_stack", {}).values()]
    return f"{name} in {owners[-1] if owners else 'forward'}"
