"""A faster model for fedsim's own step hooks, which never differentiate a pass themselves nor change its inputs.

The library runs all layers, and autograd only the loss, from the output and the features. A model that stays the same
for the round, such as the global one, runs once on each of the client's examples.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedsim.clients.kernels.native.arrays import Floats, Integers
from fedsim.clients.kernels.native.examples import Batch, Examples
from fedsim.clients.kernels.native.model import Extra, NativeModel
from fedsim.clients.kernels.native.network import Sgd
from fedsim.clients.kernels.native.passes import Passes
from fedsim.clients.kernels.step_hooks.models import ForwardPass, StepModel

_MAX_KEPT_FLOATS = 1 << 21
_NO_GRADIENT = torch.empty(0)


class BuiltInModel(NativeModel):
    """If they are known, `examples` are all that the client reads in this round, and `rows` those of the batch `x`."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.examples: Examples | None = None
        self.x: Tensor | None = None
        self.rows: Integers = np.zeros(0, np.int64)
        self._own = self._params
        self._weights = self._params.numpy()
        self._descends = False
        if self._training is not None:
            self._training.whole.restrict()
        self._leaves: list[Tensor] | None = None
        self._kept: dict[tuple[int, ...], list[Floats]] = {}

    def take_steps_itself(self, sgd: Sgd, frozen: Collection[int], private: Collection[int]) -> None:
        """Let `differentiate` take the SGD step with `rate` where it can. It then returns an empty gradient."""
        self._descends = True
        if self._training is not None:
            self._training.whole.use_optimizer(sgd)
            self._training.whole.restrict(frozen, private)

    def accepts(self, x: Tensor) -> bool:
        return x is self.x or super().accepts(x)

    def read_params(self) -> Tensor:
        # Few losses read the parameters, so they become a leaf only then.
        if self._leaves is not None and not self._params.requires_grad:
            self._params = self._params.detach().requires_grad_()
        return super().read_params()

    def predict(self, x: Tensor) -> ForwardPass:
        if self._leaves is None:
            return super().predict(x)
        if self._training is None or self._leaves or not self.accepts(x):
            return self._run_module(x, self.read_params(), self._statistics)
        network = self._training.whole
        network.load(self._weights if self._params is self._own else self._params.detach().numpy(), self._statistics)
        results = network.forward(network.draw_masks(Batch.from_tensors(x)))
        self._leaves += [result.requires_grad_() for result in results]
        return self._training.describe(results)

    def differentiate(self, objective: Callable[[StepModel], tuple[Tensor, Extra]]) -> tuple[Tensor, Extra]:
        params = self._params
        self._leaves = []
        try:
            with torch.enable_grad():
                loss, extra = objective(self)
            leaves = self._leaves if self._params is params else [*self._leaves, self._params]
            errors: list[Tensor | None] = [*torch.autograd.grad(loss, leaves, allow_unused=True)]
            direct = None if self._params is params else errors.pop()
        finally:
            self._params = params
            self._leaves = None
        if not errors or self._training is None:
            return torch.zeros_like(params) if direct is None else direct, extra
        if self._descends and direct is None:
            self._training.whole.backward_and_descend(errors, self.rate)
            return _NO_GRADIENT, extra
        gradient = torch.empty_like(params)
        self._training.whole.backward(errors, gradient.numpy())
        return gradient if direct is None else gradient.add_(direct), extra

    def predict_frozen(self, params: Tensor, x: Tensor, buffers: Mapping[str, Tensor]) -> ForwardPass:
        passes = self._frozen
        tensors = (params, *buffers.values())
        if passes is None or not self.accepts(x):
            return super().predict_frozen(params, x, buffers)
        if x is self.x and self.examples is not None:
            key = tuple(tensor.data_ptr() for tensor in tensors)
            if key not in self._kept and self._can_keep(passes, len(self.examples), tensors):
                results = self._run_frozen(passes, params, buffers, Batch(self.examples, 0, len(self.examples)))
                self._kept[key] = [result.numpy() for result in results]
            if key in self._kept:
                return passes.describe([torch.from_numpy(table.take(self.rows, 0)) for table in self._kept[key]])
        return passes.describe(self._run_frozen(passes, params, buffers, Batch.from_tensors(x)))

    def _can_keep(self, passes: Passes, count: int, tensors: tuple[Tensor, ...]) -> bool:
        program = passes.whole.program
        fits = count * sum(value.channels for value in program.results) <= _MAX_KEPT_FLOATS
        return fits and not (program.dropouts or program.batch_norms) and all(map(self._lane.holds, tensors))

    def _run_frozen(self, passes: Passes, params: Tensor, buffers: Mapping[str, Tensor], batch: Batch) -> list[Tensor]:
        network = passes.whole
        statistics = network.program.statistics.replace(self._start_statistics, buffers)
        network.load(np.ascontiguousarray(params.detach().numpy(), np.float32), statistics)
        return network.forward(*network.draw_masks(batch).split(network.pass_limit))
