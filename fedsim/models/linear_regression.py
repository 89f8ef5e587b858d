"""The model `linear-regression`: a single linear layer that predicts real numbers."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, Literal

from fedsim.models.config import NeuralNetwork
from fedsim.models.mlp import build_mlp

if TYPE_CHECKING:
    from torch import nn


@dataclass(frozen=True, kw_only=True)
class LinearRegression(NeuralNetwork):
    """Linear regression on the flattened example, with one output for each component of the target."""

    name: Literal["linear-regression"] = "linear-regression"
    training_kernel_name: ClassVar[Literal["dense"]] = "dense"

    def build_module(self, input_shape: tuple[int, ...], num_outputs: int) -> nn.Module:
        """Build a single linear layer, which maps flattened examples to predictions (batch, outputs)."""
        return build_mlp(input_shape, [], num_outputs)
