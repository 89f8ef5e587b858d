"""Evaluate a module with the native library."""

from __future__ import annotations

from collections.abc import Iterator
from math import prod

import torch
from torch import Tensor, nn

from fedsim.clients.kernels.native.examples import Batch
from fedsim.clients.kernels.native.network import Network
from fedsim.clients.kernels.native.plan import lower_module
from fedsim.clients.kernels.tracing.table import Shape, Table
from fedsim.models.modules.building import list_trainable_parameters


class NativeForward:
    """Computes a module's output from its current parameters and buffers, and leaves the input unchanged.

    The module's parameters become views of one flat vector, so loading a model into them is all that it takes.

    Raises
    ------
    UnsupportedError : the library cannot run the module in its current mode.
    """

    def __init__(self, module: nn.Module, input_shape: Shape, table: Table | None = None) -> None:
        program = lower_module(module, input_shape, table=table)
        self._network = Network(program, for_training=False)
        self.num_outputs = prod(program.output_shape)
        self._weights = program.allocate_vector()
        parts = torch.from_numpy(self._weights).split_with_sizes(program.sizes)
        for weight, part in zip(list_trainable_parameters(module), parts, strict=True):
            weight.data = part.view(weight.shape).copy_(weight.detach())

    def __call__(self, x: Tensor) -> Tensor:
        return self.predict(Batch.from_tensors(x))

    def predict(self, batch: Batch) -> Tensor:
        network = self._network
        network.load(self._weights, network.program.statistics.read())
        return network.predict(network.draw_masks(batch))

    def run_batches(self, x: Tensor, size: int) -> Iterator[Tensor]:
        """Return the outputs of consecutive batches of `size` examples, with the bits that one call for each gives."""
        network = self._network
        program = self._network.program
        if program.dropouts or program.batch_norms:
            return map(self, torch.split(x, size))
        network.load(self._weights, program.statistics.read())
        parts = [part for batch in Batch.from_tensors(x).split(size) for part in batch.split(network.pass_limit)]
        # Rounding in PyTorch depends on alignment.
        return map(Tensor.clone, torch.split(network.forward(*parts)[0], size))
