"""Call the client-side hooks of a strategy, such as SCAFFOLD's drift correction, before and after local training.

On a GPU, built-in hooks work on GPU arrays. Custom hooks receive NumPy copies of their arguments.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import cast

import numpy as np
import numpy.typing as npt

from fedsim.clients.device_arrays import Array, get_gpu_tensor
from fedsim.clients.kernels import LaneResult
from fedsim.clients.memory import Memory
from fedsim.clients.storage_formats import Rows
from fedsim.clients.training import Trainer
from fedsim.core import ClientHooks, Task
from fedsim.core.client_hooks import ClientHookInputs, TrainedClients, TrainingAdjustments
from fedsim.core.contracts import Ids
from fedsim.plugins.extension_point import copy_value_if_passed_to_plugin


@dataclass(frozen=True, eq=False)
class _BeforeTrainingHookResults:
    """The inputs and results of a strategy's `before_training` hooks for one group of clients.

    They are saved for the strategy's `after_training` hooks. Each result is a term to add to the clients' gradients.
    """

    clients: Ids
    inputs: ClientHookInputs
    shifts: Sequence[Rows | None]


class ClientHookRunner:
    """Calls a strategy's client-side hooks for one group of clients (a node), and supplies their stored vectors."""

    def __init__(self, hooks: Sequence[ClientHooks], trainer: Trainer, memories: Mapping[str, Memory]) -> None:
        self.hooks, self._trainer, self._memories = hooks, trainer, memories
        self.has_hooks = bool(hooks)
        self._needs_gradients = any(hook.needs_full_gradient for hook in hooks)
        self._needs_fisher = any(hook.needs_fisher for hook in hooks)
        self._started_lanes: dict[int, _BeforeTrainingHookResults] = {}
        self._last_lane: _BeforeTrainingHookResults | None = None
        self.memory_names = tuple(name for hook in hooks for name in hook.stored_vectors)
        assert len(set(self.memory_names)) == len(self.memory_names), (
            f"two hooks store vectors of the same name: {self.memory_names}"
        )

    def make_training_adjustments_fn(self, task: Task) -> Callable[[Ids], TrainingAdjustments] | None:
        """Return a function that gives clients' changes to local training, such as SCAFFOLD's drift correction.

        The function calls the strategy's `before_training` hooks and merges their results.

        Return None if the strategy does not modify local training in this round.
        """
        self._started_lanes, self._last_lane = {}, None
        if not self.hooks and task.instructions.is_empty:
            return None

        def build_adjustments(clients: Ids) -> TrainingAdjustments:
            lane = self._build_hook_inputs(task, clients)
            parts = [hook.before_training(copy_value_if_passed_to_plugin(hook, lane)) for hook in self.hooks]
            if len(clients):
                # Several lanes can begin before one ends. Their first clients identify them.
                self._started_lanes[int(clients[0])] = _BeforeTrainingHookResults(
                    clients, lane, [part.shift for part in parts]
                )
            shifts = [part.shift for part in parts if part.shift is not None]
            starts = [part.start for part in parts if part.start is not None]
            assert len(starts) <= 1, "only one client hook can set the starting parameters"
            shift = _cast_to_float32(sum(shifts[1:], shifts[0])) if shifts else None
            start = _cast_to_float32(starts[0]) if starts else None
            adaptive_lr = next((part.adaptive_lr for part in parts if part.adaptive_lr is not None), None)
            if adaptive_lr is not None and (last := get_gpu_tensor(adaptive_lr.server_update)) is not None:
                adaptive_lr = replace(
                    adaptive_lr, server_update=cast(Array, last)
                )  # On a GPU, `AdaptiveLrScheduler` needs a tensor.
            relative = any(part.delta_from_start for part in parts)
            return TrainingAdjustments(
                shift,
                start,
                task.instructions.proximal_mu,
                task.instructions.lr_factor,
                adaptive_lr=adaptive_lr,
                delta_from_start=relative,
            )

        return build_adjustments

    def call_after_training_hooks(self, task: Task, lane: LaneResult, computed: Rows) -> dict[str, Rows]:
        """Call the strategy's `after_training` hooks for a group of clients that has finished local training.

        Return a dict of the float32 vectors that the hooks compute, such as new control variates.
        """
        # `computed` holds the updates before compression. `lane.deltas` holds them as the server decodes them.
        if not self.hooks:
            return {}
        started = self._started_lanes.pop(int(lane.clients[0]), None)
        if started is None or not _are_same_clients(started.clients, lane.clients):  # A client of the lane has failed.
            started = _BeforeTrainingHookResults(
                lane.clients, self._build_hook_inputs(task, lane.clients), [None] * len(self.hooks)
            )
        self._last_lane, inputs, shifts = started, started.inputs, started.shifts
        effective_lr = task.instructions.lr_factor * self._trainer.compute_effective_step_size(task.round, lane.steps)
        trained = task.params, lane.deltas, lane.clients, lane.personal_state
        fisher = self._trainer.compute_fisher(*trained) if self._needs_fisher else None
        vectors: dict[str, Rows] = {}
        sent = {request.uploaded_vector_name for request in task.sums.values()}
        for hook, shift in zip(self.hooks, shifts, strict=True):
            # A memory that is sent follows the client's true update. The server derives any other memory from the
            # update that it has decoded, so the client must do the same.
            deltas = computed if sent.intersection(hook.stored_vectors) else lane.deltas
            returned = hook.after_training(
                *copy_value_if_passed_to_plugin(
                    hook, (inputs, TrainedClients(deltas, lane.steps, effective_lr, shift, fisher))
                )
            )
            vectors |= {name: _cast_to_float32(rows) for name, rows in returned.items()}
        missing = set(self.memory_names) - set(vectors)
        assert not missing, (
            f"a client hook declares the stored vectors {sorted(missing)}, but `after_training` does not return them"
        )
        return vectors

    def read_stored_client_vectors(self, name: str, clients: Ids) -> tuple[npt.NDArray[np.int64], Rows]:
        """Return which clients have a stored vector called `name`, such as a control variate, and these vectors.

        If the vectors were already read for the strategy's hooks on the same clients, they are not read again.
        """
        if (
            self._last_lane is not None
            and name in self._last_lane.inputs.stored
            and _are_same_clients(self._last_lane.clients, clients)
        ):
            return np.arange(len(clients)), self._last_lane.inputs.stored[name]
        return self._memories[name].read(clients)

    def get_server_copy_of_vector(self, name: str) -> Rows | None:
        """Return the server's copy of a stored vector, such as a control variate, of each client that just trained.

        The result has one row per client. Compression encodes the change from this copy. Return None if no hook stores
        a vector called `name`.
        """
        hook = next((hook for hook in self.hooks if name in hook.stored_vectors), None)
        if hook is None or self._last_lane is None:
            return None
        return _cast_to_float32(
            hook.get_reference_vectors(copy_value_if_passed_to_plugin(hook, self._last_lane.inputs))[name]
        )

    def _build_hook_inputs(self, task: Task, clients: Ids) -> ClientHookInputs:
        stored, seen = {}, np.zeros(len(clients), bool)
        for name in self.memory_names:
            positions, rows = self._memories[name].read(clients)
            stored[name], seen[positions] = _scatter_rows_into_zero_matrix(rows, positions, len(clients)), True
        cohort_rows = np.searchsorted(task.clients, clients)
        return ClientHookInputs(
            round=task.round,
            params=task.params[: self._trainer.layout.size],
            stored=stored,
            has_stored=seen,
            shared=task.instructions.shared,
            per_client={name: values[cohort_rows] for name, values in task.instructions.per_client.items()},
            lr=task.instructions.lr_factor * self._trainer.get_learning_rate(task.round),
            gradient=self._trainer.compute_full_gradients(task.params, clients, task.round)
            if self._needs_gradients
            else None,
        )


def _are_same_clients(first: Ids, second: Ids) -> bool:
    return first is second or np.array_equal(first, second)


def _scatter_rows_into_zero_matrix(rows: Rows, positions: npt.NDArray[np.int64], count: int) -> Rows:
    """Return a matrix of `count` rows that holds `rows` at the indices `positions`, and zeros in all other rows."""
    if len(positions) == count:
        return rows
    scattered = np.zeros((count, rows.shape[1]), np.float32, like=rows)
    scattered[positions] = rows
    return scattered


def _cast_to_float32(rows: Rows) -> Rows:
    return rows.astype(np.float32, copy=False)
