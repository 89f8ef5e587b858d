"""The model `mlp`: a multilayer perceptron."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from math import prod
from typing import TYPE_CHECKING, ClassVar, Literal

from fedsim.models.config import LayerWidth, NeuralNetwork

if TYPE_CHECKING:
    from torch import nn


@dataclass(frozen=True, kw_only=True)
class Mlp(NeuralNetwork):
    """A multilayer perceptron: fully connected layers with ReLU between them, applied to the flattened example."""

    name: Literal["mlp"] = "mlp"
    hidden: tuple[LayerWidth, ...] = (64,)
    """The number of units in each hidden layer, from first to last."""
    training_kernel_name: ClassVar[Literal["dense"]] = "dense"

    def build_module(self, input_shape: tuple[int, ...], num_outputs: int) -> nn.Module:
        """Build the multilayer perceptron, which maps a batch of examples to logits (batch, classes)."""
        return build_mlp(input_shape, self.hidden, num_outputs)


def build_mlp(input_shape: tuple[int, ...], hidden: Sequence[int], num_outputs: int) -> nn.Module:
    """Build a multilayer perceptron with ReLU, which maps flattened examples to outputs (batch, num_outputs)."""
    from fedsim.models.modules.small_networks import MlpModule

    return MlpModule([prod(input_shape), *hidden, num_outputs])
