"""Local training on the quadratic toy problem, whose gradients have a closed form.

Client i minimizes f_i(w) = curvature_i / 2 ||w - c_i||^2, where c_i is its center.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from fedsim.clients.kernels.base import LaneResult
from fedsim.clients.kernels.optimizer_step_settings import OptimizerStepSettings
from fedsim.clients.kernels.stacked_parameters import (
    StackedClientParameters,
    flatten_optimizer_state,
    get_gradient_shift,
    unflatten_optimizer_state,
)
from fedsim.clients.kernels.step_hooks.lane import StepHookRunner
from fedsim.clients.kernels.step_hooks.models import FunctionalModel
from fedsim.clients.kernels.step_hooks.runner import LaneHooks, open_step_hooks
from fedsim.core import LocalTrainingConfig, TargetSpec, rng
from fedsim.core.client_hooks import NO_ADJUSTMENTS, LocalStep, TrainingAdjustments
from fedsim.core.contracts import Ids, Parameters
from fedsim.core.group_lengths import count_planned_steps
from fedsim.data import QuadraticData
from fedsim.optimizers.adaptive_lr import AdaptiveLrScheduler
from fedsim.task import Loss

Matrix = npt.NDArray[np.float64]


class QuadraticKernel:
    """Trains several clients at once on the quadratic toy problem, with exact gradients plus optional Gaussian noise.

    The gradient at w is curvature * (w - center) + noise * z, where z ~ N(0, I) is seeded by (seed, round, client,
    step). The arithmetic is float64, and the update is rounded to float32 once, so small examples with halves and
    quarters are exact. Every client has one example, so an epoch is one step.
    """

    name = "quadratic"

    def __init__(
        self, data: QuadraticData, work: LocalTrainingConfig, seed: int, hook_runner: StepHookRunner | None = None
    ) -> None:
        self._hook_runner = hook_runner
        self._data = data
        self._work = work
        self._seed = seed
        self._update = OptimizerStepSettings.from_config(work)

    @np.errstate(over="ignore", invalid="ignore")  # The check of the updates reports an overflow and names the client.
    def train(
        self,
        params: Parameters,
        clients: Ids,
        round: int,
        optimizer_state: npt.NDArray[np.float32] | None = None,
        adjustments: TrainingAdjustments = NO_ADJUSTMENTS,
    ) -> LaneResult:
        """Train a group of clients on their quadratic objectives for one round, and return their updates."""
        with open_step_hooks(self._hook_runner, adjustments, params, clients, round) as hooks:
            return self._train(params, clients, round, optimizer_state, adjustments, hooks)

    def _train(
        self,
        params: Parameters,
        clients: Ids,
        round: int,
        optimizer_state: npt.NDArray[np.float32] | None,
        adjustments: TrainingAdjustments,
        hooks: LaneHooks | None,
    ) -> LaneResult:
        update = self._update.for_round(round, adjustments)
        work = update.work
        centers = self._data.centers[clients]
        curvature = self._data.curvature[clients, None]
        start = np.broadcast_to(params.astype(np.float64), centers.shape)
        local = start.copy()
        slots = np.zeros((len(clients), update.optimizer.num_state_vectors, local.shape[1]))
        earlier_steps = None
        if optimizer_state is not None and update.optimizer.num_state_vectors:
            stored_vectors, earlier_steps = unflatten_optimizer_state(
                optimizer_state, local.shape[1], update.optimizer.num_state_vectors
            )
            slots[:] = stored_vectors
        pacing = (
            None
            if adjustments.adaptive_lr is None
            else AdaptiveLrScheduler(adjustments.adaptive_lr, adjustments.lr_factor)
        )
        losses = np.zeros(len(clients))
        shift = get_gradient_shift(adjustments, *local.shape)
        fixed = () if adjustments.mask is None else (torch.from_numpy(~np.asarray(adjustments.mask)),)
        steps = count_planned_steps(self._work, np.ones(len(clients), np.int64), clients)
        if adjustments.max_steps is not None:
            steps = np.minimum(steps, adjustments.max_steps)
        key = rng.derive_round_rng_keys(self._seed, "noise", adjustments.get_rounds_for_rng_seed(round))
        for step in range(steps.max(initial=0)):
            active = np.flatnonzero(steps > step)
            # All rows take the step, and those of clients that have finished are put back.
            finished = [(array, array[steps <= step]) for array in (local, slots, losses) if len(active) < len(steps)]
            settings = update.for_local_step(step + 1)
            noise = (
                self._data.noise * _draw_gaussian_gradient_noise(key, clients, step, centers.shape[1])
                if self._data.noise
                else None
            )
            compute_gradient: Callable[[Matrix], Matrix] = partial(_compute_gradient, centers, curvature, noise)
            if hooks is None:
                offset = local - centers
                losses += 0.5 * curvature[:, 0] * (offset * offset).sum(axis=1)
                gradient = curvature * offset
            else:
                hooked = _HookedStep(hooks, step + 1, settings.rate, local, noise, steps)
                gradient = hooked.compute_gradient(local)
                noise = None
                losses += hooked.losses
                compute_gradient = hooked.compute_gradient
            if adjustments.on_step is not None:
                of_active = partial(_compute_active_gradient, compute_gradient, local, active)
                hook_gradient = adjustments.on_step(LocalStep(active, local[active], settings.rate, of_active))
                if hook_gradient is not None:
                    gradient[active] = hook_gradient
                    noise = None
            if update.is_heavy_ball:
                # For all other steps, `StackedClientParameters.apply_gradients` adds these terms.
                gradient = gradient + work.weight_decay * local + work.proximal_mu * (local - start)
            if noise is not None:
                gradient += noise
            if shift is not None:
                gradient += shift + adjustments.decay * local if adjustments.decay else shift
            _apply_optimizer_step(settings, local, start, slots, earlier_steps, gradient, pacing, fixed)
            for array, rows in finished:
                array[steps <= step] = rows
        return LaneResult(
            clients=clients,
            deltas=(local - start).astype(np.float32),
            losses=losses / steps,
            steps=steps,
            examples=steps,
            optimizer_state=flatten_optimizer_state(
                update.optimizer, slots.reshape(len(clients), -1).astype(np.float32), steps, optimizer_state
            ),
            reports=None if hooks is None else hooks.read_reports(),
        )


@dataclass(frozen=True, kw_only=True)
class QuadraticLoss(Loss):
    """The objective as a loss: the output of the model `point` is the squared distance, and y is the curvature."""

    kind: str = "quadratic"

    def compute_per_example(self, output: Tensor, y: Tensor) -> Tensor:
        return 0.5 * y * output

    def count_output_units(self, targets: TargetSpec) -> int:
        return 1

    def find_target_mismatch(self, targets: TargetSpec) -> str | None:
        return None


class QuadraticHookRunner(StepHookRunner):
    """Gives hooks a client's only example in float64: x is its center, and y its curvature."""

    def read_examples(self, client: int, positions: Ids, round: int, number: int) -> tuple[Tensor, Tensor]:
        assert isinstance(self.data, QuadraticData)
        rows = np.full(len(positions), client)
        return torch.from_numpy(self.data.centers[rows]), torch.from_numpy(self.data.curvature[rows])


class _HookedStep:
    """One local step of the active clients of a lane, computed with autograd so that step hooks can change it."""

    def __init__(
        self, hooks: LaneHooks, number: int, lr: float, local: Matrix, noise: Matrix | None, steps: Ids
    ) -> None:
        self._hooks = hooks
        self._noise = noise
        self.losses = np.zeros(len(local))
        only = np.zeros(1, np.int64)
        self._steps = {}
        for row in np.flatnonzero(steps >= number).tolist():
            batch = hooks.runner.read_examples(int(hooks.clients[row]), only, 0, number)
            get_model = partial(self._place_model, local, row)
            is_last = number == int(steps[row])
            self._steps[row] = hooks.begin_step(row, number, lr, batch, only, get_model, is_last=is_last)

    def compute_gradient(self, points: Matrix) -> Matrix:
        gradients = np.zeros(points.shape)
        for row, step in self._steps.items():
            moved = replace(step, get_model=partial(self._place_model, points, row))
            loss, gradient = self._hooks.compute_gradient(moved)
            self.losses[row] = loss.item()
            gradients[row] = gradient.numpy()
        return gradients

    def _place_model(self, points: Matrix, row: int) -> FunctionalModel:
        runner = self._hooks.runner
        params = torch.tensor(points[row], dtype=torch.float64)
        noise = None if self._noise is None else torch.from_numpy(self._noise[row])
        return FunctionalModel(runner.module, runner.recorder, runner.layout, params, gradient_noise=noise)


def _compute_gradient(centers: Matrix, curvature: Matrix, noise: Matrix | None, points: Matrix) -> Matrix:
    gradient = curvature * (points - centers)
    return gradient if noise is None else gradient + noise


def _compute_active_gradient(compute: Callable[[Matrix], Matrix], local: Matrix, active: Ids, points: Matrix) -> Matrix:
    everyone = local.copy()
    everyone[active] = points
    return compute(everyone)[active]


def _apply_optimizer_step(
    update: OptimizerStepSettings,
    local: Matrix,
    start: Matrix,
    slots: Matrix,
    earlier_steps: npt.NDArray[np.float64] | None,
    gradient: Matrix,
    pacing: AdaptiveLrScheduler | None,
    fixed: tuple[Tensor, ...],
) -> None:
    """Take one optimizer step on the clients' parameters `local`, in place. All arrays have one row per client."""
    if update.is_heavy_ball:
        if update.optimizer.num_state_vectors:
            gradient = slots[:, 0] = update.work.momentum * slots[:, 0] + gradient
        local -= update.rate * gradient
        return
    vectors = tuple(torch.from_numpy(slots[:, slot]) for slot in range(slots.shape[1]))
    stacked = StackedClientParameters(
        (torch.from_numpy(local),),
        (torch.from_numpy(np.array(start)),),  # A copy, because torch warns about read-only arrays.
        (vectors,),
        None if earlier_steps is None else torch.from_numpy(earlier_steps),
        adaptive_rates=pacing,
        fixed=fixed,
    )
    stacked.apply_gradients(update, [torch.from_numpy(gradient)])


def _draw_gaussian_gradient_noise(key: rng.Key, clients: Ids, step: int, size: int) -> Matrix:
    """Return `size` standard normal numbers per client for one local step, by the Box-Muller transform."""
    coordinates = np.arange(size)[None, :]
    radius = rng.draw_uniforms(key, clients[:, None], step, coordinates, 0)
    angle = rng.draw_uniforms(key, clients[:, None], step, coordinates, 1)
    # `radius` can be 0, but 1 - radius cannot.
    normals: Matrix = np.sqrt(-2.0 * np.log1p(-radius)) * np.cos(2.0 * np.pi * angle)
    return normals
