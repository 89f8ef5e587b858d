"""A node is a fixed group of clients. It trains those that take part in a round and sends the server only sums.

A *trial* is a task that runs ahead and stores nothing. A task's `offline` clients train but send nothing.

On a GPU, the updates, stored vectors and running sums are GPU arrays with NumPy's interface. The code is the same. The
finished sums go where the model came from.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import islice
from pathlib import Path
from time import perf_counter
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.clients.device_arrays import CPU, TrainingDevice
from fedsim.clients.evaluation import Evaluator
from fedsim.clients.kernels import LaneResult
from fedsim.clients.kernels.lanes.batching import Lane, LazyLaneTrainingResults
from fedsim.clients.lane_orders import TrainedLanes
from fedsim.clients.memory import Memory
from fedsim.clients.storage_formats import Rows
from fedsim.clients.store import ClientStore
from fedsim.clients.training import Trainer
from fedsim.clients.trial import TrialLanes
from fedsim.clients.update_validation import ClientTrainingOutcome, FaultInjector, UpdateValidatingTrainer
from fedsim.core import ClientHooks, ClientSetup, Reply, Task
from fedsim.core.aggregation_requests import DELTA, Vector
from fedsim.core.contracts import Ids
from fedsim.core.gpu_arrays import is_on_gpu
from fedsim.core.messages import TRIAL_ROWS
from fedsim.core.row_blocks import RowBlocks
from fedsim.pipeline import run_clients
from fedsim.pipeline.hook_list import DeclaredHook, HookList
from fedsim.pipeline.runner import ClientHookRunner
from fedsim.pipeline.sums import RunningSums

Deliver = Callable[[LaneResult, Mapping[str, Rows]], None]


@dataclass(frozen=True)
class CommandResult:
    """A node's answer to a command.

    Attributes
    ----------
    values, arrays : the reply to the driver, as JSON values and 1-D arrays.
    publication : what all nodes can read while they run the next command, or None.
    """

    values: Mapping[str, Any]
    arrays: Mapping[str, npt.NDArray[Any]] = field(default_factory=dict)
    publication: Any = None


class Node:
    """A fixed group of clients, which Flower sees as one node.

    A client that raises an error or returns NaN or infinity is reported as a failure in the reply. Its update is
    neither added to a sum nor stored.

    Parameters
    ----------
    index : the node's number.
    trainer : runs the clients' local training.
    store : the clients' state, or just a `Memory` for each stored vector.
    faults : returns the client failures to simulate in a round.
    timeout_s : the time limit for one client's training.
    hooks : the run's hooks. `store` must hold their state.
    device : where updates are validated, changed and summed.
    evaluator : returns the evaluator of this process.
    """

    keeps_optimizer_state = False
    """Whether the clients keep `LaneResult.optimizer_state` for their next round."""
    model_store: str | None = None
    """The name of the stored vector that holds each client's model, if there is no server model."""

    def __init__(
        self,
        index: int,
        trainer: Trainer,
        store: ClientStore | Mapping[str, Memory] | None = None,
        faults: FaultInjector | None = None,
        timeout_s: float | None = None,
        hooks: HookList | Sequence[ClientHooks] = (),
        device: TrainingDevice = CPU,
        evaluator: Callable[[], Evaluator] | None = None,
    ) -> None:
        self.index = index
        self.trainer = trainer
        self.store = store if isinstance(store, ClientStore) else ClientStore(index, store, device=device)
        self.faults = faults
        self.timeout_s = timeout_s
        self.hooks = hooks if isinstance(hooks, HookList) else HookList(hooks, ClientSetup(trainer.layout))
        self.device = device
        self._evaluator = evaluator
        self._trials = TrialLanes()
        self.trained_lanes: TrainedLanes | None = None
        """The lanes that other hosts have trained for the request that this node is answering."""

    @property
    def evaluator(self) -> Evaluator:
        """The evaluator of this process."""
        assert self._evaluator is not None, "evaluation needs a node that was created with an evaluator"
        return self._evaluator()

    def train(self, task: Task) -> Reply:
        """Train the task's clients, and return the requested sums."""
        return self.finish_task(self.begin_task(task))

    def begin_task(self, task: Task) -> PreparedTrainingTask:
        """Begin a round without training yet, so that several nodes can train together before `finish_task`."""
        began = perf_counter()
        self.store.begin_round(task.round)
        started = self.prepare(task)
        started.hooks.receive_model()
        if task.from_trial:
            started.trained = self._trials.take(task, started.delivery.clients_left_to_train)
        started.seconds = perf_counter() - began
        return started

    def prepare(self, task: Task, entries: Sequence[DeclaredHook] | None = None, **rounds: Any) -> PreparedTrainingTask:
        """Set up a task's training within the current round. The other arguments are those of `ClientHookRunner`."""
        has_server_on_gpu = is_on_gpu(task.params) and not task.is_trial
        task = self._move_to_device(task)
        if task.is_trial:
            task = replace(task, sums={**task.sums, TRIAL_ROWS: RowBlocks(of=TRIAL_ROWS)}, offline=None)
        hooks = ClientHookRunner(self.hooks, task, self.trainer, self.store, entries, **rounds)
        delivery = UpdateValidatingTrainer(
            self.trainer,
            self.faults,
            task.params,
            task.clients,
            task.round,
            timeout_s=self.timeout_s,
            known_failures=task.crashed,
            custom_inputs=self.store.read_training_inputs(task.instructions.shared),
            build_adjustments=hooks.adjuster,
            zeroes_nonfinite=self.hooks.zeroes_nonfinite_updates or self.trainer.work.tolerates_nonfinite,
            trained_lanes=self.trained_lanes,
        )
        return PreparedTrainingTask(self, task, delivery, hooks, has_server_on_gpu)

    def _move_to_device(self, task: Task) -> Task:
        if not self.device.is_gpu:
            return task
        move = self.device.move_array_or_reuse_copy
        instructions = task.instructions
        if instructions.shared:
            shared = {name: move(f"shared {name}", array, task.round) for name, array in instructions.shared.items()}
            instructions = replace(instructions, shared=shared)
        is_one_model = task.params.ndim == 1 and len(task.params)
        params = move("model", task.params, task.round) if is_one_model else self.device.move_array(task.params)
        return replace(task, params=params, instructions=instructions)

    def list_trainings(self, started: PreparedTrainingTask) -> list[UpdateValidatingTrainer]:
        """Return the trainings that `finish_task` will run, so that other hosts can take over their lanes."""
        trainings = [started.delivery] if started.trained is None else []
        if started.task.offline is not None:
            trainings.append(self._prepare_absent_clients(started.task, started.task.offline).delivery)
        return trainings

    def finish_task(self, started: PreparedTrainingTask, lanes: Iterator[LaneResult] | None = None) -> Reply:
        """Train the clients, unless `lanes` has their results, and return the reply for the server."""
        began = perf_counter()
        task = started.task
        parts = started.reply_parts
        outcome = started.run(parts.add, lanes)
        del started.reply_parts  # `started` may outlive the reply, whose sums are large.
        clients, totals = parts.sums.finish(started.unfinished_sums)
        if parts.kept is not None:
            self._trials.keep(task, started.delivery.clients_left_to_train, parts.kept)
        failures = outcome.failures
        if task.offline is not None:
            failures += self._prepare_absent_clients(task, task.offline).run(lambda lane, vectors: None).failures
        return Reply(
            node=self.index,
            round=task.round,
            clients=clients,
            sums=totals,
            statistics=outcome.statistics | started.hooks.statistics,
            failures=failures,
            seconds={"train": outcome.train_s, "node": perf_counter() - began + started.seconds},
            scalars=tuple(parts.scalars),
        )

    def _prepare_absent_clients(self, task: Task, clients: Ids) -> PreparedTrainingTask:
        """Set up the training of clients that send nothing in this round."""
        started = self.prepare(task.for_absent_clients(clients), self.hooks.select_for_absent_clients())
        started.delivery.faults = None
        return started

    def train_single_client(self, task: Task, client: int) -> None:
        """Train one client and discard the result, to find out whether it crashes the process."""
        for _ in self.begin_task(task).delivery.train_without_update_checks(np.array([client])):
            continue

    def run_command(
        self, action: str, values: Mapping[str, Any], arrays: Mapping[str, Any], published: Mapping[int, Any]
    ) -> CommandResult:
        """Run one phase of a round in which nodes exchange data. `published` has each node's data from the last one."""
        raise NotImplementedError(f"this node has no command {action!r}")

    def list_trainings_of_command(
        self, action: str, values: Mapping[str, Any], arrays: Mapping[str, Any], published: Mapping[int, Any]
    ) -> list[UpdateValidatingTrainer]:
        """Return the trainings that `run_command` will run, so that other hosts can take over their lanes."""
        return []

    def run_function(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Call `function(node, *arguments)` in this node's process."""
        return function(self, *arguments)

    def create_node_sharing_trainer(self, index: int) -> Node:
        """Copy this node under another index. Its clients must be stateless."""
        assert not self.store.memories, "a node whose clients store vectors cannot be duplicated"
        return Node(index, self.trainer, None, self.faults, self.timeout_s, self.hooks, self.device)

    def discard_round(self, round: int) -> None:
        """Return the clients to their state before `round`."""
        self.store.commit_or_roll_back(round - 1)

    def sum_stored_vectors(self, weights: Vector, name: str = DELTA) -> Vector:
        """Return the weighted sum of the clients' stored vectors, with which the server audits its running mean."""
        assert name in self.store, f"the clients store no vectors called {name!r}"
        return self.store.memories[name].compute_weighted_sum(weights)

    def read_stored_columns(self, clients: Ids, start: int, stop: int) -> Rows:
        """Return a range of columns of the clients' last updates, including those of the current round."""
        return self.store.memories[DELTA].read_columns(clients, start, stop)

    def save(self, folder: Path, round: int) -> None:
        """Write the clients' state after `round` to a checkpoint folder."""
        self.store.save(folder, round)

    def restore(self, folder: Path | None, round: int) -> None:
        """Load the clients' state from a checkpoint folder, or reset it if there is none."""
        self.store.restore(folder, round)


@dataclass
class ReplyParts:
    """What a node has collected for its reply so far. `kept` has the lanes of a trial that can be used again."""

    task: Task
    sums: RunningSums
    delivery: UpdateValidatingTrainer
    kept: list[LaneResult] | None
    scalars: list[npt.NDArray[np.float32]] = field(default_factory=list)

    def add(self, lane: LaneResult, vectors: Mapping[str, Rows]) -> None:
        """Add what the clients of a lane send."""
        self.sums.add(lane, vectors, self.delivery.squares)
        if self.kept is not None:
            self.kept.append(lane.select_clients(np.arange(len(lane.clients))))
        if lane.scalars is not None and not self.task.instructions.skips_communication:
            self.scalars.extend(lane.scalars)


@dataclass
class PreparedTrainingTask:
    """A task whose clients are ready to train. `delivery` trains them, and drops the invalid updates."""

    node: Node
    task: Task
    delivery: UpdateValidatingTrainer
    hooks: ClientHookRunner
    has_server_on_gpu: bool = False
    seconds: float = 0.0
    trained: Sequence[LaneResult] | None = None
    """The lanes that a trial of the task has trained."""
    unfinished_sums: Sequence[str] = ()
    """The sums that the reply may leave deferred or on the GPU, for `add_sums_on_arrival`."""
    _remaining: Iterator[LaneResult] | None = None

    @cached_property
    def reply_parts(self) -> ReplyParts:
        """What the clients have sent so far."""
        # In a buffered step, the same clients can train several times.
        keeps_lanes = self.task.is_trial and self.hooks.start_rounds is None and self.node.store.states is None
        kernel = self.node.trainer.kernel_choice.sums
        sums = RunningSums(
            self.hooks,
            kernel.add_rows,
            kernel.multiply_rows,
            kernel.multiply_and_square,
            kernel.add_lane,
            kernel.add_vectors,
        )
        return ReplyParts(self.task, sums, self.delivery, [] if keeps_lanes else None)

    def add_next_lanes(self, count: int) -> None:
        """Add the next `count` lanes to the reply, so that their updates can be freed before the task ends."""
        began = perf_counter()
        self._remaining = self._remaining or self.delivery.iterate_checked_lanes()
        lanes = islice(self._remaining, count)
        run_clients(lanes, self.hooks, self.reply_parts.add, more_follow=True)
        self.seconds += perf_counter() - began

    def _replay(self, lanes: Sequence[LaneResult]) -> Iterator[LaneResult]:
        for lane in lanes:
            if self.delivery.build_adjustments is not None:
                # `after_training` gets the shift that `before_training` returned.
                self.delivery.build_adjustments(lane.clients)
            yield lane

    def run(self, deliver: Deliver, lanes: Iterator[LaneResult] | None = None) -> ClientTrainingOutcome:
        """Train the clients, unless `lanes` has their results, and pass them through the pipeline."""
        if self.trained is not None:
            lanes = self._replay(self.trained)
        run_clients(self._remaining or self.delivery.iterate_checked_lanes(lanes), self.hooks, deliver)
        for lane in self.delivery.idle_lanes:
            self.node.store.write(lane, {}, with_update=False)
        return self.delivery.outcome

    @cached_property
    def batchable_lanes(self) -> list[Lane]:
        """The lanes that can train together with those of other nodes. Without any, the node trains alone."""
        delivery = self.delivery
        splitter = self.node.trainer.lane_splitter
        if splitter is None or delivery.timeout_s is not None or delivery.custom_inputs is not None:
            return []
        if self.trained is not None or self._remaining is not None or delivery.trained_lanes:
            return []
        return splitter.split_into_lanes(
            self.task.params, delivery.clients_left_to_train, self.task.round, delivery.build_adjustments
        )


def collect_lanes_to_train_together(started_tasks: Iterable[PreparedTrainingTask]) -> list[Lane]:
    """Return the lanes that several nodes are about to train."""
    return [lane for started in started_tasks for lane in started.batchable_lanes]


def finish_training_tasks(
    started_tasks: Iterable[PreparedTrainingTask], results: LazyLaneTrainingResults
) -> Iterator[Reply]:
    """Yield each node's reply. `results` are those of `collect_lanes_to_train_together`."""
    first = 0
    for started in started_tasks:
        last = first + len(started.batchable_lanes)
        lanes = results.iterate_lanes(range(first, last)) if started.batchable_lanes else None
        yield started.node.finish_task(started, lanes)
        first = last
