"""One copy of the model on its own stream, which trains a client as the sequential kernel does, but by replays.

A step is two graphs. The *pass* runs the model, the loss and the hooks, and is checked against Python. The *update*
runs fedsim's optimizer. Each is captured once it has recurred, and runs eagerly until then.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from fedsim.clients.kernels.client_group import ClientGroup, ClientVectors
from fedsim.clients.kernels.custom_model_check import summarize_error
from fedsim.clients.kernels.graphs.capture import GraphStream
from fedsim.clients.kernels.graphs.hooks import SlotHooks
from fedsim.clients.kernels.graphs.rehearsal import DIFFERS, REPLAY_DIFFERS, NotReplayableError, rehearse
from fedsim.clients.kernels.graphs.watch import Watch
from fedsim.clients.kernels.optimizer_step_settings import OptimizerStepSettings
from fedsim.clients.kernels.sequential import LossAndGradients, SequentialKernel
from fedsim.clients.kernels.stacked_parameters import StackedClientParameters, find_unused_tensors
from fedsim.clients.kernels.step_hooks.checks import is_interruption
from fedsim.clients.kernels.step_hooks.models import ModuleModel
from fedsim.clients.kernels.step_hooks.replayed_step import describe_hooks, describe_varying_read
from fedsim.clients.kernels.step_hooks.runner import LaneHooks
from fedsim.clients.kernels.step_hooks.step import Reports, Step
from fedsim.models.modules import random_generators, torch_private

EAGER_USES = 3
"""A short batch or an update runs eagerly so many times before it is captured, which costs about as much."""
MAX_PASSES = 64
MAX_UPDATES = 256
_NONDETERMINISTIC_TOLERANCE = 1e-2


class PassResult(NamedTuple):
    """The results of a forward and backward pass."""

    loss: Tensor
    gradients: Sequence[Tensor | None]
    reports: Reports


Pass = Callable[[Tensor, Tensor], PassResult]


@dataclass(frozen=True)
class _CapturedPass:
    graph: torch.cuda.CUDAGraph
    x: Tensor
    y: Tensor
    result: PassResult

    def replay(self, x: Tensor, y: Tensor) -> PassResult:
        self.x.copy_(x)
        self.y.copy_(y)
        self.graph.replay()
        return self.result


class Slot(SequentialKernel):
    """The other arguments are those of `SequentialKernel`."""

    def __init__(self, watch: Watch, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.watch = watch
        self.stream = GraphStream(self._device)
        self.doubt = torch.zeros((), dtype=torch.float64, device=self._device)
        self.replays = 0
        self._gradients = [torch.empty_like(weight, requires_grad=False) for weight in self._weights]
        self._inputs: dict[Hashable, tuple[ClientVectors, StackedClientParameters]] = {}
        self._inputs_kind: Hashable = None
        self._hooks: dict[Hashable, SlotHooks] = {}
        self._hooks_kind: Hashable = None
        self._model: ModuleModel | None = None
        self._passes: dict[Hashable, _CapturedPass] = {}
        self._updates: dict[Hashable, torch.cuda.CUDAGraph] = {}
        self._uses: Counter[Hashable] = Counter()

    @contextmanager
    def open_group(self, lane: LaneHooks | None) -> Iterator[None]:
        """Start after the current stream, which waits for this slot at the end of the block."""
        main = self._main = torch.cuda.current_stream()
        self._hooks_kind = None if lane is None else describe_hooks(lane)
        self.stream.stream.wait_stream(main)
        with ExitStack() as stack:
            stack.callback(main.wait_stream, self.stream.stream)
            if lane is not None:
                assert self._hook_runner is not None
                if self._hooks_kind not in self._hooks:
                    self._hooks[self._hooks_kind] = SlotHooks(self._hook_runner, self.doubt)
                stack.callback(self._hooks[self._hooks_kind].release)
                if self._hook_runner is not lane.runner:
                    stack.enter_context(self._hook_runner.recorder.attached(lane.feature_layers))
            yield

    def train_row(self, group: ClientGroup, row: int, lane: LaneHooks | None) -> Reports:
        """Send all steps of a client to the stream, and return the sums that its hooks report."""
        with self.stream.activate():
            hooks = None
            if lane is not None:
                hooks = self._hooks[self._hooks_kind]
                hooks.load_client(lane, row, self._main)
            self._train_row(group, row, hooks)
            if group.states.numel():
                group.states[row] = self._inputs[self._inputs_kind][0].state
        return {} if hooks is None else hooks.reports

    def _stack(self, vectors: ClientVectors) -> StackedClientParameters:
        """Copy a client's inputs to where the graphs read them."""
        kind = self._inputs_kind = tuple(vector is None for vector in vectors)
        if kind not in self._inputs:
            own = ClientVectors._make(None if vector is None else torch.empty_like(vector) for vector in vectors)
            self._inputs[kind] = own, super()._stack(own)
        own, stacked = self._inputs[kind]
        for target, vector in zip(own, vectors, strict=True):
            if target is not None and vector is not None and vector.numel():
                target.copy_(vector)
        stacked.skipped_steps.clear()
        return stacked

    def _copy_batch(self, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        # Without hooks, only `_run_pass` reads the batch, and makes its own copy.
        return (x, y) if self._hooks_kind is None else super()._copy_batch(x, y)

    def _lend_model(self, hooks: LaneHooks) -> ModuleModel:
        if self._model is None:
            self._model = super()._lend_model(hooks)
        else:
            self._model.remember_buffers()
        return self._model

    def _compute_gradients_with_seeded_rng(self, x: Tensor, y: Tensor, key: int) -> LossAndGradients:
        def compute(x: Tensor, y: Tensor) -> PassResult:
            return PassResult(*self._compute_batch_gradients(x, y), {})

        return self._run_pass(compute, x, y, key if self._is_custom else None, None)[:2]

    def _compute_hooked_gradients(self, hooks: LaneHooks, step: Step, model: ModuleModel) -> LossAndGradients:
        assert isinstance(hooks, SlotHooks)
        assert isinstance(step.row, int)

        def compute(x: Tensor, y: Tensor) -> PassResult:
            own = step.copy_with(x=x, y=y, reports={})
            loss, gradients = own.compute_gradient_tensors()
            unused = find_unused_tensors(gradients, model.unused)
            return PassResult(loss.float(), [None if k in unused else g for k, g in enumerate(gradients)], own.reports)

        result = self._run_pass(compute, step.x, step.y, hooks.derive_key(step, "draws"), hooks)
        hooks.record_step([step.row], step.number, {name: value[None] for name, value in result.reports.items()})
        return result[:2]

    def _run_pass(self, compute: Pass, x: Tensor, y: Tensor, key: int | None, hooks: SlotHooks | None) -> PassResult:
        watch = self.watch
        kind = x.shape, y.shape, None if hooks is None else self._hooks_kind
        captured = self._passes.get(kind)
        if captured is not None and not watch.steps_to_watch and watch.obstacle is None:
            self.replays += 1
            return self._replay(captured, x, y, key)
        eager = partial(self._run_eagerly, compute, x, y, key)
        if watch.obstacle is not None:
            return eager()
        # Whatever is tried, the step itself runs eagerly, exactly once and last.
        replayed = result = None
        try:
            if captured is None and not watch.steps_to_watch and self._is_worth_capturing(kind, len(x)):
                captured = self._capture_pass(kind, compute, x, y, key, hooks)
            if captured is not None:
                with self._restoring_model():
                    replayed = self._flatten(self._replay(captured, x, y, key))
            if hooks is not None:
                hooks.varying_reads.clear()
            with watch.watching(key) if watch.steps_to_watch else nullcontext():
                result = eager()
            if hooks is not None and hooks.varying_reads:
                raise NotReplayableError(describe_varying_read(hooks.varying_reads[0]))
            if replayed is not None and not _agree(replayed, self._flatten(result)):
                raise NotReplayableError(REPLAY_DIFFERS)
        except NotReplayableError as error:
            watch.obstacle = str(error)
        return eager() if result is None else result

    def _is_worth_capturing(self, kind: Hashable, size: int) -> bool:
        self._uses[kind] += 1
        is_usual = size == self._work.examples_per_step or not self._passes
        return size > 0 and len(self._passes) < MAX_PASSES and (is_usual or self._uses[kind] > EAGER_USES)

    def _run_eagerly(self, compute: Pass, x: Tensor, y: Tensor, key: int | None) -> PassResult:
        if key is not None:
            random_generators.seed_global_generators(key, self._device)
        return compute(x.clone(), y.clone())

    def _replay(self, captured: _CapturedPass, x: Tensor, y: Tensor, key: int | None) -> PassResult:
        if key is not None:
            random_generators.seed_torch_generator(self.stream.generator, key)
        return captured.replay(x, y)

    def _capture_pass(
        self, kind: Hashable, compute: Pass, x: Tensor, y: Tensor, key: int | None, hooks: SlotHooks | None
    ) -> _CapturedPass:
        def record() -> PassResult:
            loss, gradients, reports = compute(own_x, own_y)
            # All passes write to the same gradients, so that they take no more memory and can share the updates.
            used = [k for k, gradient in enumerate(gradients) if gradient is not None]
            if used:
                torch_private.foreach_copy_([self._gradients[k] for k in used], [gradients[k] for k in used])
            if len(used) == len(gradients):
                return PassResult(loss, self._gradients, reports)
            return PassResult(loss, [own if k in used else None for k, own in enumerate(self._gradients)], reports)

        own_x = x.clone()
        own_y = y.clone()
        with nullcontext() if hooks is None else hooks.deferring_checks():
            self._rehearse(kind, partial(self._run_eagerly, compute, x, y, key), hooks)
            try:
                graph, result = self.stream.capture(record)
            except Exception as error:
                if is_interruption(error):
                    raise
                raise NotReplayableError(f"capturing the step fails: {summarize_error(error)}") from error
        self._passes[kind] = _CapturedPass(graph, own_x, own_y, result)
        return self._passes[kind]

    def _rehearse(self, kind: Hashable, step: Callable[[], object], hooks: SlotHooks | None) -> None:
        """Raise NotReplayableError unless the step repeats its operations, which are those of the original module."""
        known = self.watch.operations
        if hooks is not None:
            hooks.varying_reads.clear()
            # The inputs that the hooks read get their fixed places now, because a rehearsal refuses the copies.
            with self._restoring_model():
                step()
        for _ in range(1 if kind in known else 2):
            with self._restoring_model():
                operations = rehearse(step, self._list_tensors())
            if known.setdefault(kind, operations) != operations:
                raise NotReplayableError(DIFFERS)
        if hooks is not None and hooks.varying_reads:
            raise NotReplayableError(describe_varying_read(hooks.varying_reads[0]))

    def _list_tensors(self) -> list[Tensor]:
        buffers = [] if self._module_buffers is None else self._module_buffers.list_tensors()
        return [*self._weight_storage, *buffers]

    @contextmanager
    def _restoring_model(self) -> Iterator[None]:
        tensors = self._list_tensors()
        saved = [torch.empty_like(tensor) for tensor in tensors]
        torch_private.foreach_copy_(saved, tensors)
        try:
            yield
        finally:
            torch_private.foreach_copy_(tensors, saved)

    def _flatten(self, result: PassResult) -> list[Tensor]:
        """Return copies of all that a pass has computed or changed."""
        gradients = [gradient.to_dense() for gradient in result.gradients if gradient is not None]
        parts = [result.loss, *result.reports.values()], gradients, self._list_tensors()
        return [torch_private.flatten_tensors(part).clone() for part in parts if part]

    def _apply_gradients(
        self,
        stacked: StackedClientParameters,
        update: OptimizerStepSettings,
        loss: Tensor,
        raw_gradients: Sequence[Tensor | None],
    ) -> tuple[StackedClientParameters, Tensor]:
        apply = partial(super()._apply_gradients, stacked, update, loss, raw_gradients)
        # Adaptive rates and the steps that a parameter has skipped are kept in Python.
        if raw_gradients is not self._gradients or stacked.adaptive_rates is not None or stacked.skipped_steps:
            return apply()
        kind = self._inputs_kind, update.varying_values
        if kind not in self._updates:
            if len(self._uses) > 16 * MAX_UPDATES:
                self._uses.clear()
            self._uses[kind] += 1
            if self._uses[kind] <= EAGER_USES:
                return apply()
            if len(self._updates) == MAX_UPDATES:
                del self._updates[next(iter(self._updates))]
            self._updates[kind], _ = self.stream.capture(apply)
        self._updates[kind].replay()
        return stacked, loss


def _agree(replayed: Sequence[Tensor], eager: Sequence[Tensor]) -> bool:
    if [tensor.shape for tensor in replayed] != [tensor.shape for tensor in eager]:
        return False
    pairs = zip(replayed, eager, strict=True)
    if torch.are_deterministic_algorithms_enabled():
        differs = [((one != other) & (one.isfinite() | other.isfinite())).any() for one, other in pairs]
    else:
        differs = [(one - other).norm() > _NONDETERMINISTIC_TOLERANCE * other.norm() for one, other in pairs]
    return not torch.stack(differs).any()
