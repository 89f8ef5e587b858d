"""What privacy decides before training: each client's noise, and how often it may train."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from itertools import islice
from typing import Any

import numpy as np
import torch

from fedsim.clients.kernels.factory import TRIAL_EXAMPLES
from fedsim.core import ScenarioError
from fedsim.core.contracts import Ids
from fedsim.engine.experiment.components import Experiment
from fedsim.engine.experiment.privacy_model_check import find_renormalized_embedding, find_tensor_written_by_forward
from fedsim.models.modules import torch_private
from fedsim.participation.buffered.arrival_schedule import list_client_ids_of_jobs
from fedsim.participation.buffered.simulated_schedule import SimulatedAsyncSchedule
from fedsim.participation.training_limits import ProcessWithTrainingLimits
from fedsim.privacy.config import ClientSidePrivacy
from fedsim.privacy.dp_sgd import DpSgd
from fedsim.privacy.noise import MAX_NOISE
from fedsim.scenario.checks.privacy_validity import WITHOUT_DELTA, check_epsilon_is_valid


def apply_budget(experiment: Experiment) -> Experiment:
    """Resolve `noise: auto`, and make clients absent when their budget is spent."""
    scenario = experiment.scenario
    privacy = experiment.scenario.privacy
    if not isinstance(privacy, ClientSidePrivacy) or privacy.budget is None or privacy.delta is None:
        return experiment
    sizes = experiment.population.num_examples
    most_steps = _bound_partial_steps(experiment)
    if privacy.noise == "auto":
        mechanisms, uses = privacy.describe_training(sizes, experiment.local_training)
        uses = uses if most_steps is None else most_steps
        # A client that the schedule leaves out can afford one training, in case the run is extended.
        planned = np.maximum(_count_trainings(experiment, privacy.planned_rounds or scenario.rounds), 1)
        mechanisms = privacy.apply_accountant(mechanisms)
        noises = mechanisms.find_least_noise(planned * uses, privacy.budget, privacy.delta)
        if noises.max() > MAX_NOISE:
            raise ScenarioError(
                f"privacy.budget: no noise up to 1e6 reaches an epsilon of {privacy.budget:g}; raise it"
            )
        privacy = replace(
            privacy, noise_by_client=tuple(noises.tolist()), planned_uses=tuple((planned * uses).tolist())
        )
        experiment = replace(experiment, scenario=replace(scenario, privacy=privacy))
    assert privacy.budget is not None and privacy.delta is not None  # noqa: PT018
    mechanisms, uses = privacy.describe_noisy_training(sizes, experiment.local_training)
    uses = uses if most_steps is None else most_steps
    limits = mechanisms.count_affordable(uses, privacy.budget, privacy.delta)
    if not limits.any():
        least = mechanisms.compute_epsilons(uses.astype(np.float64), privacy.delta).min()
        text = f"no client can afford one training, which costs an epsilon of at least {least:.4g}"
        raise ScenarioError(f"privacy.budget: {text}; raise the budget or the noise")
    if scenario.buffered_server is None:
        return replace(experiment, process=ProcessWithTrainingLimits(experiment.process, limits))
    experiment = replace(experiment, training_limits=limits)
    is_listed = not isinstance(experiment.arrival_schedule, SimulatedAsyncSchedule)
    if is_listed and len(over := np.flatnonzero(_count_trainings(experiment, scenario.rounds) > limits)):
        text = f"the listed arrivals make client {over[0]} train more often than it can afford ({limits[over[0]]})"
        raise ScenarioError(f"privacy.budget: {text}; raise the budget or the noise")
    return experiment


def _bound_partial_steps(experiment: Experiment) -> Ids | None:
    """Return the most steps of DP-SGD for which each client ever has time, or None if only its plan limits them."""
    work = experiment.partial_work
    clock = experiment.clock
    server = experiment.scenario.buffered_server
    if work is None or clock is None or clock.jitter or not isinstance(experiment.scenario.privacy, DpSgd):
        return None
    if server is not None and not server.simulates_update_arrival_times:
        return None
    # The sizes of messages can change during the run, so the bound leaves them out.
    return np.maximum(work.fit_steps(clock, 1, np.arange(len(work.planned)), 0, 0), 1)


def _count_trainings(experiment: Experiment, rounds: int) -> Ids:
    counts = np.zeros(experiment.population.num_clients, np.int64)
    for started in _iterate_started_clients(experiment, rounds):
        np.add.at(counts, started, 1)
    return counts


def _iterate_started_clients(experiment: Experiment, rounds: int) -> Iterator[Ids]:
    if experiment.scenario.buffered_server is None:
        return map(experiment.process.cohort, range(1, rounds + 1))
    return (list_client_ids_of_jobs(step.dispatched) for step in islice(experiment.arrival_schedule.steps(), rounds))


def check_model_is_private(experiment: Experiment) -> None:
    """Raise ScenarioError if the model uses the data in a way that the noise does not cover."""
    scenario = experiment.scenario
    privacy = experiment.scenario.privacy
    if privacy is None:
        return
    # A scenario that was changed in Python has not been validated again.
    if problem := next(check_epsilon_is_valid(vars(scenario)), None):
        path, message = problem
        raise ScenarioError(f"{'.'.join(path)}: {message}")
    _ = experiment.aggregation_steps  # This rejects a default `count_noise` that is too small.
    _ = experiment.privacy_ledger  # This rejects an accountant that is not installed.
    trainer = experiment.trainer
    is_frozen = scenario.model.buffer_mode == "frozen"
    if privacy.kind == "dp_sgd":
        for name, layer in trainer.module.named_modules():
            if isinstance(layer, torch_private.BatchNorm) and not (is_frozen and layer.track_running_stats):
                raise ScenarioError(
                    f"model.buffers: the layer {name} mixes a batch's examples, so dp_sgd cannot clip each one; use "
                    "group or layer normalization, or running statistics with `buffers: frozen`"
                )
    if privacy.delta is not None and trainer.segments.full_layout.buffers.num_writable_elements:
        text = "the model's buffers would hold statistics of the data without noise; set `buffers: frozen`"
        raise ScenarioError(f"model.buffers: {text}; {WITHOUT_DELTA}")
    if privacy.kind == "dp_sgd" and privacy.delta is not None and (written := _find_written_tensor(experiment)):
        text = f"the forward pass changes {written}, so examples would reach the update without clipping or noise"
        remedy = "remove what writes it, such as an embedding's `max_norm`, or use `privacy.kind: local`"
        raise ScenarioError(f"model.name: {text}; {remedy}; {WITHOUT_DELTA}")


def _find_written_tensor(experiment: Experiment) -> str | None:
    model = experiment.scenario.model
    trainer = experiment.trainer
    data = experiment.data
    embedding = find_renormalized_embedding(trainer.module)
    # A second copy of a pretrained model may not fit in memory.
    if embedding or not model.is_custom_module or model.training_kernel_name == "sequential":
        return embedding
    client = int(data.num_examples.argmax())
    positions = np.arange(TRIAL_EXAMPLES) % data.num_examples[client]
    x = torch.tensor(data.rows(np.array([client]), positions[None]).x[0])
    # The module must be new, because a layer may initialize itself from its first batch.
    return find_tensor_written_by_forward(trainer.create_module(), model.buffer_mode, x)


def predict_privacy(experiment: Experiment) -> dict[str, Any] | None:
    """Return the summary's `privacy` after all rounds. Clients that fail, are late or stop early may spend less."""
    ledger = experiment.privacy_ledger
    rounds = experiment.scenario.rounds
    if ledger is None:
        return None
    spending = ledger.start()
    most_steps = _bound_partial_steps(experiment)
    for started in _iterate_started_clients(experiment, rounds):
        spending = ledger.add_round(spending, started, started, None if most_steps is None else most_steps[started])
    return ledger.summarize(spending, rounds)
