"""What a run is made of: strategy, trainer, evaluator, memories and plans, put together as they are asked for."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any

import numpy as np
from flwr.app import RecordDict

from fedsim.backends import records
from fedsim.backends.host import HostPlan
from fedsim.clients import gpu, numerics
from fedsim.clients.custom.kernel import Opens
from fedsim.clients.evaluation import Evaluator
from fedsim.clients.gossip.node import PeerPlan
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
from fedsim.core.clusters import ClusterRule
from fedsim.core.config.inputs import Input
from fedsim.core.contracts import WEIGHT
from fedsim.core.sums import DELTA
from fedsim.data import QuadraticData
from fedsim.engine.experiment import uplink as sending
from fedsim.engine.experiment.client_evaluation import Judge, judge
from fedsim.engine.experiment.coordination import coordinator
from fedsim.engine.experiment.custom_work import Recorded, work_of
from fedsim.metrics import Fact
from fedsim.participation.clock import Clock
from fedsim.participation.environment import Environment, local_steps
from fedsim.scenario import Scenario
from fedsim.scenario.sections import is_deterministic, requested_device
from fedsim.server.coordinator import Coordinator
from fedsim.server.gossip import GossipStrategy
from fedsim.server.probe import Prober
from fedsim.strategies.gossip import Gossip
from fedsim.task import LearningTask


@dataclass(frozen=True)
class Experiment:
    """What a run is made of, apart from where it runs; `recorded` is what its clients sent, where it is repeated."""

    scenario: Scenario
    data: ClientData
    process: Process
    population: Population
    clock: Clock | None = None
    inputs: tuple[Input, ...] = ()
    recorded: Recorded | None = None

    @property
    def rule(self) -> Rule:
        """What moves a server's model."""
        rule: Rule = self.scenario.strategy.rule
        return rule

    def told(self) -> tuple[Any, Diagnostics]:
        """Return the rule's first state, with vectors of no length, and what it has to tell of a round."""
        strategy, rule = self.scenario.strategy, self.scenario.strategy.rule
        state = None if rule is None else rule.start(np.zeros(0, np.float32), self.population)
        return state, (rule or strategy).diagnostics(state, Cohort(0, np.zeros(0, np.int64)))

    def facts(self) -> tuple[frozenset[Fact], tuple[str, ...]]:
        """Return what holds of this run, on which it depends which metrics it reports, and those its strategy tells."""
        scenario, (state, told) = self.scenario, self.told()
        mean = (scenario.strategy.rule or scenario.strategy).memory_mean(state)
        held: dict[Fact, bool] = {
            "server": self.peer_plan is None,
            "peers": self.peer_plan is not None,
            "labels": self.task is not None and "accuracy" in self.task.names,
            "optimum": isinstance(self.data, QuadraticData),
            "memories": scenario.strategy.remembers,
            "audit": scenario.memory.audit is not None and mean is not None,
            "controls": scenario.memory.audit is not None and self._controlled,
            "estimates": WEIGHT in told.vectors and self.population.probabilities is not None,
            "clock": self.clock is not None,
            "clusters": isinstance(scenario.strategy, ClusterRule),
            "probe": scenario.probe is not None,
            "privacy": getattr(scenario.strategy, "dp_delta", None) is not None,
            "checkpoints": scenario.checkpoint is not None,
        }
        measured = () if self.task is None else (f"test_{name}" for name in self.task.names)
        judged = () if self.judge is None else self.judge.names
        return frozenset(fact for fact, holds in held.items() if holds), (*told.values, *measured, *judged)

    @cached_property
    def task(self) -> LearningTask | None:
        """What is learnt, with what the scenario leaves to the targets; None on quadratics."""
        if isinstance(self.data, QuadraticData):
            return None
        return (self.scenario.task or LearningTask()).filled(Targets.of(self.data))

    @property
    def remembers(self) -> bool:
        """Whether clients keep their last delta: for the strategy, for ef21, or as a probe compares with such rules."""
        scenario = self.scenario
        coded = scenario.uplink is not None and scenario.uplink.feedback == "ef21"
        return scenario.strategy.remembers or scenario.probe is not None or coded

    @cached_property
    def halves(self) -> tuple[ClientHalf, ...]:
        """What clients do beside plain training: for the rule, and for its correction."""
        rule = self.scenario.strategy.rule
        parts = () if rule is None else (rule, rule.corrected_by())
        return tuple(part for part in parts if part is not None and not part.idle)

    @property
    def _controlled(self) -> bool:
        """Whether a correction says what the means of its memories are."""
        rule = self.scenario.strategy.rule
        correction = None if rule is None else rule.corrected_by()
        if correction is None:
            return False
        return bool(correction.memory_means(correction.start(np.zeros(0, np.float32), self.population)))

    @property
    def memories(self) -> tuple[str, ...]:
        """The names of what clients keep."""
        kept = (*((DELTA,) if self.remembers else ()), *(name for half in self.halves for name in half.memories))
        return kept if self.uplink is None else (*kept, *self.uplink.memories)

    @cached_property
    def uplink(self) -> UplinkPlan | None:
        """How clients send; None where vectors travel as they are."""
        return sending.uplink_plan(self.scenario, self.data, self.population)

    @property
    def keeps(self) -> bool:
        """Whether clients keep anything where they live, so that a lost host takes it along."""
        held = self.trainer.layout.buffers
        kept = self.memories or self.trainer.carries or self.foreign is not None
        return bool(kept) or (held.local and held.size > 0)

    @property
    def separable(self) -> bool:
        """Whether each client adds a term of its own to its node's sums, which any host could work out."""
        return self.trainer.group == 1 and not self.keeps and self.uplink is None

    @property
    def rescales(self) -> bool:
        """Whether memories are used at another learning rate than they were made with."""
        return self.remembers and self.scenario.rescales

    @property
    def world(self) -> World:
        """What participation may know of the run."""
        return world_of(self.scenario, self.data, self.inputs)

    def prober(self) -> Prober | None:
        """Return the variance probe, when the scenario asks for one."""
        if self.scenario.probe is None:
            return None
        return Prober(self.scenario, self.world, self.population, self.trainer.layout.size)

    @property
    def num_nodes(self) -> int:
        """Flower nodes: a constant of the scenario, at most one per client."""
        return self.scenario.nodes_for(self.population.num_clients)

    @cached_property
    def trainer(self) -> Trainer:
        """The driver's own trainer: the layout, the first parameters, predicted costs."""
        numerics.pin()
        scenario, loss = self.scenario, self.task.loss if self.task else None
        # A Flower app may choose its device when it is imported, and serial hosts share this process's imports.
        with gpu.hidden_on_cpu(self.device):
            return Trainer(scenario.model, scenario.client, self.data, scenario.seed, loss=loss, foreign=self.foreign)

    @cached_property
    def foreign(self) -> Opens | None:
        """Local work that is not ours: a user's class, or a Flower app's; None where clients train by SGD."""
        return work_of(self.scenario, self.recorded)

    @cached_property
    def evaluator(self) -> Evaluator:
        """What judges the global model."""
        scenario = self.scenario
        return Evaluator(scenario.model, self.data, self.population.weights, task=self.task, seed=scenario.seed)

    @cached_property
    def judge(self) -> Judge | None:
        """What judges the global model client by client, when the scenario asks for it."""
        if self.scenario.evaluate.clients is None:
            return None
        return judge(self.scenario, self.data, self.population, self.task, self.evaluator)

    def environment(self) -> Environment:
        """Return the world as the server meets it."""
        steps = local_steps(self.scenario.client, self.data)
        layout = self.trainer.layout
        up = sending.up_bytes(self.scenario, layout.size, layout.nbytes)
        faults = self.scenario.faults
        silent = None if faults is None else partial(faults.silent, self.scenario.seed)
        return Environment(self.process, self.clock, steps, layout.nbytes, up, silent)

    def strategy(self, environment: Environment) -> Coordinator:
        """Return what coordinates the rounds."""
        found = coordinator(self, environment)
        environment.beside = found.beside
        return found

    def peers(self, environment: Environment) -> GossipStrategy:
        """Return gossip as a Flower strategy over this population."""
        return GossipStrategy(self.scenario.strategy, self.world, environment.present, self.num_nodes)

    @cached_property
    def peer_plan(self) -> PeerPlan | None:
        """What nodes of gossip must know; None where there is a server model."""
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
            return "cuda" if gpu.visible() else "cpu"
        return device

    def host_plan(self, device: str | None = None, memory_folder: Any = None) -> HostPlan:
        """Return the plan for the hosts; `device` defaults to `self.device`."""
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
            uplink=self.uplink,
            faults=None if self.scenario.faults is None else partial(self.scenario.faults.events, self.scenario.seed),
        )

    def node_costs(self) -> dict[int, float]:
        """Predict each node's work: the expected examples of its clients' rounds."""
        clients = np.arange(self.population.num_clients, dtype=np.int64)
        expected = self.process.probabilities
        costs = self.trainer.cost(clients) * (1.0 if expected is None else expected)
        # client i lives on node i mod n
        return dict(enumerate(np.bincount(clients % self.num_nodes, costs, self.num_nodes).tolist()))

    def cost(self, node: int, asked: Task | RecordDict) -> float:
        """Predict the work of one task or message: the examples that its clients will go through."""
        # a stock strategy's message: there, client i is node i
        clients = records.clients(asked) if records.is_task(asked) else np.array([node])
        return float(self.trainer.cost(clients).sum())


def world_of(scenario: Scenario, data: ClientData, inputs: Sequence[Input]) -> World:
    """Return what participation may know of a run of a scenario."""
    # so that what is cached for a world is not taken for one whose files hold something else
    content = "".join(one.sha256 for one in inputs)
    return World(scenario.seed, data.num_clients, data.label_counts, scenario.folder, content)
