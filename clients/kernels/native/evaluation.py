"""Evaluate a module with the native library."""

from __future__ import annotations

import torch
from torch import Tensor, nn

from fedsim.clients.kernels.native.examples import Batch
from fedsim.clients.kernels.native.network import Network
from fedsim.clients.kernels.native.plan import lower_module
from fedsim.clients.kernels.tracing.table import Shape
from fedsim.core.numeric_rules import NumericRules
from fedsim.models.modules.building import list_trainable_parameters


class NativeForward:
    """Computes a module's output from its current parameters and buffers, and leaves the input unchanged.

    The module's parameters become views of one flat vector, so loading a model into them is all that it takes.

    Raises
    ------
    UnsupportedError : the library cannot run the module in its current mode.
    """

    def __init__(self, module: nn.Module, input_shape: Shape, rules: NumericRules) -> None:
        program = lower_module(module, input_shape, rules=rules)
        self._network = Network(program, for_training=False)
        self._weights = program.allocate_vector()
        parts = torch.from_numpy(self._weights).split_with_sizes(program.sizes)
        for weight, part in zip(list_trainable_parameters(module), parts, strict=True):
            weight.data = part.view(weight.shape).copy_(weight.detach())

    def __call__(self, x: Tensor) -> Tensor:
        network = self._network
        network.load(self._weights, network.program.statistics.read())
        return network.predict(network.draw_masks(Batch.from_tensors(x)))
