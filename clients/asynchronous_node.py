"""The client side of buffered asynchronous training (FedBuff).

A job is one client's training from one version of the global model. In each server step, a node (a fixed group of
clients) receives a task that lists the jobs whose updates arrive in that step.

If training depends on nothing that a client stores, a job's update depends only on its model version. The node can
then train the job early, batched with jobs of other versions, and keep the update until it arrives. Otherwise, jobs
train when they arrive, in one group per model version.

A client's stored state changes only when its update arrives. A client that is in the server's buffer twice is handled
in two passes, and the second pass reads what the first has written. The writes of all passes form one transaction.
"""

from __future__ import annotations

from collections import ChainMap, Counter, defaultdict
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from time import perf_counter
from typing import Any

import numpy as np

from fedsim.clients.client_evaluation import LAST_SEEN, add_updates_to_starting_models
from fedsim.clients.custom.client_states import ClientStateStore
from fedsim.clients.kernels import LaneResult
from fedsim.clients.memory import Memory
from fedsim.clients.node import COMPLETED_ROUNDS, Node, PreparedTrainingTask
from fedsim.clients.personal.state import PERSONAL_STATE
from fedsim.clients.update_validation import UpdateValidatingTrainer
from fedsim.core import Failure, Reply, Task
from fedsim.core.aggregation_requests import LinearSum, SumRequest, add_training_statistics, join_partial_replies
from fedsim.core.client_hooks import NO_ADJUSTMENTS, NO_INSTRUCTIONS, ClientInstructions, TrainingAdjustments
from fedsim.core.contracts import Ids, Parameters
from fedsim.core.messages import AsyncTrainingJobs, ClientTrainingJob

EARLY_UPDATES, EARLY_STATISTICS = "trained ahead", "statistics of trained ahead"
"""The names of the stores for updates that were computed before their arrival, and for their training statistics."""
EARLY_MODELS = "models trained ahead"
"""The name of the store for models that were trained before their arrival. `evaluate.last_seen` needs them."""
ROUNDS_PER_REPEAT = 2**32
"""The offset added to the round number in a repeated job's random seed. No run has this many rounds."""


class _AsyncClientStateStore(ClientStateStore):
    """Stores the state that custom training code keeps for each client, in asynchronous training.

    A client may train several times in one server step (one update of the global model). Each of these jobs sees the
    state that the previous one wrote.
    """

    def begin_server_step(self, step: int) -> None:
        """Start the next update of the global model in asynchronous training, and make earlier client states permanent.

        If this model update is a retry, the client states that the failed attempt wrote are discarded.
        """
        super().begin_round(step)

    def begin_round(self, round: int) -> Mapping[int, bytes]:
        """Return the newest state of each client, for the next group of asynchronous training jobs.

        A client may train several times before the server next updates the model. The result therefore includes states
        that were written since the last server update and are not yet permanent.
        """
        return ChainMap(self._pending, self._committed)


class BufferedAsyncNode(Node):
    """A group of clients (a node) in buffered asynchronous training, as in FedBuff.

    Before each update of the global model, the server tells the node which clients' updates arrive. The node trains
    these clients and returns the sums of their updates. The constructor takes the same arguments as `Node`.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.states = None if self.states is None else _AsyncClientStateStore()
        reads_client_state = (
            self.hook_runner.has_hooks
            or self.states is not None
            or not self.memories.keys().isdisjoint((COMPLETED_ROUNDS, PERSONAL_STATE))
        )
        # The lane size is not a condition here, because a run can resume on a device that has another one.
        if not reads_client_state and not self.trainer.layout.buffers.size:
            self.memories[EARLY_UPDATES] = Memory(self.trainer.layout.size, device=self.device)
            self.memories[EARLY_STATISTICS] = Memory(6)  # Three float64 numbers, viewed as float32.
            if LAST_SEEN in self.memories:
                self.memories[EARLY_MODELS] = Memory(
                    self.trainer.layout.num_param_and_buffer_elements, device=self.device
                )
        for memory in self.memories.values():
            memory.reads_pending = True
        self._step = 0
        self._arriving_slots: dict[int, int] = {}

    def get_lane_size(self) -> int:
        """Return how many clients can train together ahead of time, before the server is due to receive their updates.

        Return 0 if each client must train in the server step in which its update arrives.
        """
        return (
            self.trainer.clients_per_call
            if EARLY_UPDATES in self.memories and self.trainer.kernel_choice.lane_size > 1
            else 0
        )

    def begin_task(self, task: Task) -> PreparedTrainingTask:
        """Accept the server's instructions for one step of asynchronous training, without training any client yet.

        Call `finish_task` to train the clients.
        """
        if task.buffered is None:
            return super().begin_task(task)
        return PreparedTrainingTask(
            self, task, UpdateValidatingTrainer(self.trainer, None, task.params, _NO_CLIENTS, task.round), 0.0
        )

    def finish_task(self, started: PreparedTrainingTask, lanes: Iterator[LaneResult] | None = None) -> Reply:
        """Train the asynchronous clients whose updates reach the server in this step, and return the updates' sums."""
        began, task, work = perf_counter(), started.task, started.task.buffered
        assert work is not None, "a buffered server sends buffered work"
        self._step = task.round
        super()._begin_round_in_state_stores(task.round)
        if isinstance(self.states, _AsyncClientStateStore):
            self.states.begin_server_step(task.round)
        failed = self._train_jobs_ahead_of_arrival(work, task.crashed)
        reply = Reply(self.index, task.round, _NO_CLIENTS, {}, seconds={"train": perf_counter() - began})
        groups = _group_jobs_for_batched_training(
            work.arrivals, lambda job: job.slot >= 0 or (job.version, job.repeat)
        ) or [[]]
        for positions in groups:
            jobs = [work.arrivals[position] for position in positions]
            part = self._select_arriving_updates(
                task, np.array(positions, np.int64), reply.clients, last=positions is groups[-1]
            )
            part = replace(part, crashed=(*part.crashed, *(failed[job.number] for job in jobs if job.number in failed)))
            part_reply = self._sum_arriving_updates(part, jobs, work)
            delivered = set(part_reply.clients.tolist())
            reply = _merge_partial_replies(
                reply, replace(part_reply, jobs=tuple(job.number for job in jobs if job.client in delivered))
            )
        postponed = tuple(sorted(failed.keys() - {job.number for job in work.arrivals}))
        return replace(reply, postponed=postponed, seconds={**reply.seconds, "node": perf_counter() - began})

    def train_single_client(self, task: Task, client: int) -> None:
        """Run one asynchronous client's training and discard the results, to find out whether it crashes the worker."""
        work = task.buffered
        assert work is not None, "a buffered server sends buffered work"
        for job in work.early_jobs:
            if job.client == client:
                super().train_single_client(
                    Task(job.version + 1, work.models[job.version], np.array([client]), {}), client
                )
        for position, job in enumerate(work.arrivals):
            if job.client == client and job.slot < 0:
                part = self._select_arriving_updates(task, np.array([position]), _NO_CLIENTS, last=False)
                super().train_single_client(_build_task_for_model_version(part, job, work), client)

    def _begin_round_in_state_stores(self, round: int) -> None:
        """Do nothing, because asynchronous training does not make client state permanent when a round begins."""
        # Asynchronous clients save their state per global model update. `finish_task` makes the earlier client states
        # permanent, before it trains any client.

    def _get_update_arrival_round(self, task: Task) -> int:
        return self._step

    def _train_jobs_ahead_of_arrival(self, work: AsyncTrainingJobs, crashed: Sequence[Failure]) -> dict[int, Failure]:
        """Train asynchronous clients before their updates are due at the server, and store the updates.

        Return the failures by job number.
        """
        failed: dict[int, Failure] = {}

        def classify(job: ClientTrainingJob) -> Hashable:
            instructions = work.instructions.get(job.version, NO_INSTRUCTIONS)
            return (
                instructions.proximal_mu,
                instructions.lr_factor,
                self.trainer.can_batch_clients_across_rounds or (job.version, job.repeat),
            )

        for positions in _group_jobs_for_batched_training(work.early_jobs, classify):
            jobs = [work.early_jobs[position] for position in positions]
            clients, slots = np.array([job.client for job in jobs]), np.array([job.slot for job in jobs])
            for first in range(
                0, len(jobs), self.trainer.clients_per_call
            ):  # One lane at a time bounds the copies of models.
                lane, lane_clients = (
                    jobs[first : first + self.trainer.clients_per_call],
                    clients[first : first + self.trainer.clients_per_call],
                )
                instructions = work.instructions.get(lane[0].version, NO_INSTRUCTIONS)
                delivery = UpdateValidatingTrainer(
                    self.trainer,
                    None,
                    self._gather_starting_models(lane, work.models),
                    lane_clients,
                    lane[0].version + 1,
                    timeout_s=self.timeout_s,
                    known_failures=[failure for failure in crashed if failure.client in lane_clients],
                    build_adjustments=partial(
                        _add_batch_seeds_to_training_options, lane, partial(_build_training_adjustments, instructions)
                    ),
                )
                failures = delivery.run(
                    partial(self._store_precomputed_updates, delivery.params, lane_clients, slots[first:])
                ).failures
                failed |= {jobs[int(clients.searchsorted(failure.client))].number: failure for failure in failures}
        return failed

    def _gather_starting_models(
        self, jobs: Sequence[ClientTrainingJob], models: Mapping[int, Parameters]
    ) -> Parameters:
        """Return the starting models of some asynchronous training jobs, on the training device.

        The result is one vector if all jobs start from the same model version. Otherwise, it has one row per job.
        """
        if len({job.version for job in jobs}) == 1:
            return self.device.move_array_or_reuse_copy("model", models[jobs[0].version])
        return self.device.move_array(np.stack([models[job.version] for job in jobs]))

    def _store_precomputed_updates(self, starts: Parameters, clients: Ids, slots: Ids, lane: LaneResult) -> None:
        positions = clients.searchsorted(lane.clients)
        slots_of_lane = slots[positions]
        if EARLY_MODELS in self.memories:
            self.memories[EARLY_MODELS].write(
                slots_of_lane, add_updates_to_starting_models(starts if starts.ndim == 1 else starts[positions], lane)
            )
        self.memories[EARLY_UPDATES].write(slots_of_lane, lane.deltas)
        statistics = np.column_stack([lane.losses, lane.steps, lane.examples]).astype(np.float64)
        self.memories[EARLY_STATISTICS].write(slots_of_lane, statistics.view(np.float32))

    def _read_precomputed_updates(self, clients: Ids, jobs: Sequence[ClientTrainingJob]) -> Iterator[LaneResult]:
        """Yield the stored updates of clients that trained before their updates were due at the server.

        The updates come in the same groups (lanes) as if the clients trained now.
        """
        slot_of = {job.client: job.slot for job in jobs}
        for first in range(0, len(clients), self.trainer.clients_per_call):
            lane_clients = clients[first : first + self.trainer.clients_per_call]
            slots = np.array([slot_of[client] for client in lane_clients.tolist()])
            losses, steps, examples = self.memories[EARLY_STATISTICS].read(slots)[1].view(np.float64).T.copy()
            deltas = self.memories[EARLY_UPDATES].read(slots)[1]
            yield LaneResult(lane_clients, deltas, losses, steps.astype(np.int64), examples.astype(np.int64))

    def store_last_trained_models(self, starts: Parameters, lane: LaneResult) -> None:
        """Store each client's newly trained model for later evaluation, if the option `evaluate.last_seen` is set."""
        # If a client trained before its update was due, use the saved copy of its model. The global model from which it
        # started may no longer exist.
        if not self._arriving_slots or EARLY_MODELS not in self.memories:
            return super().store_last_trained_models(starts, lane)
        slots = np.array([self._arriving_slots[client] for client in lane.clients.tolist()])
        return self.memories[LAST_SEEN].write(lane.clients, self.memories[EARLY_MODELS].read(slots)[1])

    def _select_arriving_updates(self, task: Task, positions: Ids, delivered: Ids, *, last: bool) -> Task:
        """Return a copy of the server's instructions (`task`) that covers only a subset of the arriving client updates.

        In asynchronous training, a client can deliver several updates before the server next changes the model. The
        updates are therefore summed in subsets that contain each client at most once.

        Parameters
        ----------
        positions : the indices of this subset's updates in `task.clients`.
        delivered : the IDs of the clients whose updates were in earlier subsets.
        last : whether this is the last subset.
        """
        clients = task.clients[positions]
        sums: dict[str, SumRequest] = {}
        for name, request in task.sums.items():
            if request.over == "cohort":
                sums[name] = request.select_clients(positions)
                continue
            # A sum over all memories counts each client once: its last arrival, or else its memory.
            assert isinstance(request, LinearSum)
            assert task.all_clients is not None
            fresh, stale = request.fresh.copy(), request.stale.copy() if last and request.stale is not None else None
            superseded = np.append(task.clients[1:] == task.clients[:-1], False)[positions]
            fresh[task.all_clients.searchsorted(clients[superseded])] = 0.0
            if stale is not None:
                stale[task.all_clients.searchsorted(delivered)] = 0.0
            sums[name] = replace(request, fresh=fresh, stale=stale)
        crashed = tuple(failure for failure in task.crashed if failure.client in clients)
        return replace(
            task,
            clients=clients,
            sums=sums,
            crashed=crashed,
            instructions=task.instructions.select_clients(positions),
            buffered=None,
        )

    def _sum_arriving_updates(self, part: Task, jobs: Sequence[ClientTrainingJob], work: AsyncTrainingJobs) -> Reply:
        """Sum the updates of some asynchronous clients as the server requests, and return the sums as a reply.

        If the clients have already trained, their stored updates are used. Otherwise, they train now, all from the same
        version of the global model.
        """
        stored = not jobs or jobs[0].slot >= 0
        self._arriving_slots = {job.client: job.slot for job in jobs if stored}
        if stored:
            part = replace(part, instructions=NO_INSTRUCTIONS, crashed=tuple(dict.fromkeys(part.crashed)))
        started = self.begin_task(part if stored else _build_task_for_model_version(part, jobs[0], work))
        if (faults := self.faults) is not None:
            started.delivery.faults = lambda _, clients: faults(self._step, clients)
        if stored:
            return super().finish_task(
                started, self._read_precomputed_updates(started.delivery.clients_left_to_train, jobs)
            )
        if jobs[0].repeat:
            started.delivery.build_adjustments = partial(
                _add_batch_seeds_to_training_options, jobs, started.delivery.build_adjustments
            )
        return super().finish_task(started)


_NO_CLIENTS: Ids = np.zeros(0, np.int64)


def _group_jobs_for_batched_training(
    jobs: Sequence[ClientTrainingJob], classify: Callable[[ClientTrainingJob], Hashable]
) -> list[list[int]]:
    """Split asynchronous training jobs into groups that can train together, and return each group's job indices.

    No group contains a client twice, and `classify` returns the same value for all jobs of a group.

    Each client's first job comes in the first groups, its second job in later ones, and so on.

    >>> jobs = [ClientTrainingJob(*values) for values in [(0, 7, 0), (1, 7, 1), (2, 8, 1), (3, 9, 0)]]
    >>> _group_jobs_for_batched_training(jobs, lambda job: job.version)
    [[0, 3], [2], [1]]
    """
    seen: Counter[int] = Counter()
    groups: dict[tuple[int, Hashable], list[int]] = defaultdict(list)
    for position, job in enumerate(jobs):
        groups[seen[job.client], classify(job)].append(position)
        seen[job.client] += 1
    return [groups[key] for key in sorted(groups, key=lambda key: key[0])]


def _build_task_for_model_version(part: Task, job: ClientTrainingJob, work: AsyncTrainingJobs) -> Task:
    """Return an ordinary training task for asynchronous clients that all start from the same global model."""
    instructions = replace(
        work.instructions.get(job.version, NO_INSTRUCTIONS), per_client=part.instructions.per_client
    ).to_float32()
    return replace(part, round=job.version + 1, params=work.models[job.version], instructions=instructions)


def _build_training_adjustments(instructions: ClientInstructions, clients: Ids) -> TrainingAdjustments:
    return TrainingAdjustments(proximal_mu=instructions.proximal_mu, lr_factor=instructions.lr_factor)


def _add_batch_seeds_to_training_options(
    jobs: Sequence[ClientTrainingJob], build_adjustments: Callable[[Ids], TrainingAdjustments] | None, clients: Ids
) -> TrainingAdjustments:
    """Return the local training options of asynchronous clients, extended with a seed for each client's mini-batches.

    The seed is a round number, derived from the version of the global model that the client received.
    """
    # The options (adjustments) are a strategy's changes to local training, such as a proximal term.
    rounds = {job.client: job.version + 1 + job.repeat * ROUNDS_PER_REPEAT for job in jobs}
    draws = np.array([rounds[client] for client in clients.tolist()], np.int64)
    return replace(NO_ADJUSTMENTS if build_adjustments is None else build_adjustments(clients), draw_rounds=draws)


def _merge_partial_replies(reply: Reply, part: Reply) -> Reply:
    """Combine two partial replies to the server by adding their update sums and joining their clients and failures.

    In asynchronous training, a node builds its reply from several groups of client updates.
    """
    return replace(
        reply,
        clients=np.concatenate([reply.clients, part.clients]),
        sums={
            name: join_partial_replies(reply.sums[name], total) if reply.sums else total
            for name, total in part.sums.items()
        },
        statistics=add_training_statistics(reply.statistics, part.statistics),
        failures=reply.failures + part.failures,
        seconds=add_training_statistics(reply.seconds, part.seconds),
        scalars=reply.scalars + part.scalars,
        jobs=reply.jobs + part.jobs,
    )
