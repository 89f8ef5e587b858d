"""The model `mlp_dropout`: a multilayer perceptron with dropout."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise
from math import prod
from typing import TYPE_CHECKING, Annotated, ClassVar, Literal

from annotated_types import Ge, Lt

from fedsim.models.config import LayerWidth, NeuralNetwork

if TYPE_CHECKING:
    from torch import nn


@dataclass(frozen=True, kw_only=True)
class MlpDropout(NeuralNetwork):
    """Fully connected layers, with ReLU and dropout after each hidden layer, on the flattened example."""

    name: Literal["mlp_dropout"] = "mlp_dropout"
    hidden: tuple[LayerWidth, ...] = (200,)
    """The number of units in each hidden layer, from first to last."""
    dropout: Annotated[float, Ge(0), Lt(1)] = 0.5
    """The probability that a hidden unit is set to zero in training."""
    # The path for custom modules seeds the dropout masks by (seed, round, client) and evaluates in eval mode.
    is_custom_module: ClassVar[bool] = True

    def build_module(self, input_shape: tuple[int, ...], num_outputs: int) -> nn.Module:
        """Build the multilayer perceptron, which maps a batch of examples to logits (batch, classes)."""
        from torch import nn

        widths = [prod(input_shape), *self.hidden]
        layers: list[nn.Module] = [nn.Flatten()]
        for inputs, outputs in pairwise(widths):
            layers += [nn.Linear(inputs, outputs), nn.ReLU(), nn.Dropout(self.dropout)]
        return nn.Sequential(*layers, nn.Linear(widths[-1], num_outputs))
