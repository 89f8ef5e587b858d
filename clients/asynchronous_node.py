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

from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from dataclasses import replace
from time import perf_counter
from typing import Any

import numpy as np

from fedsim.clients.client_evaluation import LAST_SEEN
from fedsim.clients.kernels import LaneResult
from fedsim.clients.memory import Memory
from fedsim.clients.node import Node, PreparedTrainingTask
from fedsim.clients.personal.state import PERSONAL_STATE
from fedsim.clients.update_validation import UpdateValidatingTrainer
from fedsim.core import Failure, Reply, Task
from fedsim.core.aggregation_requests import (
    LinearSum,
    NodeRequest,
    add_training_statistics,
    join_partial_replies,
)
from fedsim.core.client_hooks import NO_INSTRUCTIONS, ClientInstructions
from fedsim.core.contracts import Ids, Parameters
from fedsim.core.messages import AsyncTrainingJobs, ClientTrainingJob

# The names of the stores for updates that were computed before their arrival, and for their training statistics.
EARLY_UPDATES = "trained ahead"
EARLY_STATISTICS = "statistics of trained ahead"

EARLY_MODELS = "models trained ahead"
"""The name of the store for models that were trained before their arrival. `evaluate.last_seen` needs them."""
ROUNDS_PER_REPEAT = 2**32
"""The offset added to the round number in a repeated job's random seed. No run has this many rounds."""


class BufferedAsyncNode(Node):
    """A node of a buffered server. It takes the same arguments as `Node`."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        store = self.store
        layout = self.trainer.layout
        has_own_model = store.states is not None or PERSONAL_STATE in store or layout.buffers.size
        # The lane size is not a condition here, because a run can resume on a device that has another one.
        if self.hooks.allows_early_training and not has_own_model:
            store.memories[EARLY_UPDATES] = Memory(layout.size, device=self.device)
            store.memories[EARLY_STATISTICS] = Memory(6)  # Three float64 numbers, viewed as float32.
            if LAST_SEEN in store:
                store.memories[EARLY_MODELS] = Memory(layout.size, device=self.device)
        store.allow_reading_pending_writes()

    def get_lane_size(self) -> int:
        """Return how many clients can train together ahead of time, or 0 if each must train when it arrives."""
        can_batch = EARLY_UPDATES in self.store and self.trainer.kernel_choice.prefers_groups
        return self.trainer.clients_per_call if can_batch else 0

    def begin_task(self, task: Task) -> PreparedTrainingTask:
        if task.buffered is None:
            return super().begin_task(task)
        # `finish_task` prepares each group of jobs. No lane trains together with those of other nodes.
        return replace(self.prepare(Task(task.round, task.params, _NO_CLIENTS, {}), ()), task=task)

    def list_trainings(self, started: PreparedTrainingTask) -> list[UpdateValidatingTrainer]:
        task = started.task
        work = started.task.buffered
        # Receivers would store the model of each version in turn.
        if work is None or task.receivers is not None:
            return []
        self.store.begin_round(task.round)
        prepared = [self._prepare_early_jobs(jobs, work, task.crashed) for jobs in self._group_early_jobs(work)]
        seen: set[int] = set()
        for positions in _group_arrivals(work):
            jobs = [work.arrivals[position] for position in positions]
            # A client's second job depends on what its first one stores.
            if jobs[0].slot < 0 and seen.isdisjoint(job.client for job in jobs):
                part = self._select_arriving_updates(task, np.array(positions, np.int64), _NO_CLIENTS, last=False)
                prepared.append(self._prepare_arrivals(part, jobs, work))
            seen.update(job.client for job in jobs)
        return [one.delivery for one in prepared]

    def finish_task(self, started: PreparedTrainingTask, lanes: Iterator[LaneResult] | None = None) -> Reply:
        """Train the task's early jobs, and return the sums of the updates that arrive in this step."""
        began = perf_counter()
        task = started.task
        work = started.task.buffered
        assert work is not None, "a buffered server sends buffered work"
        self.store.begin_round(task.round)
        failed = self._train_jobs_ahead_of_arrival(work, task.crashed)
        reply = Reply(self.index, task.round, _NO_CLIENTS, {}, seconds={"train": perf_counter() - began})
        groups = _group_arrivals(work) or [[]]
        for positions in groups:
            jobs = [work.arrivals[position] for position in positions]
            part = self._select_arriving_updates(
                task, np.array(positions, np.int64), reply.clients, last=positions is groups[-1]
            )
            part = replace(part, crashed=(*part.crashed, *(failed[job.number] for job in jobs if job.number in failed)))
            part_reply = self._sum_arriving_updates(part, jobs, work)
            delivered = set(part_reply.clients.tolist())
            numbers = tuple(job.number for job in jobs if job.client in delivered)
            reply = _merge_partial_replies(reply, replace(part_reply, jobs=numbers))
        postponed = tuple(sorted(failed.keys() - {job.number for job in work.arrivals}))
        return replace(reply, postponed=postponed, seconds={**reply.seconds, "node": perf_counter() - began})

    def train_single_client(self, task: Task, client: int) -> None:
        work = task.buffered
        assert work is not None, "a buffered server sends buffered work"
        parts = [_build_early_task([job], work, ()) for job in work.early_jobs if job.client == client]
        for position, job in enumerate(work.arrivals):
            if job.client == client and job.slot < 0:
                part = self._select_arriving_updates(task, np.array([position]), _NO_CLIENTS, last=False)
                parts.append(_build_task_for_model_version(part, job, work))
        for part in parts:
            for _ in self.prepare(part).delivery.train_without_update_checks(part.clients):
                continue

    def _train_jobs_ahead_of_arrival(self, work: AsyncTrainingJobs, crashed: Sequence[Failure]) -> dict[int, Failure]:
        """Train the early jobs and hold their updates. Return the failures by job number."""
        failed: dict[int, Failure] = {}
        for jobs in self._group_early_jobs(work):
            numbers = {job.client: job.number for job in jobs}
            failed |= {numbers[failure.client]: failure for failure in self._hold_updates(jobs, work, crashed)}
        return failed

    def _group_early_jobs(self, work: AsyncTrainingJobs) -> Iterator[list[ClientTrainingJob]]:
        def classify(job: ClientTrainingJob) -> Hashable:
            instructions = work.instructions.get(job.version, NO_INSTRUCTIONS)
            start = self.trainer.can_batch_clients_across_rounds or (job.version, job.repeat)
            return instructions.proximal_mu, instructions.lr_factor, start

        for positions in _group_jobs_for_batched_training(work.early_jobs, classify):
            # One lane at a time bounds the copies of models.
            for first in range(0, len(positions), self.trainer.clients_per_call):
                yield [work.early_jobs[k] for k in positions[first : first + self.trainer.clients_per_call]]

    def _prepare_early_jobs(
        self, jobs: Sequence[ClientTrainingJob], work: AsyncTrainingJobs, crashed: Sequence[Failure]
    ) -> PreparedTrainingTask:
        # The hooks and the injected faults act when an update arrives.
        started = self.prepare(_build_early_task(jobs, work, crashed), (), draw_rounds=_get_draw_rounds(jobs))
        started.delivery.faults = None
        return started

    def _hold_updates(
        self, jobs: Sequence[ClientTrainingJob], work: AsyncTrainingJobs, crashed: Sequence[Failure]
    ) -> tuple[Failure, ...]:
        started = self._prepare_early_jobs(jobs, work, crashed)
        task = started.task
        memories = self.store.memories
        for lane in started.delivery.iterate_valid_lanes():
            positions = task.clients.searchsorted(lane.clients)
            slots = np.array([jobs[position].slot for position in positions])
            if EARLY_MODELS in memories:
                starts = task.params if task.params.ndim == 1 else task.params[positions]
                memories[EARLY_MODELS].write(slots, starts + lane.deltas)
            memories[EARLY_UPDATES].write(slots, lane.deltas)
            statistics = np.column_stack([lane.losses, lane.steps, lane.examples]).astype(np.float64)
            memories[EARLY_STATISTICS].write(slots, statistics.view(np.float32))
        return started.delivery.outcome.failures

    def _read_precomputed_updates(self, clients: Ids, jobs: Sequence[ClientTrainingJob]) -> Iterator[LaneResult]:
        """Yield the held updates, in the same lanes as if the clients trained now."""
        slot_of = {job.client: job.slot for job in jobs}
        store = self.store
        for first in range(0, len(clients), self.trainer.clients_per_call):
            lane = clients[first : first + self.trainer.clients_per_call]
            slots = np.array([slot_of[client] for client in lane.tolist()])
            losses, steps, examples = store.read(EARLY_STATISTICS, slots)[1].view(np.float64).T.copy()
            deltas = store.read(EARLY_UPDATES, slots)[1]
            reports = {LAST_SEEN: store.read(EARLY_MODELS, slots)[1]} if EARLY_MODELS in store else None
            yield LaneResult(lane, deltas, losses, steps.astype(np.int64), examples.astype(np.int64), reports=reports)

    def _select_arriving_updates(self, task: Task, positions: Ids, delivered: Ids, *, last: bool) -> Task:
        """Restrict a task to the arrivals at `positions`, which hold each client at most once.

        `delivered` has the clients of the earlier parts, and `last` says whether no part follows.
        """
        clients = task.clients[positions]
        sums: dict[str, NodeRequest] = {}
        for name, request in task.sums.items():
            if request.over == "cohort":
                sums[name] = request.select_clients(positions)
                continue
            # A sum over all memories counts each client once: its last arrival, or else its memory.
            assert isinstance(request, LinearSum)
            assert task.all_clients is not None
            fresh = request.fresh.copy()
            stale = request.stale.copy() if last and request.stale is not None else None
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
        """Sum a group of arrivals: held updates, or jobs that train now from one version of the model."""
        started = self._prepare_arrivals(part, jobs, work)
        if _are_held(jobs):
            return super().finish_task(
                started, self._read_precomputed_updates(started.delivery.clients_left_to_train, jobs)
            )
        return super().finish_task(started)

    def _prepare_arrivals(
        self, part: Task, jobs: Sequence[ClientTrainingJob], work: AsyncTrainingJobs
    ) -> PreparedTrainingTask:
        step = part.round
        is_held = _are_held(jobs)
        if is_held:
            part = replace(part, instructions=NO_INSTRUCTIONS, crashed=tuple(dict.fromkeys(part.crashed)))
        else:
            part = _build_task_for_model_version(part, jobs[0], work)
        started = self.prepare(
            part,
            arrival_round=step,
            start_rounds={job.client: job.version + 1 for job in jobs},
            draw_rounds=None if is_held or not jobs[0].repeat else _get_draw_rounds(jobs),
        )
        started.hooks.receive_model()
        if (faults := self.faults) is not None:
            started.delivery.faults = lambda _, clients: faults(step, clients)
        return started


_NO_CLIENTS: Ids = np.zeros(0, np.int64)


def _are_held(jobs: Sequence[ClientTrainingJob]) -> bool:
    return not jobs or jobs[0].slot >= 0


def _group_arrivals(work: AsyncTrainingJobs) -> list[list[int]]:
    return _group_jobs_for_batched_training(work.arrivals, lambda job: job.slot >= 0 or (job.version, job.repeat))


def _group_jobs_for_batched_training(
    jobs: Sequence[ClientTrainingJob], classify: Callable[[ClientTrainingJob], Hashable]
) -> list[list[int]]:
    """Return the indices of groups of jobs that have distinct clients and one value of `classify`.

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
    """Return an ordinary task for jobs that start from the version of `job`."""
    instructions = replace(
        work.instructions.get(job.version, NO_INSTRUCTIONS), per_client=part.instructions.per_client
    ).to_float32()
    return replace(part, round=job.version + 1, params=work.models[job.version], instructions=instructions)


def _build_early_task(jobs: Sequence[ClientTrainingJob], work: AsyncTrainingJobs, crashed: Sequence[Failure]) -> Task:
    """Return a task for one lane of early jobs. It has one model per client if their versions differ."""
    first = jobs[0].version
    clients = np.array([job.client for job in jobs])
    models: Parameters = work.models[first]
    if any(job.version != first for job in jobs):
        models = np.stack([work.models[job.version] for job in jobs])
    given = work.instructions.get(first, NO_INSTRUCTIONS)
    instructions = ClientInstructions(proximal_mu=given.proximal_mu, lr_factor=given.lr_factor)
    failures = tuple(failure for failure in crashed if failure.client in clients)
    return Task(first + 1, models, clients, {}, crashed=failures, instructions=instructions)


def _get_draw_rounds(jobs: Sequence[ClientTrainingJob]) -> Mapping[int, int]:
    return {job.client: job.version + 1 + job.repeat * ROUNDS_PER_REPEAT for job in jobs}


def _merge_partial_replies(reply: Reply, part: Reply) -> Reply:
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
