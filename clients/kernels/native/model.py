"""One client's model as step hooks use it, computed by the native library.

The module itself runs a pass that the library cannot, such as one that a hook differentiates with respect to its input.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from copy import copy
from typing import TypeVar

import numpy as np
import torch
from torch import Tensor

from fedsim.clients.kernels.native.arrays import Floats
from fedsim.clients.kernels.native.examples import Batch
from fedsim.clients.kernels.native.network import Network
from fedsim.clients.kernels.native.passes import Passes
from fedsim.clients.kernels.native.plan import NativePlan
from fedsim.clients.kernels.step_hooks.lane import LaneInputs, StepHookRunner
from fedsim.clients.kernels.step_hooks.models import ForwardPass, LibraryModel, StepModel, split_into_named_tensors
from fedsim.clients.kernels.tracing.table import UnsupportedError
from fedsim.clients.kernels.tracing.tracer import trace_table
from fedsim.models.modules import random_generators, torch_private
from fedsim.models.modules.buffers import evaluation_mode, find_norm_layers_with_running_stats
from fedsim.models.modules.tied_weights import call_with_parameters
from fedsim.task.losses.cross_entropy import CrossEntropy

Extra = TypeVar("Extra")


class HookedNetworks:
    """The networks that a kernel keeps for step hooks."""

    def __init__(self, plan: NativePlan, runner: StepHookRunner) -> None:
        self.plan = plan
        self.whole = Network(plan.program)
        self.has_plain_loss = runner.loss == CrossEntropy() and len(plan.program.output_shape) == 1
        self._runner = runner
        self._tables = {True: plan.program.table}
        with suppress(UnsupportedError), evaluation_mode([runner.module]):
            self._tables[False] = trace_table(runner.module, plan.program.table.input_shape)
        self._passes: dict[tuple[frozenset[str | None], bool], Passes | None] = {}

    def copy(self) -> HookedNetworks:
        """Return networks with memory of their own, without tracing the module again."""
        other = copy(self)
        other.whole = Network(self.plan.program)
        other._passes = {}
        return other

    def get_passes(self, feature_layers: frozenset[str | None], *, training: bool) -> Passes | None:
        """Return the passes for a mode, or None if the module must run them."""
        key = feature_layers, training
        if key not in self._passes and training in self._tables:
            try:
                self._passes[key] = Passes(self.plan, self._runner.module, self._tables[training], feature_layers)
            except UnsupportedError:
                self._passes[key] = None
        return self._passes.get(key)


class NativeModel(LibraryModel):
    """A `StepModel` on flat parameters and statistics. The kernel sets each step's `rate` and `derive_key`."""

    def __init__(self, networks: HookedNetworks, lane: LaneInputs, params: Tensor, statistics: Floats) -> None:
        self.unused: Collection[int] = ()
        self.derive_key: Callable[[], int] = int
        self.rate = 0.0
        self._plan = networks.plan
        self._whole = networks.whole
        self._has_plain_loss = networks.has_plain_loss
        self._lane = lane
        self._runner = lane.runner
        self._params = params
        self._head: dict[int, Tensor] | None = None
        self._statistics = statistics
        self._start_statistics = statistics.copy()
        methods = lane.batch_hooks + lane.loss_hooks + lane.gradient_hooks
        readers = [method.hook for method in methods if hasattr(method.hook, "feature_layer") or not method.is_built_in]
        layers = frozenset(getattr(hook, "feature_layer", None) for hook in readers)
        self._training = networks.get_passes(layers, training=True)
        self._frozen = networks.get_passes(layers, training=False)
        self._is_random = (
            bool(self._plan.program.dropouts) or lane.runner.loss.is_custom or not all(m.is_built_in for m in methods)
        )

    def accepts(self, x: Tensor) -> bool:
        """Whether the library computes what the module would for this input."""
        dtype = torch.int64 if self._plan.program.vocabulary else torch.float32
        if type(x) is not Tensor or x.dtype != dtype or x.layout != torch.strided or x.requires_grad:
            return False
        if (
            torch_private.is_inside_func_transform()
            or torch_private.is_inside_forward_ad()
            or torch.is_autocast_enabled("cpu")
        ):
            return False
        return x.shape[1:] == self._plan.program.table.input_shape and x.numel() > 0

    def read_params(self) -> Tensor:
        return self._params.clone()

    def predict(self, x: Tensor) -> ForwardPass:
        params = self._params
        # A hook on the batch or on the gradient may differentiate a pass too.
        if torch.is_grad_enabled() and not (params.requires_grad or torch_private.is_inside_func_transform()):
            params = params.detach().requires_grad_()
        if self._training is None or not self.accepts(x):
            return self._run_module(x, params, self._statistics)
        head = self._training.view_head(params) if self._head is None else self._head
        return self._training.run(x, params, head, self._statistics)

    def predict_frozen(self, params: Tensor, x: Tensor, buffers: Mapping[str, Tensor]) -> ForwardPass:
        statistics = self._plan.program.statistics.replace(self._start_statistics, buffers)
        params = params.detach().float().contiguous()
        if self._frozen is not None and self.accepts(x):
            return self._frozen.run(x, params, self._frozen.view_head(params), statistics)
        with torch.no_grad(), evaluation_mode([self._runner.module]):
            return self._run_module(x, params, statistics)

    def _run_module(self, x: Tensor, params: Tensor, statistics: Floats) -> ForwardPass:
        runner = self._runner
        layout = self._plan.program.statistics
        buffers = layout.to_buffers(statistics)
        tensors = split_into_named_tensors(runner.layout, params.clone()) | buffers
        is_single = self._plan.needs_two_examples and x.shape[0] == 1
        with evaluation_mode(find_norm_layers_with_running_stats(runner.module) if is_single else ()):
            result = runner.recorder.record(lambda: call_with_parameters(runner.module, tensors, x.clone()))
        if not torch_private.is_inside_func_transform():
            statistics[:] = layout.replace(statistics, buffers)
        return result

    @abstractmethod
    def differentiate(self, objective: Callable[[StepModel], tuple[Tensor, Extra]]) -> tuple[Tensor, Extra]:
        """As `StepModel.differentiate`."""

    def can_differentiate_task(self, x: Tensor, y: Tensor) -> bool:
        has_labels = type(y) is Tensor and y.ndim == 1 and y.dtype == torch.int64
        return self._has_plain_loss and has_labels and self.accepts(x)

    def differentiate_task(self, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor] | None:
        if not self.can_differentiate_task(x, y):
            return None
        # The library's own cross-entropy would round differently than it does beside a hook on the loss.
        network = self._whole
        network.load(self._params.numpy(), self._statistics)
        network.restrict()
        loss, error = torch_private.differentiate_cross_entropy(network.forward_tensor(x)[0], y)
        gradient = torch.empty_like(self._params)
        network.backward([error], gradient.numpy())
        self.unused = ()
        return loss, gradient

    def sum_clipped_gradients(self, x: Tensor, y: Tensor, bound: float) -> tuple[Tensor, Tensor] | None:
        adjustments = self._lane.adjustments
        if (
            self._lane.loss_hooks
            or adjustments.mask is not None
            or self._plan.program.batch_norms
            or not self.accepts(x)
        ):
            return None
        network = self._whole
        batch = Batch.from_tensors(x, y)
        if self._plan.program.dropouts:
            # PyTorch's kernel runs such a model on one example after the other.
            with self.at(None):
                masks = [network.draw_masks(example).masks for example in batch.split(1)]
            batch = batch._replace(masks=tuple(map(np.concatenate, zip(*masks, strict=True))))
        total = torch.zeros_like(self._params)
        network.load(self._params.numpy(), self._statistics)
        network.restrict(adjustments.frozen)
        # The library's own loss would weight a sequence by the number of its labels.
        is_own = self._plan.has_cross_entropy and y.ndim == 1 and network.has_labels(batch.examples)
        loss = network.add_clipped_gradients(batch, total.numpy(), bound, None if is_own else self._sum_losses)
        return torch.tensor(loss / batch.size, dtype=torch.float64), total

    def _sum_losses(self, output: Tensor, y: Tensor) -> Tensor:
        loss = self._runner.loss
        if loss.is_custom:
            # User code might mix a batch's examples.
            losses = torch.stack(
                [loss.compute_batch_mean(output[k : k + 1].clone(), y[k : k + 1]) for k in range(len(y))]
            )
        else:
            losses = loss.compute_per_example(output, y)
        total = losses.sum()
        if self._plan.program.class_axis is None:
            return total
        # Each sequence has the gradient of its own mean, but the reported loss weights all tokens equally.
        shares = loss.reweight_for_masked_tokens(y[None], torch.ones(1, len(y)))[0]
        return total + ((losses * shares).sum() - total).detach()

    @contextmanager
    def holding(self, params: Tensor, head: dict[int, Tensor] | None = None) -> Iterator[None]:
        """Use other parameters inside the block."""
        before = self._params, self._head
        self._params = params
        self._head = head
        try:
            yield
        finally:
            self._params, self._head = before

    @contextmanager
    def at(self, params: Tensor | None) -> Iterator[StepModel]:
        own = self._statistics
        self._statistics = own.copy()
        reseeds = self._is_random and self._runner.is_custom
        try:
            with (
                self.holding(self._params if params is None else params.detach().float().contiguous()),
                random_generators.restoring_generators() if reseeds else nullcontext(),
            ):
                if reseeds:
                    random_generators.seed_global_generators(self.derive_key())
                yield self
        finally:
            self._statistics = own
