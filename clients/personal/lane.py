"""The lane that `PersonalMethod.train` receives: it turns the method's requests into calls of the kernels."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Literal, Protocol

import numpy as np

from fedsim.clients.device import ArrayDevice
from fedsim.clients.formats import Rows
from fedsim.clients.kernels import LaneResult
from fedsim.clients.personal.state import OWN_BUFFERS, PRIVATE
from fedsim.core.client_hooks import Given, LocalStep, StepHook
from fedsim.core.contracts import Ids
from fedsim.core.segments import Role, Segments


class Phase(Protocol):
    """Trains the clients of a lane once, from whole models (C, d + b) or from a common one (d + b,)."""

    def __call__(
        self, start: Rows, given: Given, epochs: int | None, steps: int | None, batches: str | None, *, copy: bool
    ) -> LaneResult:
        """Return the kernel's result, which is valid until the next call. `copy` is set for a second model."""


class TrainingLane:
    """Implements `PersonalLane`. All vectors are those of the whole model.

    Parameters
    ----------
    start : (C, d + b) the clients' models, or (d + b,) if they all have the same.
    parts : the parts of the clients' states; see `StateLayout`.
    given : the strategy's training inputs.
    export : converts each array that the method receives.
    """

    def __init__(
        self,
        phase: Phase,
        segments: Segments,
        device: ArrayDevice,
        clients: Ids,
        round: int,
        start: Rows,
        parts: dict[str, Rows],
        given: Given,
        export: Callable[[Rows], Rows],
    ) -> None:
        self.round = round
        self.state = {name: export(rows) for name, rows in parts.items() if name not in (PRIVATE, OWN_BUFFERS)}
        self._phase, self._segments, self._device, self._given, self._export = phase, segments, device, given, export
        self._clients, self._start, self._size = clients, start, segments.whole.size
        self._private, self._own_buffers = parts[PRIVATE], parts[OWN_BUFFERS]
        self._trained_copy = False
        self._examples = np.zeros(len(clients), np.int64)
        self._result: LaneResult | None = None
        """The sum of all calls of `train`."""

    @property
    def params(self) -> Rows:
        """The clients' current parameters (C, d)."""
        current = self._compute_models()[..., : self._size]
        return self._export(np.broadcast_to(current, (len(self._clients), self._size)))

    def train(
        self,
        only: Literal["shared", "private"] | None = None,
        *,
        epochs: int | None = None,
        steps: int | None = None,
        batches: str | None = None,
        on_step: StepHook | None = None,
    ) -> None:
        """Train the clients' models; see `PersonalLane.train`."""
        fixed: dict[str | None, tuple[Role, ...]] = {None: (), "shared": ("private",), "private": ("shared",)}
        if only not in fixed:
            raise ValueError(f"lane.train: `only` must be 'shared', 'private' or None, got {only!r}")
        frozen = self._given.frozen | self._segments.find_indices("frozen", *fixed[only])
        given = replace(self._given, frozen=frozen, on_step=on_step and self._wrap(on_step))
        before, start = self._keep_result(), self._compute_models()
        result = self._phase(start, given, epochs, steps, batches, copy=False)
        self._examples += result.examples
        if before is not None:
            # Rules that normalize by the number of steps need the steps of the shared tensors.
            counted = before.steps if only == "private" else before.steps + result.steps
            result = replace(result, deltas=before.deltas + result.deltas, steps=counted)
        elif only == "private":
            result = replace(result, steps=np.zeros_like(result.steps))
        self._result = result

    def train_copy(
        self,
        start: Rows,
        *,
        anchor: Rows | None = None,
        proximal_mu: float = 0.0,
        epochs: int | None = None,
        steps: int | None = None,
        batches: str | None = "copy",
    ) -> Rows:
        """Train a second model; see `PersonalLane.train_copy`."""
        self._keep_result()
        start, shift = self._device.put(start.astype(np.float32, copy=False)), None
        if proximal_mu and anchor is not None:
            # Kernels pull toward the start, and mu (v - anchor) = mu (v - start) + mu (start - anchor).
            shift = (start - anchor).astype(np.float32, copy=False)
            shift *= proximal_mu
        frozen = self._given.frozen | self._segments.find_indices("frozen")
        given = Given(shift, pull=proximal_mu, taken=self._given.taken, draws=self._given.draws, frozen=frozen)
        owned = self._own_buffers.shape[1]
        models = _join(_join(start, self._own_buffers), self._start[..., self._size + owned :])
        result = self._phase(models, given, epochs, steps, batches, copy=True)
        self._examples += result.examples
        if result.buffers is not None:
            self._own_buffers, self._trained_copy = result.buffers[:, :owned], True
        return self._export(start + result.deltas)

    def finish(self) -> tuple[LaneResult, dict[str, Rows]]:
        """Return the result for the shared tensors, and the new parts of the clients' states.

        Raises
        ------
        ValueError : the method has not called `train`.
        """
        result, segments = self._result, self._segments
        if result is None:
            raise ValueError("the personalization method must call lane.train()")
        private = self._private[:, : segments.private.size] + segments.take(result.deltas, "private")
        shared_buffers, own_buffers = None, self._own_buffers
        if result.buffers is not None:
            private = _join(private, segments.take_buffers(result.buffers, "private"))
            shared_buffers = segments.take_buffers(result.buffers, "shared") if segments.shared.buffers.size else None
            if not self._trained_copy:
                own_buffers = result.buffers[:, : own_buffers.shape[1]]
        deltas = segments.take(result.deltas, "shared")
        shared = replace(result, deltas=deltas, buffers=shared_buffers, examples=self._examples, kept=None)
        return shared, {**self.state, PRIVATE: private, OWN_BUFFERS: own_buffers}

    def _keep_result(self) -> LaneResult | None:
        """Copy the updates so far out of the kernel's buffer, which its next call overwrites."""
        if self._result is not None:
            self._result = replace(self._result, deltas=self._result.deltas.copy())
        return self._result

    def _compute_models(self) -> Rows:
        """Return the current models (C, d + b), or the common one (d + b,)."""
        if self._result is None:
            return self._start
        buffers = self._start[..., self._size :] if self._result.buffers is None else self._result.buffers
        return _join(self._start[..., : self._size] + self._result.deltas, buffers)

    def _wrap(self, hook: StepHook) -> StepHook:
        def call(step: LocalStep) -> Rows | None:
            params = self._export(step.params)
            return hook(replace(step, params=params, gradient=lambda points: self._export(step.gradient(points))))

        return call


def _join(params: Rows, buffers: Rows) -> Rows:
    """Append buffers (C, b) or (b,) to parameters (C, d)."""
    if not buffers.shape[-1]:
        return params
    return np.concatenate([params, np.broadcast_to(buffers, (len(params), buffers.shape[-1]))], axis=1)
