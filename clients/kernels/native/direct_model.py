"""The fast way to differentiate a hook's loss: the library runs all layers, and autograd only the loss.

The output and the features of the step's own pass are then leaves of autograd's graph. PyTorch replays the head only if
a hook differentiates through it, as a gradient penalty does. Further passes join the graph as in `NativeModel`. No step
is repeated, because a hook may have drawn random numbers, changed the batch or kept a tensor.

A model that stays the same for the round, such as the global one, runs once on each of the client's examples.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from math import isfinite
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from fedsim.clients.kernels.native.arrays import Floats, Integers, as_floats, copy_to_aligned_tensor
from fedsim.clients.kernels.native.examples import Batch, Examples
from fedsim.clients.kernels.native.model import Extra, NativeModel
from fedsim.clients.kernels.native.network import Sgd
from fedsim.clients.kernels.native.passes import Passes
from fedsim.clients.kernels.step_hooks.models import ForwardPass, StepModel
from fedsim.models.modules import torch_private

_MAX_KEPT_FLOATS = 1 << 21
_NO_GRADIENT = torch.empty(0)


class Weights(NamedTuple):
    """One vector of parameters, with a leaf for each way in which a loss can depend on it."""

    body: Tensor
    read: Tensor
    head: dict[int, Tensor]


class DirectModel(NativeModel):
    """One client's model.

    Attributes
    ----------
    examples : those of all steps, if they are known.
    own_params : the client's weights, which each step changes in place.
    descends : whether `differentiate` may take the SGD step.
    replays_head : whether a backward pass goes from the output to the features in PyTorch.
    """

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        lane = self._lane
        self.examples: Examples | None = None
        self.replays_head = True
        self._part = slice(0)
        self._x: Tensor | None = None
        self._x_bytes = b""
        self.own_params = self._params
        self._own_array = self._params.numpy()
        self.descends = False
        self._has_user_hooks = not all(m.is_built_in for m in lane.batch_hooks + lane.loss_hooks + lane.gradient_hooks)
        self._has_user_loss = self._runner.loss.is_custom or not all(m.is_built_in for m in lane.loss_hooks)
        if self._training is not None:
            self._training.whole.restrict()
        self._weights: Weights | None = None
        self._leaves: list[Tensor] = []
        self._features: list[Tensor] = []
        self._kept: dict[tuple[int, ...], tuple[list[bytes], list[Floats]]] = {}

    def set_batch(self, x: Tensor, part: slice) -> None:
        """Note the step's inputs, and the part of `examples` from which they were read."""
        self._x = x
        self._x_bytes = self._take_snapshot(x)
        self._part = part

    def _take_snapshot(self, tensor: Tensor) -> bytes:
        # A tensor's version would miss a hook's writes through `.data` or NumPy.
        return tensor.detach().numpy().tobytes() if self._has_user_hooks else b""

    def take_steps_itself(self, sgd: Sgd, frozen: Collection[int], private: Collection[int]) -> None:
        """Let `differentiate` take the SGD step with `rate` where it can. It then returns an empty gradient."""
        self.descends = True
        if self._training is not None:
            self._training.whole.use_optimizer(sgd)
            self._training.whole.restrict(frozen, private)

    def accepts(self, x: Tensor) -> bool:
        return (x is self._x and not self._lane.runs_user_code) or super().accepts(x)

    def read_params(self) -> Tensor:
        return (self._params if self._weights is None else self._weights.read).clone()

    def predict(self, x: Tensor) -> ForwardPass:
        passes = self._training
        weights = self._weights
        # The network holds the activations of one pass.
        if passes is None or weights is None or self._leaves or not (torch.is_grad_enabled() and self.accepts(x)):
            return super().predict(x)
        if self._has_user_loss and not passes.can_replay_head:
            return super().predict(x)
        results = self._leaves = [
            result.requires_grad_() for result in self._run_pass(DirectModel.run_own_pass, weights.body, x)
        ]
        if not self._has_user_loss:
            return passes.describe(results)
        # A hook may change these in place, which a leaf forbids.
        self._features = [leaf.clone() for leaf in results[1:]]
        inputs = results[0], *self._features, *weights.head.values()
        output = _Head.apply(self, passes, *inputs) if self._features else results[0].clone()  # type: ignore[no-untyped-call]
        return passes.describe([output, *self._features])

    def _run_pass(self, run: Callable[..., list[Floats]], *arguments: Any) -> list[Tensor]:
        return list(map(copy_to_aligned_tensor, run(self, *arguments)))

    def run_own_pass(self, params: Tensor, x: Tensor) -> list[Floats]:
        """Return the output and the features, until the next pass. The activations stay for `finish_gradient`."""
        assert self._training is not None
        network = self._training.whole
        network.load(self._own_array if params is self.own_params else params.detach().numpy(), self._statistics)
        return network.forward_arrays(x)

    def _make_leaves(self, params: Tensor) -> Weights:
        head = {} if self._training is None else self._training.view_head(params)
        return Weights(
            body=params.detach().requires_grad_(),
            read=params.detach().requires_grad_(),
            head={k: weight.requires_grad_() for k, weight in head.items()},
        )

    @cached_property
    def _own_weights(self) -> Weights:
        return self._make_leaves(self.own_params)

    def differentiate(self, objective: Callable[[StepModel], tuple[Tensor, Extra]]) -> tuple[Tensor, Extra]:
        weights = self._weights = (
            self._own_weights if self._params is self.own_params else self._make_leaves(self._params)
        )
        self._leaves = []
        self._features = []
        try:
            with self.holding(weights.body, weights.head), torch.enable_grad():
                loss, extra = objective(self)
        finally:
            self._weights = None
        # Whatever watches the features' gradient must also see the part that comes through the head.
        self.replays_head = any(z.retains_grad or torch_private.has_gradient_hooks(z) for z in self._features)
        leaves = [weights.body, weights.read, *weights.head.values(), *self._leaves]
        gradients = torch_private.compute_gradients(loss, leaves)
        self.replays_head = True
        return self.finish_gradient(gradients), extra

    def finish_gradient(self, gradients: Sequence[Tensor | None]) -> Tensor:
        """Return the flat gradient, given those at the `Weights` and then at the results of the step's own pass."""
        passes = self._training
        body, read, *others = gradients
        head = dict(zip(() if passes is None else passes.head_parts, others, strict=False))
        errors = others[len(head) :]
        uses_output = bool(errors) and errors[0] is not None
        uses_pass = any(error is not None for error in errors)
        self.unused = ()
        if not uses_output and read is None:
            uses_body = uses_pass or body is not None
            indices = range(len(self._plan.program.sizes))
            self.unused = [k for k in indices if (head[k] is None if k in head else not uses_body)]
        is_only_pass = uses_output and all(part is None for part in (body, read, *head.values()))
        if passes is not None and self.descends and is_only_pass and self._are_finite(errors):
            passes.whole.backward_and_descend(errors, self.rate)
            return _NO_GRADIENT
        # The library writes nothing for frozen parameters.
        gradient = torch.zeros_like(self._params)
        if passes is not None and uses_pass:
            passes.whole.backward(errors, gradient.numpy())
        for whole in (body, read):
            if whole is not None:
                gradient.add_(whole)
        for k, part in head.items():
            if passes is not None and part is not None:
                gradient[passes.head_parts[k]].add_(part.reshape(-1))
        return gradient

    def _are_finite(self, errors: list[Tensor | None]) -> bool:
        # A step would hide NaN from the check of a user's loss.
        arrays = [error.numpy() for error in errors if error is not None and self._has_user_loss]
        return isfinite(sum(map(np.vdot, arrays, arrays)))

    def predict_frozen(self, params: Tensor, x: Tensor, buffers: Mapping[str, Tensor]) -> ForwardPass:
        passes = self._frozen
        if passes is None or not self.accepts(x):
            return super().predict_frozen(params, x, buffers)
        return passes.describe(self._run_pass(DirectModel.run_frozen_pass, params, x, buffers))

    def run_frozen_pass(
        self, params: Tensor, x: Tensor, buffers: Mapping[str, Tensor], *, may_have_changed: bool = True
    ) -> list[Floats]:
        """Like `run_own_pass`. `may_have_changed` says that a hook can have written to an argument."""
        passes = self._frozen
        assert passes is not None
        is_batch = x is self._x and not (may_have_changed and self._take_snapshot(x) != self._x_bytes)
        if is_batch and self.examples is not None:
            tensors = (params, *buffers.values())
            key = tuple(map(Tensor.data_ptr, tensors))
            if key not in self._kept and all(map(self._lane.holds, tensors)) and self._can_keep(passes):
                self._load_frozen(passes, params, buffers)
                results = passes.whole.forward(*self._distinct[0].split(passes.whole.pass_limit))
                self._kept[key] = list(map(self._take_snapshot, tensors)), [result.numpy() for result in results]
            kept = self._kept.get(key)
            if kept is not None and not (may_have_changed and kept[0] != list(map(self._take_snapshot, tensors))):
                rows = self._distinct[1][self._part]
                return [table.take(rows, 0) for table in kept[1]]
        self._load_frozen(passes, params, buffers)
        return passes.whole.forward_arrays(x)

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


class _Head(torch.autograd.Function):
    """Joins the library's output to the features and the head's parameters, from which it was computed."""

    @staticmethod
    def forward(ctx: Any, model: DirectModel, passes: Passes, output: Tensor, *inputs: Tensor) -> Tensor:
        ctx.model = model
        ctx.passes = passes
        ctx.save_for_backward(*inputs)
        return output.detach().clone()

    @staticmethod
    def backward(ctx: Any, error: Tensor) -> tuple[Tensor | None, ...]:
        # Reading them raises autograd's error if a hook has changed the features in place.
        saved = ctx.saved_tensors
        if not ctx.model.replays_head:
            return None, None, error, *(None for _ in saved)
        with torch.enable_grad():
            # The views keep the features' hooks from running twice.
            inputs = [tensor.view_as(tensor) for tensor in saved]
            output = ctx.passes.run_head(inputs[0], dict(zip(ctx.passes.head_parts, inputs[1:], strict=True))).output
        return None, None, None, *torch.autograd.grad(output, inputs, error, create_graph=torch.is_grad_enabled())
