"""Local training with a personalization method. The server sees only the shared parameters of the model."""

from __future__ import annotations

from collections.abc import Callable
from copy import copy, deepcopy
from dataclasses import replace
from functools import partial
from math import isfinite
from typing import Any, cast

import numpy as np
import numpy.typing as npt
import torch

from fedsim.clients.custom.kernel import CustomTrainingInputs
from fedsim.clients.device_arrays import CPU, TrainingDevice, get_gpu_tensor, view_array_as_tensor, view_tensor_as_array
from fedsim.clients.kernels import LaneResult
from fedsim.clients.kernels.step_hooks.checks import PersonalizedHook
from fedsim.clients.memory import Memory
from fedsim.clients.personal.lane import PersonalizedTrainingLane
from fedsim.clients.personal.private_tensor_selection import assign_shared_private_or_frozen
from fedsim.clients.personal.state import PERSONAL_BUFFERS, PRIVATE_TENSORS, PersonalStateLayout
from fedsim.clients.personal.training_phases import (
    PersonalizationPhaseTrainers,
    TrainingPhase,
)
from fedsim.clients.storage_formats import Rows
from fedsim.clients.training import Trainer, check_update_clipping
from fedsim.core import ScenarioError
from fedsim.core.client_hooks import NO_ADJUSTMENTS, TrainingAdjustments
from fedsim.core.contracts import Ids, Parameters, Vector
from fedsim.core.personalization import PersonalMethod
from fedsim.models.traits import read_model_traits
from fedsim.plugins.errors import PluginError, PluginNonFiniteError
from fedsim.plugins.extension_point import PluginConfig


def find_full_model_trainer(trainer: Trainer) -> Trainer:
    """Return the trainer whose flat models include the private and frozen tensors."""
    return trainer.full_model_trainer if isinstance(trainer, PersonalTrainer) else trainer


class PersonalTrainer(Trainer):
    """Trains clients with a personalization method, and exposes only the shared parameters to the rest of fedsim.

    Model vectors in arguments and results omit the clients' private tensors, unless a method says otherwise. Training
    reads each client's personal state, such as its private layers, and returns the new state for the caller to store.

    Parameters
    ----------
    full_model_trainer : the trainer of the full model, including its private parameters.
    method : the personalization method.
    clip_update : the norm to which the shared part of each update is clipped, or None.

    Raises
    ------
    ScenarioError : the method does not fit the model.
    """

    # `layout` covers only the shared tensors too. Each node has its own instance (see `with_personal_state_store`),
    # which reads its clients' personal states from `memory`. Training returns the new states in
    # `LaneResult.personal_state`, and the node stores them for the clients that did not fail.

    name = "personal"

    def __init__(self, whole: Trainer, method: PersonalMethod, clip_update: float | None) -> None:
        vars(self).update(vars(whole))  # The settings and the kernel are those of the whole model.
        self.full_model_trainer = whole
        self.method = method
        self.work = replace(self.work, clip_update=clip_update)
        self.segments = assign_shared_private_or_frozen(
            whole.module, whole.layout, method, self._config.private_tensor_patterns, self._read_inputs_for_head()
        )
        self.layout = self.segments.shared
        self.lane_splitter = None
        check_update_clipping(clip_update, self.layout)
        # Custom training and the quadratic problem take and return NumPy arrays.
        self._arrays = CPU if self.kernel_choice.kernel in ("custom", "quadratic") else TrainingDevice(self._device)
        self._initial = whole.create_initial_model(*((0,) if read_model_traits(self._config).has_per_node_init else ()))
        self._frozen = self._arrays.move_array(self.segments.extract_params_by_role(self._initial, "frozen"))
        self._state_layout = PersonalStateLayout(method, self.segments, self._initial, self._arrays)
        self.personal_state_size = self._state_layout.size
        self.memory = Memory(self.personal_state_size, device=self._arrays)
        self._phases = PersonalizationPhaseTrainers(whole, replace(self.work, clip_update=None), self._seed)
        self._default_adjustments = replace(
            NO_ADJUSTMENTS, private=self.segments.find_tensor_indices_by_role("private")
        )

    def _read_inputs_for_head(self) -> torch.Tensor | None:
        """Return inputs for the forward pass that finds the head, or None to take the layer that was declared last."""
        # The built-in modules declare their layers in order.
        if not self._config.is_custom_module:
            return None
        rows = self._data.rows(np.array([self._counts.argmax()]), np.zeros((1, 2), np.int64))
        return torch.tensor(rows.x[0], device=self._device)

    def with_personal_state_store(self, memory: Memory) -> PersonalTrainer:
        """Return a copy of this trainer that reads the clients' personal states from `memory`.

        The copy uses the same `nn.Module` as this trainer.
        """
        other = copy(self)
        other.memory = memory
        return other

    def describe(self) -> str:
        """Return a log line that says how clients train, and how many parameters are shared, private and frozen."""
        segments = self.segments
        counts = {"shared": segments.shared.size, "private": segments.private.size}
        counts["frozen"] = segments.full_layout.size - sum(counts.values())
        sizes = ", ".join(f"{count:,} {role}" for role, count in counts.items() if count)
        return f"{self.full_model_trainer.describe()}; {self.method.method} with {sizes} parameters"

    def create_initial_model(self, *numbers: int) -> Parameters:
        """Return the initial values of the parameters and buffers that are shared with the server, as a flat vector."""
        return self.segments.extract_params_by_role(
            self.full_model_trainer.create_initial_model(*numbers), "shared"
        ).copy()

    def build_full_model(self, params: Parameters) -> Parameters:
        """Expand the server's shared parameters to a full flat model, with initial values in all other tensors."""
        whole = self._initial.copy()
        self.segments.insert_params_by_role(whole, "shared", params)
        return whole

    def to_state_dict(self, params: Parameters) -> dict[str, npt.NDArray[Any]]:
        """Convert the server's shared parameters to a full `state_dict`, with initial values in other tensors."""
        return self.full_model_trainer.to_state_dict(self.build_full_model(params))

    @property
    def personal_tensor_names(self) -> tuple[str, ...]:
        """The names of the tensors in which a client's personalized model can differ from the server's model."""
        layout = self.segments.full_layout
        names = layout.names + layout.buffers.writable_names
        if (
            self._state_layout.method_vector_names
            or type(self.method).get_evaluation_params is not PersonalMethod.get_evaluation_params
        ):
            return names
        personal_tensors = self.segments.private_names.union(super().personal_tensor_names)
        return tuple(name for name in names if name in personal_tensors)

    def build_client_models(self, params: Parameters, clients: Ids) -> tuple[Rows, npt.NDArray[np.bool_]]:
        """Return each client's full personalized model, and a mask of the clients that have a stored personal state."""
        states, seen = self._read_personal_states(clients)
        parts = self._state_layout.unpack(states)
        models = self._assemble_full_client_models(params, parts[PRIVATE_TENSORS])
        size = self.segments.full_layout.size
        state = {
            name: self._copy_array_if_method_is_plugin(parts[name]) for name in self._state_layout.method_vector_names
        }
        evaluated = self.method.get_evaluation_params(self._copy_array_if_method_is_plugin(models[:, :size]), state)
        if getattr(evaluated, "shape", None) != (len(clients), size):
            raise PluginError(
                f"{self.method.method}: `get_evaluation_params` must return an array of shape {(len(clients), size)}, "
                "with one row per client"
            )
        models[:, :size] = evaluated
        if parts[PERSONAL_BUFFERS].shape[1]:
            models[:, size : size + parts[PERSONAL_BUFFERS].shape[1]] = parts[PERSONAL_BUFFERS]
        return models, seen

    def compute_full_gradients(self, params: Parameters, clients: Ids, round: int) -> npt.NDArray[np.float32]:
        """Return each client's gradient over all its examples, with respect to the shared parameters only."""
        starts = self._assemble_starting_models(params, self._read_private_tensors(clients))
        return self.segments.extract_params_by_role(
            self.full_model_trainer.compute_full_gradients(starts, clients, round), "shared"
        )

    def compute_losses(self, params: Parameters, clients: Ids, batch_round: int | None = None) -> Vector:
        """Return each client's mean loss with the shared parameters `params` and its own private parameters."""
        if not self.segments.private_names:
            return self.full_model_trainer.compute_losses(self.build_full_model(params), clients, batch_round)
        single_clients = (clients[row : row + 1] for row in range(len(clients)))
        losses = [
            self.full_model_trainer.compute_losses(
                self._assemble_full_client_models(params, self._read_private_tensors(client))[0], client, batch_round
            )
            for client in single_clients
        ]
        return np.concatenate([np.zeros(0), *losses])

    def compute_fisher(
        self, params: Parameters, deltas: Parameters, clients: Ids, personal: Parameters | None = None
    ) -> npt.NDArray[np.float32]:
        """Return each client's diagonal Fisher information at its trained model, for the shared parameters only."""
        assert personal is not None, "`train` returns the new states"
        whole = self._assemble_full_client_models(params, self._state_layout.unpack(personal)[PRIVATE_TENSORS])[
            :, : self.segments.full_layout.size
        ]
        self.segments.insert_params_by_role(whole, "shared", params[: self.layout.size] + deltas)
        origin = np.zeros(self.segments.full_layout.size, np.float32)
        return self.segments.extract_params_by_role(
            self.full_model_trainer.compute_fisher(origin, whole, clients), "shared"
        )

    def train(
        self,
        params: Parameters,
        clients: Ids,
        round: int,
        optimizer_state: npt.NDArray[np.float32] | None = None,
        adjustments: TrainingAdjustments = NO_ADJUSTMENTS,
        custom_inputs: CustomTrainingInputs | None = None,
    ) -> LaneResult:
        """Train a group of clients with the personalization method.

        Return their shared updates and new personal states.
        """
        padded = self._pad_strategy_vectors_to_full_model(adjustments)
        run = partial(self._phases.train, clients, round, padded, custom_inputs, optimizer_state=optimizer_state)
        return self._run_personalization_method(run, params, self._read_personal_states(clients)[0], round)

    def _run_personalization_method(
        self, run: Callable[[TrainingPhase], LaneResult], starts: Parameters, states: Rows, round: int
    ) -> LaneResult:
        """Call the personalization method's `train`, given the clients' shared parameters and their personal states."""
        parts = self._state_layout.unpack(states)
        start = self._assemble_starting_models(starts, parts[PRIVATE_TENSORS])
        lane = PersonalizedTrainingLane(
            run, self.segments, self._arrays, round, start, parts, self._copy_array_if_method_is_plugin
        )
        self.method.train(lane)
        result, parts = lane.finish()
        trained = self._state_layout.pack(parts, len(states))
        # A sum is finite only if all its terms are, and it is faster to compute than a test of each term.
        if not isfinite(view_array_as_tensor(trained).sum()):
            if not self.work.tolerates_nonfinite:
                raise PluginNonFiniteError(
                    f"{self.method.method}: a client's personal parameters are not finite; lower the learning rate"
                )
            trained = self._state_layout.restore_nonfinite_parts(trained, states)
        return replace(result, personal_state=trained)

    def _read_personal_states(self, clients: Ids) -> tuple[Rows, npt.NDArray[np.bool_]]:
        """Return each client's personalization state, such as its private layers, and a mask of those that stored one.

        A client without a stored state gets the initial state.
        """
        positions, rows = self.memory.read(clients)
        seen = np.zeros(len(clients), bool)
        seen[positions] = True
        if len(positions) < len(clients):
            stored = rows
            rows = np.broadcast_to(self._state_layout.initial_state, (len(clients), self.personal_state_size)).copy()
            rows[positions] = stored
        return rows, seen

    def _read_private_tensors(self, clients: Ids) -> Rows:
        return self._state_layout.unpack(self._read_personal_states(clients)[0])[PRIVATE_TENSORS]

    def _assemble_full_client_models(self, shared: Parameters, private: Rows) -> Rows:
        """Build each client's full personalized model (a flat vector) from the shared, private and frozen tensors."""
        whole = view_tensor_as_array(
            torch.empty(
                (len(private), self.segments.full_layout.num_param_and_buffer_elements), device=self._arrays.device
            )
        )
        self.segments.insert_params_by_role(whole, "shared", shared)
        self.segments.insert_params_by_role(whole, "private", private)
        self.segments.insert_params_by_role(whole, "frozen", self._frozen)
        return whole

    def _assemble_starting_models(self, shared: Parameters, private: Rows) -> Rows:
        """Return the models, including private layers, from which clients start local training.

        The result has one row per client, or is one vector if all models are equal.
        """
        if self.segments.is_fully_shared:
            return shared
        if shared.ndim == 1 and not private.shape[1]:
            model: Rows = self._assemble_full_client_models(shared, private[:1])[0]
            return model
        return self._assemble_full_client_models(shared, private)

    def _pad_strategy_vectors_to_full_model(self, adjustments: TrainingAdjustments) -> TrainingAdjustments:
        """Pad a strategy's training vectors, such as a drift correction, with zeros for tensors that are not shared."""

        def pad(rows: npt.NDArray[Any]) -> npt.NDArray[Any]:
            whole = np.zeros((*rows.shape[:-1], self.segments.full_layout.size), rows.dtype, like=rows)
            self.segments.insert_params_by_role(whole, "shared", rows)
            return whole

        if adjustments is NO_ADJUSTMENTS:
            return self._default_adjustments  # Lanes that share this object are joined without a comparison.
        hooks = tuple((PersonalizedHook(hook, self.segments), inputs) for hook, inputs in adjustments.step_hooks)
        shared = sorted(self.segments.find_tensor_indices_by_role("shared"))
        adjustments = replace(
            adjustments,
            start=None,
            frozen=frozenset(shared[k] for k in adjustments.frozen),
            private=self._default_adjustments.private.union(shared[k] for k in adjustments.private),
            step_hooks=hooks,
        )
        if self.segments.is_fully_shared:
            return adjustments
        if adjustments.adaptive_lr is not None and adjustments.adaptive_lr.server_update is not None:
            stored = cast(
                "Rows | torch.Tensor", adjustments.adaptive_lr.server_update
            )  # On a GPU, `AdaptiveLrScheduler` needs a tensor.
            last = (
                cast(Rows, get_gpu_tensor(pad(view_tensor_as_array(stored))))
                if isinstance(stored, torch.Tensor)
                else pad(stored)
            )
            adjustments = replace(adjustments, adaptive_lr=replace(adjustments.adaptive_lr, server_update=last))
        if adjustments.mask is not None:
            adjustments = replace(adjustments, mask=~pad(~adjustments.mask))
        if adjustments.decay:
            raise ScenarioError(
                "personal: a hook's TrainingAdjustments.decay would also shrink the tensors that are not shared; add "
                "the term in `adjust_gradient` instead"
            )
        return adjustments if adjustments.shift is None else replace(adjustments, shift=pad(adjustments.shift))

    def _copy_array_if_method_is_plugin(self, rows: Rows) -> Rows:
        """Prepare an array for the personalization method. A custom method gets a NumPy copy, which it may modify."""
        return np.array(deepcopy(rows)) if isinstance(self.method, PluginConfig) else rows
