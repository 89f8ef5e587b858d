"""The modules of `mlp` and of the linear models for a table with columns of IDs."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import pairwise
from math import prod

import torch
from torch import Tensor, nn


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
        self.id_columns = dict(id_columns)
        self.numbers = [column for column in range(input_shape[-1]) if column not in id_columns]
        self.is_linear = len(widths) == 1
        self.ids = nn.ModuleDict()
        for column, count in id_columns.items():
            weight = torch.zeros((steps * count, widths[0]) if self.is_linear else (count, embedding))
            self.ids[str(column)] = nn.Embedding(*weight.shape, _weight=weight)
        inputs = len(self.numbers) if self.is_linear else len(self.numbers) + embedding * len(id_columns)
        sizes = [max(1, steps * inputs), *widths]
        self.layers = nn.ModuleList(nn.Linear(before, after) for before, after in pairwise(sizes))

    def forward(self, x: Tensor) -> Tensor:
        """Map rows (batch, columns) or windows (batch, steps, columns) to outputs."""
        if self.is_linear:
            return self._add_effects(x.reshape(x.shape[0], -1, x.shape[-1]))
        vectors = [self.ids[str(column)](x[..., column].long()) for column in self.id_columns]
        h = torch.cat([x[..., self.numbers], *vectors], -1).flatten(1)
        for depth, layer in enumerate(self.layers):
            h = layer(h.relu() if depth else h)
        return h

    def _add_effects(self, x: Tensor) -> Tensor:
        # Without numbers, the layer gives only its bias.
        numbers = x[..., self.numbers].flatten(1) if self.numbers else torch.zeros_like(x[:, 0, :1])
        output: Tensor = self.layers[0](numbers)
        steps = torch.arange(x.shape[1], device=x.device)
        for column, count in self.id_columns.items():
            output = output + self.ids[str(column)](x[..., column].long() + count * steps).sum(1)
        return output

    @contextmanager
    def sparse_gradients(self) -> Iterator[None]:
        """Give gradients only for the rows that a batch uses. Most optimizers cannot take these."""
        tables = [table for table in self.ids.values() if isinstance(table, nn.Embedding)]
        for table in tables:
            table.sparse = True
        try:
            yield
        finally:
            for table in tables:
                table.sparse = False
