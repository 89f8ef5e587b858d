"""The running statistics of a module's batch normalizations as one vector: each layer's means, variances and count."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import numpy as np
import torch
from torch import Tensor, nn

from fedsim.clients.kernels.native.arrays import Floats
from fedsim.clients.kernels.tracing.table import BatchNorm, Table, UnsupportedError


class Statistics:
    """Copies the statistics between a module's buffers and a vector. `offsets` has each buffer's place, by its ID."""

    def __init__(self, module: nn.Module, table: Table) -> None:
        names = {id(buffer): name for name, buffer in module.named_buffers()}
        self.offsets: dict[int, int] = {}
        self.size = 0
        self._buffers: dict[str, Tensor] = {}
        for layer in table.layers:
            norm = layer.operation
            if not isinstance(norm, BatchNorm) or norm.running is None:
                continue
            if any(buffer.shape != layer.shape[:1] or buffer.dtype != torch.float32 for buffer in norm.running):
                raise UnsupportedError(f"{layer.name} has running statistics that are not float32 vectors")
            for buffer in (*norm.running, norm.counter):
                if buffer is not None:
                    if id(buffer) not in names:
                        raise UnsupportedError(f"{layer.name} has no buffers of its own for its running statistics")
                    self._buffers[names.pop(id(buffer))] = buffer
                    self.offsets[id(buffer)] = self.size
                self.size += 1 if buffer is None else buffer.numel()

    def _pair(self, vector: Floats) -> Iterator[tuple[str, Tensor, Floats]]:
        for name, buffer in self._buffers.items():
            first = self.offsets[id(buffer)]
            yield name, buffer, vector[first : first + buffer.numel()].reshape(buffer.shape)

    def read(self) -> Floats:
        """Return the module's statistics."""
        return self.replace(np.zeros(self.size, np.float32), self._buffers)

    def replace(self, vector: Floats, buffers: Mapping[str, Tensor]) -> Floats:
        """Return a copy of a vector with the values of some buffers."""
        vector = vector.copy()
        for name, _, part in self._pair(vector):
            if name in buffers:
                part[...] = buffers[name].detach().numpy()
        return vector

    def to_buffers(self, vector: Floats) -> dict[str, Tensor]:
        """Return new buffers with a vector's values."""
        return {name: torch.tensor(part).to(buffer.dtype) for name, buffer, part in self._pair(vector)}

    def write(self, vector: Floats) -> None:
        """Set the module's statistics."""
        for _, buffer, part in self._pair(vector):
            buffer.copy_(torch.from_numpy(part))
