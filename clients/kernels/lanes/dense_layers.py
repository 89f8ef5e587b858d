"""Train a multilayer perceptron for many clients at once, without autograd. This is the `dense` kernel.

Tensors have the shape (clients, batch, features), and layers name their parameters by index. A layer returns its
output, and a function that hands its parameters' gradients to the `Update` and returns the gradient of its input.
With E the gradient of a linear layer's output Z = X W^T + b:

    dX = E W        dW = E^T X        db = sum over the batch of E

A plain SGD step does not store dW, because W -= lr E^T X is a single in-place product.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache

import torch
from torch import Tensor

from fedsim.clients.kernels.data_loading import LocalStepMinibatches
from fedsim.clients.kernels.optimizer_step_settings import OptimizerStepSettings
from fedsim.clients.kernels.stacked_parameters import StackedClientParameters
from fedsim.core import Layout
from fedsim.task import Loss


@dataclass(slots=True)
class Update:
    """One optimizer step. Plain SGD changes a parameter as soon as it gets the gradient, and the others in `finish`."""

    stacked: StackedClientParameters
    settings: OptimizerStepSettings
    gradients: dict[int, Tensor]

    def add(self, index: int, gradient: Tensor) -> None:
        if self.settings.is_plain_sgd:
            self._descend(_subtract, index, gradient)
        else:
            self.gradients[index] = gradient

    def add_product(self, index: int, error: Tensor, x: Tensor) -> None:
        """Add the gradient error^T x."""
        if self.settings.is_plain_sgd:
            self._descend(_subtract_product, index, error, x)
        else:
            self.gradients[index] = torch.bmm(error.mT, x)

    def finish(self) -> None:
        if self.gradients:
            self.stacked.apply_gradients(self.settings, [self.gradients[k] for k in range(len(self.gradients))])

    def _descend(self, subtract: Callable[..., None], index: int, *factors: Tensor) -> None:
        weight = self.stacked.weights[index]
        tensors = weight, *factors, *self.stacked.shift[index : index + 1]
        subtract(self.settings.rate, self.settings.decay, *tensors)


def _subtract(rate: float, decay: float, weight: Tensor, gradient: Tensor, shift: Tensor | None = None) -> None:
    if decay:
        weight.mul_(1.0 - rate * decay)
    weight.sub_(gradient, alpha=rate)
    if shift is not None:
        weight.sub_(shift, alpha=rate)


def _subtract_product(
    rate: float, decay: float, weight: Tensor, error: Tensor, x: Tensor, shift: Tensor | None = None
) -> None:
    kept = 1.0 - rate * decay
    if error.shape[:2] == (1, 1):
        # On some processors MKL rounds differently for one example of one client, so compute two copies of the client.
        pair = weight.expand(2, -1, -1).clone()
        weight.copy_(pair.baddbmm_(error.mT.expand(2, -1, -1), x.expand(2, -1, -1), beta=kept, alpha=-rate)[:1])
    else:
        weight.baddbmm_(error.mT, x, beta=kept, alpha=-rate)
    if shift is not None:
        weight.sub_(shift, alpha=rate)


Backward = Callable[[Tensor, Update], Tensor]


@dataclass(frozen=True)
class Linear:
    """A linear layer. The first one skips the gradient of its input."""

    weight: int
    bias: int | None
    is_first: bool

    def __call__(self, x: Tensor, weights: Sequence[Tensor]) -> tuple[Tensor, Backward]:
        def backward(error: Tensor, update: Update) -> Tensor:
            # This must precede the change of the weights.
            of_input = error if self.is_first else torch.bmm(error, weights[self.weight])
            update.add_product(self.weight, error, x)
            if self.bias is not None:
                update.add(self.bias, error.sum(1))
            return of_input

        y = torch.bmm(x, weights[self.weight].mT)
        return y if self.bias is None else y.add_(weights[self.bias].unsqueeze(1)), backward


@dataclass(frozen=True)
class Activation:
    """An elementwise function. `chain_rule` takes the gradient of the output, the input and the output."""

    function: Callable[[Tensor], Tensor]
    chain_rule: Callable[[Tensor, Tensor, Tensor], Tensor]

    def __call__(self, x: Tensor, weights: Sequence[Tensor]) -> tuple[Tensor, Backward]:
        y = self.function(x)
        return y, lambda error, _: self.chain_rule(error, x, y)


# The sign of a ReLU's output is its slope. Multiplying by floats is ten times faster than by booleans.
RELU = Activation(torch.relu_, lambda error, x, y: error.mul_(y.sign()))
"""The ReLU after a linear layer, whose output it overwrites."""


@dataclass(frozen=True)
class LayerNorm:
    """Layer normalization over the features, with a gain and a bias."""

    weight: int
    bias: int
    eps: float

    def __call__(self, x: Tensor, weights: Sequence[Tensor]) -> tuple[Tensor, Backward]:
        # PyTorch's function takes one gain for all rows, but each client has its own.
        shape = x.shape[2:]
        gain = weights[self.weight].unsqueeze(1)
        normalized, mean, inverse_std = torch.native_layer_norm(x, shape, None, None, self.eps)

        def backward(error: Tensor, update: Update) -> Tensor:
            # This must precede the change of the gain.
            results: list[Tensor] = torch.ops.aten.native_layer_norm_backward.default(
                error * gain, x, shape, mean, inverse_std, None, None, (True, False, False)
            )
            update.add(self.weight, (error * normalized).sum(1))
            update.add(self.bias, error.sum(1))
            return results[0]

        return torch.addcmul(weights[self.bias].unsqueeze(1), normalized, gain), backward


Layer = Linear | Activation | LayerNorm


@dataclass(frozen=True)
class DenseStepper:
    """Takes one local step for several clients. `layers` leave the last bias, `output_bias`, to the loss."""

    layers: tuple[Layer, ...]
    output_bias: int
    loss: Loss

    name = "dense"

    @property
    def is_plain_mlp(self) -> bool:
        """Whether these are linear layers with biases and ReLU between them, with their parameters in that order."""
        return self.output_bias % 2 == 1 and self.layers == _list_mlp_layers(self.output_bias)

    def step(
        self, stacked: StackedClientParameters, batch: LocalStepMinibatches, update: OptimizerStepSettings
    ) -> Tensor:
        """Update the clients' parameters by one step, and return each client's batch loss before the step."""
        x = batch.x.flatten(2)
        passes = []
        for layer in self.layers:
            x, backward = layer(x, stacked.weights)
            passes.append(backward)
        bias = stacked.weights[self.output_bias]
        losses, error = self.loss.compute_loss_and_gradient(x, bias, batch.y, batch.example_weights)
        step = Update(stacked, update, {})
        step.add(self.output_bias, error.sum(1))
        while passes:
            error = passes.pop()(error, step)
        step.finish()
        return losses


def build_mlp_stepper(layout: Layout, loss: Loss) -> DenseStepper:
    """Return the step of linear layers with biases and ReLU between them."""
    output_bias = len(layout.shapes) - 1
    return DenseStepper(_list_mlp_layers(output_bias), output_bias, loss)


@cache
def _list_mlp_layers(output_bias: int) -> tuple[Layer, ...]:
    layers: list[Layer] = []
    for weight in range(0, output_bias - 1, 2):
        layers += Linear(weight, weight + 1, is_first=not layers), RELU
    return *layers, Linear(output_bias - 1, None, is_first=not layers)
