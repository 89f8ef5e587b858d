"""The `Host` class, which trains the clients of one process: the main process, a worker process or a Ray actor.

A host runs one or more nodes, which are fixed groups of clients. All backends use this class, so that their results are
bitwise identical.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path
from time import perf_counter
from typing import TYPE_CHECKING, Any

import numpy as np

from fedsim.clients import reproducible_numerics
from fedsim.clients.asynchronous_node import BufferedAsyncNode
from fedsim.clients.client_evaluation import LAST_SEEN
from fedsim.clients.custom.client_states import ClientStateStore
from fedsim.clients.custom.kernel import CustomTrainingFactory, CustomTrainingInputs
from fedsim.clients.device_arrays import CPU, TrainingDevice
from fedsim.clients.evaluation import Evaluator
from fedsim.clients.gossip.node import GossipSettings
from fedsim.clients.kernels import LaneResult
from fedsim.clients.kernels.lane_batching import MultiLaneTrainer
from fedsim.clients.memory import Memory
from fedsim.clients.node import Node, collect_lanes_to_train_together, finish_training_tasks
from fedsim.clients.personal.state import PERSONAL_STATE
from fedsim.clients.personal.trainer import PersonalTrainer, create_trainer
from fedsim.clients.storage_formats import MemoryType
from fedsim.clients.training import Trainer
from fedsim.clients.update_validation import FaultInjector, UpdateValidatingTrainer
from fedsim.clients.uplink_compression import UplinkSettings
from fedsim.core import ClientData, ClientHooks, LocalTrainingConfig, PersonalMethod, Reply, Task
from fedsim.core.aggregation_requests import DELTA
from fedsim.models.lora import find_lora
from fedsim.system.remote_checkpoint_folder import call_node_with_remote_checkpoint
from fedsim.task import LearningTask

if TYPE_CHECKING:
    from flwr.app import RecordDict


PublishedModels = Mapping[int, Any]
"""The data that nodes publish for other nodes in one phase of a round, by node. Only gossip uses it."""


@dataclass(frozen=True)
class HostSettings:
    """The picklable settings that a worker process needs to train its clients. The data is sent separately.

    Attributes
    ----------
    memory_dtype : the number format of the vectors that clients keep between rounds; None if they keep none.
    memory_names : the names of these vectors.
    client_hooks : the client-side hooks of the aggregation rule and of its drift correction.
    gossip : the settings of decentralized training, if any.
    custom_training : the user's custom local training, if any.
    uplink : how clients compress what they send.
    deterministic : whether to use deterministic algorithms (the scenario key `engine.deterministic`).
    gpu_share : the fraction of a GPU's memory that one host may plan to use.
    gpus : the CUDA_VISIBLE_DEVICES of each worker process. Ray assigns GPUs itself.
    buffered : whether the server is asynchronous, with a buffer of updates.
    evaluation_batch : the number of examples in an evaluation batch.
    personal : the personalization method.
    last_seen : whether clients keep the model that they last trained, for `evaluate.last_seen`.
    """

    model: Any
    work: LocalTrainingConfig
    seed: int
    device: str = "cpu"
    memory_dtype: MemoryType | None = None
    memory_folder: Path | None = None
    memory_names: tuple[str, ...] = (DELTA,)
    client_hooks: tuple[ClientHooks, ...] = ()
    faults: FaultInjector | None = None
    gossip: GossipSettings | None = None
    task: LearningTask | None = None
    custom_training: CustomTrainingFactory | None = None
    uplink: UplinkSettings | None = None
    deterministic: bool = True
    gpu_share: float = 1.0
    gpus: tuple[str, ...] = ()
    evaluation_batch: int | None = None
    buffered: bool = False
    personal: PersonalMethod | None = None
    last_seen: bool = False


class Host:
    """Trains the clients of one process. The clients are divided into nodes (fixed groups), which share one trainer."""

    def __init__(self, plan: HostSettings, data: ClientData, nodes: Sequence[int]) -> None:
        # MKL fixes its code path at the first matrix product, so this must come first.
        reproducible_numerics.set_reproducible_numerics()
        self.plan = plan
        self.num_examples = data.num_examples
        self._data = data
        self._trainers_by_mu: dict[float, Trainer] = {}
        self.lane_batcher = MultiLaneTrainer()
        self.trainer = self._build_trainer(plan.work)
        device, kernel = TrainingDevice(plan.device), self.trainer.kernel_choice.kernel
        # Custom training and the quadratic problem take and return NumPy arrays, so their updates stay on the CPU.
        self.device = CPU if kernel in ("custom", "quadratic") else device
        evaluator = cache(
            partial(
                Evaluator, plan.model, data, None, device, plan.task, plan.seed, plan.evaluation_batch, kernel=kernel
            )
        )
        self.nodes = {
            index: (BufferedAsyncNode if plan.buffered else Node)(
                index,
                self._create_node_trainer(index),
                self.create_client_memories(index) | self._create_last_local_model_storage(index),
                plan.faults,
                plan.work.timeout_s,
                hooks=plan.client_hooks,
                states=None if plan.custom_training is None else ClientStateStore(),
                uplink=plan.uplink,
                device=self.device,
                evaluator=evaluator,
                lora=find_lora(plan.model),
            )
            for index in nodes
        }

    def _build_trainer(self, work: LocalTrainingConfig) -> Trainer:
        plan = self.plan
        loss = plan.task.loss if plan.task else None
        return create_trainer(
            plan.model, work, self._data, plan.seed, plan.device, loss, plan.custom_training, plan.personal
        )

    def _create_node_trainer(self, node: int) -> Trainer:
        """Return the object that runs local training for a node (group of clients).

        With personalization, each node gets its own trainer, which keeps the personal models of that node's clients.
        """
        if not isinstance(self.trainer, PersonalTrainer):
            return self.trainer
        path = self.plan.memory_folder and self.plan.memory_folder / f"node-{node}.{PERSONAL_STATE}.rows"
        # States are always float32: rounding a model in every round would change what the client learns.
        return self.trainer.with_personal_state_store(
            Memory(self.trainer.personal_state_size, path=path, device=self.device)
        )

    def _create_last_local_model_storage(self, node: int) -> dict[str, Memory]:
        path = self.plan.memory_folder and self.plan.memory_folder / f"node-{node}.{LAST_SEEN}.rows"
        size = self.trainer.layout.num_param_and_buffer_elements
        return {LAST_SEEN: Memory(size, path=path, device=self.device)} if self.plan.last_seen else {}

    def create_client_memories(self, node: int) -> dict[str, Memory]:
        """Create empty storage for the vectors that a node's clients keep between rounds, such as their last updates.

        Return one `Memory` for each vector name.
        """
        plan, size = self.plan, self.trainer.layout.size
        if plan.memory_dtype is None:
            return {}
        file_names = {name: f"node-{node}" if name == DELTA else f"node-{node}.{name}" for name in plan.memory_names}
        paths = {
            name: plan.memory_folder and plan.memory_folder / f"{file_name}.rows"
            for name, file_name in file_names.items()
        }
        create = partial(Memory, size, plan.memory_dtype, seed=plan.seed, device=self.device)
        return {name: create(path, name=name) for name, path in paths.items()}

    def handle(self, node: int, content: RecordDict) -> RecordDict:
        """Train the clients that one Flower message from the server asks for, and return the reply.

        The message holds either a fedsim training task or an instruction from one of Flower's built-in strategies.
        """
        # Imported here, because worker processes that get only tasks never need to load Flower.
        from fedsim.backends import flower_records

        if not flower_records.is_training_task(content):
            return self._handle_flower_instruction(node, content)
        return flower_records.encode_reply(self.nodes[node].train(flower_records.decode_task(content)))

    def _handle_flower_instruction(self, client: int, content: RecordDict) -> RecordDict:
        """Train one client for a built-in Flower strategy, and return its trained model or a failure report.

        These strategies treat each Flower node as one client, so the client's id equals the number of the node.
        """
        from fedsim.backends import flower_strategy_messages
        from fedsim.backends.flower.app_training import ClientAppTrainingSettings

        layout = self.trainer.layout
        instruction = flower_strategy_messages.decode_train_instruction(content, layout)
        states = self.nodes[client].states
        custom_inputs = None if states is None else CustomTrainingInputs(states.begin_round(instruction.round))
        trainer, limit = self._get_trainer(instruction.proximal_mu), self.plan.work.timeout_s
        personal = self.nodes[client].memories.get(PERSONAL_STATE)
        if personal is not None and isinstance(trainer, PersonalTrainer):
            personal.begin_round(instruction.round)
            trainer = trainer.with_personal_state_store(personal)
        params = self.device.move_array_or_reuse_copy("model", instruction.params)
        delivery = UpdateValidatingTrainer(
            trainer,
            self.plan.faults,
            params,
            np.array([client]),
            instruction.round,
            timeout_s=limit,
            custom_inputs=custom_inputs,
        )
        delivered: list[LaneResult] = []
        failures = delivery.run(delivered.append).failures
        if failures:
            return flower_strategy_messages.encode_client_failure(failures[0])
        (lane,) = delivered  # One lane with one client; its deltas are (1, d).
        if states is not None and lane.states is not None:
            states.write(lane.clients, lane.states)
        if personal is not None and lane.personal_state is not None:
            personal.write(lane.clients, lane.personal_state)
        if self.plan.last_seen:
            self.nodes[client].memories[LAST_SEEN].begin_round(instruction.round)
            self.nodes[client].store_last_trained_models(params, lane)
        delta, buffers = np.asarray(lane.deltas[0]), None if lane.buffers is None else np.asarray(lane.buffers[0])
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
        """Return the object that runs local training, with `proximal_mu` as the coefficient of FedProx's proximal term.

        Flower's FedProx strategy sends this coefficient. If `proximal_mu` is None, the scenario's coefficient is used.
        """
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
        """Train this process's clients for one round.

        `calls` holds pairs of a node (group of clients) and the server's message to that node. The nodes train in
        ascending order.

        Return three values: the nodes' replies, the training time in seconds, and the client models to share with other
        processes. Only decentralized training shares models, so the third value is always empty in this class.
        """
        began = perf_counter()
        calls = sorted(calls, key=lambda call: call[0])  # The sums must not depend on the order of arrival.
        # A `Task` is answered with a `Reply`, and a Flower `RecordDict` with another `RecordDict`.
        # The empty third value matches the result of `GossipHost.handle_all`.
        if all(isinstance(request, Task) for _, request in calls):
            return self._train_tasks(calls), perf_counter() - began, {}
        from fedsim.backends import flower_record_pickling, flower_records

        flower_record_pickling.register_record_picklers()
        if not all(flower_records.is_training_task(content) for _, content in calls):
            return [self.handle(node, content) for node, content in calls], perf_counter() - began, {}
        replies = self._train_tasks([(node, flower_records.decode_task(content)) for node, content in calls])
        return [flower_records.encode_reply(reply) for reply in replies], perf_counter() - began, {}

    def _train_tasks(self, tasks: Sequence[tuple[int, Task]]) -> list[Reply]:
        started = [self.nodes[node].begin_task(task) for node, task in tasks]
        # Train the lanes of all nodes in one pass; each node then sums its own results.
        return list(finish_training_tasks(started, self.lane_batcher.train(collect_lanes_to_train_together(started))))

    def call_nodes(self, method: str, arguments: Mapping[int, Sequence[Any]]) -> dict[int, Any]:
        """Call a method on this process's nodes (groups of clients), and return the results by node.

        `arguments` maps each node to its arguments. Nodes without an entry are skipped.
        """
        return {
            i: call_node_with_remote_checkpoint(node, method, arguments[i])
            for i, node in self.nodes.items()
            if i in arguments
        }
