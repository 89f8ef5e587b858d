"""Build what an experiment's server runs: its strategy, and the steps around the rule."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING

import numpy as np

from fedsim.clients.training import Trainer
from fedsim.clients.update_random_projection import RandomProjection
from fedsim.core import EnvironmentInfo, ParticipationProcess, Population, Rule
from fedsim.core.client_clustering import ClusteredStrategy
from fedsim.core.contracts import Vector
from fedsim.core.needs import collect_needs
from fedsim.models.lora.factors import AdapterLayout
from fedsim.participation.buffered.simulator import AsyncParticipationSimulator
from fedsim.participation.simulator import ParticipationSimulator
from fedsim.plugins.extension_point import is_users
from fedsim.scenario import Scenario
from fedsim.server import privacy
from fedsim.server.base import ServerStrategy
from fedsim.server.buffered import BufferedStrategy
from fedsim.server.cluster_cohorts import select_per_cluster
from fedsim.server.model import ServerModel
from fedsim.server.steps import AggregationStep
from fedsim.server.strategy import RuleStrategy
from fedsim.strategies.clusters.clustered import get_clients_per_cluster
from fedsim.strategies.lr_rescaling import Rates
from fedsim.strategies.stock import StockFlowerStrategy

if TYPE_CHECKING:
    from fedsim.server.gossip import GossipStrategy
    from fedsim.strategies.gossip import Gossip


def needs_model(rule: Rule | None) -> bool:
    """Return whether a rule or its correction declares that it needs the model, or is a plugin."""
    parts = () if rule is None else (rule, rule.get_correction())
    needs = {need for part in parts for need in collect_needs(part)}
    has_plugin = any(part is not None and is_users(part) for part in parts)
    return has_plugin or bool(needs & {"server_context", "server_examples"})


def list_aggregation_steps(
    scenario: Scenario,
    population: Population,
    process: ParticipationProcess,
    lora_adapters: AdapterLayout | None,
    sampling_variance: AggregationStep | str | None,
) -> tuple[AggregationStep, ...]:
    """Return the steps for privacy noise, LoRA and the sampling variance, as far as the run has them."""
    steps: list[AggregationStep] = []
    if (noise := privacy.build_noise_step(scenario, population, process)) is not None:
        steps.append(noise)
    if lora_adapters is not None:
        from fedsim.server.lora import LoraServer

        steps.append(LoraServer(lora_adapters))
    if isinstance(sampling_variance, AggregationStep):
        steps.append(sampling_variance)
    return tuple(steps)


def create_strategy(
    scenario: Scenario,
    rule: Rule,
    population: Population,
    environment: ParticipationSimulator,
    trainer: Trainer,
    *,
    num_nodes: int,
    steps: Sequence[AggregationStep],
    runner: ServerModel | None,
    lora_adapters: AdapterLayout | None,
    stores_updates: bool,
    stores_vectors: bool,
    learning_rates: Rates | None,
    upload_shapes: Mapping[str, tuple[int, ...]],
    has_partial_work: bool,
) -> ServerStrategy:
    """Create the strategy that runs the rule, its clusters or a Flower strategy. See `RuleStrategy` for the options."""
    config = scenario.strategy
    participation = environment.get_participants
    limit_steps = environment.limit_steps if has_partial_work else None
    if isinstance(config, StockFlowerStrategy):
        from fedsim.server.flower_builtin import FlowerBuiltinStrategy

        return FlowerBuiltinStrategy(
            config,
            trainer.layout,
            participation,
            scenario.seed,
            lora_adapters,
            population.attackers,
            limit_steps,
        )
    create = partial(
        RuleStrategy,
        num_nodes=num_nodes,
        has_rounded_memories=stores_vectors and scenario.memory.dtype != "float32",
        measures_variance=scenario.evaluate.update_variance,
        stores_updates=stores_updates,
        learning_rates=learning_rates,
        layout=trainer.layout,
        steps=steps,
        runner=runner,
        limit_steps=limit_steps,
        limit_absent_steps=environment.limit_absent_steps if has_partial_work else None,
        upload_shapes=upload_shapes,
        trains_offline=scenario.personal is not None and scenario.personal.trains_offline,
    )
    if isinstance(config, ClusteredStrategy):
        sketch = RandomProjection(scenario.seed, trainer.layout.size)
        from fedsim.server.client_clusters import ClusteredFLStrategy

        per_cluster = get_clients_per_cluster(config)
        return ClusteredFLStrategy(
            config,
            population,
            participation,
            num_nodes,
            create_strategy=create,
            create_initial_model=trainer.create_initial_model,
            projection=sketch,
            compute_losses=trainer.compute_losses,
            num_parameters=trainer.layout.size,
            averages_buffers=scenario.model.buffer_mode == "average",
            select=partial(select_per_cluster, environment, per_cluster, scenario.seed) if per_cluster else None,
        )
    if isinstance(environment, AsyncParticipationSimulator):
        return BufferedStrategy(rule, population, participation, cursor=environment.cursor, **create.keywords)
    return create(rule, population, participation)


def create_gossip_strategy(
    rule: Gossip, info: EnvironmentInfo, weights: Vector, environment: ParticipationSimulator, num_nodes: int
) -> GossipStrategy:
    """Create the strategy that plans gossip's rounds. `weights` (N,) are the clients' objective weights."""
    # Who is late depends on training alone, because the size of the messages depends on who is present.
    environment.account.predict_messages = lambda round, clients: None
    from fedsim.server.gossip import GossipStrategy

    return GossipStrategy(
        rule, info, environment.get_participants, num_nodes, weights * len(weights) if np.ptp(weights) else None
    )
