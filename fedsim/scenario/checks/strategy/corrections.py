"""What a correction of clients' drift asks of the other sections."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np

from fedsim.conformance.play import Problem, play
from fedsim.core import Correction, FedsimError, Rule
from fedsim.core.correction import Setting
from fedsim.scenario.checks.triggers import Found, about, crowd
from fedsim.strategies.fedavg import FedAvg


@about("strategy.correction", "strategy.corrected_by()", each=True)
def correction_fits(strategy: Any, client: Any, participation: Any, memory: Any) -> Found:
    """A correction has a meaning beside the rule, the local work and the participation."""
    correction = strategy.corrected_by() if isinstance(strategy, Rule) else None
    if correction is None:  # peers call something else so
        return
    if client.app is not None or client.work.name != "sgd":
        text = "the method goes into every gradient, and foreign work takes its own steps; leave it out"
        yield ("strategy", "correction"), text
    for key, message in correction.problems_in(Setting(strategy, client, participation, memory)):
        yield tuple(key.split(".")), message


@about("strategy.correction", "strategy.corrected_by()", each=True)
def everybody_is_there(strategy: Any, participation: Any, devices: Any, on_client_error: Any) -> Found:
    """Nobody is missing where a correction needs everybody."""
    correction = _whole(strategy)
    if correction is None:
        return
    text = f"{correction.name} needs every client in every round"
    if participation.kind != "full":
        yield ("participation", "kind"), f"{text}, got {participation.kind}"
    for key in ("modulate", "select"):
        if getattr(participation, key) is not None:
            yield ("participation", key), f"{text}; leave it out"
    if devices is not None and devices.deadline_s is not None:
        yield ("devices", "deadline_s"), f"{text}, also the slow ones; leave it out"
    if devices is not None and devices.invite > 1:
        yield ("devices", "invite"), f"{text}, also the slow ones; leave it out"
    if on_client_error == "drop":
        yield ("on_client_error",), f"{text}, and drop goes on without some; write fail"


@about("strategy.correction", "strategy.corrected_by()", each=True)
def the_model_is_the_mean_of_everybody(strategy: Any) -> Found:
    """Nothing is made of the mean where a correction needs it as it is."""
    correction = _whole(strategy)
    if correction is None:
        return
    text = f"has no meaning under {correction.name}: {correction.everybody}; leave it out"
    for key in ("server_lr", "server_schedule", "server_optimizer", "server_weight_decay"):
        if getattr(strategy, key) != getattr(Rule, key):
            yield ("strategy", key), text
    if not _averages(strategy, correction):
        text = f"has no meaning where {strategy.name} makes something else of them: {correction.everybody}"
        yield ("strategy", "correction"), f"{text}; write it under fedavg"


def _whole(strategy: Any) -> Any:
    """Return the correction under a rule where it needs everybody, else None."""
    correction = strategy.corrected_by() if isinstance(strategy, Rule) else None
    return None if correction is None or correction.everybody is None else correction


def _averages(rule: Rule, correction: Correction) -> bool:
    """Return whether a rule moves a model as FedAvg does where all come, with the correction under both."""
    count = crowd(rule)
    centers = 1e6 * np.arange(count, dtype=np.float64)[:, None]  # far apart, where a small number added is nothing
    ones = np.ones(count)
    problem = Problem(centers, ones + np.arange(count) % 2, steps=1, probabilities=ones)
    bare = replace(rule, server_lr=1.0, server_schedule=None)
    try:
        ends = [[*play(one, problem, [range(count)] * 3)][-1] for one in (bare, FedAvg(correction=correction))]
    except FedsimError:  # an option that does not fit its clients, told when the run is put together
        return True
    return bool(np.allclose(ends[0].params, ends[1].params, rtol=1e-9))


@about("strategy.informed", each=True)
def information_is_known(strategy: Any, task: Any, client: Any) -> Found:
    """Fisher information is that of what a model says of its targets, by a loss that is a likelihood."""
    loss = None if task is None else task.loss
    if loss is not None and not loss.informs:
        text = f"{strategy.name} weighs by how sure a model is of its answers, which {loss.kind} does not say"
        yield ("task", "loss"), f"{text}; cross_entropy, mse and bce do"
    if client.app is not None:
        yield ("client", "app"), f"an app reads its own examples, and {strategy.name} looks at those of each client"
