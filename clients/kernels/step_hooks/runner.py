"""Run step hooks inside a kernel.

A kernel holds a `StepHookRunner`, and opens it for each lane. Hooks that only change batches leave the kernel's own
step in place. Hooks on the loss or the gradient replace it by a general step with autograd.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cached_property
from typing import Any, ClassVar, TypeVar

import numpy.typing as npt
from torch import Tensor

from fedsim.clients.kernels.step_hooks.lane import LaneInputs, Positions, StepHookRunner
from fedsim.clients.kernels.step_hooks.models import StepModel
from fedsim.clients.kernels.step_hooks.step import Reports, Step
from fedsim.core import rng
from fedsim.core.client_hooks import TrainingAdjustments
from fedsim.core.contracts import Ids, Parameters
from fedsim.models.modules import random_generators
from fedsim.plugins.randomness import rejecting_unseeded_generators

Result = TypeVar("Result")


@contextmanager
def open_step_hooks(
    runner: StepHookRunner | None,
    adjustments: TrainingAdjustments,
    params: Parameters | Tensor,
    clients: Ids,
    round: int,
    *,
    is_nested: bool = False,
) -> Iterator[LaneHooks | None]:
    """Provide the step hooks of a lane that starts from `params`, or None if there are none.

    `is_nested` says that another lane with the same hooks is open, and guards the generators and the module.
    """
    if not adjustments.step_hooks:
        yield None
        return
    assert runner is not None, "a kernel needs a runner for TrainingAdjustments.step_hooks"
    if runner.device.type != "cpu":
        runner.module.to(runner.device)
    hooks = LaneHooks(runner, adjustments, params, clients, round)
    if is_nested:
        yield hooks
        return
    with ExitStack() as stack:
        if hooks.runs_user_code:
            stack.enter_context(random_generators.restoring_generators(runner.device))
            stack.enter_context(rejecting_unseeded_generators())
        stack.enter_context(runner.recorder.attached(hooks.feature_layers))
        yield hooks


class LaneHooks(LaneInputs):
    """Runs the step hooks of one lane, and keeps the sums that they report."""

    step_type: ClassVar[type[Step]] = Step

    @cached_property
    def _sums(self) -> Reports:
        return {}

    @cached_property
    def _last_reported_step(self) -> list[int]:
        return [0] * len(self.clients)

    def begin_step(
        self,
        row: int,
        number: int,
        lr: float,
        batch: tuple[Tensor, Tensor],
        positions: Positions,
        get_model: Callable[[], StepModel],
        *,
        is_last: bool | None = None,
    ) -> Step:
        """Return a client's step, with the batch that the hooks have made."""
        used = positions[: batch[0].shape[0]]
        step = self.step_type(self, row, number, lr, *batch, used, get_model, known_is_last=is_last)
        if self.batch_hooks:
            self.seed_generators(step, "batch hooks")
            step.run_batch_hooks(self.batch_hooks)
            self.add_reports([row], {name: value[None] for name, value in step.reports.items()})
        return step

    def derive_key(self, step: Step, purpose: str) -> int | None:
        """Return the seed of the global generators in a step, or None if no code draws from them."""
        if not self.runs_user_code:
            return None
        return rng.derive_rng_key(self.runner.seed, purpose, step.round, step.client, step.number)

    def seed_generators(self, step: Step, purpose: str) -> None:
        if (key := self.derive_key(step, purpose)) is not None:
            random_generators.seed_global_generators(key, self.runner.device)

    def compute_gradient(self, step: Step) -> tuple[Tensor, Tensor]:
        """Return the task's loss and the adjusted flat gradient of a client's step."""
        return self._run_pass(step, lambda own: own.compute_gradient(self.gradient_hooks))

    def compute_gradient_tensors(self, step: Step) -> tuple[Tensor, list[Tensor]]:
        """Like `compute_gradient`, with one gradient for each parameter tensor, which the caller may overwrite."""
        return self._run_pass(step, Step.compute_gradient_tensors)

    def _run_pass(self, step: Step, compute: Callable[[Step], Result]) -> Result:
        # This is the key with which `SequentialKernel` seeds a module, so hooks change no dropout mask.
        self.seed_generators(step, "draws")
        step = step.copy_with(reports={})
        result = compute(step)
        assert isinstance(step.row, int)
        self.record_step([step.row], step.number, {name: value[None] for name, value in step.reports.items()})
        return result

    def record_step(self, rows: list[int], number: int, reports: Reports) -> None:
        """Keep the reports of some clients' step. If `on_step` computes several gradients, only the first counts."""
        if self._last_reported_step[rows[0]] < number:
            for row in rows:
                self._last_reported_step[row] = number
            self.add_reports(rows, reports)

    def add_reports(self, rows: list[int], reports: Reports) -> None:
        """Add one row of reports for each of some clients to their sums."""
        # A list as an index takes longer than a small model's step.
        index = slice(rows[0], rows[0] + 1) if len(rows) == 1 else rows
        for name, values in reports.items():
            if name not in self._sums:
                self._sums[name] = values.new_zeros((len(self.clients), *values.shape[1:]))
            self._sums[name][index] += values

    def read_reports(self) -> dict[str, npt.NDArray[Any]] | None:
        """Return the reported sums, each with one row per client."""
        return {name: sums.cpu().numpy() for name, sums in self._sums.items()} or None
