"""The client side of buffered asynchronous training.

A job is one client's training from one version of the model. In each server step, a node receives a task that lists the
jobs whose updates arrive in that step.

If training depends on nothing that a client stores, a job's update is a pure function of its version. The node can
then train it ahead of its arrival, in one lane with jobs of other versions, and keep the update until it arrives.
Otherwise the jobs train when they arrive, one group per version.

Everything that a client stores changes only at an arrival. A client that is in a buffer twice is handled in two passes,
and the second pass reads what the first has written. The writes of all passes form one transaction.
"""

from __future__ import annotations

from collections import ChainMap, Counter, defaultdict
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from time import perf_counter
from typing import Any

import numpy as np

from fedsim.clients.client_evaluation import LAST_SEEN, compute_trained_models
from fedsim.clients.custom.states import ClientStateStore
from fedsim.clients.delivery import UpdateDelivery
from fedsim.clients.kernels import LaneResult
from fedsim.clients.memory import Memory
from fedsim.clients.node import TAKEN, Node, StartedTask
from fedsim.clients.personal.state import PERSONAL
from fedsim.core import Failure, Reply, Task
from fedsim.core.client_hooks import NOTHING, PLAIN, Given, Order
from fedsim.core.contracts import Ids, Parameters
from fedsim.core.messages import Assignment, BufferedWork
from fedsim.core.sums import Asked, LinearSum, add, join

UPDATES, STATISTICS = "trained ahead", "statistics of trained ahead"
"""The memories that hold, by slot, the computed updates that have not arrived, and their loss, steps and examples."""
MODELS = "models trained ahead"
"""The memory that holds the trained models of these updates, for `evaluate.last_seen`."""
ROUNDS_PER_REPEAT = 2**32
"""The offset added to the round number in a repeated job's random seed. No run has this many rounds."""


class _StatesOfStep(ClientStateStore):
    """The clients' custom training states during one server step, in which a client may train more than once.

    A later training pass sees what the earlier passes of the same step wrote.
    """

    def open_step(self, step: int) -> None:
        """Start a server step. Writes of earlier steps are committed, and those of an earlier attempt are discarded."""
        super().open(step)

    def open(self, round: int) -> Mapping[int, bytes]:
        """Return the current states."""
        return ChainMap(self._pending, self._held)


class BufferedNode(Node):
    """A node whose tasks are the steps of a buffered server. It takes the same arguments as `Node`."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.states = None if self.states is None else _StatesOfStep()
        reads_client_state = (
            self.halves.there or self.states is not None or not self.memories.keys().isdisjoint((TAKEN, PERSONAL))
        )
        # The lane size is not a condition here, because a run can resume on a device that has another one.
        if not reads_client_state and not self.trainer.layout.buffers.size:
            self.memories[UPDATES] = Memory(self.trainer.layout.size, device=self.device)
            self.memories[STATISTICS] = Memory(6)  # Three float64 numbers, viewed as float32.
            if LAST_SEEN in self.memories:
                self.memories[MODELS] = Memory(self.trainer.layout.total, device=self.device)
        for memory in self.memories.values():
            memory.reads_pending = True
        self._step = 0
        self._arriving_slots: dict[int, int] = {}

    def get_lane_size(self) -> int:
        """Return the number of jobs that can train ahead in one lane, or 0 if jobs must train when they arrive."""
        return self.trainer.group if UPDATES in self.memories and self.trainer.plan.lane > 1 else 0

    def begin_task(self, task: Task) -> StartedTask:
        """Start a step. All its work is done in `finish_task`."""
        if task.buffered is None:
            return super().begin_task(task)
        return StartedTask(self, task, UpdateDelivery(self.trainer, None, task.params, _NOBODY, task.round), 0.0)

    def finish_task(self, turn: StartedTask, lanes: Iterator[LaneResult] | None = None) -> Reply:
        """Train the jobs of a step, and return the requested sums over those that arrive."""
        began, task, work = perf_counter(), turn.task, turn.task.buffered
        assert work is not None, "a buffered server sends buffered work"
        self._step = task.round
        super()._open_memories(task.round)
        if isinstance(self.states, _StatesOfStep):
            self.states.open_step(task.round)
        failed = self._train_ahead(work, task.struck)
        reply = Reply(self.index, task.round, _NOBODY, {}, seconds={"train": perf_counter() - began})
        groups = _group_jobs(work.arrivals, lambda job: job.slot >= 0 or (job.version, job.repeat)) or [[]]
        for places in groups:
            jobs = [work.arrivals[place] for place in places]
            part = self._select_part(task, np.array(places, np.int64), reply.clients, last=places is groups[-1])
            part = replace(part, struck=(*part.struck, *(failed[job.number] for job in jobs if job.number in failed)))
            found = self._deliver(part, jobs, work)
            delivered = set(found.clients.tolist())
            reply = _merge(reply, replace(found, jobs=tuple(job.number for job in jobs if job.client in delivered)))
        postponed = tuple(sorted(failed.keys() - {job.number for job in work.arrivals}))
        return replace(reply, postponed=postponed, seconds={**reply.seconds, "node": perf_counter() - began})

    def train_single_client(self, task: Task, client: int) -> None:
        """Train the jobs of one client and discard the results, to find out whether they crash the host."""
        work = task.buffered
        assert work is not None, "a buffered server sends buffered work"
        for job in work.ahead:
            if job.client == client:
                super().train_single_client(
                    Task(job.version + 1, work.models[job.version], np.array([client]), {}), client
                )
        for place, job in enumerate(work.arrivals):
            if job.client == client and job.slot < 0:
                part = self._select_part(task, np.array([place]), _NOBODY, last=False)
                super().train_single_client(_start_from_version(part, job, work), client)

    def _open_memories(self, round: int) -> None:
        """Do nothing: `finish_task` opens the memories once for all parts of a step."""

    def _get_sending_round(self, task: Task) -> int:
        return self._step

    def _train_ahead(self, work: BufferedWork, struck: Sequence[Failure]) -> dict[int, Failure]:
        """Train the jobs in `work.ahead` before they arrive, and store their updates. Return failures by job number."""
        failed: dict[int, Failure] = {}

        def classify(job: Assignment) -> Hashable:
            order = work.orders.get(job.version, NOTHING)
            return order.pull, order.rate, self.trainer.mixes_rounds or (job.version, job.repeat)

        for places in _group_jobs(work.ahead, classify):
            jobs = [work.ahead[place] for place in places]
            clients, slots = np.array([job.client for job in jobs]), np.array([job.slot for job in jobs])
            for first in range(0, len(jobs), self.trainer.group):  # One lane at a time bounds the copies of models.
                lane, here = jobs[first : first + self.trainer.group], clients[first : first + self.trainer.group]
                order = work.orders.get(lane[0].version, NOTHING)
                delivery = UpdateDelivery(
                    self.trainer,
                    None,
                    self._gather_models(lane, work.models),
                    here,
                    lane[0].version + 1,
                    timeout_s=self.timeout_s,
                    struck=[failure for failure in struck if failure.client in here],
                    given=partial(_add_draws, lane, partial(_give_order, order)),
                )
                failures = delivery.run(partial(self._keep_updates, delivery.params, here, slots[first:])).failures
                failed |= {jobs[int(clients.searchsorted(one.client))].number: one for one in failures}
        return failed

    def _gather_models(self, jobs: Sequence[Assignment], models: Mapping[int, Parameters]) -> Parameters:
        """Return the jobs' starting model (d,) on the device, or one row for each job (C, d) if they differ."""
        if len({job.version for job in jobs}) == 1:
            return self.device.put_cached("model", models[jobs[0].version])
        return self.device.put(np.stack([models[job.version] for job in jobs]))

    def _keep_updates(self, starts: Parameters, clients: Ids, slots: Ids, lane: LaneResult) -> None:
        places = clients.searchsorted(lane.clients)
        here = slots[places]
        if MODELS in self.memories:
            self.memories[MODELS].write(
                here, compute_trained_models(starts if starts.ndim == 1 else starts[places], lane)
            )
        self.memories[UPDATES].write(here, lane.deltas)
        statistics = np.column_stack([lane.losses, lane.steps, lane.examples]).astype(np.float64)
        self.memories[STATISTICS].write(here, statistics.view(np.float32))

    def _read_updates(self, clients: Ids, jobs: Sequence[Assignment]) -> Iterator[LaneResult]:
        """Yield the stored updates of jobs that trained ahead, grouped into the same lanes as if they trained now."""
        slot_of = {job.client: job.slot for job in jobs}
        for first in range(0, len(clients), self.trainer.group):
            here = clients[first : first + self.trainer.group]
            slots = np.array([slot_of[client] for client in here.tolist()])
            losses, steps, examples = self.memories[STATISTICS].read(slots)[1].view(np.float64).T.copy()
            deltas = self.memories[UPDATES].read(slots)[1]
            yield LaneResult(here, deltas, losses, steps.astype(np.int64), examples.astype(np.int64))

    def store_last_seen(self, starts: Parameters, lane: LaneResult) -> None:
        """Store the models that a lane has trained, for `evaluate.last_seen`.

        If the jobs trained before their arrival, the model versions that they started from may no longer exist.
        """
        if not self._arriving_slots or MODELS not in self.memories:
            return super().store_last_seen(starts, lane)
        slots = np.array([self._arriving_slots[client] for client in lane.clients.tolist()])
        return self.memories[LAST_SEEN].write(lane.clients, self.memories[MODELS].read(slots)[1])

    def _select_part(self, task: Task, places: Ids, delivered: Ids, *, last: bool) -> Task:
        """Return the task of the arrivals at `places`, which have different clients.

        `delivered` are the clients of the earlier parts, and `last` says that no part follows.
        """
        clients = task.clients[places]
        sums: dict[str, Asked] = {}
        for name, request in task.sums.items():
            if request.over == "cohort":
                sums[name] = request.at(places)
                continue
            # A sum over all memories counts each client once: its last arrival, or else its memory.
            assert isinstance(request, LinearSum)
            assert task.everyone is not None
            fresh, stale = request.fresh.copy(), request.stale.copy() if last and request.stale is not None else None
            superseded = np.append(task.clients[1:] == task.clients[:-1], False)[places]
            fresh[task.everyone.searchsorted(clients[superseded])] = 0.0
            if stale is not None:
                stale[task.everyone.searchsorted(delivered)] = 0.0
            sums[name] = replace(request, fresh=fresh, stale=stale)
        struck = tuple(failure for failure in task.struck if failure.client in clients)
        return replace(task, clients=clients, sums=sums, struck=struck, order=task.order.at(places), buffered=None)

    def _deliver(self, part: Task, jobs: Sequence[Assignment], work: BufferedWork) -> Reply:
        """Add a group of arrivals to the sums. They are either all trained already, or all train from one version."""
        stored = not jobs or jobs[0].slot >= 0
        self._arriving_slots = {job.client: job.slot for job in jobs if stored}
        if stored:
            part = replace(part, order=NOTHING, struck=tuple(dict.fromkeys(part.struck)))
        turn = self.begin_task(part if stored else _start_from_version(part, jobs[0], work))
        if (faults := self.faults) is not None:
            turn.delivery.faults = lambda _, clients: faults(self._step, clients)
        if stored:
            return super().finish_task(turn, self._read_updates(turn.delivery.remaining_clients, jobs))
        if jobs[0].repeat:
            turn.delivery.given = partial(_add_draws, jobs, turn.delivery.given)
        return super().finish_task(turn)


_NOBODY: Ids = np.zeros(0, np.int64)


def _group_jobs(jobs: Sequence[Assignment], classify: Callable[[Assignment], Hashable]) -> list[list[int]]:
    """Group the indices of jobs so that no group has a client twice, and all jobs of a group have the same key.

    Each client's first job comes in the first groups, its second job in later ones, and so on.

    >>> jobs = [Assignment(0, 7, 0), Assignment(1, 7, 1), Assignment(2, 8, 1), Assignment(3, 9, 0)]
    >>> _group_jobs(jobs, lambda job: job.version)
    [[0, 3], [2], [1]]
    """
    seen: Counter[int] = Counter()
    groups: dict[tuple[int, Hashable], list[int]] = defaultdict(list)
    for place, job in enumerate(jobs):
        groups[seen[job.client], classify(job)].append(place)
        seen[job.client] += 1
    return [groups[key] for key in sorted(groups, key=lambda key: key[0])]


def _start_from_version(part: Task, job: Assignment, work: BufferedWork) -> Task:
    """Return a part of a step as the synchronous task of the round in which its jobs were dispatched."""
    order = replace(work.orders.get(job.version, NOTHING), numbers=part.order.numbers).sent()
    return replace(part, round=job.version + 1, params=work.models[job.version], order=order)


def _give_order(order: Order, clients: Ids) -> Given:
    return Given(pull=order.pull, rate=order.rate)


def _add_draws(jobs: Sequence[Assignment], given: Callable[[Ids], Given] | None, clients: Ids) -> Given:
    """Return the training inputs of some of the jobs' clients, with the rounds that key their random draws."""
    rounds = {job.client: job.version + 1 + job.repeat * ROUNDS_PER_REPEAT for job in jobs}
    draws = np.array([rounds[client] for client in clients.tolist()], np.int64)
    return replace(PLAIN if given is None else given(clients), draws=draws)


def _merge(reply: Reply, part: Reply) -> Reply:
    """Merge the reply for one more group of arrivals into the node's reply for the step."""
    return replace(
        reply,
        clients=np.concatenate([reply.clients, part.clients]),
        sums={name: join(reply.sums[name], one) if reply.sums else one for name, one in part.sums.items()},
        statistics=add(reply.statistics, part.statistics),
        failures=reply.failures + part.failures,
        seconds=add(reply.seconds, part.seconds),
        scalars=reply.scalars + part.scalars,
        jobs=reply.jobs + part.jobs,
    )
