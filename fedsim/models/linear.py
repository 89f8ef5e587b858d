"""The model `linear`: multinomial logistic regression."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, Literal

from fedsim.models.config import NeuralNetwork
from fedsim.models.mlp import build_mlp

if TYPE_CHECKING:
    from torch import nn


@dataclass(frozen=True, kw_only=True)
class Linear(NeuralNetwork):
    """Multinomial logistic regression on the flattened example."""

    name: Literal["linear"] = "linear"
    training_kernel_name: ClassVar[Literal["dense"]] = "dense"

    def build_module(self, input_shape: tuple[int, ...], num_outputs: int) -> nn.Module:
        """Build a single linear layer, which maps flattened examples to logits (batch, classes)."""
        return build_mlp(input_shape, [], num_outputs)
