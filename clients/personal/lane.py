"""The object through which a personalization method trains a group of clients (`PersonalLane`)."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Literal

import numpy as np

from fedsim.clients.device_arrays import TrainingDevice
from fedsim.clients.kernels import LaneResult
from fedsim.clients.personal.state import PERSONAL_BUFFERS, PRIVATE_TENSORS
from fedsim.clients.personal.training_phases import TrainingPhase
from fedsim.clients.storage_formats import Rows
from fedsim.core.client_hooks import LocalStep, StepHook
from fedsim.core.parameter_roles import ParameterRoles, Role


class PersonalizedTrainingLane:
    """The interface through which a personalization method reads and trains the models of a group of clients.

    It also gives access to the clients' personal states. All vectors cover the full model, including the parameters
    that stay private to a client.

    Parameters
    ----------
    run : runs one phase of local training. Its result is valid until the next call.
    start : the flat starting model of all clients, or one row per client.
    parts : the named parts of the clients' personal states, each with one row per client.
    export : converts each array before the personalization method receives it.
    """

    # This class implements `PersonalLane`.

    def __init__(
        self,
        run: Callable[[TrainingPhase], LaneResult],
        segments: ParameterRoles,
        device: TrainingDevice,
        round: int,
        start: Rows,
        parts: dict[str, Rows],
        export: Callable[[Rows], Rows],
    ) -> None:
        self.round = round
        self.state = {
            name: export(rows) for name, rows in parts.items() if name not in (PRIVATE_TENSORS, PERSONAL_BUFFERS)
        }
        self._run = run
        self._segments = segments
        self._device = device
        self._export = export
        self._count = len(parts[PRIVATE_TENSORS])
        self._start = start
        self._size = segments.full_layout.size
        self._private = parts[PRIVATE_TENSORS]
        self._personal_buffers = parts[PERSONAL_BUFFERS]
        self._trained_copy = False
        self._examples = np.zeros(self._count, np.int64)
        self._result: LaneResult | None = None
        """The accumulated result of all calls of `train` in this round."""

    @property
    def params(self) -> Rows:
        """The clients' current model parameters, with one row per client."""
        current = self._compute_current_client_models()[..., : self._size]
        return self._export(np.broadcast_to(current, (self._count, self._size)))

    def train(
        self,
        only: Literal["shared", "private"] | None = None,
        *,
        epochs: int | None = None,
        steps: int | None = None,
        batches: str | None = None,
        on_step: StepHook | None = None,
    ) -> None:
        """Train the clients' models. The change of the shared parameters is sent to the server.

        `only` restricts training to the "shared" or to the "private" parameters.
        """
        fixed: dict[str | None, tuple[Role, ...]] = {None: (), "shared": ("private",), "private": ("shared",)}
        if only not in fixed:
            raise ValueError(f"lane.train: `only` must be 'shared', 'private' or None, got {only!r}")
        before = self._copy_updates_of_earlier_phases()
        result = self._run(
            TrainingPhase(
                start=self._compute_current_client_models(),
                is_copy=False,
                epochs=epochs,
                steps=steps,
                batches=batches,
                frozen=self._segments.find_tensor_indices_by_role("frozen", *fixed[only]),
                on_step=on_step and self._wrap_step_hook(on_step),
            )
        )
        self._examples += result.examples
        if before is not None:
            # Rules that normalize by the number of steps need the steps of the shared tensors.
            counted = before.steps if only == "private" else before.steps + result.steps
            reports = dict(before.reports or {})
            for name, rows in (result.reports or {}).items():
                reports[name] = reports.get(name, 0.0) + rows
            result = replace(result, deltas=before.deltas + result.deltas, steps=counted, reports=reports or None)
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
        """Train a second, personal model for each client from the parameters `start`, and return the result.

        This model is not sent to the server.
        """
        self._copy_updates_of_earlier_phases()
        start = self._device.move_array(start.astype(np.float32, copy=False))
        num_buffers = self._personal_buffers.shape[1]
        shift = None
        if proximal_mu:
            shift = self._compute_proximal_gradient_constant(start if anchor is None else anchor, proximal_mu)
        result = self._run(
            TrainingPhase(
                start=self._append_personal_buffers(start),
                is_copy=True,
                epochs=epochs,
                steps=steps,
                batches=batches,
                frozen=self._segments.find_tensor_indices_by_role("frozen"),
                shift=shift,
                decay=proximal_mu,
            )
        )
        self._examples += result.examples
        if result.buffers is not None:
            self._personal_buffers = result.buffers[:, :num_buffers]
            self._trained_copy = True
        return self._export(start + result.deltas)

    def update_buffers(self, params: Rows) -> None:
        """Update the personal models' buffers by a pass over the round's batches in which no parameter moves."""
        num_buffers = self._personal_buffers.shape[1]
        if not num_buffers:
            return
        self._copy_updates_of_earlier_phases()
        start = self._device.move_array(params.astype(np.float32, copy=False))
        frozen = self._segments.find_tensor_indices_by_role("frozen", "shared", "private")
        phase = TrainingPhase(
            start=self._append_personal_buffers(start),
            is_copy=True,
            epochs=None,
            steps=None,
            batches=None,
            frozen=frozen,
        )
        buffers = self._run(phase).buffers
        assert buffers is not None, "the model has buffers"
        self._personal_buffers = buffers[:, :num_buffers]
        self._trained_copy = True

    def _append_personal_buffers(self, params: Rows) -> Rows:
        read_only = self._start[..., self._size + self._personal_buffers.shape[1] :]
        return _append_buffers_to_parameters(_append_buffers_to_parameters(params, self._personal_buffers), read_only)

    def finish(self) -> tuple[LaneResult, dict[str, Rows]]:
        """End a round of personalized training. Return the clients' shared-parameter updates and new personal states.

        Raises
        ------
        ValueError : the personalization method has not called `train`.
        """
        result = self._result
        segments = self._segments
        if result is None:
            raise ValueError("the `train` method of a personalization method must call lane.train() at least once")
        private = self._private[:, : segments.private.size] + segments.extract_params_by_role(result.deltas, "private")
        shared_buffers = None
        personal_buffers = self._personal_buffers
        if result.buffers is not None:
            private = _append_buffers_to_parameters(
                private, segments.extract_buffers_by_role(result.buffers, "private")
            )
            shared_buffers = (
                segments.extract_buffers_by_role(result.buffers, "shared") if segments.shared.buffers.size else None
            )
            if not self._trained_copy:
                personal_buffers = result.buffers[:, : personal_buffers.shape[1]]
        deltas = segments.extract_params_by_role(result.deltas, "shared")
        shared = replace(result, deltas=deltas, buffers=shared_buffers, examples=self._examples)
        return shared, {**self.state, PRIVATE_TENSORS: private, PERSONAL_BUFFERS: personal_buffers}

    def _compute_proximal_gradient_constant(self, anchor: Rows, proximal_mu: float) -> Rows:
        """Return -proximal_mu * anchor, the constant part of the proximal gradient proximal_mu * (weights - anchor).

        The term pulls a client's weights toward the model `anchor`, as in Ditto.
        """
        # If all clients have the same anchor, one row serves them all and stays in the cache.
        rows = anchor[:1] if isinstance(anchor, np.ndarray) and anchor.ndim == 2 and not anchor.strides[0] else anchor
        shift = self._device.move_array((-proximal_mu * rows).astype(np.float32, copy=False))
        return np.broadcast_to(shift, (self._count, self._size))

    def _copy_updates_of_earlier_phases(self) -> LaneResult | None:
        """Copy the clients' updates from the personalization phases so far, before the next phase overwrites them."""
        if self._result is not None:
            self._result = replace(self._result, deltas=self._result.deltas.copy())
        return self._result

    def _compute_current_client_models(self) -> Rows:
        """Return the clients' current parameters and buffers: one row per client, or one vector if all are equal."""
        if self._result is None:
            return self._start
        buffers = self._start[..., self._size :] if self._result.buffers is None else self._result.buffers
        return _append_buffers_to_parameters(self._start[..., : self._size] + self._result.deltas, buffers)

    def _wrap_step_hook(self, hook: StepHook) -> StepHook:
        def call(step: LocalStep) -> Rows | None:
            params = self._export(step.params)
            return hook(replace(step, params=params, gradient=lambda points: self._export(step.gradient(points))))

        return call


def _append_buffers_to_parameters(params: Rows, buffers: Rows) -> Rows:
    """Append the buffers to each client's parameters. `buffers` has one row per client, or is one vector for all."""
    if not buffers.shape[-1]:
        return params
    return np.concatenate([params, np.broadcast_to(buffers, (len(params), buffers.shape[-1]))], axis=1)
