"""Learn by trial what a Flower app does not declare: its clients' sizes, and whether it uses the rate that it gets."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np

from fedsim.clients.training import Trainer
from fedsim.core import ClientData, ScenarioError
from fedsim.core.contracts import Ids
from fedsim.engine.experiment.components import Experiment
from fedsim.scenario import Scenario

Build = Callable[[Scenario, ClientData], Experiment]
_last_sizes: dict[str, tuple[weakref.ref[Any], Ids]] = {}


def ask_for_sizes(scenario: Scenario, data: ClientData, build: Build) -> Ids:
    """Train each client once, and return its `num-examples`. Runs that share their loaded data share the answers."""
    key = repr((scenario.folder, scenario.client.app, scenario.client.run_config))
    if key in _last_sizes and _last_sizes[key][0]() is data:
        return _last_sizes[key][1]
    trainer = _build_trainer(scenario, data, scenario.client.lr, build)
    start = trainer.create_initial_model()
    sizes = np.array([trainer.train(start, np.array([client]), 1).examples[0] for client in range(data.num_clients)])
    if not sizes.any():
        raise ScenarioError("client.app: every client reports `num-examples` 0, so none has a weight; correct the app")
    _last_sizes.clear()
    _last_sizes[key] = weakref.ref(data), sizes
    return sizes


def ignores_rate(scenario: Scenario, build: Build) -> bool:
    """Return whether a client's update is the same at half the learning rate."""
    data = scenario.load_data()
    deltas = []
    for rate in (scenario.client.lr, scenario.client.lr / 2):
        trainer = _build_trainer(scenario, data, rate, build)
        deltas.append(np.array(trainer.train(trainer.create_initial_model(), np.array([0]), 1).deltas))
    return bool(deltas[0].any()) and np.array_equal(deltas[0], deltas[1])


def _build_trainer(scenario: Scenario, data: ClientData, rate: float, build: Build) -> Trainer:
    client = replace(scenario.client, sizes="data", lr=rate, lr_decay=1.0, schedule=None)
    return build(replace(scenario, client=client), data).trainer
