"""Local training and storage in float64, with which the conformance checks run the client pipeline."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from fedsim.conformance.quadratic_steps import GradientHooks, NeedsNetworkError, runs_on_quadratics
from fedsim.core import ClientHookInputs, ClientHooks, LocalStep, TrainingAdjustments
from fedsim.core.aggregation_requests import DELTA, Vector
from fedsim.core.client_hooks import Rows
from fedsim.core.contracts import Ids


@dataclass(frozen=True)
class QuadraticLane:
    """The result of gradient descent for some clients."""

    clients: Ids
    deltas: Rows
    losses: Vector
    steps: Ids
    buffers: None = None
    personal_state: None = None
    reports: Mapping[str, Rows] | None = None


@dataclass(frozen=True)
class QuadraticClients:
    """Clients that take `steps` steps of gradient descent on k_i / 2 ||w - c_i||^2.

    Of the hooks that are written in PyTorch, `adjust_gradient` runs if its class also has `after_training` and needs no
    network. The others have no effect here.
    """

    centers: Vector
    curvature: Vector
    steps: int
    lr: float
    num_classes = 0

    @property
    def num_clients(self) -> int:
        return len(self.centers)

    @property
    def num_examples(self) -> Ids:
        return np.ones(self.num_clients, np.int64)

    def label_counts(self, clients: Ids) -> Ids:
        return np.zeros((len(clients), 0), np.int64)

    def get_learning_rate(self, round: int) -> float:
        return self.lr

    def compute_effective_step_size(self, round: int, steps: Ids) -> Vector:
        return steps * np.float64(self.lr)

    def compute_full_gradients(self, params: Rows, clients: Ids, round: int = 0) -> Rows:
        gradients: Rows = self.curvature[clients, None] * (params - self.centers[clients])
        return gradients

    def compute_losses(self, params: Rows, clients: Ids) -> Vector:
        losses: Vector = 0.5 * self.curvature[clients] * np.square(params - self.centers[clients]).sum(axis=1)
        return losses

    def compute_fisher(self, params: Rows, deltas: Rows, clients: Ids, personal: Rows | None = None) -> Rows:
        return np.broadcast_to(self.curvature[clients, None], deltas.shape)

    def train(self, params: Vector, clients: Ids, adjustments: TrainingAdjustments) -> QuadraticLane:
        """Train the clients from `params`."""
        if step_hooks := [(hook, inputs) for hook, inputs in adjustments.step_hooks if runs_on_quadratics(hook)]:
            # `fedsim check` also runs the rule with a network, where a true error is reported.
            with suppress(NeedsNetworkError):
                return self._descend(params, clients, adjustments, step_hooks)
        return self._descend(params, clients, adjustments, ())

    def _descend(
        self,
        params: Vector,
        clients: Ids,
        adjustments: TrainingAdjustments,
        step_hooks: Sequence[tuple[ClientHooks, ClientHookInputs]],
    ) -> QuadraticLane:
        shape = (len(clients), len(params))
        lr = self.lr * adjustments.lr_factor
        start = np.broadcast_to(params if adjustments.start is None else adjustments.start, shape)
        shift = 0.0 if adjustments.shift is None else adjustments.shift
        trains = np.full(shape, not adjustments.frozen) & (True if adjustments.mask is None else adjustments.mask)
        local = np.array(start)
        losses = np.zeros(len(clients))
        hooks = GradientHooks(step_hooks, start, {})
        for number in range(1, self.steps + 1):
            gradient = self.compute_full_gradients(local, clients)
            losses += 0.5 * (gradient * (local - self.centers[clients])).sum(axis=1) / self.steps
            if step_hooks:
                gradient = hooks.adjust(gradient, local, number, lr, is_last=number == self.steps)
            if adjustments.on_step is not None:
                rows = np.arange(len(clients))
                step = LocalStep(rows, local.copy(), lr, lambda at: self.compute_full_gradients(at, clients))
                gradient = gradient if (replaced := adjustments.on_step(step)) is None else replaced
            pull = adjustments.proximal_mu * (local - start) + adjustments.decay * local
            local -= lr * (gradient + pull + shift) * trains
        deltas = local - (start if adjustments.delta_from_start else params)
        return QuadraticLane(clients, deltas, losses, np.full(len(clients), self.steps), reports=hooks.reports or None)


@dataclass
class DenseStore:
    """The stored arrays (N, ...) of all clients. A write replaces an array, so that earlier states stay valid."""

    arrays: dict[str, Rows]
    seen: npt.NDArray[np.bool_]

    def __contains__(self, name: str) -> bool:
        return name in self.arrays

    def has_stored(self, name: str, clients: Ids) -> npt.NDArray[np.bool_]:
        return self.seen[clients]

    def read(self, name: str, clients: Ids, *, copy: bool = True) -> tuple[Ids, Rows]:
        rows = self.arrays[name]
        return np.arange(len(clients)), rows.reshape(len(rows), -1)[clients]

    def write(self, lane: QuadraticLane, vectors: Mapping[str, Rows], *, with_update: bool) -> None:
        for name in self.arrays.keys() & vectors.keys():
            if with_update or name != DELTA:
                self.overwrite(name, lane.clients, vectors[name])
        self.seen = self.seen.copy()
        self.seen[lane.clients] = True

    def overwrite(self, name: str, clients: Ids, row: Rows) -> None:
        self.arrays[name] = self.arrays[name].copy()
        self.arrays[name][clients] = row

    def view_vectors(self, name: str, clients: Ids) -> dict[int, Rows] | None:
        return None

    def round_to_storage_format(self, name: str, clients: Ids, rows: Rows) -> Rows:
        return rows

    def move_array(self, array: Rows) -> Rows:
        return array
