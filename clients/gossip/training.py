"""Train gossip's clients, each from its own model or from the one that it pulls."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from fedsim.clients.gossip.arithmetic import Arithmetic
from fedsim.clients.gossip.messages import ModelsSentToNeighbors
from fedsim.clients.gossip.state import MODEL, OPTIMIZER
from fedsim.clients.kernels import LaneResult
from fedsim.clients.node import Node, PreparedTrainingTask
from fedsim.clients.storage_formats import Rows
from fedsim.clients.update_validation import ClientTrainingOutcome, UpdateValidatingTrainer
from fedsim.core import Task
from fedsim.core.aggregation_requests import DELTA
from fedsim.core.client_hooks import MAX_STEPS, ClientInstructions
from fedsim.core.contracts import Ids
from fedsim.core.rng import Mask
from fedsim.pipeline.runner import read_with_initial_value
from fedsim.strategies.peers.gradient_tracking import MEAN_GRADIENT
from fedsim.strategies.peers.model_averaging import Models

_Message = tuple[ModelsSentToNeighbors, int]
"""Some clients' messages, and the row of one of them."""
Pulled = Mapping[int, _Message]
"""The model that each pulling client copies."""


@dataclass(frozen=True)
class TrainedModels:
    """Some clients after training, with one row each. A client that failed has the model from which it started."""

    models: Models
    gradients: Models
    steps: Ids
    succeeded: Mask
    outcomes: list[ClientTrainingOutcome]

    def set_rows(self, rows: slice, part: TrainedModels) -> None:
        self.models[rows] = part.models
        self.gradients[rows] = part.gradients
        self.steps[rows] = part.steps
        self.succeeded[rows] = part.succeeded
        self.outcomes.extend(part.outcomes)


@dataclass(frozen=True)
class OwnModelTraining:
    """A node's training in one round. `arrays` are those of the command `train`."""

    node: Node
    arithmetic: Arithmetic
    tracks_gradients: bool
    round: int
    arrays: Mapping[str, Any]
    pulled: Pulled

    def list_trainings(self) -> list[UpdateValidatingTrainer]:
        return [self._prepare_batch(rows).delivery for rows in self._split()]

    def _split(self) -> list[slice]:
        """On a GPU, load only the models of one lane at a time."""
        count = len(self.arrays["clients"])
        trainer = self.node.trainer
        step = trainer.clients_per_call if self.arithmetic.device.is_gpu else count
        if trainer.kernel_choice.is_sequential:
            step = self.arithmetic.limit_rows(step)
        return [slice(first, first + step) for first in range(0, count, step)]

    def _prepare_batch(self, rows: slice) -> PreparedTrainingTask:
        clients = self.arrays["clients"][rows]
        layout = self.node.trainer.layout
        pulls = locate_pulls(clients, self.pulled)
        models = self.node.store.read(MODEL, clients)[1]
        shared = slice(layout.size if layout.buffers.local else None)
        for row, (offer, k) in pulls.items():
            models[row, shared] = offer.models[k, shared]
        task = Task(self.round, models, clients, {})
        if "max_steps" in self.arrays:
            task = replace(
                task, instructions=ClientInstructions(per_client={MAX_STEPS: self.arrays["max_steps"][rows]})
            )
        started = self.node.prepare(task)
        if OPTIMIZER in self.node.store and self.node.store.memories[OPTIMIZER].num_clients:
            state = self.arithmetic.load(read_with_initial_value(self.node.store, OPTIMIZER, clients))
            for row in pulls:
                state[row] = 0
            started.delivery.optimizer_state = state
        return started

    def _train_batch(self, started: PreparedTrainingTask) -> TrainedModels:
        clients = started.task.clients
        models = started.task.params
        size = self.node.trainer.layout.size
        gradients = np.zeros((len(clients), size if self.tracks_gradients else 0), np.float32, like=models)
        steps = np.zeros(len(clients), np.int64)
        succeeded = np.zeros(len(clients), bool)

        def deliver(lane: LaneResult, vectors: Mapping[str, Rows]) -> None:
            rows = _as_slice_if_adjacent(clients.searchsorted(lane.clients))
            models[rows, :size] += vectors[DELTA]
            if lane.buffers is not None:
                models[rows, size:] = lane.buffers
            if self.tracks_gradients:
                gradients[rows] = vectors[MEAN_GRADIENT]
            if lane.optimizer_state is not None:
                self.node.store.write_arrays(lane.clients, {OPTIMIZER: lane.optimizer_state})
            # Custom training need not report its steps.
            steps[rows] = lane.steps if self.node.store.states is None else np.maximum(lane.steps, 1)
            succeeded[rows] = True

        return TrainedModels(models, gradients, steps, succeeded, [started.run(deliver)])

    def run(self) -> TrainedModels:
        count = len(self.arrays["clients"])
        arithmetic = self.arithmetic
        batches = self._split()
        if len(batches) == 1:
            only = self._train_batch(self._prepare_batch(batches[0]))
            return replace(only, models=arithmetic.keep(only.models), gradients=arithmetic.keep(only.gradients))
        whole = TrainedModels(
            models=arithmetic.allocate(count, arithmetic.tensors.size),
            gradients=arithmetic.allocate(count, self.node.trainer.layout.size if self.tracks_gradients else 0),
            steps=np.zeros(count, np.int64),
            succeeded=np.zeros(count, bool),
            outcomes=[],
        )
        for rows in batches:
            whole.set_rows(rows, self._train_batch(self._prepare_batch(rows)))
        return whole


def locate_pulls(clients: Ids, pulled: Pulled) -> dict[int, _Message]:
    """Return the pulled models by the position of their client."""
    return {row: pulled[client] for row, client in enumerate(clients.tolist()) if client in pulled}


def _as_slice_if_adjacent(rows: Ids) -> Ids | slice:
    """Return ascending row numbers as a slice if possible, which updates rows without copying them."""
    return slice(int(rows[0]), int(rows[-1]) + 1) if rows[-1] - rows[0] == len(rows) - 1 else rows
