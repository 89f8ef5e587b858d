"""The fast way to differentiate a hook's loss: the library runs all layers, and autograd only the loss.

The output and the features are then leaves of autograd's graph. A hook that needs more of the graph, as a gradient
penalty does, repeats the step with `NativeModel`, which also takes the client's further steps. So the way that a step
takes depends only on its client.

A model that stays the same for the round, such as the global one, runs once on each of the client's examples.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from functools import cached_property
from math import isfinite
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedsim.clients.kernels.native.arrays import Floats, Integers, as_floats, copy_to_aligned_tensor
from fedsim.clients.kernels.native.examples import Batch, Examples
from fedsim.clients.kernels.native.model import Extra, NativeModel
from fedsim.clients.kernels.native.network import Sgd
from fedsim.clients.kernels.native.passes import Passes
from fedsim.clients.kernels.step_hooks.checks import is_interruption
from fedsim.clients.kernels.step_hooks.models import ForwardPass, StepModel
from fedsim.models.modules import random_generators, torch_private

_MAX_KEPT_FLOATS = 1 << 21
_NO_GRADIENT = torch.empty(0)


class _NeedsGraphError(Exception):
    pass


class DirectModel(NativeModel):
    """One client's model.

    Attributes
    ----------
    examples : those of all steps, if they are known. The batch `x` has been read from their `part`.
    """

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.examples: Examples | None = None
        self.part = slice(0)
        self.x: Tensor | None = None
        self._own = self._params
        self._weights = self._params.numpy()
        self._descends = False
        self._needs_graph = self._training is None
        self._has_user_loss = self._runner.loss.is_custom or not all(m.is_built_in for m in self._lane.loss_hooks)
        if self._training is not None:
            self._training.whole.restrict()
        self._leaves: list[Tensor] | None = None
        self._features: list[Tensor] = []
        self._kept: dict[tuple[int, ...], list[Floats]] = {}

    def take_steps_itself(self, sgd: Sgd, frozen: Collection[int], private: Collection[int]) -> None:
        """Let `differentiate` take the SGD step with `rate` where it can. It then returns an empty gradient."""
        self._descends = True
        if self._training is not None:
            self._training.whole.use_optimizer(sgd)
            self._training.whole.restrict(frozen, private)

    def accepts(self, x: Tensor) -> bool:
        return (x is self.x and not self._lane.runs_user_code) or super().accepts(x)

    def read_params(self) -> Tensor:
        # Few losses read the parameters, so they become a leaf only then.
        if self._leaves is not None and not self._params.requires_grad:
            self._params = self._params.detach().requires_grad_()
        return self._params.clone()

    def predict(self, x: Tensor) -> ForwardPass:
        if self._leaves is None:
            return super().predict(x)
        # The network holds the activations of one pass.
        if self._training is None or self._leaves or not self.accepts(x):
            self.require_graph()
            raise _NeedsGraphError
        network = self._training.whole
        network.load(self._weights if self._params is self._own else self._params.detach().numpy(), self._statistics)
        output, *features = self._leaves = network.forward_tensor(x)
        for leaf in self._leaves:
            leaf.requires_grad_()
        if self._has_user_loss:
            for k in range(1, len(features)):
                features[k] = _Tripwire.apply(self, features[k], features[k - 1])  # type: ignore[no-untyped-call]
            output = _Tripwire.apply(self, output, *features[-1:])  # type: ignore[no-untyped-call]
            self._features = features
        return self._training.describe([output, *features])

    def require_graph(self) -> None:
        """Note that a hook has tried what needs the whole graph, even if it catches the error."""
        if self._leaves is not None:
            self._needs_graph = True

    def differentiate(self, objective: Callable[[StepModel], tuple[Tensor, Extra]]) -> tuple[Tensor, Extra]:
        if self._needs_graph or self._training is None:
            return super().differentiate(objective)
        statistics = self._statistics.copy()
        try:
            errors, direct, extra = self._differentiate_results(objective)
        except Exception as error:
            if is_interruption(error):
                raise
            # A true error is raised again.
            self._needs_graph = True
        if self._needs_graph:
            self._statistics[:] = statistics
            if self._lane.runs_user_code:
                random_generators.seed_global_generators(self.derive_key())
            return super().differentiate(objective)
        if self._descends and direct is None:
            self._training.whole.backward_and_descend(errors, self.rate)
            return _NO_GRADIENT, extra
        gradient = torch.empty_like(self._params)
        self._training.whole.backward(errors, gradient.numpy())
        return gradient if direct is None else gradient.add_(direct), extra

    def _differentiate_results(
        self, objective: Callable[[StepModel], tuple[Tensor, Extra]]
    ) -> tuple[list[Tensor | None], Tensor | None, Extra]:
        """Return the loss's gradients at the output and the features, and at the parameters if it has read them."""
        params = self._params
        self._leaves = []
        try:
            with torch.enable_grad():
                loss, extra = objective(self)
            leaves = self._leaves
            read = self._params
        finally:
            self._params = params
            self._leaves = None
        errors = [*torch_private.compute_gradients(loss, leaves if read is params else [*leaves, read])]
        direct = None if read is params else errors.pop()
        # The optimizer skips the layers that the loss does not use, which only the graph knows.
        if errors[0] is None or (self._has_user_loss and not self._are_plain(errors)):
            raise _NeedsGraphError
        return errors, direct, extra

    def _are_plain(self, errors: list[Tensor | None]) -> bool:
        # A tensor's hook would miss the gradient that comes through the head, and a step would hide NaN from the check.
        has_hooks = any(map(torch_private.has_gradient_hooks, self._features))
        arrays = [error.numpy() for error in errors if error is not None]
        return not has_hooks and isfinite(sum(map(np.vdot, arrays, arrays)))

    def predict_frozen(self, params: Tensor, x: Tensor, buffers: Mapping[str, Tensor]) -> ForwardPass:
        passes = self._frozen
        if passes is None or not self.accepts(x):
            return super().predict_frozen(params, x, buffers)
        if x is self.x and self.examples is not None and not torch_private.get_version(x):
            tensors = (params, *buffers.values())
            key = tuple(map(Tensor.data_ptr, tensors))
            if key not in self._kept and all(map(self._lane.holds, tensors)) and self._can_keep(passes):
                self._load_frozen(passes, params, buffers)
                results = passes.whole.forward(*self._distinct[0].split(passes.whole.pass_limit))
                self._kept[key] = [result.numpy() for result in results]
            if key in self._kept:
                rows = self._distinct[1][self.part]
                return passes.describe([copy_to_aligned_tensor(table.take(rows, 0)) for table in self._kept[key]])
        self._load_frozen(passes, params, buffers)
        return passes.describe(passes.whole.forward_tensor(x))

    @cached_property
    def _distinct(self) -> tuple[Batch, Integers]:
        """The distinct `examples`, and where each example lies among them."""
        assert self.examples is not None
        assert self.examples.rows is not None
        rows = np.array(sorted(set(self.examples.rows.tolist())), np.int64)
        return Batch(replace(self.examples, rows=rows), 0, len(rows)), rows.searchsorted(self.examples.rows)

    def _can_keep(self, passes: Passes) -> bool:
        program = passes.whole.program
        fits = self._distinct[0].size * sum(value.channels for value in program.results) <= _MAX_KEPT_FLOATS
        return fits and not (program.dropouts or program.batch_norms)

    def _load_frozen(self, passes: Passes, params: Tensor, buffers: Mapping[str, Tensor]) -> None:
        statistics = self._start_statistics
        if len(statistics):
            statistics = passes.whole.program.statistics.replace(statistics, buffers)
        weights = params if params.dtype == torch.float32 and not params.requires_grad else params.detach().float()
        passes.whole.load(as_floats(weights.numpy()), statistics)


class _Tripwire(torch.autograd.Function):
    """Stands for the layers from some features to a result, and notices if a hook differentiates through them."""

    @staticmethod
    def forward(ctx: Any, model: DirectModel, result: Tensor, *features: Tensor) -> Tensor:
        ctx.model = model
        return copy_to_aligned_tensor(result.detach().numpy())

    @staticmethod
    def backward(ctx: Any, error: Tensor) -> tuple[Tensor | None, ...]:
        ctx.model.require_graph()
        return (None, error, None)[: len(ctx.needs_input_grad)]
