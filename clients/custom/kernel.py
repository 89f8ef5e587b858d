"""Run a user's own local training code for one client at a time, and pass each client its stored state."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple, Protocol, runtime_checkable

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from fedsim.clients.custom.flat_vector_module import FlatVectorModule
from fedsim.clients.kernels.base import LaneResult
from fedsim.clients.kernels.step_hooks.checks import find_hook_methods
from fedsim.clients.kernels.step_hooks.lane import StepHookRunner
from fedsim.clients.kernels.step_hooks.models import ModuleModel
from fedsim.clients.kernels.step_hooks.runner import LaneHooks, open_step_hooks
from fedsim.core import ClientData, LocalTrainingConfig, ScenarioError
from fedsim.core.client_hooks import NO_ADJUSTMENTS, STEP_METHODS, TrainingAdjustments
from fedsim.core.contracts import Ids, Parameters
from fedsim.models.modules import random_generators
from fedsim.models.modules.input_output_hooks import keeping_all_outputs
from fedsim.plugins.errors import PluginError

BroadcastVectors = Mapping[str, npt.NDArray[Any]]
"""Named vectors, each as long as the model, that the server sends to all clients together with the model."""
Batch = tuple[Tensor, Tensor]
_BUILT_IN_STEP_FIELDS = (
    "shift",
    "proximal_mu",
    "decay",
    "adaptive_lr",
    "frozen",
    "on_step",
    "mask",
    "completed_rounds",
)
LOSS_METRIC_NAMES = ("loss", "train_loss", "train-loss")
"""If custom training code reports a metric with one of these names, it is recorded as the client's training loss."""


class Job(NamedTuple):
    """One training of one client.

    `draw_round` seeds its random numbers. It differs from `round` if a buffered server sends a client one model twice.
    """

    client: int
    round: int
    draw_round: int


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
    reports : the arrays that the code reported for `after_training`, by name.
    """

    delta: npt.NDArray[np.float32]
    buffers: npt.NDArray[np.float32]
    steps: int
    examples: int
    metrics: Mapping[str, float] = field(default_factory=dict)
    state: bytes | None = None
    scalars: npt.NDArray[np.float32] | None = None
    reports: Mapping[str, npt.NDArray[np.float64]] = field(default_factory=dict)


@dataclass(frozen=True)
class LoopAdjustments:
    """What hooks can change in a loop that computes its own gradients.

    `adjust_batch` takes the step's number, its batch and the positions of its examples.
    """

    lr_factor: float = 1.0
    adjust_batch: Callable[[int, Batch, Ids], Batch] = lambda number, batch, positions: batch
    max_steps: Ids | None = None


NO_LOOP_ADJUSTMENTS = LoopAdjustments()


@dataclass(frozen=True)
class CustomTrainingInputs:
    """The extra inputs of custom training code: each client's stored state, and named vectors from the server."""

    states: Mapping[int, bytes]
    shared: Mapping[str, npt.NDArray[Any]] = field(default_factory=dict)


class CustomTraining(Protocol):
    """Custom training code that has been loaded in a worker process and is ready to train clients."""

    def train(self, job: Job, start: Parameters, state: bytes | None, shared: BroadcastVectors) -> CustomTrainingResult:
        """Train one client from the flat model `start`. The result depends only on the arguments and the run's seed.

        Raises
        ------
        PluginError : the user's code failed. The message gives the file and line.
        """


@runtime_checkable
class AdjustableTraining(Protocol):
    """Custom training code that takes its batches and its learning rate from fedsim."""

    def train_adjusted(
        self,
        job: Job,
        start: Parameters,
        state: bytes | None,
        shared: BroadcastVectors,
        adjustments: LoopAdjustments,
    ) -> CustomTrainingResult:
        """Like `CustomTraining.train`, with the hooks' learning rate and batches."""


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

    def __init__(self, work: CustomTraining, hook_runner: StepHookRunner | None = None) -> None:
        self._work = work
        self._hook_runner = hook_runner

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
        self._reject_unsupported(adjustments)
        inputs = custom_inputs or CustomTrainingInputs({})
        draw_rounds = np.broadcast_to(adjustments.get_rounds_for_rng_seed(round), len(clients))
        results = []
        with open_step_hooks(self._hook_runner, adjustments, params, clients, round) as hooks:
            for row, client in enumerate(clients.tolist()):
                # Each client gets a copy, so that it cannot see another client's changes.
                start = np.array(params if params.ndim == 1 else params[row], np.float32)
                start.setflags(write=False)
                arguments = (
                    Job(client, round, int(draw_rounds[row])),
                    start,
                    inputs.states.get(client) or None,
                    inputs.shared,
                )
                if not isinstance(self._work, AdjustableTraining):
                    results.append(self._work.train(*arguments))
                    continue
                loop = LoopAdjustments(adjustments.lr_factor)
                if adjustments.max_steps is not None:
                    loop = replace(loop, max_steps=adjustments.max_steps[row : row + 1])
                if hooks is not None:
                    lr = hooks.runner.work.get_lr(round) * adjustments.lr_factor
                    loop = replace(loop, adjust_batch=partial(_run_batch_hooks, hooks, row, lr))
                results.append(self._work.train_adjusted(*arguments, loop))
        reports = _stack_reports(results) | ((None if hooks is None else hooks.read_reports()) or {})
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
            reports=reports or None,
        )

    def _reject_unsupported(self, adjustments: TrainingAdjustments) -> None:
        if adjustments is NO_ADJUSTMENTS:
            return
        is_loop = isinstance(self._work, AdjustableTraining)
        names = _BUILT_IN_STEP_FIELDS if is_loop else (*_BUILT_IN_STEP_FIELDS, "lr_factor")
        methods = ("adjust_loss", "adjust_gradient") if is_loop else STEP_METHODS
        code = "client.work" if is_loop else "client.app"
        used = [f"TrainingAdjustments.{name}" for name in names if _is_set(adjustments, name)]
        used += [method.label for name in methods for method in find_hook_methods(adjustments.step_hooks, name)]
        if used:
            raise ScenarioError(
                f"{code}: takes its own training steps, so {used[0]} cannot apply; remove one of them, or make that "
                "change in your training code"
            )


def _is_set(adjustments: TrainingAdjustments, name: str) -> bool:
    value = getattr(adjustments, name)
    default = getattr(NO_ADJUSTMENTS, name)
    return value is not None if default is None else bool(value != default)


def _run_batch_hooks(hooks: LaneHooks, row: int, lr: float, number: int, batch: Batch, positions: Ids) -> Batch:
    runner = hooks.runner
    get_model = partial(ModuleModel, runner.module, runner.recorder, is_custom=True)
    # The loop goes on with its own random draws.
    with random_generators.restoring_generators(runner.device), torch.enable_grad(), keeping_all_outputs(keeps=False):
        step = hooks.begin_step(row, number, lr, batch, positions, get_model)
    return step.x, step.y


def _stack_reports(results: Sequence[CustomTrainingResult]) -> dict[str, npt.NDArray[Any]]:
    """Return the metrics and reports with one row per client. A client that left one out has zeros."""
    stacked: dict[str, npt.NDArray[Any]] = {}
    for row, result in enumerate(results):
        values: dict[str, Any] = {**result.metrics, **result.reports}
        for name, value in values.items():
            rows = stacked.setdefault(name, np.zeros((len(results), *np.shape(value))))
            if rows.shape[1:] != np.shape(value):
                shapes = f"{rows.shape[1:]} and {np.shape(value)}"
                raise PluginError(f"client.work: the report {name!r} must have one shape for all clients, got {shapes}")
            rows[row] = value
    return stacked


def convert_user_metrics_to_floats(metrics: object, where: str) -> dict[str, float]:
    """Convert the metrics that user code returned, or raise PluginError if they are not numbers by name."""
    if not isinstance(metrics, Mapping):
        raise PluginError(f"{where}: metrics should be a dict of numbers, got a {type(metrics).__name__}")
    converted = {}
    for name, value in metrics.items():
        try:
            number = float(value)
        except (TypeError, ValueError):
            number = None
        if number is None or not isinstance(name, str):
            raise PluginError(f"{where}: metric {name!r} should be a number, got {str(value)[:60]}")
        converted[name] = number
    return converted
