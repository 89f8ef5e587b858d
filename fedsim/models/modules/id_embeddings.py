"""The modules of `mlp` and of the linear models for a table with columns of IDs."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import pairwise
from math import prod
from typing import cast

import torch
from torch import Tensor, nn
from torch.nn import functional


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
        self.is_sparse = False
        self.ids = nn.ModuleDict()
        for column, count in id_columns.items():
            weight = torch.zeros((steps * count, widths[0]) if self.is_linear else (count, embedding))
            self.ids[str(column)] = nn.Embedding(*weight.shape, _weight=weight)
        self.id_columns = [*id_columns]
        gaps = pairwise([-1, *id_columns, width])
        self.numbers = [slice(before + 1, after) for before, after in gaps if after > before + 1]
        inputs = width - len(id_columns) + (0 if self.is_linear else embedding * len(id_columns))
        sizes = [max(1, steps * inputs), *widths]
        self.layers = nn.ModuleList(nn.Linear(before, after) for before, after in pairwise(sizes))

    def forward(self, x: Tensor) -> Tensor:
        """Map rows (batch, columns) or windows (batch, steps, columns) to outputs."""
        if self.is_linear:
            return self._add_effects(x.reshape(x.shape[0], -1, x.shape[-1]))
        parts = [x[..., columns] for columns in self.numbers]
        for column, table in zip(self.id_columns, self.ids.values(), strict=True):
            parts.append(self._look_up(table, x[..., column].long()))
        h = torch.cat(parts, -1).flatten(1)
        for depth, layer in enumerate(self.layers):
            h = layer(h.relu() if depth else h)
        return h

    def _add_effects(self, x: Tensor) -> Tensor:
        # Without numbers, the layer gives only its bias.
        parts = [x[..., columns] for columns in self.numbers] or [torch.zeros_like(x[:, :1, :1])]
        output: Tensor = self.layers[0](torch.cat(parts, -1).flatten(1))
        steps = torch.arange(x.shape[1], device=x.device)
        for column, table in zip(self.id_columns, self.ids.values(), strict=True):
            count = len(cast("Tensor", table.weight)) // len(steps)
            output = output + self._look_up(table, x[..., column].long() + count * steps).sum(1)
        return output

    def _look_up(self, table: nn.Module, ids: Tensor) -> Tensor:
        return functional.embedding(ids, cast("Tensor", table.weight), sparse=self.is_sparse)

    @contextmanager
    def sparse_gradients(self) -> Iterator[None]:
        """Give gradients only for the rows that a batch uses. Most optimizers cannot take these."""
        self.is_sparse = True
        try:
            yield
        finally:
            self.is_sparse = False
