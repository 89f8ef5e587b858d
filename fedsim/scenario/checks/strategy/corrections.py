"""Check that a client drift correction, or Fisher-weighted averaging, works with the rest of a scenario."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np

from fedsim.core import Correction, FedsimError, LocalTrainingConfig, Rule, Strategy
from fedsim.core.contracts import CorrectionContext
from fedsim.core.strategy_traits import read_traits
from fedsim.participation import Participation
from fedsim.participation.devices import Devices
from fedsim.scenario.checks.triggers import ProblemIterator, get_dry_run_client_count, register_check
from fedsim.scenario.sections import MemoryOptions
from fedsim.strategies.fedavg import FedAvg
from fedsim.task import LearningTask


@register_check("strategy.correction", "strategy.get_correction()", for_each_strategy=True)
def check_drift_correction_is_compatible(
    strategy: Strategy, client: LocalTrainingConfig, participation: Participation, memory: MemoryOptions
) -> ProblemIterator:
    """Check that a client drift correction works with the aggregation rule, local training and participation."""
    # Gossip strategies have an unrelated option with the same name.
    if not isinstance(strategy, Rule) or (correction := strategy.get_correction()) is None:
        return
    for key, message in correction.find_problems_in(CorrectionContext(strategy, client, participation, memory)):
        yield tuple(key.split(".")), message


@register_check("strategy.correction", "strategy.get_correction()", for_each_strategy=True)
def check_full_participation(
    strategy: Strategy, participation: Participation, devices: Devices | None, on_client_error: str
) -> ProblemIterator:
    """Require full participation for a client drift correction that needs every client in every round."""
    correction = _get_correction_needing_all_clients(strategy)
    if correction is None:
        return
    text = f"{correction.name} needs every client in every round"
    if participation.kind != "full":
        yield ("participation", "kind"), f"{text}, got {participation.kind}"
    for key in ("modulate", "select"):
        if getattr(participation, key) is not None:
            yield ("participation", key), f"{text}; remove this key"
    if devices is not None and devices.deadline_s is not None:
        yield ("devices", "deadline_s"), f"{text}, including stragglers; remove this key"
    if devices is not None and devices.invite > 1:
        yield ("devices", "invite"), f"{text}, including stragglers; remove this key"
    if on_client_error == "drop":
        yield ("on_client_error",), f"{text}, but `drop` continues without failed clients; use `fail`"


@register_check("strategy.correction", "strategy.get_correction()", for_each_strategy=True)
def require_averaging_for_drift_correction(strategy: Strategy) -> ProblemIterator:
    """Require plain averaging on the server if the client drift correction assumes it.

    Server options that make the new global model differ from the average of the client models are rejected.
    """
    correction = _get_correction_needing_all_clients(strategy)
    if correction is None or not isinstance(strategy, Rule):
        return
    text = f"cannot be used with {correction.name}: {correction.full_participation_reason}; remove this key"
    # An optimizer brings its own rate, which the user cannot remove.
    step = "server_lr" if strategy.server_optimizer is None else "server_optimizer"
    for key in (step, "server_schedule", "server_weight_decay"):
        if getattr(strategy, key) != getattr(Rule, key):
            yield ("strategy", key), text
    if not _rule_gives_same_model_as_fedavg(strategy, correction):
        text = f"cannot be used with {read_traits(strategy).name}, which does not take a plain average"
        yield ("strategy", "correction"), f"{text}: {correction.full_participation_reason}; use fedavg"


def _get_correction_needing_all_clients(strategy: Strategy) -> Any:
    """Return a strategy's client drift correction if it needs full participation, and None otherwise."""
    correction = strategy.get_correction() if isinstance(strategy, Rule) else None
    return None if correction is None or correction.full_participation_reason is None else correction


def _rule_gives_same_model_as_fedavg(rule: Rule, correction: Correction) -> bool:
    """Return whether an aggregation rule gives the same model as FedAvg if all clients take part."""
    # Run both with the given client drift correction on a small quadratic problem.
    count = get_dry_run_client_count(rule)
    # The centers are far apart, so that a rule's small epsilon terms are negligible.
    centers = 1e6 * np.arange(count, dtype=np.float64)[:, None]
    ones = np.ones(count)
    from fedsim.conformance.simulator import QuadraticProblem, simulate

    problem = QuadraticProblem(centers, ones + np.arange(count) % 2, steps=1, probabilities=ones)
    default_rate = replace(rule, server_lr=1.0, server_schedule=None)
    try:
        finals = [
            [*simulate(candidate, problem, [range(count)] * 3)][-1]
            for candidate in (default_rate, FedAvg(correction=correction))
        ]
    except FedsimError:  # This separate error is reported when the run is assembled.
        return True
    return bool(np.allclose(finals[0].params, finals[1].params, rtol=1e-9))


@register_check("strategy.needs_fisher", for_each_strategy=True)
def check_fisher_information_is_computable(strategy: Strategy, task: LearningTask | None) -> ProblemIterator:
    """Require a likelihood loss for strategies that use Fisher information."""
    loss = None if task is None else task.loss
    if loss is not None and not loss.supports_fisher_information:
        text = f"{read_traits(strategy).name} needs Fisher information, which the loss {loss.kind} does not define"
        yield ("task", "loss"), f"{text}; use cross_entropy, mse or bce"
