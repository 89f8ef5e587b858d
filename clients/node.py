"""A node is a fixed group of clients. It trains those that take part in a round and sends the server only sums.

On a GPU, the updates, stored vectors and running sums are GPU arrays with NumPy's interface. The code is the same, and
only the finished sums are copied to the CPU.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from pathlib import Path
from time import perf_counter
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.clients.client_evaluation import (
    LAST_SEEN,
    add_updates_to_starting_models,
    build_fine_tuning_config,
    evaluate_client_models,
)
from fedsim.clients.custom.client_states import ClientStateStore
from fedsim.clients.custom.kernel import CustomTrainingInputs
from fedsim.clients.device_arrays import CPU, TrainingDevice
from fedsim.clients.evaluation import EvaluationChunkResults, EvaluationJob, Evaluator
from fedsim.clients.kernels import LaneResult
from fedsim.clients.kernels.lane_batching import Lane, LazyLaneTrainingResults
from fedsim.clients.memory import Memory
from fedsim.clients.parameters_frozen_per_round import ParametersFrozenThisRound
from fedsim.clients.personal.state import PERSONAL_STATE
from fedsim.clients.personal.trainer import PersonalTrainer
from fedsim.clients.storage_formats import Rows
from fedsim.clients.strategy_hooks import ClientHookRunner
from fedsim.clients.training import Trainer
from fedsim.clients.update_random_projection import RandomProjection
from fedsim.clients.update_validation import FaultInjector, UpdateValidatingTrainer
from fedsim.clients.uplink_compression import LAST_SENT_ROUND, UplinkCompressor, UplinkSettings
from fedsim.core import ClientHooks, Failure, Reply, Task
from fedsim.core.aggregation_requests import (
    BUFFERS,
    DELTA,
    ROUNDING_ERROR_PREFIX,
    ClientBatchVectors,
    LinearSum,
    SumScope,
    Total,
    Vector,
)
from fedsim.core.client_hooks import (
    NO_ADJUSTMENTS,
    NO_INSTRUCTIONS,
    OWN_MODEL,
    OWN_MODEL_OFFSET,
    ClientInstructions,
    TrainingAdjustments,
)
from fedsim.core.contracts import Ids, Parameters
from fedsim.core.messages import LORA_CARRY_FACTORS, PAYLOAD_BYTES
from fedsim.models.lora import Lora
from fedsim.models.lora.factors import mask_parameters_frozen_in_round

COMPLETED_ROUNDS = "taken"
"""The name of the store that counts the rounds in which each client sent an update, for `client.carry_batches`."""
ROWS_PER_READ = 64
"""The number of clients' stored vectors that are read at a time when all of them are needed."""

RunningTotals = dict[str, Total]
"""The running total of each requested sum; None before its first term."""


class Node:
    """A fixed group of clients, which Flower sees as one node. It trains them, stores their state and sums updates.

    A client that raises an error or returns NaN or infinity is reported as a failure in the reply. Its update is
    neither added to a sum nor stored.

    Parameters
    ----------
    index : the node's number.
    trainer : runs the clients' local training.
    memories : maps a name to a `Memory` with one vector per client. The entry "delta" holds the clients' last updates.
    faults : a function that returns the client failures to simulate in a round.
    timeout_s : the time limit for one client's training.
    hooks : the client-side hooks of the strategy and its drift correction. `memories` must hold their vectors.
    states : the per-client states of custom training code.
    uplink : how clients compress what they send. None means no compression.
    device : where updates are validated, corrected and summed.
    evaluator : returns the evaluator of this worker process.
    lora : the model's LoRA options. Some LoRA methods freeze one of the two low-rank factors in some rounds.
    """

    def __init__(
        self,
        index: int,
        trainer: Trainer,
        memories: Mapping[str, Memory] | None = None,
        faults: FaultInjector | None = None,
        timeout_s: float | None = None,
        hooks: Sequence[ClientHooks] = (),
        states: ClientStateStore | None = None,
        uplink: UplinkSettings | None = None,
        device: TrainingDevice = CPU,
        evaluator: Callable[[], Evaluator] | None = None,
        lora: Lora | None = None,
    ) -> None:
        self.index = index
        self.trainer = trainer
        self.memories = dict(memories or {})
        self.faults = faults
        self.timeout_s = timeout_s
        self.states = states
        self.device = device
        self._evaluator = evaluator
        buffers = trainer.layout.buffers
        self._lora = lora
        self._paused: ParametersFrozenThisRound | None = None
        if buffers.local and buffers.num_writable_elements:
            self.memories[BUFFERS] = Memory(buffers.num_writable_elements)
        if isinstance(trainer, PersonalTrainer) and trainer.personal_state_size:
            self.memories[PERSONAL_STATE] = trainer.memory
        if trainer.resumes_data_order_across_rounds:
            # The count is a Memory because a message that arrives twice must not count twice.
            self.memories[COMPLETED_ROUNDS] = Memory(1)
        self._uplink = uplink
        self._compressor: UplinkCompressor | None = None
        self._scalars: list[npt.NDArray[np.float32]] = []
        if uplink is not None and uplink.rescales_memories:
            self.memories[LAST_SENT_ROUND] = Memory(1)
        self.hook_runner = ClientHookRunner(hooks, trainer, self.memories)

    @property
    def stored_update_memory(self) -> Memory | None:
        """The object that holds each client's last update, or None if the strategy does not use stored updates."""
        return self.memories.get(DELTA)

    def train(self, task: Task) -> Reply:
        """Train the clients that the server selected in `task`, and return the requested sums of their updates."""
        return self.finish_task(self.begin_task(task))

    def begin_task(self, task: Task) -> PreparedTrainingTask:
        """Prepare the training that the server requests for a round, so that several nodes can train together.

        Call `finish_task` to complete it.
        """
        began = perf_counter()
        task = self._begin_round(task)
        delivery = UpdateValidatingTrainer(
            self.trainer,
            self.faults,
            task.params,
            task.clients,
            task.round,
            timeout_s=self.timeout_s,
            known_failures=task.crashed,
            custom_inputs=None
            if self.states is None
            else CustomTrainingInputs(self.states.begin_round(task.round), task.instructions.shared),
            build_adjustments=self._make_training_adjustments_fn(task),
            buffers=self._read_client_model_buffers(task.clients, task.params) if BUFFERS in self.memories else None,
        )
        return PreparedTrainingTask(self, task, delivery, perf_counter() - began)

    def finish_task(self, started: PreparedTrainingTask, lanes: Iterator[LaneResult] | None = None) -> Reply:
        """Sum the clients' updates in order of client ID, store their new state, and return the reply for the server.

        By default, this method first trains the clients. If they have already trained, pass their results as `lanes`.
        """
        began, task = perf_counter(), started.task
        totals: RunningTotals = dict.fromkeys(task.sums)
        delivered: list[Ids] = []
        self._scalars = []
        plan = None if task.instructions.skips_communication else self._uplink
        paused = (
            None if self._lora is None else mask_parameters_frozen_in_round(self._lora, self.trainer.layout, task.round)
        )
        self._paused = None if paused is None else ParametersFrozenThisRound(paused, self.device)
        active = None if paused is None else ~paused
        sent_in = self._get_update_arrival_round(task)
        self._compressor = (
            None
            if plan is None
            else UplinkCompressor(plan, self.memories, self.trainer.get_learning_rate, sent_in, active)
        )
        outcome = started.delivery.run(partial(self._add_lane_updates_to_sums, task, totals, delivered), lanes)
        clients = np.concatenate(delivered) if delivered else np.zeros(0, np.int64)
        if task.all_clients is not None:
            self._add_absent_clients_to_sums(task, totals, np.setdiff1d(task.all_clients, clients, assume_unique=True))
        statistics: Mapping[str, float] = outcome.statistics
        if self._compressor is not None and "clients" in statistics:  # Report the updates as the server decodes them.
            sent = {
                "delta_square": self._compressor.squared_norm_sum,
                PAYLOAD_BYTES: float(self._compressor.sent_bytes),
            }
            statistics = {**statistics, **sent}
        lengths = self.trainer.layout.size, self.trainer.layout.buffers.size
        sums = {name: task.sums[name].build_node_reply(total, *lengths) for name, total in totals.items()}
        failures = (
            outcome.failures
            if task.offline is None
            else outcome.failures + self._train_absent_clients(started, task.offline)
        )
        return Reply(
            node=self.index,
            round=task.round,
            clients=clients,
            sums=sums,
            statistics=statistics,
            failures=failures,
            seconds={"train": outcome.train_s, "node": perf_counter() - began + started.seconds},
            scalars=tuple(self._scalars),
        )

    def _train_absent_clients(self, started: PreparedTrainingTask, clients: Ids) -> tuple[Failure, ...]:
        """Train the clients that do not participate in this round, and return the clients whose training failed.

        Their updates are not sent to the server.
        """
        self._compressor = None
        task = replace(
            started.task,
            clients=clients,
            sums={},
            instructions=ClientInstructions(started.task.instructions.shared, skips_communication=True),
        )
        # The strategy's client hooks run only if a hook sets `trains_offline`. Other hooks would change client state,
        # such as a control variate, without the server's knowledge.
        hooked = any(hook.trains_offline for hook in self.hook_runner.hooks)
        delivery = replace(
            started.delivery,
            clients=clients,
            faults=None,
            known_failures=(),
            build_adjustments=self._make_training_adjustments_fn(task)
            if hooked
            else self._add_round_counts_to_training_options(None),
            buffers=self._read_client_model_buffers(clients, task.params) if BUFFERS in self.memories else None,
        )
        with_hooks = partial(self._add_lane_updates_to_sums, replace(task, all_clients=None), {}, [])
        return delivery.run(
            with_hooks if hooked else partial(self._store_buffers_and_private_state, task.params)
        ).failures

    def train_single_client(self, task: Task, client: int) -> None:
        """Train one selected client alone and discard the result, to find out whether it crashes the worker process."""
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
        """Return random projections of each client's new update and stored update, for estimating bias and variance.

        The new update is the one that the client would send in `round`, given the server's instructions `order`. Both
        results have one row per client. A missing stored update counts as zero. The clients' state does not change.
        """
        delivery = self.begin_task(Task(round, params, clients, {}, instructions=order)).delivery
        sketch = sketch.to_device(self.device)
        fresh, stale = np.zeros((len(clients), sketch.width)), np.zeros((len(clients), sketch.width))
        first = 0
        for lane in delivery.train_without_update_checks(clients):
            fresh[first : first + len(lane.clients)] = sketch.apply(lane.deltas)
            first += len(lane.clients)
        if self.stored_update_memory is not None:
            for first in range(0, len(clients), ROWS_PER_READ):
                positions, rows = self.stored_update_memory.read(clients[first : first + ROWS_PER_READ])
                stale[first + positions] = sketch.apply(rows)
        return fresh, stale

    def evaluate(self, job: EvaluationJob, chunks: range) -> EvaluationChunkResults:
        """Run a part of an evaluation, such as some test batches, in this node's worker process."""
        assert self._evaluator is not None, "evaluation needs a node that was created with an evaluator"
        return self._evaluator().evaluate_chunks_on_worker(job, chunks)

    def build_client_models(self, params: Parameters, clients: Ids, round: int) -> tuple[Rows, npt.NDArray[np.bool_]]:
        """Return each client's personalized model after `round`, and a mask of the clients that have personal state.

        A model combines `params` with the client's local buffers and private parameters. A client without such state
        gets the initial values. `params` is the server's model, or one row per client. Do not modify the results.
        """
        for name in (PERSONAL_STATE, BUFFERS):
            if name in self.memories:
                self.memories[name].commit_or_roll_back(round)
        seen = np.zeros(len(clients), bool)
        params = (
            self.device.move_array_or_reuse_copy("model", params)
            if params.ndim == 1
            else self.device.move_array(params)
        )
        if BUFFERS in self.memories:
            size = self.trainer.layout.size
            shared = np.broadcast_to(params[..., :size], (len(clients), size))
            params = np.concatenate([shared, self._read_client_model_buffers(clients, params)], axis=1)
            seen[self.memories[BUFFERS].read(clients)[0]] = True
        models, has_state = self.trainer.build_client_models(params, clients)
        if self.states is not None:
            states = self.states.read_states_after_round(round)
            models = self.trainer.personalize(models, clients, round, states)
            seen |= [bool(states.get(client)) for client in clients.tolist()]
        return models, seen | has_state

    def evaluate_clients(self, params: Parameters, clients: Ids, round: int, personal: bool, epochs: int) -> Vector:
        """Evaluate each given client's own model on its own examples after `round`. Nothing is stored.

        Returns
        -------
        An array (3, clients), with NaN for values that are not evaluated.

        - Row 0 is 1 for the clients that have personal state, and otherwise 0.
        - If `personal` is set, row 1 is the metric of the personalized model after `epochs` epochs of fine-tuning.
        - If `evaluate.last_seen` is set, row 2 is the metric of the model that the client trained last.
        """
        assert self._evaluator is not None, "evaluation needs a node that was created with an evaluator"
        scores, last_seen = np.zeros((3, len(clients))), self.memories.get(LAST_SEEN)
        scores[1:] = np.nan
        if self.states is not None:
            states = self.states.read_states_after_round(round)
            scores[0] = [bool(states.get(client)) for client in clients.tolist()]

        def get_current(group: Ids) -> Rows:
            models, scores[0, clients.searchsorted(group)] = self.build_client_models(params, group, round)
            return models

        if personal:
            work = build_fine_tuning_config(self.trainer.work, epochs) if epochs else None
            scores[1] = evaluate_client_models(self._evaluator(), get_current, clients, work, round)
        if last_seen is not None:
            last_seen.commit_or_roll_back(round)
            stored = last_seen.contains(clients)
            scores[2, stored] = evaluate_client_models(
                self._evaluator(),
                lambda group: self.build_client_models(last_seen.read(group)[1], group, round)[0],
                clients[stored],
            )
        return scores

    def store_last_trained_models(self, starts: Parameters, lane: LaneResult) -> None:
        """Store each client's newly trained model if `evaluate.last_seen` is set.

        Private parameters are stored elsewhere.
        """
        if LAST_SEEN in self.memories:
            self.memories[LAST_SEEN].write(lane.clients, add_updates_to_starting_models(starts, lane))

    def find_personalized_clients(self, round: int) -> Ids:
        """Return the sorted IDs of the clients that have local buffers or personalization state after `round`."""
        ids = np.zeros(0, np.int64)
        for name in {PERSONAL_STATE, BUFFERS}.intersection(self.memories):
            self.memories[name].commit_or_roll_back(round)
            ids = np.union1d(ids, np.array([client for client, _ in self.memories[name].items()], np.int64))
        if self.states is not None and self.trainer.work.work.personalizes:
            ids = np.union1d(ids, np.array([*self.states.read_states_after_round(round)], np.int64))
        return ids

    def read_client_tensors(self, params: Parameters, clients: Ids, round: int, ranges: Ids) -> Rows:
        """Return selected tensors of each client's personalized model, concatenated into one row per client.

        Each row of `ranges` holds the start and the end of one part of the flat model vector.
        """
        models, _ = self.build_client_models(params, clients, round)
        return np.asarray(np.concatenate([models[:, first:end] for first, end in ranges.tolist()], axis=1))

    def run_function(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Call `function(node, *arguments)` in this node's worker process, and return its result."""
        return function(self, *arguments)

    def create_node_sharing_trainer(self, index: int) -> Node:
        """Create another node (group of clients) that shares this node's trainer and settings.

        This is possible only if the clients store no vectors between rounds.
        """
        assert not self.memories, "a node whose clients store vectors cannot be duplicated"
        common = self.trainer, None, self.faults, self.timeout_s, self.hook_runner.hooks
        return Node(index, *common, uplink=self._uplink, device=self.device, lora=self._lora)

    def project_updates(self, params: Parameters, clients: Ids, round: int, sketch: RandomProjection) -> Vector:
        """Return a random projection of the update that each client would send in `round`, for clustering the clients.

        No drift correction is applied, because it would hide the differences between clients. The result has one row
        per client, which is NaN if the client fails. The clients' stored state does not change.
        """
        projections, sketch = np.full((len(clients), sketch.width), np.nan), sketch.to_device(self.device)

        def store_projections(lane: LaneResult) -> None:
            projections[np.searchsorted(clients, lane.clients)] = sketch.apply(lane.deltas)

        delivery = self.begin_task(Task(round, params, clients, {})).delivery
        # Faults are injected into real rounds only.
        replace(delivery, faults=None, build_adjustments=self._add_round_counts_to_training_options(None)).run(
            store_projections
        )
        return projections

    def compute_client_losses(self, models: Parameters, clients: Ids) -> Vector:
        """Return the mean loss of each model on each client's examples, as an array (clients, models)."""
        return np.stack([self.trainer.compute_losses(params, clients) for params in models], axis=1)

    def sum_stored_vectors(self, weights: Vector, name: str = DELTA) -> Vector:
        """Return the weighted sum of the clients' stored vectors called `name`, by default their last updates.

        The server keeps a running mean of these vectors, and uses this sum to verify that mean.
        """
        assert name in self.memories, f"the clients store no vectors called {name!r}"
        return self.memories[name].compute_weighted_sum(weights)

    def save(self, folder: Path, round: int) -> None:
        """Write the state of this node's clients after `round`, such as stored updates, to a checkpoint folder."""
        for store, stem in self._list_client_state_stores():
            store.commit_or_roll_back(round)
            store.save(folder, stem)

    def restore(self, folder: Path | None, round: int) -> None:
        """Load the state of this node's clients, such as stored updates, from a checkpoint folder.

        Without a folder, the clients are reset to their initial state.
        """
        for store, stem in self._list_client_state_stores():
            if folder is not None:
                store.load(folder, stem, round)
            else:
                store.clear()

    def _list_client_state_stores(self) -> list[tuple[Memory | ClientStateStore, str]]:
        """Return the objects that store client state between rounds, each with its checkpoint file name prefix."""
        stem = f"node-{self.index}"
        memories = [(memory, stem if name == DELTA else f"{stem}.{name}") for name, memory in self.memories.items()]
        return [*memories] if self.states is None else [*memories, (self.states, stem)]

    def _begin_round(self, task: Task) -> Task:
        """Begin a new round for the clients' stored state, and move the server's arrays to the training device.

        `task` holds the server's instructions for the round. Return it with the moved arrays, such as the global model.
        """
        self._begin_round_in_state_stores(task.round)
        if task.receivers is not None:  # A repeated task writes the same rows again.
            model, offset = task.params[: self.memories[OWN_MODEL].size], task.instructions.shared.get(OWN_MODEL_OFFSET)
            self.memories[OWN_MODEL].overwrite(
                task.receivers, self.device.move_array(model if offset is None else model + offset)
            )
        if not self.device.is_gpu:
            return task
        shared = {
            name: self.device.move_array_or_reuse_copy(f"shared {name}", vector)
            for name, vector in task.instructions.shared.items()
        }
        order = replace(task.instructions, shared=shared) if shared else task.instructions
        return replace(task, params=self.device.move_array_or_reuse_copy("model", task.params), instructions=order)

    def _begin_round_in_state_stores(self, round: int) -> None:
        for memory in self.memories.values():
            memory.begin_round(round)

    def _get_update_arrival_round(self, task: Task) -> int:
        """Return the round in which the server receives the client updates that `task` requests."""
        return task.round

    def _read_client_model_buffers(self, clients: Ids, params: Parameters) -> Rows:
        """Return each client's own buffers, such as batch norm statistics.

        A new client gets the model's initial ones.
        """
        rows = np.tile(self.trainer.create_initial_model()[self.trainer.layout.size :], (len(clients), 1))
        positions, stored = self.memories[BUFFERS].read(clients)
        writable = self.trainer.layout.buffers.num_writable_elements
        rows[positions, :writable] = stored
        if writable < rows.shape[1]:  # Only the server writes the others.
            rows[:, writable:] = params[..., self.trainer.layout.size + writable :]
        return rows

    def _make_training_adjustments_fn(self, task: Task) -> Callable[[Ids], TrainingAdjustments] | None:
        """Return a function that maps client IDs to their changes to local training, such as a drift correction.

        Return None if local training needs no changes in this round.
        """
        needs_hooks = self.hook_runner.has_hooks or task.instructions is not NO_INSTRUCTIONS
        return self._add_round_counts_to_training_options(
            self.hook_runner.make_training_adjustments_fn(task) if needs_hooks else None
        )

    def _add_round_counts_to_training_options(
        self, build: Callable[[Ids], TrainingAdjustments] | None
    ) -> Callable[[Ids], TrainingAdjustments] | None:
        """Extend a function that returns clients' training options, to add each client's count of completed rounds.

        With `client.carry_batches`, a client needs this number to resume its shuffled data where it stopped.
        """
        if COMPLETED_ROUNDS not in self.memories:
            return build
        return lambda ids: replace(
            NO_ADJUSTMENTS if build is None else build(ids), completed_rounds=self._count_completed_rounds(ids)
        )

    def _count_completed_rounds(self, clients: Ids) -> Ids:
        """Return the number of earlier rounds in which each client sent a valid update."""
        counts = np.zeros(len(clients), np.int64)
        positions, rows = self.memories[COMPLETED_ROUNDS].read(clients)
        counts[positions] = rows[:, 0]
        return counts

    def _add_lane_updates_to_sums(
        self, task: Task, totals: RunningTotals, delivered: list[Ids], lane: LaneResult
    ) -> None:
        """Add the updates of newly trained clients to the sums that the server requests, and store their new state."""
        clients = lane.clients
        delivered.append(clients)
        vectors, paused = self._collect_client_update_vectors(task, lane), self._paused
        if paused is not None:
            vectors = self._fill_untrained_update_entries(task, clients, vectors, paused)

        def rounded(name: str) -> Rows:
            return (
                self.memories[name].round_to_storage_format(clients, vectors[name])
                if name in self.memories
                else vectors[name]
            )

        for error_name in (
            {r.of for r in task.sums.values() if r.of.startswith(ROUNDING_ERROR_PREFIX)} if self.memories else ()
        ):
            vectors[error_name] = (
                rounded(error_name.removeprefix(ROUNDING_ERROR_PREFIX))
                - vectors[error_name.removeprefix(ROUNDING_ERROR_PREFIX)]
            )
        positions: dict[SumScope, Ids] = {"cohort": task.clients.searchsorted(clients)}
        if task.all_clients is not None:
            positions["all memories"] = task.all_clients.searchsorted(clients)
        terms = ClientBatchVectors(
            positions, vectors, self._read_stored_client_vectors(task, clients), rounded, clients
        )
        for name, request in task.sums.items():
            totals[name] = request.add_client_batch(
                totals[name], terms if paused is None else paused.zero_untrained_entries_for_sum(request, terms)
            )
        self._store_client_state(task, lane, vectors)

    def _fill_untrained_update_entries(
        self, task: Task, clients: Ids, vectors: dict[str, Rows], paused: ParametersFrozenThisRound
    ) -> dict[str, Rows]:
        """Fill in clients' updates for the parameters that are frozen in this round, such as a LoRA factor.

        These entries are copied from each client's stored last update, or are zero.
        """
        carried = {
            name: paused.fill_untrained_entries(rows, self.hook_runner.get_server_copy_of_vector(name))
            for name, rows in vectors.items()
            if name != BUFFERS
        }
        if DELTA in self.memories:
            factors = task.instructions.per_client.get(LORA_CARRY_FACTORS)
            client_factors = None if factors is None else factors[task.clients.searchsorted(clients)]
            carried[DELTA] = paused.fill_from_stored_updates(
                vectors[DELTA], *self.memories[DELTA].read(clients), client_factors
            )
        return vectors | carried

    def _collect_client_update_vectors(self, task: Task, lane: LaneResult) -> dict[str, Rows]:
        """Return, by name, the updates of newly trained clients and their other vectors, such as control variates.

        A vector that is sent to the server is returned as the server decodes it after compression.
        """
        computed, compressor = lane.deltas, self._compressor
        sent = {request.uploaded_vector_name for request in task.sums.values()}
        if compressor is not None and lane.scalars is not None:
            compressor.record_scalar_upload_statistics(lane.scalars, computed)
            self._scalars.extend(lane.scalars)
        elif compressor is not None:
            if lane.buffers is not None and BUFFERS in sent:
                compressor.record_uncompressed_upload_bytes(
                    len(lane.clients), self.trainer.layout.buffers.num_writable_elements
                )
            lane = replace(
                lane, deltas=self.device.move_array(compressor.compress_and_decode(DELTA, lane.clients, computed))
            )
        vectors = {DELTA: lane.deltas} | ({} if lane.buffers is None else {BUFFERS: lane.buffers})
        for name, rows in self.hook_runner.call_after_training_hooks(task, lane, computed).items():
            # Compression comes first, because memories hold what the server has received.
            if compressor is not None and name in sent:
                rows = compressor.compress_and_decode(
                    name, lane.clients, rows, self.hook_runner.get_server_copy_of_vector(name)
                )
            vectors[name] = self.device.move_array(rows)
        return vectors

    def _read_stored_client_vectors(self, task: Task, clients: Ids) -> dict[str, tuple[Ids, Rows]]:
        """Return, by name, the clients' stored vectors (such as last updates) that the server's requested sums need."""
        wanted = {request.required_stored_vector_name for request in task.sums.values()}
        return {
            name: self.hook_runner.read_stored_client_vectors(name, clients)
            if name in self.hook_runner.memory_names
            else memory.read(clients)
            for name, memory in self.memories.items()
            if name in wanted
        }

    def _store_client_state(self, task: Task, lane: LaneResult, vectors: Mapping[str, Rows]) -> None:
        """Store what newly trained clients keep for later rounds, such as their updates and compression errors."""
        clients = lane.clients
        starts = task.params
        if LAST_SEEN in self.memories and OWN_MODEL in vectors:  # These clients continue from models of their own.
            starts = np.broadcast_to(starts, (len(clients), starts.shape[-1])).copy()
            starts[:, : self.trainer.layout.size] = vectors[OWN_MODEL] - lane.deltas
        self._store_buffers_and_private_state(starts, lane)
        if (
            task.store_updates and DELTA in self.memories and not task.instructions.skips_communication
        ):  # Store the update as it was received.
            self.memories[DELTA].write(clients, vectors[DELTA])
        if self._compressor is not None:
            for name, errors in self._compressor.pending_errors.items():
                self.memories[name].write(clients, errors)
            self._compressor.pending_errors = {}
            if LAST_SENT_ROUND in self.memories:
                self.memories[LAST_SENT_ROUND].write(
                    clients, np.full((len(clients), 1), self._compressor.round, np.float32)
                )
        for name in self.hook_runner.memory_names:
            if name in self.memories:
                self.memories[name].write(clients, vectors[name])

    def _store_buffers_and_private_state(self, starts: Parameters, lane: LaneResult) -> None:
        """Store what clients keep from local training under any strategy, such as buffers and private layers."""
        clients = lane.clients
        if self.states is not None and lane.states is not None:
            self.states.write(clients, lane.states)
        self.store_last_trained_models(starts, lane)
        if PERSONAL_STATE in self.memories and lane.personal_state is not None:
            self.memories[PERSONAL_STATE].write(clients, lane.personal_state)
        if COMPLETED_ROUNDS in self.memories:
            self.memories[COMPLETED_ROUNDS].write(
                clients, (self._count_completed_rounds(clients) + 1).astype(np.float32)[:, None]
            )
        if BUFFERS in self.memories and lane.buffers is not None:
            self.memories[BUFFERS].write(clients, lane.buffers[:, : self.memories[BUFFERS].size])

    def _add_absent_clients_to_sums(self, task: Task, totals: RunningTotals, absent: Ids) -> None:
        """Add the stored vectors of the clients that sent no update to the sums over all clients, as in MIFA."""
        assert task.all_clients is not None, "a task with a sum over all memories lists all clients"
        for name, request in task.sums.items():
            if request.over == "cohort" or (isinstance(request, LinearSum) and request.stale is None):
                continue
            positions = np.searchsorted(task.all_clients, absent)
            for first in range(0, len(absent), ROWS_PER_READ):
                seen, rows = self.memories[request.of].read(absent[first : first + ROWS_PER_READ])
                if len(seen):
                    totals[name] = request.add_absent_clients_stored_vectors(
                        totals[name], absent[first + seen], positions[first + seen], rows
                    )


@dataclass
class PreparedTrainingTask:
    """One round of local training that a node (a group of clients) has prepared but not yet finished."""

    node: Node
    task: Task
    delivery: UpdateValidatingTrainer
    seconds: float

    @cached_property
    def batchable_lanes(self) -> list[Lane]:
        """The node's groups of selected clients (lanes) that can train in one batch with the clients of other nodes.

        If the list is empty, the node trains its clients separately.
        """
        delivery, splitter = self.delivery, self.node.trainer.lane_splitter
        if splitter is None or any(
            store is not None for store in (delivery.timeout_s, delivery.buffers, delivery.custom_inputs)
        ):
            return []
        return splitter.split_into_lanes(
            self.task.params, delivery.clients_left_to_train, self.task.round, delivery.build_adjustments
        )


def collect_lanes_to_train_together(started_tasks: Iterable[PreparedTrainingTask]) -> list[Lane]:
    """Return the groups of clients (lanes) that several nodes are about to train, so that they can train together."""
    return [lane for started in started_tasks for lane in started.batchable_lanes]


def finish_training_tasks(
    started_tasks: Iterable[PreparedTrainingTask], results: LazyLaneTrainingResults, first: int = 0
) -> Iterator[Reply]:
    """Yield each node's reply to the server, after the clients of several nodes were trained in one batch.

    `started_tasks` holds the round of training that each node has prepared. `results` holds one training result per
    group of clients (lane). The results for these nodes begin at the index `first`.
    """
    for started in started_tasks:
        last = first + len(started.batchable_lanes)
        yield started.node.finish_task(
            started, results.iterate_lanes(range(first, last)) if started.batchable_lanes else None
        )
        first = last
