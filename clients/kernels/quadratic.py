"""Local training on the quadratic toy problem, whose gradients have a closed form.

Client i minimizes f_i(w) = curvature_i / 2 ||w - c_i||^2, where c_i is its center.
"""

from __future__ import annotations

from functools import partial

import numpy as np
import numpy.typing as npt
import torch

from fedsim.clients.kernels.base import LaneResult
from fedsim.clients.kernels.optimizer_step_settings import OptimizerStepSettings
from fedsim.clients.kernels.stacked_parameters import (
    StackedClientParameters,
    flatten_optimizer_state,
    unflatten_optimizer_state,
)
from fedsim.core import LocalTrainingConfig, rng
from fedsim.core.client_hooks import NO_ADJUSTMENTS, LocalStep, TrainingAdjustments
from fedsim.core.contracts import Ids, Parameters
from fedsim.data import QuadraticData
from fedsim.optimizers.adaptive_lr import AdaptiveLrScheduler

Matrix = npt.NDArray[np.float64]


class QuadraticKernel:
    """Trains several clients at once on the quadratic toy problem, with exact gradients plus optional Gaussian noise.

    The gradient at w is curvature * (w - center) + noise * z, where z ~ N(0, I) is seeded by (seed, round, client,
    step). The arithmetic is float64, and the update is rounded to float32 once, so small examples with halves and
    quarters are exact. Every client has one example, so an epoch is one step.
    """

    name = "quadratic"

    def __init__(self, data: QuadraticData, work: LocalTrainingConfig, seed: int) -> None:
        self._data, self._work, self._seed = data, work, seed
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
        update = self._update.for_round(round, adjustments)
        work = update.work
        centers, curvature = self._data.centers[clients], self._data.curvature[clients, None]
        start = np.broadcast_to(params.astype(np.float64), centers.shape)
        local = start.copy()
        slots, earlier_steps = np.zeros((len(clients), update.optimizer.num_state_vectors, local.shape[1])), None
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
        steps = work.local_steps or work.epochs or 1
        key = rng.derive_round_rng_keys(self._seed, "noise", adjustments.get_rounds_for_rng_seed(round))
        for step in range(steps):
            offset = local - centers  # (C, d)
            losses += 0.5 * curvature[:, 0] * (offset * offset).sum(axis=1)
            gradient = curvature * offset
            noise = (
                self._data.noise * _draw_gaussian_gradient_noise(key, clients, step, centers.shape[1])
                if self._data.noise
                else None
            )
            if adjustments.on_step is not None:
                compute_gradient = partial(_compute_gradient, centers, curvature, noise)
                hook_gradient = adjustments.on_step(
                    LocalStep(
                        np.arange(len(clients)), local.copy(), update.for_local_step(step + 1).rate, compute_gradient
                    )
                )
                if hook_gradient is not None:
                    gradient, noise = np.array(hook_gradient, np.float64), None
            if update.is_heavy_ball:
                # For all other steps, `StackedClientParameters.apply_gradients` adds these terms.
                gradient = gradient + work.weight_decay * local + work.proximal_mu * (local - start)
            if noise is not None:
                gradient += noise
            if adjustments.shift is not None:
                gradient += adjustments.shift + adjustments.decay * local if adjustments.decay else adjustments.shift
            _apply_optimizer_step(update.for_local_step(step + 1), local, start, slots, earlier_steps, gradient, pacing)
        step_counts = np.full(len(clients), steps, np.int64)
        return LaneResult(
            clients=clients,
            deltas=(local - start).astype(np.float32),
            losses=losses / steps,
            steps=step_counts,
            examples=step_counts,
            optimizer_state=flatten_optimizer_state(
                update.optimizer, slots.reshape(len(clients), -1).astype(np.float32), step_counts, optimizer_state
            ),
        )


def _compute_gradient(centers: Matrix, curvature: Matrix, noise: Matrix | None, points: Matrix) -> Matrix:
    gradient = curvature * (points - centers)
    return gradient if noise is None else gradient + noise


def _apply_optimizer_step(
    update: OptimizerStepSettings,
    local: Matrix,
    start: Matrix,
    slots: Matrix,
    earlier_steps: npt.NDArray[np.float64] | None,
    gradient: Matrix,
    pacing: AdaptiveLrScheduler | None,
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
