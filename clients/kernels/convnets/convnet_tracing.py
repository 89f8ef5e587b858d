"""Trace a convolutional network into a plain sequence of layers (a chain), which trains faster without autograd.

A chain may contain convolutions, batch normalization, pooling, activations, dropout and linear layers.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, fx, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from fedsim.clients.kernels.convnets import winograd
from fedsim.clients.kernels.convnets.conv_layers import (
    AutogradLayer,
    BackwardFunction,
    ChannelsLastCrashDetector,
    Convolution,
    ConvolutionBias,
    Dense,
    Dropout,
    ForwardBackwardState,
    Layer,
    Pool2x2,
    Relu,
    Reshape,
    as_height_width_pair,
    may_module_crash_in_channels_last,
)
from fedsim.clients.kernels.convnets.convnet_tuning import (
    BATCHABLE_LAYERS,
    FoldedNorm,
    fold_norms,
    reorder_layers_for_speed,
)
from fedsim.clients.kernels.convnets.norm_layers import BatchNorm
from fedsim.core.numeric_rules import CURRENT_RULES, NumericRules
from fedsim.models.modules import input_output_hooks, random_generators
from fedsim.models.modules.building import list_trainable_parameters
from fedsim.models.modules.fx_tracing import trace
from fedsim.models.modules.pooling import store_channels_last
from fedsim.models.modules.restore_after_forward import restoring_module_tensors
from fedsim.system.memory_limit import is_allocation_error

_TRIAL_SEED = 1
_TRIAL_EXAMPLES = 3

# Each operation is listed as a layer class, as functions, and as the names of tensor methods.
_RELU = frozenset({nn.ReLU, torch.relu, torch.relu_, functional.relu, "relu", "relu_"})
_INCREASING = frozenset({nn.Tanh, torch.tanh, "tanh", nn.Sigmoid, torch.sigmoid, "sigmoid"})
_ELEMENTWISE = frozenset(
    {
        *(nn.LeakyReLU, nn.ELU, nn.SELU, nn.GELU, nn.SiLU, nn.Mish, nn.Softplus, nn.ReLU6, nn.Hardswish),
        *(functional.leaky_relu, functional.elu, functional.selu, functional.gelu, functional.silu, functional.mish),
        *(functional.softplus, functional.relu6, functional.hardswish),
        *(operator.add, operator.sub, operator.mul, operator.truediv),  # with a constant
    }
)
_MAX_POOL = frozenset({nn.MaxPool2d, functional.max_pool2d, torch.max_pool2d})
_MEAN_POOL = frozenset({nn.AvgPool2d, functional.avg_pool2d})
_ADAPTIVE_POOL = frozenset(
    {nn.AdaptiveAvgPool2d, nn.AdaptiveMaxPool2d, functional.adaptive_avg_pool2d, functional.adaptive_max_pool2d}
)
_SOFTMAX = frozenset(
    {
        *(nn.LogSoftmax, functional.log_softmax, torch.log_softmax, "log_softmax"),
        *(nn.Softmax, functional.softmax, torch.softmax, "softmax"),
    }
)
_DROPOUT = frozenset({nn.Dropout, functional.dropout})
_CHANNEL_DROPOUT = frozenset({nn.Dropout2d, functional.dropout2d})
_RESHAPE = frozenset(
    {nn.Flatten, nn.Unflatten, torch.flatten, torch.reshape, "flatten", "view", "reshape", "unsqueeze"}
)
_NO_OPS = frozenset({nn.Identity, store_channels_last, "contiguous", "float"})
_SIZE = frozenset({"size", getattr})
_MEAN = frozenset({torch.mean, "mean"})
_BATCH_NORM = frozenset({nn.BatchNorm1d, nn.BatchNorm2d})
_TAKING_PARAMETERS = frozenset({functional.batch_norm, functional.conv2d, functional.linear})


class _UnsupportedModuleError(Exception):
    """A model uses an operation that fedsim's fast, hand-written training of convolutional networks cannot run."""


class _AbortFxTracingOnRealTensor(TorchFunctionMode):
    """Aborts torch.fx tracing if a model's forward pass uses a real tensor, such as a buffer, outside a layer.

    torch.fx does not record such an operation. The traced model would silently skip it, for example a counter update.
    Only `batch_norm` may use the `buffers`, because torch.fx records its call.
    """

    def __init__(self, buffers: Iterable[Tensor]) -> None:
        super().__init__()
        self._buffers = {id(buffer) for buffer in buffers}

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: Collection[type],
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        """Run a call, unless it has a tensor argument."""
        allowed = self._buffers if func is functional.batch_norm else set()
        for value in (*args, *(kwargs or {}).values()):
            items = value if isinstance(value, list | tuple) else [value]
            if any(isinstance(item, Tensor) and id(item) not in allowed for item in items):
                raise _UnsupportedModuleError
        return func(*args, **(kwargs or {}))


@dataclass(frozen=True)
class TracedLayerSequence:
    """A convolutional network as a plain sequence of layers with hand-written backward passes.

    The backward pass ends at `layers[first_trainable]`, the first layer that has a parameter. Only a chain for
    evaluation has `folded` normalizations. `largest_output` is the size of the largest tensor of one example.
    """

    layers: tuple[Layer, ...]
    first_trainable: int
    folded: tuple[FoldedNorm, ...]
    largest_output: int

    @property
    def uses_batch_statistics(self) -> bool:
        """Whether an example's output depends on the other examples of its batch."""
        return any(isinstance(layer, BatchNorm) and layer.uses_batch for layer in self.layers)

    @property
    def has_dropout(self) -> bool:
        """Whether the network has a dropout layer, and therefore draws random numbers."""
        return any(isinstance(layer, Dropout) for layer in self.layers)

    @property
    def is_batchable(self) -> bool:
        """Whether all layers support training several clients in one batched operation."""
        return all(isinstance(layer, BATCHABLE_LAYERS) for layer in self.layers)

    def prepare_evaluation(self, module: nn.Module) -> ForwardBackwardState:
        """Return the state for forward passes with the module's current parameters and buffers."""
        weights = [weight.detach() for weight in list_trainable_parameters(module)]
        for fold in self.folded:
            bias = None if fold.bias is None else weights[fold.bias]
            weights[fold.weight], bias = fold.norm.fold(weights, weights[fold.weight], bias)
            weights.append(bias)
        return ForwardBackwardState(weights, training=False)

    def forward(self, x: Tensor, state: ForwardBackwardState) -> tuple[Tensor, list[BackwardFunction]]:
        """Run all layers on the batch `x`. Return the output and the layers' backward functions, to call in reverse."""
        passes = []
        for depth, layer in enumerate(self.layers):
            x, backward = layer(x, state)
            if state.training and depth >= self.first_trainable:
                passes.append(backward)
        return x, passes


def trace_module_into_layer_sequence(
    module: nn.Module, input_shape: tuple[int, ...], *, rules: NumericRules = CURRENT_RULES, evaluation: bool = False
) -> TracedLayerSequence | None:
    """Convert a convolutional network to a sequence of fedsim's faster layers. Return None if that is impossible.

    The result is valid only for the module's current mode, train or eval. A
    chain for `evaluation` has no backward pass.
    """
    # torch.fx traces the forward pass. The traced layers must then reproduce the module's output and its random draws.
    # That test uses fixed random weights and inputs, so that all processes come to the same conclusion.
    if (
        not _may_be_chain(module, earlier=not rules.extended_convnets)
        or has_pytorch_hooks(module)
        or may_module_crash_in_channels_last(module)
    ):
        return None
    with torch.no_grad(), random_generators.restoring_generators(), restoring_module_tensors(module):
        random_generators.seed_global_generators(_TRIAL_SEED)
        for weight in list_trainable_parameters(module):
            weight.uniform_(-1.0, 1.0).mul_((len(weight) / weight.numel()) ** 0.5)
        try:
            return _build_layer_chain(
                module, torch.rand((_TRIAL_EXAMPLES, *input_shape)), rules=rules, evaluation=evaluation
            )
        except Exception as error:  # Tracing fails with many types of error. A broken module is reported elsewhere.
            if is_allocation_error(error):
                raise
            return None


def _may_be_chain(module: nn.Module, *, earlier: bool) -> bool:
    """Rule out most other modules by their parameters, which is cheaper than tracing."""
    owners = {type(part) for part in module.modules() if any(True for _ in part.parameters(recurse=False))}
    if earlier:
        return owners - {nn.Linear} == {nn.Conv2d}
    others = owners - {nn.Linear, nn.Conv2d} - _BATCH_NORM
    weights = [*module.parameters()]
    return (
        not any(
            kind.__module__.startswith("torch.nn.modules") for kind in others - {nn.ParameterList, nn.ParameterDict}
        )
        and all(weight.requires_grad for weight in weights)
        and any(weight.ndim == 4 for weight in weights)
    )


def _build_layer_chain(module: nn.Module, x: Tensor, *, rules: NumericRules, evaluation: bool) -> TracedLayerSequence:
    """Trace a module, and check that the layers reproduce its output and its buffers on the batch `x`."""
    random_generators.seed_global_generators(_TRIAL_SEED)
    with restoring_module_tensors(module):
        expected = [module(x.clone()), *(buffer.clone() for buffer in module.buffers())]
    earlier = not rules.extended_convnets
    rng_state = torch.get_rng_state()
    graph = trace_without_side_effects(module, earlier=earlier)
    reader = _FxGraphTranslator(module, graph, earlier=earlier)
    with restoring_module_tensors(module):
        reader.run(x.clone())
    if not reader.images:
        raise _UnsupportedModuleError
    weights = list_trainable_parameters(module)
    folded = fold_norms(reader.layers, len(weights)) if evaluation else ()
    layers, first_trainable = reorder_layers_for_speed(
        reader.layers, reader.images, weights, rules=rules, evaluation=evaluation
    )
    largest = max(
        value.numel() for node, value in reader.env.items() if node.op != "get_attr" and isinstance(value, Tensor)
    )
    chain = TracedLayerSequence(layers, first_trainable, folded, largest // len(x))
    random_generators.seed_global_generators(_TRIAL_SEED)
    output, _ = chain.forward(x, chain.prepare_evaluation(module))
    found = [output] if earlier else [output, *module.buffers()]
    if not all(map(_are_close, found, expected)) or not torch.equal(rng_state, torch.get_rng_state()):
        raise _UnsupportedModuleError
    return chain


def trace_without_side_effects(module: nn.Module, *, earlier: bool = False) -> fx.Graph:
    """Trace a module, and fail if the graph would miss a side effect. This seeds the global generators."""
    random_generators.seed_global_generators(_TRIAL_SEED)
    with _AbortFxTracingOnRealTensor(() if earlier else module.buffers()):
        graph = trace(module, records_len=not earlier)
    # The graph would hold the outcome of a draw as a constant.
    if random_generators.has_used_randomness_since_seeding(_TRIAL_SEED):
        raise _UnsupportedModuleError
    return graph


def _are_close(found: Tensor, expected: Tensor) -> bool:
    found, expected = found.float(), expected.float()
    return found.shape == expected.shape and bool((found - expected).norm() <= 1e-4 * expected.norm())


def has_pytorch_hooks(module: nn.Module) -> bool:
    """Return whether a layer or a parameter has a PyTorch hook. fedsim's own fast layers would not call the hook."""
    kinds = "_forward_hooks", "_forward_pre_hooks", "_backward_hooks", "_backward_pre_hooks"
    hooks = [hook for part in module.modules() for kind in kinds for hook in getattr(part, kind).values()]
    # fedsim's own hooks, which adapt dict inputs and outputs, leave a tensor unchanged.
    on_layers = any(getattr(hook, "__module__", None) != input_output_hooks.__name__ for hook in hooks)
    return on_layers or any(weight._backward_hooks for weight in module.parameters())


class _FxGraphTranslator(fx.Interpreter):
    """Runs a module's torch.fx graph, and translates each operation into a layer with a hand-written backward pass.

    `images` holds the input shape (channels, height, width) of each convolution, by the index of its weight.
    """

    def __init__(self, module: nn.Module, graph: fx.Graph, *, earlier: bool) -> None:
        super().__init__(module, garbage_collect_values=False, graph=graph)
        self.layers: list[Layer] = []
        self.images: dict[int, tuple[int, ...]] = {}
        self._unused = {id(weight): index for index, weight in enumerate(list_trainable_parameters(module))}
        self._last: fx.Node | None = None
        self._earlier = earlier

    def run_node(self, n: fx.Node) -> Any:
        """Run one operation of a model's torch.fx graph, and record the hand-written layers that can replace it."""
        with ChannelsLastCrashDetector() as detector:
            result = super().run_node(n)
        if detector.has_unsafe_call:
            raise _UnsupportedModuleError
        if n.op == "get_attr" and not self._earlier:
            return result
        tensors = [node for node in _list_inputs(n) if isinstance(self.env[node], Tensor)]
        if not isinstance(result, Tensor):  # Arithmetic on sizes is allowed, because only a reshape can use it.
            if n.op == "output" or (tensors and n.target not in _SIZE):
                raise _UnsupportedModuleError
            return result
        if self._last is None and n.op == "placeholder":
            self._last = n
            return result
        # Each operation must take the previous result as its first argument, and no other tensor.
        if tensors != [self._last] or n.args[0] is not self._last or self._last in n.args[1:]:
            raise _UnsupportedModuleError
        if n.op != "output":
            self.layers += self._translate_operation(n, self.env[tensors[0]], result)
        elif self._unused:
            raise _UnsupportedModuleError
        self._last = n
        return result

    def _translate_operation(self, node: fx.Node, x: Tensor, y: Tensor) -> Iterator[Layer]:
        """Yield the layers with hand-written backward passes that replace one operation of a torch.fx graph.

        `x` and `y` are the operation's input and output on a trial batch.
        """
        part = self.fetch_attr(str(node.target)) if node.op == "call_module" else None
        kind = node.target if part is None else type(part)
        if len(x) != len(y) or y.dtype != torch.float32 or "forward" in getattr(part, "__dict__", ()):
            raise _UnsupportedModuleError
        if kind in _RESHAPE:
            yield Reshape(tuple(y.shape[1:]))
        elif len(_list_inputs(node)) > 1:  # The operation depends on a size, perhaps that of the batch.
            raise _UnsupportedModuleError
        elif kind in (nn.Linear, functional.linear) and x.ndim == 2:
            options = self._read_options(node, part, weight=None, bias=None)
            yield Dense(self._mark_parameter_used(options["weight"]), self._mark_if_given(options["bias"]))
        elif kind in (nn.Conv2d, functional.conv2d) and x.ndim == 4:
            yield from self._translate_convolution(node, part, x)
        elif (kind in _BATCH_NORM or kind is functional.batch_norm) and not self._earlier:
            yield self._translate_batch_norm(node, part)
        elif kind in _MEAN and _is_mean_per_example(node, x) and not self._earlier:
            yield AutogradLayer(_bind_fx_node_arguments(node))
        elif kind in _DROPOUT or (kind in _CHANNEL_DROPOUT and x.ndim == 4):
            options = _read_layer_options(node, part, p=0.5, training=True)
            if options["training"]:
                yield Dropout(options["p"], channels=kind in _CHANNEL_DROPOUT)
        elif kind in _RELU:
            yield Relu()
        elif (
            kind in _MAX_POOL | _MEAN_POOL
            and x.ndim == 4
            and _is_2x2_pooling(
                node,
                part,
                mean=kind in _MEAN_POOL,
                is_even=winograd.has_even_height_and_width(x.shape) and not self._earlier,
            )
        ):
            yield Pool2x2(mean=kind in _MEAN_POOL)
        elif kind in _INCREASING | _ELEMENTWISE:
            yield AutogradLayer(part or _bind_fx_node_arguments(node), elementwise=True, increasing=kind in _INCREASING)
        elif kind in _MAX_POOL | _MEAN_POOL | _ADAPTIVE_POOL or (
            kind in _SOFTMAX and _is_softmax_per_example(node, part, x)
        ):
            yield AutogradLayer(part or _bind_fx_node_arguments(node))
        elif kind not in _NO_OPS:
            raise _UnsupportedModuleError

    def _translate_convolution(self, node: fx.Node, part: nn.Module | None, x: Tensor) -> Iterator[Layer]:
        options = self._read_options(node, part, weight=None, bias=None, stride=1, padding=0, dilation=1, groups=1)
        stride, dilation = as_height_width_pair(options["stride"]), as_height_width_pair(options["dilation"])
        padding = 0 if options["padding"] == "valid" else options["padding"]
        if padding == "same":
            totals = [(size - 1) * gap for size, gap in zip(options["weight"].shape[2:], dilation, strict=True)]
            if any(total % 2 for total in totals):
                raise _UnsupportedModuleError
            padding = [total // 2 for total in totals]
        if getattr(part, "padding_mode", "zeros") != "zeros":
            raise _UnsupportedModuleError
        weight = self._mark_parameter_used(options["weight"])
        self.images[weight] = tuple(x.shape[1:])
        yield Convolution(weight, stride, as_height_width_pair(padding), dilation, options["groups"])
        if options["bias"] is not None:
            yield ConvolutionBias(self._mark_parameter_used(options["bias"]))

    def _translate_batch_norm(self, node: fx.Node, part: nn.Module | None) -> BatchNorm:
        tensors = dict.fromkeys(("running_mean", "running_var", "weight", "bias"))
        options = self._read_options(node, part, **tensors, training=False, momentum=0.1, eps=1e-5)
        running = None if options["running_mean"] is None else (options["running_mean"], options["running_var"])
        if any(tensor.requires_grad for tensor in running or ()):
            raise _UnsupportedModuleError
        counter = None
        if isinstance(part, nn.BatchNorm1d | nn.BatchNorm2d) and part.training:
            # `track_running_stats` can be turned off after the buffers were made.
            running = running if part.track_running_stats else None
            counter = part.num_batches_tracked if part.track_running_stats else None
        scale, shift = self._mark_if_given(options["weight"]), self._mark_if_given(options["bias"])
        uses_batch = options["training"] or running is None
        return BatchNorm(scale, shift, running, counter, options["momentum"], options["eps"], uses_batch)

    def _read_options(self, node: fx.Node, part: nn.Module | None, **defaults: Any) -> dict[str, Any]:
        """Return the options of a layer or a call, with the module's tensors in place of their nodes."""
        options = _read_layer_options(node, part, **defaults)
        return {name: self.env[value] if isinstance(value, fx.Node) else value for name, value in options.items()}

    def _mark_if_given(self, weight: Tensor | None) -> int | None:
        return None if weight is None else self._mark_parameter_used(weight)

    def _mark_parameter_used(self, weight: Tensor) -> int:
        """Record that the traced model uses a trainable parameter, and return the parameter's index.

        Tracing is aborted if the parameter is frozen or was used before.
        """
        if id(weight) not in self._unused:
            raise _UnsupportedModuleError
        return self._unused.pop(id(weight))


def _list_inputs(node: fx.Node) -> list[fx.Node]:
    """Return the inputs of an operation, without the parameters and buffers of a function that stands for a layer."""
    is_layer = node.op == "call_function" and node.target in _TAKING_PARAMETERS
    return [other for other in node.all_input_nodes if not (is_layer and other.op == "get_attr")]


def _read_layer_options(node: fx.Node, part: nn.Module | None, **defaults: Any) -> dict[str, Any]:
    """Return the options, such as the stride, of a traced `nn.Module` layer or `torch.nn.functional` call.

    `defaults` names the options and their default values, in the order of the function's arguments.
    """
    if part is not None:
        return {name: getattr(part, name) for name in defaults}
    return {**defaults, **dict(zip(defaults, node.args[1:], strict=False)), **node.kwargs}


def _is_2x2_pooling(node: fx.Node, part: nn.Module | None, *, mean: bool, is_even: bool) -> bool:
    """Return whether a pooling has disjoint 2x2 windows and no further options. `is_even` makes `ceil_mode` moot."""
    last: dict[str, Any] = {"ceil_mode": False, "count_include_pad": True, "divisor_override": None}
    last = last if mean else {"dilation": 1, "ceil_mode": False}
    options = _read_layer_options(node, part, kernel_size=None, stride=None, padding=0, **last)
    sizes = options["kernel_size"], options["stride"] or 2, options["padding"], options.get("dilation", 1)
    usual = (is_even or not options["ceil_mode"]) and not options.get("divisor_override")
    return usual and [*map(as_height_width_pair, sizes)] == [(2, 2), (2, 2), (0, 0), (1, 1)]


def _is_softmax_per_example(node: fx.Node, part: nn.Module | None, x: Tensor) -> bool:
    """Return whether a softmax layer normalizes each example separately, and not across the examples of a batch."""
    axis = _read_layer_options(node, part, dim=None)["dim"]
    return x.ndim == 2 if axis is None else bool(axis % x.ndim)


def _is_mean_per_example(node: fx.Node, x: Tensor) -> bool:
    axes = _read_layer_options(node, None, dim=None)["dim"]
    axes = [axes] if isinstance(axes, int) else axes
    return bool(axes) and all(axis % x.ndim for axis in axes)


def _bind_fx_node_arguments(node: fx.Node) -> Callable[[Tensor], Tensor]:
    """Return a torch.fx operation as a function of its input tensor, with all its other arguments fixed."""
    function = getattr(Tensor, node.target) if isinstance(node.target, str) else node.target
    arguments, keywords = node.args[1:], dict(node.kwargs)
    return lambda x: function(x, *arguments, **keywords)
