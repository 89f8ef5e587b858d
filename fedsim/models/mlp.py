"""The model `mlp`: a multilayer perceptron."""

from __future__ import annotations

from dataclasses import dataclass
from math import prod
from typing import TYPE_CHECKING, Literal

from fedsim.core import Layout
from fedsim.core.contracts import Parameters
from fedsim.models.config import LayerWidth, NeuralNetwork

if TYPE_CHECKING:
    from torch import nn


@dataclass(frozen=True, kw_only=True)
class DenseNetwork(NeuralNetwork):
    """The base class of `mlp` and the linear models, which embed the columns of `data.ids`."""

    @property
    def training_kernel_name(self) -> Literal["dense", "vmap"]:  # type: ignore[override]
        return "vmap" if self.numbered_inputs else "dense"

    def build_module(self, input_shape: tuple[int, ...], num_outputs: int) -> nn.Module:
        """Build a single linear layer, which maps flattened examples to outputs (batch, num_outputs)."""
        return self._build_layers(input_shape, [num_outputs])

    def _build_layers(self, input_shape: tuple[int, ...], widths: list[int], embedding: int = 0) -> nn.Module:
        from fedsim.models.modules.id_embeddings import IdNetwork
        from fedsim.models.modules.small_networks import MlpModule

        if self.numbered_inputs:
            return IdNetwork(input_shape, dict(self.numbered_inputs), embedding, widths)
        return MlpModule([prod(input_shape), *widths])

    def create_initial_parameters(
        self, layout: Layout, seed: int, *numbers: int, module_values: Parameters | None = None
    ) -> Parameters | None:
        values = super().create_initial_parameters(layout, seed, *numbers, module_values=module_values)
        if values is not None:
            for name, view in layout.split_into_views(values).items():
                # An ID that no participant has trained on must not add noise.
                if name.startswith("ids."):
                    view[...] = 0.0
        return values


@dataclass(frozen=True, kw_only=True)
class Mlp(DenseNetwork):
    """A multilayer perceptron: fully connected layers with ReLU between them, applied to the flattened example."""

    name: Literal["mlp"] = "mlp"
    hidden: tuple[LayerWidth, ...] = (64,)
    """The number of units in each hidden layer, from first to last."""
    embedding: LayerWidth = 16
    """The dimension of the embedding of each column in `data.ids`, if there is a hidden layer. It starts at zero."""

    def build_module(self, input_shape: tuple[int, ...], num_outputs: int) -> nn.Module:
        """Build the multilayer perceptron, which maps a batch of examples to logits (batch, classes)."""
        return self._build_layers(input_shape, [*self.hidden, num_outputs], self.embedding)
