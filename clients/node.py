"""A node is a fixed group of clients. It trains those that take part in a round and sends the server only sums.

On a GPU, the updates, stored vectors and running sums are GPU arrays with NumPy's interface. The code is the same, and
only the finished sums are copied to the CPU.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from itertools import islice
from pathlib import Path
from time import perf_counter
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.clients.client_evaluation import LAST_SEEN, build_fine_tuning_config, evaluate_client_models
from fedsim.clients.custom.kernel import CustomTrainingInputs
from fedsim.clients.device_arrays import CPU, TrainingDevice
from fedsim.clients.evaluation import Evaluator
from fedsim.clients.hooks.local_buffers import add_read_only_buffers
from fedsim.clients.kernels import LaneResult
from fedsim.clients.kernels.lanes.batching import Lane, LazyLaneTrainingResults
from fedsim.clients.lane_orders import TrainedLanes
from fedsim.clients.memory import Memory
from fedsim.clients.personal.prediction import create_predictor
from fedsim.clients.personal.state import PERSONAL_STATE
from fedsim.clients.personal.trainer import PersonalTrainer
from fedsim.clients.storage_formats import Rows
from fedsim.clients.store import OWN_BUFFERS, ClientStore
from fedsim.clients.training import Trainer
from fedsim.clients.trial import TrialLanes
from fedsim.clients.update_random_projection import RandomProjection
from fedsim.clients.update_validation import ClientTrainingOutcome, FaultInjector, UpdateValidatingTrainer
from fedsim.core import ClientHooks, ClientSetup, Reply, Task
from fedsim.core.aggregation_requests import DELTA, Vector
from fedsim.core.client_hooks import NO_INSTRUCTIONS, ClientInstructions
from fedsim.core.contracts import Ids, Parameters
from fedsim.core.messages import TRIAL_ROWS
from fedsim.core.personalization import PersonalMethod
from fedsim.core.row_blocks import RowBlocks
from fedsim.pipeline import run_clients
from fedsim.pipeline.hook_list import DeclaredHook, HookList
from fedsim.pipeline.runner import ClientHookRunner, read_with_initial_value
from fedsim.pipeline.sums import ROWS_PER_READ, RunningSums

Deliver = Callable[[LaneResult, Mapping[str, Rows]], None]


@dataclass(frozen=True)
class CommandResult:
    """A node's answer to a command.

    Attributes
    ----------
    values, arrays : the reply to the main process, as JSON values and 1-D arrays.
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
    def stored_update_memory(self) -> Memory | None:
        """The clients' last updates, or None if they are not stored."""
        return self.store.memories.get(DELTA)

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
        task = self._move_to_device(task)
        if task.is_trial:
            task = replace(task, sums={**task.sums, TRIAL_ROWS: RowBlocks(of=TRIAL_ROWS)}, offline=None)
        hooks = ClientHookRunner(self.hooks, task, self.trainer, self.store, entries, **rounds)
        states = self.store.states
        delivery = UpdateValidatingTrainer(
            self.trainer,
            self.faults,
            task.params,
            task.clients,
            task.round,
            timeout_s=self.timeout_s,
            known_failures=task.crashed,
            custom_inputs=None if states is None else CustomTrainingInputs(states.current, task.instructions.shared),
            build_adjustments=hooks.adjuster,
            zeroes_nonfinite=self.hooks.zeroes_nonfinite_updates or self.trainer.work.tolerates_nonfinite,
            trained_lanes=self.trained_lanes,
        )
        return PreparedTrainingTask(self, task, delivery, hooks)

    def _move_to_device(self, task: Task) -> Task:
        if not self.device.is_gpu:
            return task
        move, instructions = self.device.move_array_or_reuse_copy, task.instructions
        if instructions.shared:
            shared = {name: move(f"shared {name}", array) for name, array in instructions.shared.items()}
            instructions = replace(instructions, shared=shared)
        is_one_model = task.params.ndim == 1 and len(task.params)
        params = move("model", task.params) if is_one_model else self.device.move_array(task.params)
        return replace(task, params=params, instructions=instructions)

    def list_trainings(self, started: PreparedTrainingTask) -> list[UpdateValidatingTrainer]:
        """Return the trainings that `finish_task` will run, so that other hosts can take over their lanes."""
        trainings = [started.delivery] if started.trained is None else []
        if started.task.offline is not None:
            trainings.append(self._prepare_absent_clients(started.task, started.task.offline).delivery)
        return trainings

    def finish_task(self, started: PreparedTrainingTask, lanes: Iterator[LaneResult] | None = None) -> Reply:
        """Train the clients, unless `lanes` has their results, and return the reply for the server."""
        began, task, parts = perf_counter(), started.task, started.reply_parts
        outcome = started.run(parts.add, lanes)
        del started.reply_parts  # `started` may outlive the reply, whose sums are large.
        clients, totals = parts.sums.finish()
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

    def project_updates_for_probe(
        self,
        params: Parameters,
        clients: Ids,
        round: int,
        sketch: RandomProjection,
        order: ClientInstructions = NO_INSTRUCTIONS,
    ) -> tuple[Vector, Vector]:
        """Return random projections of the update that each client would train in `round`, and of its stored update.

        A missing stored update counts as zero. The clients' state does not change.
        """
        delivery = self.begin_task(Task(round, params, clients, {}, instructions=order)).delivery
        sketch = sketch.to_device(self.device)
        fresh, stale = np.zeros((len(clients), sketch.width)), np.zeros((len(clients), sketch.width))
        first = 0
        for lane in delivery.train_without_update_checks(clients):
            fresh[first : first + len(lane.clients)] = sketch.apply(lane.deltas)
            first += len(lane.clients)
        if DELTA in self.store:
            for first in range(0, len(clients), ROWS_PER_READ):
                positions, rows = self.store.read(DELTA, clients[first : first + ROWS_PER_READ])
                stale[first + positions] = sketch.apply(rows)
        return fresh, stale

    def project_updates(self, params: Parameters, clients: Ids, round: int, sketch: RandomProjection) -> Vector:
        """Return a random projection of each client's update in `round`, or NaN if it fails. Nothing is stored."""
        projections, sketch = np.full((len(clients), sketch.width), np.nan), sketch.to_device(self.device)
        self.store.begin_round(round)
        # A drift correction would hide the differences between the clients, and faults belong to real rounds.
        delivery = self.prepare(Task(round, params, clients, {}), self.hooks.without_strategy()).delivery
        delivery.faults = None
        for lane in delivery.iterate_valid_lanes():
            projections[clients.searchsorted(lane.clients)] = sketch.apply(lane.deltas)
        return projections

    def build_client_models(self, params: Parameters, clients: Ids, round: int) -> tuple[Rows, npt.NDArray[np.bool_]]:
        """Return each client's own model after `round`, and which clients have state for it. Do not modify them.

        `params` is the server's model, or one row per client. A client's buffers and private parameters are added.
        """
        store, size = self.store, self.trainer.layout.size
        store.commit_or_roll_back(round)
        if params.ndim == 1:
            params = self.device.move_array_or_reuse_copy("model", params)
        params = self.device.move_array(params)
        seen = np.zeros(len(clients), bool)
        if OWN_BUFFERS in store:
            own = read_with_initial_value(store, OWN_BUFFERS, clients, self.hooks.state[OWN_BUFFERS])
            shared = np.broadcast_to(params[..., :size], (len(clients), size))
            params = np.concatenate([shared, add_read_only_buffers(own, params[..., size:])], axis=1)
            seen = store.has_stored(OWN_BUFFERS, clients)
        models, has_state = self.trainer.build_client_models(params, clients)
        if store.states is not None:
            models = self.trainer.personalize(models, clients, round, store.states.current)
            seen |= self._have_custom_state(clients)
        return models, seen | has_state

    def _have_custom_state(self, clients: Ids) -> npt.NDArray[np.bool_]:
        states = {} if self.store.states is None else self.store.states.current
        return np.array([bool(states.get(client)) for client in clients.tolist()], bool)

    def evaluate_clients(
        self,
        params: Parameters,
        clients: Ids,
        round: int,
        personal: bool,
        epochs: int,
        lr: float | None,
        *shared: Any,
    ) -> Vector:
        """Evaluate each client's own model on its own examples after `round`. Nothing is stored.

        `shared` has the server's arrays for `PersonalMethod.predict`, each after its name.

        Returns
        -------
        An array (3, clients), with NaN for values that are not evaluated.

        - Row 0 is 1 for the clients that have personal state, and otherwise 0.
        - If `personal` is set, row 1 is the metric of the personalized model after `epochs` epochs of fine-tuning.
          Its rate is `lr`, or that of the round if `lr` is None.
        - If `evaluate.last_seen` is set, row 2 is the metric of the model that the client trained last.
        """
        assert self._evaluator is not None, "evaluation needs a node that was created with an evaluator"
        store, scores = self.store, np.full((3, len(clients)), np.nan)
        store.commit_or_roll_back(round)
        scores[0] = self._have_custom_state(clients)

        def get_current(group: Ids) -> Rows:
            models, scores[0, clients.searchsorted(group)] = self.build_client_models(params, group, round)
            return models

        def get_last_seen(group: Ids) -> Rows:
            return self.build_client_models(store.read(LAST_SEEN, group)[1], group, round)[0]

        method = self.trainer.method if isinstance(self.trainer, PersonalTrainer) else PersonalMethod()
        predict = create_predictor(method, dict(zip(shared[::2], shared[1::2], strict=True)))
        evaluate = partial(evaluate_client_models, self._evaluator(), predict=predict)
        if personal:
            work = self.trainer.work
            tuning = build_fine_tuning_config(work, epochs, lr) if epochs else method.get_fine_tuning(work)
            scores[1] = evaluate(get_current, clients, tuning, round)
        if LAST_SEEN in store:
            stored = store.has_stored(LAST_SEEN, clients)
            scores[2, stored] = evaluate(get_last_seen, clients[stored])
        return scores

    def find_personalized_clients(self, round: int) -> Ids:
        """Return the sorted IDs of the clients that have a model of their own after `round`."""
        store, ids = self.store, set()
        store.commit_or_roll_back(round)
        for name in {PERSONAL_STATE, OWN_BUFFERS}.intersection(store.memories):
            ids |= {client for client, _ in store.memories[name].items()}
        if store.states is not None and self.trainer.work.work.personalizes:
            ids |= {*store.states.current}
        return np.array(sorted(ids), np.int64)

    def read_client_tensors(self, params: Parameters, clients: Ids, round: int, ranges: Ids) -> Rows:
        """Return parts of each client's own model. Each row of `ranges` has the start and the end of one part."""
        models, _ = self.build_client_models(params, clients, round)
        return np.asarray(np.concatenate([models[:, first:end] for first, end in ranges.tolist()], axis=1))

    def run_command(
        self, action: str, values: Mapping[str, Any], arrays: Mapping[str, Any], published: Mapping[int, Any]
    ) -> CommandResult:
        """Run one phase of a round in which nodes exchange data. `published` has each node's data from the last one."""
        raise NotImplementedError(f"this node has no command {action!r}")

    def list_trainings_of_command(
        self, action: str, values: Mapping[str, Any], arrays: Mapping[str, Any]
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

    def compute_client_losses(self, models: Parameters, clients: Ids) -> Vector:
        """Return the mean loss of each model on each client's examples, as an array (clients, models)."""
        if PERSONAL_STATE in self.store:
            # This runs between two rounds, when the writes of the last round are still pending.
            self.store.memories[PERSONAL_STATE].commit()
        return np.stack([self.trainer.compute_losses(params, clients) for params in models], axis=1)

    def measure_losses(self, params: Parameters, clients: Ids, round: int, one_batch: bool) -> Vector:
        """Return each client's mean loss before `round`, over all its examples or over one batch."""
        self.discard_round(round)
        return self.trainer.compute_losses(params, clients, round if one_batch else None)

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
    kept: list[LaneResult] | None
    scalars: list[npt.NDArray[np.float32]] = field(default_factory=list)

    def add(self, lane: LaneResult, vectors: Mapping[str, Rows]) -> None:
        """Add what the clients of a lane send."""
        self.sums.add(lane, vectors)
        if self.kept is not None:
            self.kept.append(lane.select_clients(np.arange(len(lane.clients))))
        if lane.scalars is not None and not self.task.instructions.skips_communication:
            self.scalars.extend(lane.scalars)


@dataclass
class PreparedTrainingTask:
    """A task whose clients are ready to train."""

    node: Node
    task: Task
    delivery: UpdateValidatingTrainer
    hooks: ClientHookRunner
    seconds: float = 0.0
    trained: Sequence[LaneResult] | None = None
    """The lanes that a trial of the task has trained."""
    _remaining: Iterator[LaneResult] | None = None

    @cached_property
    def reply_parts(self) -> ReplyParts:
        """What the clients have sent so far."""
        # In a buffered step, the same clients can train several times.
        keeps_lanes = self.task.is_trial and self.hooks.start_rounds is None and self.node.store.states is None
        kernel = self.node.trainer.kernel_choice.sums
        sums = RunningSums(self.hooks, kernel.add_rows, kernel.compute_squared_norms)
        return ReplyParts(self.task, sums, [] if keeps_lanes else None)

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
        return self.delivery.outcome

    @cached_property
    def batchable_lanes(self) -> list[Lane]:
        """The lanes that can train together with those of other nodes. Without any, the node trains alone."""
        delivery, splitter = self.delivery, self.node.trainer.lane_splitter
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
    started_tasks: Iterable[PreparedTrainingTask], results: LazyLaneTrainingResults, first: int = 0
) -> Iterator[Reply]:
    """Yield each node's reply. The results of these nodes' lanes begin at the index `first` of `results`."""
    for started in started_tasks:
        last = first + len(started.batchable_lanes)
        lanes = results.iterate_lanes(range(first, last)) if started.batchable_lanes else None
        yield started.node.finish_task(started, lanes)
        first = last
