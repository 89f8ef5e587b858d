"""The components of a run (strategy, trainer, evaluator, host plan), each built when it is first needed."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Any

import numpy as np
from flwr.app import RecordDict

from fedsim.backends import records
from fedsim.backends.host import HostPlan
from fedsim.clients import gpu, numerics
from fedsim.clients.custom.kernel import CustomWorkFactory
from fedsim.clients.custom.work import ClassWork
from fedsim.clients.evaluation import Evaluator
from fedsim.clients.evaluation_batch import USUAL_ROWS
from fedsim.clients.gossip.node import PeerPlan
from fedsim.clients.personal.trainer import create_trainer
from fedsim.clients.sketch import RandomProjection
from fedsim.clients.training import Trainer
from fedsim.clients.uplink import UplinkPlan
from fedsim.core import (
    ClientData,
    ClientHalf,
    Cohort,
    Diagnostics,
    Population,
    Process,
    Rule,
    Targets,
    Task,
    World,
)
from fedsim.core.client_work import OwnWork
from fedsim.core.clusters import ClusterRule
from fedsim.core.config.inputs import HashedInput, place_of
from fedsim.core.contracts import WEIGHT, RuleState
from fedsim.core.flower_project import read_project
from fedsim.core.sums import DELTA
from fedsim.data import QuadraticData
from fedsim.engine.experiment import uplink as compression
from fedsim.engine.experiment.arrivals import build_arrival_schedule
from fedsim.engine.experiment.client_evaluation import ClientEvaluation, create_client_evaluation
from fedsim.metrics import Fact
from fedsim.models.lora import find_lora
from fedsim.models.lora.factors import Adapters
from fedsim.participation.buffered.environment import BufferedEnvironment
from fedsim.participation.buffered.jobs import ArrivalSchedule
from fedsim.participation.clock import VirtualClock
from fedsim.participation.environment import Environment, local_steps
from fedsim.scenario import Scenario
from fedsim.scenario.sections import is_deterministic, requested_device
from fedsim.server import privacy
from fedsim.server.buffered import BufferedStrategy
from fedsim.server.clusters import ClusterStrategy
from fedsim.server.coordinator import Coordinator
from fedsim.server.gossip import GossipStrategy
from fedsim.server.probe import Prober
from fedsim.server.stock import StockStrategy
from fedsim.server.strategy import RuleStrategy
from fedsim.strategies.gossip import Gossip
from fedsim.strategies.stock import Stock
from fedsim.task import LearningTask

Recorded = Mapping[tuple[int, int], Any]
"""The float32 scalars (n,) that the clients sent in a run, by round and client."""


@dataclass(frozen=True)
class Experiment:
    """The components of a run, independent of the back end. Create one with `build`.

    Attributes
    ----------
    scenario : the validated scenario.
    data : the clients' data.
    process : the participation process.
    population : the clients' sizes, objective weights and participation probabilities.
    clock : the simulated devices' clock, or None if the scenario has no `devices`.
    inputs : the input files with their hashes.
    recorded : the scalars that the clients sent in an earlier run, if this run replays it.
    """

    scenario: Scenario
    data: ClientData
    process: Process
    population: Population
    clock: VirtualClock | None = None
    inputs: tuple[HashedInput, ...] = ()
    recorded: Recorded | None = None

    @property
    def rule(self) -> Rule:
        """The aggregation rule that updates a server model."""
        rule: Rule = self.scenario.strategy.rule
        return rule

    def told(self) -> tuple[RuleState, Diagnostics]:
        """Return the rule's initial state for a model of size 0, and its diagnostics for an empty round."""
        strategy, rule = self.scenario.strategy, self.scenario.strategy.rule
        state = None if rule is None else rule.start(np.zeros(0, np.float32), self.population)
        return state, (rule or strategy).diagnostics(state, Cohort(0, np.zeros(0, np.int64)))

    def facts(self) -> tuple[frozenset[Fact], tuple[str, ...]]:
        """Return the run's properties that decide which metrics it reports, and the names of its additional metrics."""
        scenario, (state, diagnostics) = self.scenario, self.told()
        mean = (scenario.strategy.rule or scenario.strategy).memory_mean(state)
        held: dict[Fact, bool] = {
            "server": self.peer_plan is None,
            "peers": self.peer_plan is not None,
            "labels": self.task is not None and "accuracy" in self.task.names,
            "optimum": isinstance(self.data, QuadraticData),
            "memories": scenario.strategy.remembers,
            "audit": scenario.memory.audit is not None and mean is not None,
            "controls": scenario.memory.audit is not None and self._controlled,
            "estimates": WEIGHT in diagnostics.vectors and self.population.probabilities is not None,
            "clock": self.clock is not None,
            "buffered": scenario.buffered is not None,
            "clusters": isinstance(scenario.strategy, ClusterRule),
            "lora": self.adapters is not None and bool(self.adapters.layers),
            "probe": scenario.probe is not None,
            "privacy": getattr(scenario.strategy, "dp_delta", None) is not None,
            "checkpoints": scenario.checkpoint is not None,
        }
        measured = () if self.task is None else (f"test_{name}" for name in self.task.names)
        per_client = () if self.judge is None else self.judge.names
        return frozenset(fact for fact, holds in held.items() if holds), (*diagnostics.values, *measured, *per_client)

    @cached_property
    def task(self) -> LearningTask | None:
        """The learning task, with defaults inferred from the targets; None for quadratic objectives."""
        if isinstance(self.data, QuadraticData):
            return None
        return (self.scenario.task or LearningTask()).filled(Targets.of(self.data))

    @property
    def remembers(self) -> bool:
        """Whether clients store their last update, which the strategy, EF21 or the variance probe may need."""
        scenario = self.scenario
        coded = scenario.uplink is not None and scenario.uplink.feedback == "ef21"
        return scenario.strategy.remembers or scenario.probe is not None or coded

    @cached_property
    def halves(self) -> tuple[ClientHalf, ...]:
        """The client-side hooks of the aggregation rule and of its drift correction."""
        rule = self.scenario.strategy.rule
        parts = () if rule is None else (rule, rule.corrected_by())
        return tuple(part for part in parts if part is not None and not part.idle)

    @property
    def _controlled(self) -> bool:
        """Whether the drift correction keeps running means of the clients' stored vectors, as SCAFFOLD does."""
        rule = self.scenario.strategy.rule
        correction = None if rule is None else rule.corrected_by()
        if correction is None:
            return False
        return bool(correction.memory_means(correction.start(np.zeros(0, np.float32), self.population)))

    @property
    def memories(self) -> tuple[str, ...]:
        """The names of the vectors that each client stores."""
        kept = (*((DELTA,) if self.remembers else ()), *(name for half in self.halves for name in half.memories))
        return kept if self.uplink is None else (*kept, *self.uplink.memories)

    @cached_property
    def uplink(self) -> UplinkPlan | None:
        """The compression of the clients' uploads; None if they are sent uncompressed."""
        if self.scenario.personal is not None and not self.trainer.layout.size:  # All parameters are private.
            return None
        return compression.build_uplink_plan(self.scenario, self.data, self.population)

    @property
    def state_size(self) -> int:
        """The number of float32 values that a client stores for its personal state and its last model."""
        return self.trainer.state_size + (self.trainer.layout.total if self.scenario.evaluate.last_seen else 0)

    @property
    def keeps(self) -> bool:
        """Whether clients have state on their host, which is lost if the host fails."""
        held = self.trainer.layout.buffers
        kept = self.memories or self.state_size or self.trainer.carries or self.foreign is not None
        kept = kept or self.scenario.buffered is not None  # Hosts keep the updates that they have trained ahead.
        return bool(kept) or (held.local and held.writable > 0)

    @property
    def separable(self) -> bool:
        """Whether each client's contribution is independent of its node, so that any host can compute it."""
        return self.trainer.group == 1 and not self.keeps and self.uplink is None

    @property
    def rescales(self) -> bool:
        """Whether stored updates are rescaled from the learning rate that produced them to the current one."""
        return self.remembers and self.scenario.rescales

    @property
    def world(self) -> World:
        """The information about the run that a participation process may use."""
        return build_world(self.scenario, self.data, self.inputs)

    def prober(self) -> Prober | None:
        """Return the variance probe, when the scenario asks for one."""
        if self.scenario.probe is None:
            return None
        arrivals = None if self.scenario.buffered is None else self.arrivals
        return Prober(self.scenario, self.world, self.population, self.trainer.layout.size, self.adapters, arrivals)

    @cached_property
    def adapters(self) -> Adapters | None:
        """The LoRA adapters of the global model, or None if it has none."""
        lora = find_lora(self.scenario.model)
        return None if lora is None else Adapters(lora, self.trainer.layout, self.trainer.frozen_factors)

    @property
    def num_nodes(self) -> int:
        """The number of Flower nodes. It depends only on the scenario, and is at most the number of clients."""
        return self.scenario.nodes_for(self.population.num_clients)

    @cached_property
    def trainer(self) -> Trainer:
        """The driver's trainer. It supplies the parameter layout, the initial parameters and cost estimates."""
        numerics.pin_numerics()
        scenario, loss = self.scenario, self.task.loss if self.task else None
        # A Flower app may choose its device when it is imported, and serial hosts share this process's imports.
        with gpu.hiding_gpus_on_cpu(self.device):
            settings = scenario.model, scenario.client, self.data, scenario.seed
            return create_trainer(*settings, "cpu", loss, self.foreign, scenario.personalization)

    @cached_property
    def foreign(self) -> CustomWorkFactory | None:
        """Custom local training (a user's class or a Flower app); None if clients use the built-in training."""
        scenario, client = self.scenario, self.scenario.client
        if client.app is not None:
            from fedsim.backends.flower.app_work import AppWork

            project = read_project(place_of(client.app, scenario.folder).absolute())
            return AppWork.from_scenario(project, client.run_config, client.train_config)
        if isinstance(client.work, OwnWork):
            return None
        codec = scenario.uplink if client.work.restores else None
        return ClassWork(client.work, scenario.folder, codec, self.recorded)

    @cached_property
    def evaluator(self) -> Evaluator:
        """The evaluator of the global model. Creating it checks the model and the loss on two examples."""
        scenario = self.scenario
        rows = scenario.evaluate.batch_size or (USUAL_ROWS if scenario.client.began_in_old_release else None)
        weights = self.population.weights
        evaluator = Evaluator(scenario.model, self.data, weights, "cpu", self.task, scenario.seed, rows, self.device)
        if self.task is not None:
            evaluator.try_out()  # This explains a faulty model or loss better than building the trainer would.
            evaluator.use_kernel(self.trainer.plan.kernel)
        return evaluator

    @cached_property
    def judge(self) -> ClientEvaluation | None:
        """The per-client evaluation, or None if the scenario does not request it."""
        if self.scenario.evaluate.clients is None:
            return None
        parts = self.data, self.population, self.task, self.evaluator, self.trainer.segments
        return create_client_evaluation(self.scenario, *parts)

    def environment(self) -> Environment:
        """Create the environment, which decides in each round which clients are available and which reply in time."""
        environment, server = self._create_round_environment(), self.scenario.buffered
        if server is None:
            return environment
        shared = environment.process, environment.clock, environment.steps, environment.model_bytes
        return BufferedEnvironment(*shared, schedule=self.arrivals, max_staleness=server.max_staleness)

    @cached_property
    def arrivals(self) -> ArrivalSchedule:
        """The schedule of the run's buffered server."""
        assert self.scenario.buffered is not None, "only a buffered server has a schedule of arrivals"
        environment = self._create_round_environment()
        # The strategy's vectors count as message bytes.
        self.strategy(environment).begin(self.trainer.create_initial_model())
        return build_arrival_schedule(self.scenario.buffered, environment, self.world, self.scenario.faults)

    def _create_round_environment(self) -> Environment:
        work, method = self.scenario.client, self.scenario.personal
        steps = local_steps(work, self.data) if method is None else method.count_gradients(work, self.data.num_examples)
        layout = self.trainer.layout
        up = compression.count_upload_bytes(self.scenario, layout.size, layout.nbytes)
        faults = self.scenario.faults
        silent = None if faults is None else partial(faults.silent, self.scenario.seed)
        return Environment(self.process, self.clock, steps, layout.nbytes, up, silent)

    def strategy(self, environment: Environment) -> Coordinator:
        """Create the Flower strategy of a run with a server: for one rule, for clusters, or for a Flower built-in."""
        strategy = self._create_strategy(environment)
        environment.beside = strategy.extra_bytes
        return strategy

    def _create_strategy(self, environment: Environment) -> Coordinator:
        scenario, population, trainer = self.scenario, self.population, self.trainer
        config, nodes, participation = scenario.strategy, self.num_nodes, environment.get_participants
        if isinstance(config, Stock):
            return StockStrategy(config, trainer.layout, participation, scenario.seed, self.adapters)
        adapter = partial(
            RuleStrategy,
            num_nodes=nodes,
            coarse=bool(self.memories) and scenario.memory.dtype != "float32",
            remember=self.remembers,
            rates=scenario.client.rate if self.rescales else None,
            layout=trainer.layout,
            noise=privacy.draw_noise(scenario, population),
            adapters=self.adapters,
            offline=scenario.personal is not None and scenario.personal.trains_offline,
        )
        if isinstance(config, ClusterRule):
            sketch = RandomProjection(scenario.seed, trainer.layout.size)
            return ClusterStrategy(
                config,
                population,
                participation,
                nodes,
                make=adapter,
                first=trainer.create_initial_model,
                sketch=sketch,
            )
        if isinstance(environment, BufferedEnvironment):
            return BufferedStrategy(self.rule, population, participation, cursor=environment.cursor, **adapter.keywords)
        return adapter(self.rule, population, participation)

    def peers(self, environment: Environment) -> GossipStrategy:
        """Create the Flower strategy of a gossip run."""
        return GossipStrategy(self.scenario.strategy, self.world, environment.get_participants, self.num_nodes)

    @cached_property
    def peer_plan(self) -> PeerPlan | None:
        """The settings that the nodes need for gossip; None if the run has a server model."""
        rule = self.scenario.strategy
        if not isinstance(rule, Gossip):
            return None
        return PeerPlan(
            num_clients=self.population.num_clients,
            num_nodes=self.num_nodes,
            weights=self.population.weights,
            correct=rule.correction == "variance",
            track=rule.track_variance,
            tensors=rule.tensors,
            common=rule.initialisation == "common" and not getattr(self.scenario.model, "per_node", False),
        )

    @cached_property
    def device(self) -> str:
        """The device, `cpu` or `cuda`, of hosts on this machine. On a cluster, `NodeGrid.device` resolves `auto`."""
        device = requested_device(self.scenario.engine)
        if device == "auto":
            return "cuda" if gpu.list_visible_gpus() else "cpu"
        return device

    def host_plan(self, device: str | None = None, memory_folder: Any = None) -> HostPlan:
        """Return the plan for the hosts; `device` defaults to `self.device`."""
        faults, server = self.scenario.faults, self.scenario.buffered
        if faults is not None and server is not None and server.arrivals is None:
            faults = replace(faults, crash=0.0, message_loss=0.0)  # The schedule already leaves these updates out.
        return HostPlan(
            model=self.scenario.model,
            work=self.scenario.client,
            seed=self.scenario.seed,
            device=device or self.device,
            deterministic=is_deterministic(self.scenario.engine),
            memory=self.scenario.memory.dtype if self.memories else None,
            memory_folder=memory_folder,
            memories=self.memories,
            halves=self.halves,
            peers=self.peer_plan,
            foreign=self.foreign,
            task=self.task,
            evaluation_batch=None if self.task is None else self.evaluator.batch_size,
            uplink=self.uplink,
            personal=self.scenario.personalization,
            last_seen=self.scenario.evaluate.last_seen,
            faults=None if faults is None else partial(faults.events, self.scenario.seed),
            buffered=server is not None,
        )

    def node_costs(self) -> dict[int, float]:
        """Estimate each node's work per round, as the expected number of examples that its clients process."""
        clients = np.arange(self.population.num_clients, dtype=np.int64)
        expected = self.process.probabilities
        costs = self.trainer.predict_cost(clients) * (1.0 if expected is None else expected)
        # client i lives on node i mod n
        return dict(enumerate(np.bincount(clients % self.num_nodes, costs, self.num_nodes).tolist()))

    def cost(self, node: int, asked: Task | RecordDict) -> float:
        """Estimate the work of one task or message, as the number of examples that its clients process."""
        # In a message of a built-in Flower strategy, client i is node i.
        clients = records.clients(asked) if records.is_task(asked) else np.array([node])
        return float(self.trainer.predict_cost(clients).sum())


def build_world(scenario: Scenario, data: ClientData, inputs: Sequence[HashedInput]) -> World:
    """Return the information about a run that a participation process may use."""
    # Worlds are cache keys, so they must differ if the input files differ.
    content = "".join(one.sha256 for one in inputs)
    return World(scenario.seed, data.num_clients, data.label_counts, scenario.folder, content)
