"""Train a multilayer perceptron with any usual activation or layer normalization in lanes, without autograd.

This is the `dense` kernel. Tensors have the shape (clients, batch, features), and layers name their parameters by
index. A layer returns its output, and a function that stores its parameters' gradients and returns that of its input.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from fedsim.clients.kernels.data_loading import LocalStepMinibatches
from fedsim.clients.kernels.optimizer_step_settings import OptimizerStepSettings
from fedsim.clients.kernels.stacked_parameters import StackedClientParameters
from fedsim.task import Loss

Gradients = dict[int, Tensor]
Backward = Callable[[Tensor, Gradients], Tensor]


@dataclass(frozen=True)
class Linear:
    """A linear layer. The first one skips the gradient of its input."""

    weight: int
    bias: int | None
    is_first: bool

    def __call__(self, x: Tensor, weights: Sequence[Tensor]) -> tuple[Tensor, Backward]:
        def backward(error: Tensor, gradients: Gradients) -> Tensor:
            gradients[self.weight] = torch.bmm(error.mT, x)
            if self.bias is not None:
                gradients[self.bias] = error.sum(1)
            return error if self.is_first else torch.bmm(error, weights[self.weight])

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

        def backward(error: Tensor, gradients: Gradients) -> Tensor:
            gradients[self.weight] = (error * normalized).sum(1)
            gradients[self.bias] = error.sum(1)
            results: list[Tensor] = torch.ops.aten.native_layer_norm_backward.default(
                error * gain, x, shape, mean, inverse_std, None, None, (True, False, False)
            )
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

    def forward(self, x: Tensor, weights: Sequence[Tensor]) -> tuple[Tensor, list[Backward]]:
        """Return the logits without their bias, and the layers' backward functions."""
        x = x.flatten(2)
        passes = []
        for layer in self.layers:
            x, backward = layer(x, weights)
            passes.append(backward)
        return x, passes

    def step(
        self, stacked: StackedClientParameters, batch: LocalStepMinibatches, update: OptimizerStepSettings
    ) -> Tensor:
        """Update the clients' parameters by one step, and return each client's batch loss before the step."""
        logits, passes = self.forward(batch.x, stacked.weights)
        bias = stacked.weights[self.output_bias]
        losses, error = self.loss.compute_loss_and_gradient(logits, bias, batch.y, batch.example_weights)
        gradients = {self.output_bias: error.sum(1)}
        while passes:
            error = passes.pop()(error, gradients)
        stacked.apply_gradients(update, [gradients[k] for k in range(len(gradients))])
        return losses
