"""The library's forward and backward pass as one operation of autograd.

A hook may differentiate the output with respect to the features, also twice. So the library computes only the body,
up to the features, and PyTorch the few flat layers of the head.

When a step hook runs the model, the library normally computes the pass. The PyTorch module computes it instead if:

- the input needs a gradient, or has another shape than the training examples;
- the hook calls `per_example_gradients`, as DP-SGD does beside a hook that changes the loss;
- the hook reads `step.features` of a model that has an output at each time step.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.nn import functional

from fedsim.clients.kernels.native.arrays import Floats
from fedsim.clients.kernels.native.examples import Batch
from fedsim.clients.kernels.native.lowering import lower
from fedsim.clients.kernels.native.network import Network
from fedsim.clients.kernels.native.plan import NativePlan
from fedsim.clients.kernels.step_hooks.models import ForwardPass, is_trained_layer
from fedsim.clients.kernels.tracing import table as ops
from fedsim.clients.kernels.tracing.table import Layer, Table, UnsupportedError
from fedsim.models.modules.building import list_trainable_parameters

_HEAD_ACTIVATIONS: dict[str, Callable[[Tensor], Tensor]] = {
    "relu": torch.relu,
    "relu6": functional.relu6,
    "tanh": torch.tanh,
    "sigmoid": torch.sigmoid,
}


class Passes:
    """Runs a table, and records the inputs of `feature_layers`, in which None stands for the last trained layer.

    Raises
    ------
    UnsupportedError : those inputs lie inside the body.
    """

    def __init__(
        self, plan: NativePlan, module: nn.Module, table: Table, feature_layers: Collection[str | None]
    ) -> None:
        modules = dict(module.named_modules())
        finished = table.submodules
        trained = [name for name in finished if is_trained_layer(modules[name])]
        watched = {name for name in feature_layers if name is not None}
        self._last_input = -1
        if None in feature_layers and len(trained) > 1 and isinstance(modules[trained[-1]], nn.Linear):
            self._last_input = finished[trained[-1]][0]
            watched.add(trained[-1])
        self._cut = min((_find_start_of_head(table, name) for name in watched), default=len(table.layers))
        self._calls = [
            (name, modules[name], table.submodules[name][0]) for name in finished if name in {*trained, *watched}
        ]
        self._head = table.layers[self._cut :]
        weights = list_trainable_parameters(module)
        body = replace(table, layers=table.layers[: self._cut])
        self.program = lower(body, weights, plan.program.statistics, needs_two_examples=plan.needs_two_examples)
        in_body = self.program.used_parameters
        self._indices = {id(weight): index for index, weight in enumerate(weights)}
        self._shapes = [weight.shape for weight in weights]
        offsets = self.program.offsets
        self.head_parts = {k: slice(offsets[k], offsets[k + 1]) for k in range(len(weights)) if k not in in_body}
        self._without_gradients = Network(self.program, for_training=False)
        self._idle: list[Network] = []
        program = lower(table, weights, plan.program.statistics, needs_two_examples=plan.needs_two_examples)
        self._features = sorted({table.submodules[name][0] for name in watched})
        self.can_replay_head = len(self._features) < 2 and not any(
            isinstance(layer.operation, ops.Dropout) for layer in self._head
        )
        """Whether `run_head` turns the only features of `whole` into its output."""
        inputs = {id(weights[node.weight]): node.inputs[0] for node in program.nodes if node.weight is not None}
        features = tuple(inputs[id(cast(ops.Dense, table.layers[k].operation).weight)] for k in self._features)
        self.whole = Network(replace(program, features=features), for_training=table is plan.program.table)
        """Runs the body and the head, and returns the features too."""

    def describe(self, results: Sequence[Tensor]) -> ForwardPass:
        """Return the results of `whole` as a pass."""
        return self._record(results[0], dict(zip(self._features, results[1:], strict=True)))

    def _record(self, output: Tensor, values: Mapping[int, Tensor]) -> ForwardPass:
        calls = [(name, module, values.get(index)) for name, module, index in self._calls]
        return ForwardPass(output, calls, None, values.get(self._last_input))

    def view_head(self, params: Tensor) -> dict[int, Tensor]:
        """Return the head's parameters by their index, outside autograd's graph."""
        flat = params.detach().numpy()
        return {k: torch.from_numpy(flat[part].reshape(self._shapes[k])) for k, part in self.head_parts.items()}

    def run(self, x: Tensor, params: Tensor, head: Mapping[int, Tensor], statistics: Floats) -> ForwardPass:
        """Run the body with `params`, and the head with `head`."""
        if params.requires_grad and torch.is_grad_enabled():
            value = _Body.apply(params, self, x, statistics)  # type: ignore[no-untyped-call]
        else:
            network = self._without_gradients
            network.load(params.detach().numpy(), statistics)
            value = network.predict(network.draw_masks(Batch.from_tensors(x)))
        return self.run_head(value, head)

    def run_head(self, value: Tensor, head: Mapping[int, Tensor]) -> ForwardPass:
        """Run the head on the body's result."""
        # Rounding depends on alignment.
        head = {k: weight.clone() for k, weight in head.items()}
        values = {}
        for index, layer in enumerate(self._head, self._cut):
            values[index] = value
            value = self._run_layer(layer, value, head)
        return self._record(value, values)

    def _run_layer(self, layer: Layer, x: Tensor, head: Mapping[int, Tensor]) -> Tensor:
        match op := layer.operation:
            case ops.Dense():
                bias = None if op.bias is None else head[self._indices[id(op.bias)]]
                return functional.linear(x, head[self._indices[id(op.weight)]], bias)
            case ops.Activation():
                return _HEAD_ACTIVATIONS[op.name](x)
            case ops.Dropout():
                return functional.dropout(x, op.p)
            case ops.Softmax():
                return x.softmax(1)
            case ops.LogSoftmax():
                return x.log_softmax(1)
        return x.reshape(-1, *layer.shape)

    def lend_network(self, borrower: object) -> Network:
        """Return a network whose activations stay for as long as `borrower` lives."""
        network = self._idle.pop() if self._idle else Network(self.program)
        weakref.finalize(borrower, self._idle.append, network)
        return network


def _find_start_of_head(table: Table, name: str) -> int:
    first = table.submodules.get(name, (0, 0))[0]
    head = table.layers[first:]
    is_chain = all(layer.inputs == (index,) and _fits_head(layer) for index, layer in enumerate(head, first))
    if not (first and head and is_chain and isinstance(head[0].operation, ops.Dense)):
        raise UnsupportedError(f"the feature_layer {name} does not begin a final chain of linear layers")
    return first


def _fits_head(layer: Layer) -> bool:
    op = layer.operation
    if isinstance(op, ops.Dense | ops.Softmax | ops.LogSoftmax):
        return len(layer.shape) == 1
    if isinstance(op, ops.Activation):
        return op.name in _HEAD_ACTIVATIONS
    if isinstance(op, ops.Dropout):
        return not op.channels
    return isinstance(op, ops.Reshape)


class _Body(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, params: Tensor, passes: Passes, x: Tensor, statistics: Floats) -> Tensor:
        network = passes.lend_network(ctx)
        ctx.network = network
        ctx.passes = passes
        network.load(params.detach().numpy(), statistics)
        return network.forward(network.draw_masks(Batch.from_tensors(x)))[0]

    @staticmethod
    def backward(ctx: Any, error: Tensor) -> tuple[Tensor, None, None, None]:
        gradient = torch.empty(ctx.passes.program.offsets[-1], dtype=torch.float32)
        flat = gradient.numpy()
        for part in ctx.passes.head_parts.values():
            flat[part] = 0
        ctx.network.backward([error.detach()], flat)
        return gradient, None, None, None
