"""The composition root: a validated scenario becomes data, population and participation, or is refused."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from fedsim.clients.sketch import EXACT
from fedsim.core import (
    ClientData,
    FedsimError,
    Population,
    Rule,
    ScenarioError,
    Targets,
)
from fedsim.core.config.accepted import is_accepted
from fedsim.core.config.inputs import Input, hold
from fedsim.core.contracts import Vector
from fedsim.data import Partitioned
from fedsim.data.lazy import LazyData
from fedsim.data.reading.arrays import channels_last
from fedsim.data.reading.targets import as_numbers, must_be_chances
from fedsim.engine.experiment import uplink
from fedsim.engine.experiment.components import Experiment, world_of
from fedsim.engine.experiment.reported_metrics import unmeasured
from fedsim.models import Model
from fedsim.participation.devices import environment
from fedsim.participation.environment import local_steps
from fedsim.participation.redraw import coins, redraws
from fedsim.scenario import Scenario, placed, read_inputs
from fedsim.scenario.checks.probe import ungathered
from fedsim.scenario.plugins import blamed, refuse_edited
from fedsim.strategies.gossip import Gossip
from fedsim.task import Loss, usual_loss


def objective_weights(weights: str, num_examples: np.ndarray[Any, np.dtype[np.int64]]) -> Vector:
    """Return a_i: uniform 1/N, or in proportion to examples; they sum to 1."""
    if weights == "uniform":
        return np.full(len(num_examples), 1.0 / len(num_examples))
    shares: Vector = num_examples / num_examples.sum()
    return shares


def build(scenario: Scenario, data: ClientData | None = None, inputs: Sequence[Input] | None = None) -> Experiment:
    """Load the data and put a scenario together; what cannot work is refused here, before anything is started.

    `data` is what the scenario's own data section gives for its seed, where it has been loaded before; `inputs` what
    the scenario's files are to hold. Hosts read no files: what the driver has read here is what everybody trains on.

    Raises
    ------
    ScenarioError : data that are not there, parts that do not fit together, or files that change meanwhile.
    """
    try:
        refuse_edited(scenario)
        held = read_inputs(scenario, inputs or ())
        if inputs is not None:
            hold(inputs, held, "since this run was planned")
        experiment = _build(scenario, data, held)
        hold(held)  # and once more, as a file may have changed while it was read
        return experiment
    except ScenarioError as error:
        raise placed(scenario, error) from error
    except FedsimError:
        raise
    except Exception as error:
        raise blamed(scenario, error) from None


def _meant(scenario: Scenario, data: ClientData) -> ClientData:
    """Return the data as model and task take them: labels as numbers where numbers are learnt, tokens as whole ones."""
    if not isinstance(data, Partitioned):
        return data
    loss = None if scenario.task is None else scenario.task.loss
    if loss is not None and loss.answers == "numbers":
        data = as_numbers(data)
    if loss is not None and loss.answers == "yes or no":
        must_be_chances(data)
    if scenario.model.tokens and data.x.dtype != np.int64:
        raise ScenarioError(
            f"model.name: {scenario.model.name} takes token ids (int64), and the features of {scenario.data.dataset} "
            "are numbers"
        )
    if scenario.model.tokens:
        _must_know(scenario.model, data, loss)
    looks_at_channels = scenario.model.convolves or scenario.client.augment or getattr(scenario.data, "normalise", None)
    # what stands in a file was looked at before
    unsaid = getattr(scenario.data, "layout", "given") is None and not is_accepted()
    if looks_at_channels and unsaid and channels_last(data.input_shape):
        text = (
            f"examples of shape {data.input_shape} look like images with channels last; write `layout: channels_last`"
        )
        raise ScenarioError(f"data.layout: {text}, or `layout: channels_first` if they are as they should be")
    if data.x.dtype != np.int64 or scenario.model.tokens or scenario.model.brought:
        return data
    # whole numbers, and no tokens: they are plain features
    test = None if data.test is None else replace(data.test, x=data.test.x.astype(np.float32))
    return replace(data, x=data.x.astype(np.float32), test=test)


def _must_know(model: Model, data: Partitioned, loss: Loss | None) -> None:
    """Reject tokens outside the model's vocabulary. Of lazy data, only the first examples are checked."""
    targets = Targets.of(data)
    known = getattr(model, "vocabulary", None) or (loss or usual_loss(targets)).outputs(targets)
    parts = [data.x] if data.test is None else [data.x, data.test.x]
    parts = [x[:256] for x in parts] if isinstance(data, LazyData) else parts
    least, most = min(int(x.min(initial=0)) for x in parts), max(int(x.max(initial=0)) for x in parts)
    if least < 0:
        raise ScenarioError(f"model.name: {model.name} takes tokens from 0 on, and one is {least}")
    if most >= known:
        raise ScenarioError(f"model.vocabulary: there are tokens up to {most}, and {known} are known; write {most + 1}")


def _in_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


def _build(scenario: Scenario, data: ClientData | None, inputs: tuple[Input, ...]) -> Experiment:
    if scenario.client.timeout_s is not None and scenario.engine.kind == "serial" and not _in_main_thread():
        raise ScenarioError("client.timeout_s: only the main thread can be interrupted; run there, or leave it out")
    if data is None:
        data = scenario.load_data()
    data = _meant(scenario, data)
    world = world_of(scenario, data, inputs)
    scenario = replace(scenario, model=scenario.model.with_files(scenario.folder))
    process, clock = environment(scenario.participation, scenario.devices, world)
    strategy = scenario.strategy
    if strategy.name == "stock" and (nodes := scenario.nodes_for(data.num_clients)) != data.num_clients:
        text = f"a stock Flower strategy needs one client per node: write nodes: {data.num_clients}, got {nodes}"
        raise ScenarioError(f"engine.nodes: {text}")
    # who is too slow is absent, too, and nobody knows how often
    known = None if clock is not None and clock.selects else process.probabilities
    if known is not None and scenario.faults is not None:
        known = known * scenario.faults.replying  # p_i is how often a client replies
    weights = objective_weights(strategy.weights, data.num_examples)
    by_coins = coins(scenario.participation) and (clock is None or not clock.selects)
    # an app takes as many as it likes
    steps = None if scenario.client.app is not None else local_steps(scenario.client, data)
    population = Population(data.num_examples, weights, known, steps, scenario.seed, by_coins, scenario.client)
    divides = (strategy.rule or strategy).needs_probabilities()
    if divides and population.probabilities is None:
        raise ScenarioError(
            "strategy.probabilities: 'known' needs a process that knows its own p_i, which this one does not; "
            "give a list of probabilities or 'estimated'"
        )
    if divides and population.probabilities is not None and not population.probabilities.all():
        never = np.flatnonzero(population.probabilities == 0)
        raise ScenarioError(
            f"participation: client {never[0]} never comes ({len(never)} in all), and the strategy divides by p_i"
        )
    if scenario.probe is not None:
        if clock is not None and clock.selects:
            raise ScenarioError(
                "probe: with `devices.deadline_s` or `invite` the cohort's law is not the process's own"
            )
        redraws(scenario.participation, world, scenario.faults)
    if inputs and isinstance(strategy, Gossip):
        strategy.graph(world, 1)  # read while its file is watched
    experiment = Experiment(scenario, data, process, population, clock, inputs)
    if scenario.stop is not None and scenario.stop.metric is not None:
        why = unmeasured(experiment, scenario.stop.metric)
        if why is not None:
            raise ScenarioError(f"stop.metric: {why}")
    if experiment.task is not None:
        experiment.evaluator.try_out()
    size = experiment.trainer.layout.size  # a model that does not fit the data is refused here, not in round 1
    if experiment.uplink is not None:
        changes = uplink.changes(strategy.rule, population)
        uplink.check(experiment.uplink.codec, uplink.length(scenario, size), changes=changes)
    _ = experiment.judge  # who cannot be judged is told here
    if scenario.probe is not None:
        _probeable(strategy, population, size, strategy.name)
    return experiment


def _probeable(rule: Rule, population: Population, size: int, name: str) -> None:
    """Refuse to probe what cannot be put together from deltas and memories, or not from short projections of them."""
    text = ungathered(rule, population)
    if text is not None:
        raise ScenarioError(f"probe: {text}")
    correction = rule.corrected_by()
    linear = rule.linear and (correction is None or correction.linear)
    if not linear and size > EXACT:
        raise ScenarioError(
            f"probe: {name} is not linear in what clients send, so that its update cannot be formed from short "
            f"projections; a model of at most {EXACT} parameters is probed without them, this one has {size}"
        )
