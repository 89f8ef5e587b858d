"""What coordinates the rounds of a run with a server: one rule, a rule for each of several models, or Flower's own."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from fedsim.clients.sketch import Sketch
from fedsim.core.clusters import ClusterRule
from fedsim.participation.environment import Environment
from fedsim.server import privacy, stock
from fedsim.server.clusters import ClusterStrategy
from fedsim.server.coordinator import Coordinator
from fedsim.server.strategy import RuleStrategy
from fedsim.strategies.stock import Stock

if TYPE_CHECKING:
    from fedsim.engine.experiment.components import Experiment


def coordinator(experiment: Experiment, environment: Environment) -> Coordinator:
    """Return what coordinates the rounds of an experiment."""
    scenario, population, trainer = experiment.scenario, experiment.population, experiment.trainer
    strategy, nodes = scenario.strategy, experiment.num_nodes
    if isinstance(strategy, Stock):
        return stock.StockStrategy(strategy, trainer.layout, environment.present, scenario.seed)
    adapter = partial(
        RuleStrategy,
        num_nodes=nodes,
        coarse=bool(experiment.memories) and scenario.memory.dtype != "float32",
        remember=experiment.remembers,
        rates=scenario.client.rate if experiment.rescales else None,
        layout=trainer.layout,
        noise=privacy.noise(scenario, population),
    )
    if isinstance(strategy, ClusterRule):
        sketch = Sketch(scenario.seed, trainer.layout.size)
        return ClusterStrategy(
            strategy, population, environment.present, nodes, make=adapter, first=trainer.initial, sketch=sketch
        )
    return adapter(experiment.rule, population, environment.present)
