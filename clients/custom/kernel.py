"""Run a user's own local training code for one client at a time, and pass each client its stored state."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from math import isfinite
from typing import Any, Protocol, runtime_checkable

import numpy as np
import numpy.typing as npt

from fedsim.clients.custom.flat_vector_module import FlatVectorModule
from fedsim.clients.kernels.base import LaneResult
from fedsim.core import ClientData, LocalTrainingConfig
from fedsim.core.client_hooks import NO_ADJUSTMENTS, TrainingAdjustments
from fedsim.core.contracts import Ids, Parameters
from fedsim.plugins.errors import PluginError, PluginNonFiniteError

BroadcastVectors = Mapping[str, npt.NDArray[Any]]
"""Named vectors, each as long as the model, that the server sends to all clients together with the model."""
LOSS_METRIC_NAMES = ("loss", "train_loss", "train-loss")
"""If custom training code reports a metric with one of these names, it is recorded as the client's training loss."""


@dataclass(frozen=True)
class CustomTrainingResult:
    """The result of training one client with custom training code.

    Attributes
    ----------
    delta : the client's update, as a flat vector.
    buffers : the model's buffers after training, as a flat vector.
    steps, examples : the numbers of local steps taken and of examples processed.
    metrics : the metrics that the code reported, by name.
    state : the serialized state to store for the client's next round.
    scalars : the numbers that the client sent instead of its update, as the server decoded them.
    """

    delta: npt.NDArray[np.float32]
    buffers: npt.NDArray[np.float32]
    steps: int
    examples: int
    metrics: Mapping[str, float] = field(default_factory=dict)
    state: bytes | None = None
    scalars: npt.NDArray[np.float32] | None = None


@dataclass(frozen=True)
class CustomTrainingInputs:
    """The extra inputs of custom training code: each client's stored state, and named vectors from the server."""

    states: Mapping[int, bytes]
    shared: Mapping[str, npt.NDArray[Any]] = field(default_factory=dict)


class CustomTraining(Protocol):
    """Custom training code that has been loaded in a worker process and is ready to train clients."""

    def train(
        self, client: int, round: int, start: Parameters, state: bytes | None, shared: BroadcastVectors
    ) -> CustomTrainingResult:
        """Train one client from the flat model `start`. The result depends only on the arguments and the run's seed.

        Raises
        ------
        PluginError : the user's code failed. The message gives the file and line.
        """


@runtime_checkable
class TrainingWithPersonalization(Protocol):
    """Custom training code that can build a personalized model from the global model and a client's stored state."""

    def personalize(self, client: int, round: int, model: Parameters, state: bytes) -> Parameters:
        """Return a client's personalized model as a flat vector, given the global model and its state after `round`."""


class CustomTrainingFactory(Protocol):
    """A picklable description of custom training code. Each worker process calls `open` to load the code."""

    def open(self, model: FlatVectorModule, data: ClientData, work: LocalTrainingConfig, seed: int) -> CustomTraining:
        """Load the custom training code for this model and dataset. Raise ScenarioError if it cannot be loaded."""

    def describe(self) -> str:
        """Return a few words that name the custom training code in the log."""


class UserTrainingCodeKernel:
    """Trains clients one at a time with the user's own training code (`client.work`) or Flower app (`client.app`)."""

    name = "custom"

    def __init__(self, work: CustomTraining) -> None:
        self._work = work

    def personalize(self, models: Parameters, clients: Ids, round: int, states: Mapping[int, bytes]) -> Parameters:
        """Return each client's model as personalized by the user's custom training code.

        If no such code defines a `personalize` method, `models` is returned unchanged.
        """
        if not isinstance(self._work, TrainingWithPersonalization):
            return models
        models = np.array(models)
        for row, client in enumerate(clients.tolist()):
            if state := states.get(client):
                models[row] = self._work.personalize(client, round, models[row], state)
        return models

    def train(
        self,
        params: Parameters,
        clients: Ids,
        round: int,
        optimizer_state: npt.NDArray[np.float32] | None = None,
        adjustments: TrainingAdjustments = NO_ADJUSTMENTS,
        custom_inputs: CustomTrainingInputs | None = None,
    ) -> LaneResult:
        """Call the user's training code for each client in turn, and return the clients' updates and new states."""
        assert adjustments.shift is None, "custom work computes its own gradients"
        assert not adjustments.proximal_mu, "custom work computes its own gradients"
        inputs, results = custom_inputs or CustomTrainingInputs({}), []
        for row, client in enumerate(clients.tolist()):
            # Each client gets a copy, so that it cannot see another client's changes.
            start = np.array(params if params.ndim == 1 else params[row], np.float32)
            start.setflags(write=False)
            results.append(self._work.train(client, round, start, inputs.states.get(client) or None, inputs.shared))
        losses = [
            next((result.metrics[name] for name in LOSS_METRIC_NAMES if name in result.metrics), float("nan"))
            for result in results
        ]
        return LaneResult(
            clients=clients,
            deltas=np.stack([result.delta for result in results]),
            losses=np.array(losses, np.float64),
            steps=np.array([result.steps for result in results], np.int64),
            examples=np.array([result.examples for result in results], np.int64),
            buffers=np.stack([result.buffers for result in results]) if results[0].buffers.size else None,
            states=tuple(result.state for result in results),
            metrics=tuple(result.metrics for result in results),
            scalars=tuple(result.scalars for result in results if result.scalars is not None) or None,
        )


def convert_user_metrics_to_floats(metrics: object, where: str) -> dict[str, float]:
    """Convert the metrics that user code returned to a dict of floats.

    Raises
    ------
    PluginError : `metrics` is not a mapping from names to numbers.
    PluginNonFiniteError : a metric is not finite.
    """
    if not isinstance(metrics, Mapping):
        raise PluginError(f"{where}: metrics should be a dict of numbers, got a {type(metrics).__name__}")
    converted = {}
    for name, value in metrics.items():
        try:
            number = float(value)
        except (TypeError, ValueError):
            number = None
        if number is None or not isinstance(name, str) or not isfinite(number):
            error_type = PluginNonFiniteError if number is not None and not isfinite(number) else PluginError
            raise error_type(f"{where}: metric {name!r} should be a finite number, got {str(value)[:60]}")
        converted[name] = number
    return converted
