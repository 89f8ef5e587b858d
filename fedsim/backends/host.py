"""The `Host` class, which trains the clients of one process: the main process, a worker process or a Ray actor.

A host runs nodes, which are fixed groups of clients, and may train clients for other hosts. All backends use this
class, so that their results are bitwise identical.
"""

from __future__ import annotations

import platform
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, cached_property, partial
from pathlib import Path
from time import perf_counter
from typing import TYPE_CHECKING, Any

import numpy as np

from fedsim.backends.host_checks import require_library
from fedsim.clients import mkl, reproducible_numerics
from fedsim.clients.asynchronous_node import BufferedAsyncNode
from fedsim.clients.custom.kernel import CustomTrainingFactory
from fedsim.clients.device_arrays import CPU, TrainingDevice
from fedsim.clients.evaluation import EvaluationChunkResults, EvaluationJob, Evaluator
from fedsim.clients.kernels import LaneResult
from fedsim.clients.kernels.lanes.batching import MultiLaneTrainer
from fedsim.clients.node import Node, PreparedTrainingTask, collect_lanes_to_train_together, finish_training_tasks
from fedsim.clients.personal.factory import create_trainer
from fedsim.clients.personal.state import PERSONAL_STATE
from fedsim.clients.personal.trainer import PersonalTrainer
from fedsim.clients.storage_formats import Rows
from fedsim.clients.store import ClientStateLayout, ClientStore
from fedsim.clients.training import Trainer
from fedsim.clients.update_validation import FaultInjector
from fedsim.core import ClientData, ClientHooks, LocalTrainingConfig, PersonalMethod, Reply, Task
from fedsim.core.aggregation_requests import BUFFERS, DELTA, Vector
from fedsim.core.client_hooks import STEP_METHODS, overrides
from fedsim.pipeline.hook_list import HookList
from fedsim.system.remote_checkpoint_folder import try_writing
from fedsim.task import LearningTask
from fedsim.task.losses.cross_entropy import CrossEntropy

if TYPE_CHECKING:
    from flwr.app import RecordDict


PublishedModels = Mapping[int, Any]
"""The data that nodes publish for other nodes in one phase of a round, by node."""
HostAnswers = tuple[list[Any], PublishedModels]
"""The replies of a host's nodes, and what they publish."""


@dataclass(frozen=True)
class HostSettings:
    """The picklable settings that a worker process needs to train its clients. The data is sent separately.

    Attributes
    ----------
    client_state : what clients keep between rounds.
    memory_folder : where the clients' large arrays are stored, or None for RAM.
    client_hooks : all hooks, in the order in which they run.
    node_type : creates the nodes of a run without a buffered server.
    client_weights : (N,) the clients' weights in the objective, if the nodes need them to evaluate.
    custom_training : the user's custom local training, if any.
    deterministic, tf32 : the scenario's keys of these names under `engine`.
    gpu_share : the fraction of a GPU's memory that one host may plan to use.
    gpus : the CUDA_VISIBLE_DEVICES of each worker process. Ray assigns GPUs itself.
    buffered : whether the server is asynchronous, with a buffer of updates.
    evaluation_batch : the number of examples in an evaluation batch.
    personal : the personalization method.
    library : the build of the native library that a host on a CPU must have, if it trains with it.
    mkl_branch : the branch of MKL that all hosts use. None lets each take its own.
    """

    model: Any
    work: LocalTrainingConfig
    seed: int
    device: str = "cpu"
    client_state: ClientStateLayout = field(default_factory=ClientStateLayout)
    memory_folder: Path | None = None
    client_hooks: tuple[ClientHooks, ...] = ()
    faults: FaultInjector | None = None
    node_type: Callable[..., Node] = Node
    task: LearningTask | None = None
    custom_training: CustomTrainingFactory | None = None
    deterministic: bool = True
    tf32: bool | None = None
    gpu_share: float = 1.0
    gpus: tuple[str, ...] = ()
    evaluation_batch: int | None = None
    buffered: bool = False
    personal: PersonalMethod | None = None
    client_weights: Vector | None = None
    library: str | None = None
    mkl_branch: str | None = None

    @property
    def is_portable(self) -> bool:
        """Whether the native library takes all local steps, which then give the same bits on any processor."""
        has_own_loss = self.task is not None and self.task.loss == CrossEntropy()
        # A host clips in the library only if `can_clip` holds there, which the driver cannot know.
        is_plain = self.work.optimizer == "sgd" and not (self.work.nesterov or self.work.clip_norm or self.personal)
        has_step_hooks = any(overrides(hook, *STEP_METHODS) for hook in self.client_hooks)
        return self.library is not None and has_own_loss and is_plain and not has_step_hooks


class Host:
    """Runs the nodes of one process, which share one trainer."""

    def __init__(self, plan: HostSettings, data: ClientData, nodes: Sequence[int]) -> None:
        # MKL fixes its code path at the first matrix product, so this must come first.
        mkl.fix_branch(plan.mkl_branch)
        reproducible_numerics.set_reproducible_numerics()
        if plan.device == "cpu":
            require_library(plan.library, f"a host on {platform.node()}")
        self.plan = plan
        self.num_examples = data.num_examples
        self._data = data
        self._trainers_by_mu: dict[float, Trainer] = {}
        self.lane_batcher = MultiLaneTrainer()
        self.trainer = self._build_trainer(plan.work)
        device = TrainingDevice(plan.device)
        kernel = self.trainer.kernel_choice.kernel
        # Custom training and the quadratic problem take and return NumPy arrays, so their updates stay on the CPU.
        self.device = CPU if kernel in ("custom", "quadratic") else device
        settings = plan.model, data, plan.client_weights, device, plan.task, plan.seed, plan.evaluation_batch
        text = self.trainer.kernel_choice.text
        self._evaluator = cache(partial(Evaluator, *settings, kernel=kernel, text=text))
        self.hooks = HookList(plan.client_hooks, self.trainer.create_client_setup())
        self.nodes = {index: self.create_node(index) for index in nodes}

    def create_node(self, index: int) -> Node:
        """Return a node in its state before round 1."""
        plan = self.plan
        kind = BufferedAsyncNode if plan.buffered else plan.node_type
        store = plan.client_state.create_store(index, plan.seed, self.device, plan.memory_folder)
        trainer = _attach_store(self.trainer, store)
        return kind(index, trainer, store, plan.faults, plan.work.timeout_s, self.hooks, self.device, self._evaluator)

    @cached_property
    def without_library(self) -> Host:
        """A host of the same nodes that trains with PyTorch. It has none of their state."""
        if self.plan.library is None:
            return self
        return Host(
            replace(self.plan, work=replace(self.plan.work, kernel="torch"), library=None), self._data, [*self.nodes]
        )

    def _build_trainer(self, work: LocalTrainingConfig) -> Trainer:
        plan = self.plan
        loss = plan.task.loss if plan.task else None
        return create_trainer(
            plan.model, work, self._data, plan.seed, plan.device, loss, plan.custom_training, plan.personal, plan.task
        )

    def handle(self, node: int, content: RecordDict) -> RecordDict:
        """Answer one Flower message: a task, or an instruction from one of Flower's built-in strategies."""
        # Imported here, because worker processes that get only tasks never need to load Flower.
        from fedsim.backends import flower_records

        if not flower_records.is_training_task(content):
            return self._handle_flower_instruction(node, content)
        return flower_records.encode_reply(self.nodes[node].train(flower_records.decode_task(content)))

    def _handle_flower_instruction(self, client: int, content: RecordDict) -> RecordDict:
        """Train one client for a built-in Flower strategy, whose nodes have one client each."""
        from fedsim.backends import flower_records, flower_strategy_messages
        from fedsim.backends.flower.app_training import ClientAppTrainingSettings
        from fedsim.backends.step_limit import read_step_limit

        layout = self.trainer.layout
        node = self.nodes[client]
        instruction = flower_strategy_messages.decode_train_instruction(content, layout)
        task = Task(
            instruction.round, instruction.params, np.array([client]), {}, instructions=read_step_limit(content)
        )
        started = node.begin_task(replace(task, from_trial=flower_records.read_trial_results(content)))
        started.delivery.trainer = _attach_store(self._get_trainer(instruction.proximal_mu), node.store)
        if started.task.is_trial:
            return flower_records.encode_reply(node.finish_task(started))
        delivered: list[tuple[LaneResult, Mapping[str, Rows]]] = []
        failures = started.run(lambda *sent: delivered.append(sent)).failures
        if failures:
            return flower_strategy_messages.encode_client_failure(failures[0])
        ((lane, vectors),) = delivered
        delta = np.asarray(vectors[DELTA][0])
        buffers = np.asarray(vectors[BUFFERS][0]) if BUFFERS in vectors else None
        # A Flower app loads its own data and reports the number of examples.
        examples = (
            lane.examples[0]
            if isinstance(self.plan.custom_training, ClientAppTrainingSettings)
            else self.num_examples[client]
        )
        return flower_strategy_messages.encode_train_reply(
            layout, instruction, delta, int(examples), float(lane.losses[0]), buffers
        )

    def _get_trainer(self, proximal_mu: float | None) -> Trainer:
        """Return a trainer with the proximal term that a Flower strategy has sent, instead of the scenario's."""
        if proximal_mu is None or proximal_mu == self.plan.work.proximal_mu:
            return self.trainer
        if proximal_mu not in self._trainers_by_mu:
            self._trainers_by_mu[proximal_mu] = self._build_trainer(replace(self.plan.work, proximal_mu=proximal_mu))
        return self._trainers_by_mu[proximal_mu]

    def train_single_client(self, node: int, request: Task | RecordDict, client: int) -> None:
        """Train one client on its own and discard the result, to find out whether that client crashes the process."""
        if not isinstance(request, Task):
            from fedsim.backends import flower_records

            request = flower_records.decode_task(request)
        self.nodes[node].train_single_client(request, client)

    def handle_all(
        self, calls: Sequence[tuple[int, Any]], published: Sequence[PublishedModels] = ()
    ) -> tuple[list[Any], float, PublishedModels]:
        """Answer the server's messages, given as (node, message).

        Return the replies by ascending node, the seconds taken, and what the nodes publish for each other.
        """
        began = perf_counter()
        calls = sorted(calls, key=lambda call: call[0])  # The sums must not depend on the order of arrival.
        # A `Task` is answered with a `Reply`, and a Flower `RecordDict` with another `RecordDict`.
        if all(isinstance(request, Task) for _, request in calls):
            return self._train_tasks(calls), perf_counter() - began, {}
        from fedsim.backends import flower_record_pickling, flower_records

        flower_record_pickling.register_record_picklers()
        if all(flower_records.is_node_command(content) for _, content in calls):
            answers, publications = self.run_commands(calls, published)
            return answers, perf_counter() - began, publications
        if not all(flower_records.is_training_task(content) for _, content in calls):
            return [self.handle(node, content) for node, content in calls], perf_counter() - began, {}
        replies = self._train_tasks([(node, flower_records.decode_task(content)) for node, content in calls])
        return [flower_records.encode_reply(reply) for reply in replies], perf_counter() - began, {}

    def run_commands(
        self, calls: Sequence[tuple[int, RecordDict]], published: Sequence[PublishedModels]
    ) -> HostAnswers:
        """Run one command on each of some nodes, given what all nodes published in the last phase."""
        from fedsim.backends.flower_records import decode_node_command, encode_node_command

        received = {node: publication for by_node in published for node, publication in by_node.items()}
        replies = []
        publications = {}
        for node, content in calls:
            action, values, arrays = decode_node_command(content)
            result = self.nodes[node].run_command(action, values, arrays, received)
            replies.append(encode_node_command(action, {"node": node, **result.values}, **result.arrays))
            if result.publication is not None:
                publications[node] = result.publication
        return replies, publications

    def _train_tasks(self, tasks: Sequence[tuple[int, Task]]) -> list[Reply]:
        return self.finish_tasks([self.nodes[node].begin_task(task) for node, task in tasks])

    def finish_tasks(self, started: Sequence[PreparedTrainingTask]) -> list[Reply]:
        """Train the lanes of several nodes in one pass, and return each node's reply."""
        return list(finish_training_tasks(started, self.lane_batcher.train(collect_lanes_to_train_together(started))))

    def describe_training(self) -> str:
        """Return how clients train on this host."""
        return self.trainer.describe()

    def get_lane_size(self) -> int:
        """Return how many clients train together on this host's device."""
        return self.trainer.kernel_choice.lane_size

    def evaluate(self, job: EvaluationJob, chunks: range, count: int) -> EvaluationChunkResults:
        """Run a part of an evaluation, such as some test batches."""
        return self._evaluator().evaluate_chunks_on_worker(job, chunks, count)

    def try_writing(self, folder: str) -> str:
        """Return why this host cannot write to a folder, or "" if it can."""
        return try_writing(None, folder)

    def call_nodes(self, method: str, arguments: Mapping[int, Sequence[Any]]) -> dict[int, Any]:
        """Call a method on each node that has `arguments`, and return the results by node."""
        from fedsim.clients.queries import call_node

        return {i: call_node(node, method, arguments[i]) for i, node in self.nodes.items() if i in arguments}


def _attach_store(trainer: Trainer, store: ClientStore) -> Trainer:
    """Return a trainer that reads the personal state of one node's clients, if they have any."""
    if not isinstance(trainer, PersonalTrainer):
        return trainer
    return trainer.with_personal_state_store(store.memories.get(PERSONAL_STATE, trainer.memory))
