"""Lower a convolutional network's table to a plain sequence of layers (a chain), which trains faster without autograd.

A chain may contain convolutions, batch normalization, pooling, activations, dropout and linear layers.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from math import prod

import torch
from torch import Tensor, nn

from fedsim.clients.kernels.convnets import winograd
from fedsim.clients.kernels.convnets.conv_layers import (
    AutogradLayer,
    BackwardFunction,
    Convolution,
    ConvolutionBias,
    Dense,
    Dropout,
    ForwardBackwardState,
    Layer,
    Pool2x2,
    Relu,
    Reshape,
    may_crash_in_channels_last,
    may_module_crash_in_channels_last,
)
from fedsim.clients.kernels.convnets.convnet_tuning import (
    BATCHABLE_LAYERS,
    FoldedNorm,
    fold_norms,
    reorder_layers_for_speed,
)
from fedsim.clients.kernels.convnets.norm_layers import BatchNorm
from fedsim.clients.kernels.tracing import chains
from fedsim.clients.kernels.tracing import table as ops
from fedsim.clients.kernels.tracing.spellings import AVERAGE_POOLS, MAX_POOLS, read_pool_options
from fedsim.models.modules import random_generators
from fedsim.models.modules.building import list_trainable_parameters
from fedsim.models.modules.restore_after_forward import restoring_module_tensors
from fedsim.models.modules.trial_run import TRIAL_SEED, trial_run
from fedsim.system.memory_limit import is_allocation_error

_TRIAL_EXAMPLES = 3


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
    module: nn.Module, input_shape: tuple[int, ...], *, evaluation: bool = False
) -> TracedLayerSequence | None:
    """Convert a convolutional network to a sequence of fedsim's faster layers. Return None if that is impossible.

    The result is valid only for the module's current mode, train or eval. A
    chain for `evaluation` has no backward pass.
    """
    weights = [*module.parameters()]
    is_candidate = all(weight.requires_grad for weight in weights) and any(weight.ndim == 4 for weight in weights)
    if not is_candidate or may_module_crash_in_channels_last(module):
        return None
    index = {id(weight): k for k, weight in enumerate(weights)}
    layers: list[Layer] = []
    images = {}
    try:
        table = chains.trace_chain(module, input_shape, chains.CONVOLUTION)
        for depth, layer in enumerate(table.layers):
            layers += _lower(layer, table.get_shape(depth), index)
            if isinstance(layer.operation, ops.Convolution):
                images[index[id(layer.operation.weight)]] = table.get_shape(depth)
    except ops.UnsupportedError:
        return None
    folded = fold_norms(layers, len(weights)) if evaluation else ()
    tuned, first_trainable = reorder_layers_for_speed(layers, images, weights, evaluation=evaluation)
    largest = max(prod(input_shape), *(prod(layer.shape) for layer in table.layers))
    chain = TracedLayerSequence(tuned, first_trainable, folded, largest)
    return chain if _reproduces_module(chain, module, input_shape) else None


def _lower(layer: ops.Layer, input_shape: ops.Shape, index: Mapping[int, int]) -> Iterator[Layer]:
    """Yield the hand-written form of a layer. `index` numbers the parameters by their id."""
    call = layer.call
    if call is None:  # The call of a mean includes its reshape.
        return
    match op := layer.operation:
        case ops.Dense():
            yield Dense(index[id(op.weight)], index.get(id(op.bias)))
        case ops.Convolution():
            axes = zip(input_shape[1:], op.padding, op.dilation, op.weight.shape[2:], op.stride, strict=True)
            sides = tuple((side + 2 * pad - gap * (size - 1) - 1) // step + 1 for side, pad, gap, size, step in axes)
            if sides != layer.shape[1:] or may_crash_in_channels_last(op.weight, op.stride, op.dilation):
                raise ops.UnsupportedError(f"{layer.name} is padded unevenly, or unsafe with channels last")
            yield Convolution(index[id(op.weight)], op.stride, op.padding, op.dilation, op.groups)
            if op.bias is not None:
                yield ConvolutionBias(index[id(op.bias)])
        case ops.BatchNorm():
            scale = index.get(id(op.weight))
            shift = index.get(id(op.bias))
            yield BatchNorm(scale, shift, op.running, op.counter, op.momentum, op.eps, op.uses_batch)
        case ops.Dropout():
            yield Dropout(op.p, op.channels)
        case ops.Reshape():
            yield Reshape(layer.shape)
        case ops.Activation("relu"):
            yield Relu()
        case ops.Activation():
            yield AutogradLayer(call, elementwise=True, increasing=op.name in ("tanh", "sigmoid"))
        case ops.Pool(kind, (2, 2), (2, 2), (0, 0)) if call.spelling in (*MAX_POOLS, *AVERAGE_POOLS):
            *_, ceil_mode, _, _ = read_pool_options(call)
            is_even = winograd.has_even_height_and_width(input_shape)
            yield Pool2x2(mean=kind == "average") if is_even or not ceil_mode else AutogradLayer(call)
        case _:
            yield AutogradLayer(call, elementwise=isinstance(op, ops.Other) and op.elementwise)


def _reproduces_module(chain: TracedLayerSequence, module: nn.Module, input_shape: ops.Shape) -> bool:
    """Compare outputs, buffers and random draws, with fixed weights so that all processes agree."""
    with torch.no_grad(), trial_run(module, random_generators.CPU):
        for weight in module.parameters():
            weight.uniform_(-1.0, 1.0).mul_((len(weight) / weight.numel()) ** 0.5)
        x = torch.rand((_TRIAL_EXAMPLES, *input_shape))
        random_generators.seed_global_generators(TRIAL_SEED)
        with restoring_module_tensors(module):
            expected = [module(x.clone()), *(buffer.clone() for buffer in module.buffers())]
        rng_state = torch.get_rng_state()
        random_generators.seed_global_generators(TRIAL_SEED)
        try:
            output, _ = chain.forward(x, chain.prepare_evaluation(module))
            agrees = all(map(_are_close, [output, *module.buffers()], expected))
        except Exception as error:
            if is_allocation_error(error):
                raise
            return False
        return agrees and torch.equal(rng_state, torch.get_rng_state())


def _are_close(found: Tensor, expected: Tensor) -> bool:
    found = found.float()
    expected = expected.float()
    return found.shape == expected.shape and bool((found - expected).norm() <= 1e-4 * expected.norm())
