"""The modules of `mlp` and of the linear models for a table with columns of IDs."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from itertools import pairwise
from math import prod
from typing import cast

import torch
from torch import Tensor, nn

from fedsim.models.modules.torch_private import compute_gradients, foreach_add_


class IdNetwork(nn.Module):
    """Linear layers with ReLU between them, on a row's numbers and the embeddings of its IDs.

    Without a hidden layer, an ID's embedding is added to the outputs, which gives the linear model on one-hot
    columns. Each step of a window then has embeddings of its own.
    """

    def __init__(
        self, input_shape: tuple[int, ...], id_columns: Mapping[int, int], embedding: int, widths: Sequence[int]
    ) -> None:
        """`widths` are those of the hidden layers and the outputs."""
        super().__init__()
        steps = prod(input_shape[:-1])
        width = input_shape[-1]
        self.is_linear = len(widths) == 1
        self.ids = nn.ModuleDict()
        for column, count in id_columns.items():
            weight = torch.zeros((steps * count, widths[0]) if self.is_linear else (count, embedding))
            self.ids[str(column)] = nn.Embedding(weight.shape[0], weight.shape[1], _weight=weight)
        self.id_columns = dict(id_columns)
        gaps = pairwise([-1, *id_columns, width])
        self.numbers = [slice(before + 1, after) for before, after in gaps if after > before + 1]
        inputs = width - len(id_columns) + (0 if self.is_linear else embedding * len(id_columns))
        sizes = [max(1, steps * inputs), *widths]
        self.layers = nn.ModuleList(nn.Linear(before, after) for before, after in pairwise(sizes))

    def forward(self, x: Tensor) -> Tensor:
        """Map rows (batch, columns) or windows (batch, steps, columns) to outputs."""
        vectors = [table(rows) for table, rows in zip(self.ids.values(), self._find_rows(x), strict=True)]
        return self._compute_outputs(x, vectors)

    def take_sgd_step(self, x: Tensor, y: Tensor, loss: Callable[[Tensor, Tensor], Tensor], rate: float) -> Tensor:
        """Take a step of plain SGD that touches only the embeddings in the batch, and return the loss."""
        tables = [cast("Tensor", table.weight).detach() for table in self.ids.values()]
        rows = self._find_rows(x)
        vectors = [torch.embedding(table, used).requires_grad_() for table, used in zip(tables, rows, strict=True)]
        weights = [cast("Tensor", weight) for layer in self.layers for weight in (layer.weight, layer.bias)]
        value = loss(self._compute_outputs(x, vectors), y)
        gradients = cast("Sequence[Tensor]", compute_gradients(value, [*vectors, *weights]))
        for table, used, gradient in zip(tables, rows, gradients, strict=False):
            table.index_add_(0, used.flatten(), gradient.flatten(0, -2) * -rate)
        with torch.no_grad():
            foreach_add_(weights, list(gradients[len(tables) :]), alpha=-rate)
        return value.detach()

    def _find_rows(self, x: Tensor) -> list[Tensor]:
        """Return the rows to look up in each embedding."""
        if not self.is_linear or x.ndim == 2:
            return [x[..., column].long() for column in self.id_columns]
        steps = torch.arange(x.shape[1], device=x.device)
        return [x[..., column].long() + count * steps for column, count in self.id_columns.items()]

    def _compute_outputs(self, x: Tensor, vectors: Sequence[Tensor]) -> Tensor:
        numbers = [x[..., columns] for columns in self.numbers]
        if self.is_linear:
            # Without numbers, the layer gives only its bias.
            h = torch.cat(numbers, -1).flatten(1) if numbers else torch.zeros_like(x.flatten(1)[:, :1])
            effects = [one if x.ndim == 2 else one.sum(1) for one in vectors]
            return cast("Tensor", sum(effects, self.layers[0](h)))
        h = torch.cat([*numbers, *vectors], -1).flatten(1)
        for depth, layer in enumerate(self.layers):
            h = layer(h.relu() if depth else h)
        return h
