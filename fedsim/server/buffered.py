"""The strategy of an asynchronous (buffered) server, as in FedBuff. One round of the training loop is one server step.

A job is one client's local training, which starts from one version of the global model. The schedule says which jobs
were dispatched since the last step and which arrive now. This module keeps the model versions of the jobs in flight,
and tells each node which jobs arrive and which to train ahead of their arrival. The rule's `ask` and `step`, the sums
and the model update are those of a synchronous round.

Which jobs train together depends only on the schedule and the lane size (the number of clients per batch), so the
results depend neither on the number of rounds nor on checkpoints.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from heapq import nsmallest
from itertools import count
from typing import Any

import numpy as np
from flwr.app import ArrayRecord, Message

from fedsim.backends import flower_records
from fedsim.backends.grid import NodeGrid, RoundWork
from fedsim.core import Cohort, Failure, Reply, Task
from fedsim.core.aggregation_requests import MODEL_LAG
from fedsim.core.client_hooks import MAX_STEPS, NO_INSTRUCTIONS, SENT_MODELS, ClientInstructions
from fedsim.core.contracts import LinearSum, Parameters, SumRequest, Sums
from fedsim.core.errors import ScenarioError
from fedsim.core.messages import AsyncTrainingJobs, ClientTrainingJob
from fedsim.participation.buffered.arrival_schedule import (
    AsyncServerStepCursor,
    ServerStep,
    TrainingJob,
    list_client_ids_of_jobs,
    list_steps_of_jobs,
)
from fedsim.server.base import JobsInFlight, ModelVersion, RoundResult, ServerState
from fedsim.server.strategy import RuleStrategy


class BufferedStrategy(RuleStrategy):
    """Runs an aggregation rule on an asynchronous server, as in FedBuff.

    The server collects arriving client updates in a buffer, and updates the global model when the buffer is full.

    Parameters
    ----------
    cursor : reads the schedule that says which client updates arrive in each server step.
    *args, **kwargs : the parameters of the base class `RuleStrategy`, such as the aggregation rule.
    """

    def __init__(self, *args: Any, cursor: AsyncServerStepCursor, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.cursor = cursor
        self._lane_size: int | None = None
        self._versions: dict[int, ModelVersion] = {}
        self._slots: dict[int, int] = {}
        self._lag_requests: dict[str, LinearSum] = {}

    def initialize_state(self, params: Parameters) -> ServerState:
        """Initialize and return the asynchronous server's state before its first step, with the model `params`."""
        no_jobs = np.zeros(0, np.int64)
        self.state = replace(super().initialize_state(params), in_flight=JobsInFlight({}, no_jobs, no_jobs))
        return self.state

    def choose_participants(self, server_round: int, grid: NodeGrid) -> RoundWork:
        """Return the nodes' training tasks for the client updates that arrive in the next server step."""
        if self._lane_size is None:  # Only the hosts know it, because it depends on their device.
            self._lane_size = grid.call_nodes("get_lane_size", {0: ()})[0]
        return super().choose_participants(server_round, grid)

    def build_node_training_tasks(self, server_round: int) -> dict[int, Task]:
        """Return the training task of each node whose clients deliver an update in this asynchronous server step.

        The current global model is also stored, for the clients that start training from it.
        """
        state = self.state
        step = self.cursor.move_to_server_step(server_round)
        assert state is not None, "`initialize_state` must be called first"
        assert state.in_flight is not None
        self._versions = {**state.in_flight.versions, server_round - 1: self._snapshot_global_model(state, step)}
        self._slots = dict(zip(state.in_flight.trained.tolist(), state.in_flight.slots.tolist(), strict=True))
        arrivals: dict[int, list[TrainingJob]] = {}
        for job in step.buffer:
            arrivals.setdefault(job.client % self.num_nodes, []).append(job)
        tasks = super().build_node_training_tasks(server_round)
        # An early job would start from the global model, and take all its steps.
        sent = {name for one in self._versions.values() if one.order for name in one.order.per_client}
        ahead = {} if sent & {SENT_MODELS, MAX_STEPS} else self._choose_clients_to_train_in_advance(arrivals)
        # All tasks share the same mappings, so that a back end sends each version once.
        needed = {job.version for job in step.buffer if job.number not in self._slots}
        needed |= {job.version for jobs in ahead.values() for job in jobs}
        models = {version: self._versions[version].params for version in sorted(needed)}
        orders = {v: replace(order, per_client={}) for v in models if (order := self._versions[v].order) is not None}
        for node, task in tasks.items():
            jobs = arrivals.get(node, [])
            work = AsyncTrainingJobs(
                self._build_job_assignments(jobs), self._build_job_assignments(ahead.get(node, [])), models, orders
            )
            tasks[node] = replace(
                task, params=state.params[:0], instructions=self._gather_client_instructions(jobs), buffered=work
            )
        return tasks

    def _build_global_model_array_record(self, arrays: ArrayRecord, tasks: Mapping[int, Task]) -> ArrayRecord:
        return flower_records.build_async_model_versions_record(next(iter(tasks.values()))) if tasks else arrays

    def _snapshot_global_model(self, state: ServerState, step: ServerStep) -> ModelVersion:
        """Snapshot the current global model for the asynchronous clients that start training from it now.

        The snapshot includes any extra data that the strategy sends to these clients with the model.
        """
        jobs = tuple(sorted(step.dispatched, key=lambda job: job.client))
        cohort = Cohort(step.number, list_client_ids_of_jobs(jobs), steps=list_steps_of_jobs(jobs))
        order = self.build_client_instructions(state, cohort).to_float32() if jobs else NO_INSTRUCTIONS
        if order.skips_communication:
            raise ScenarioError(
                "strategy.name: this strategy has rounds without communication, which an asynchronous server does not "
                "support; use the synchronous server, `server: {kind: rounds}`"
            )
        if order is NO_INSTRUCTIONS:
            return ModelVersion(state.params)
        return ModelVersion(state.params, order, np.array([job.number for job in jobs], np.int64))

    def _gather_client_instructions(self, jobs: Sequence[TrainingJob]) -> ClientInstructions:
        """Return the per-client values that the strategy sent with the model when these training jobs started.

        In asynchronous training, a job is one client's local training, and it may have started several steps ago.
        """
        numbers: dict[str, list[Any]] = {}
        for job in jobs:
            version = self._versions[job.version]
            if version.order is None:
                continue
            for name, values in version.order.per_client.items():
                numbers.setdefault(name, []).append(values[version.jobs == job.number][0])
        return (
            ClientInstructions(per_client={name: np.array(values) for name, values in numbers.items()})
            if numbers
            else NO_INSTRUCTIONS
        )

    def _choose_clients_to_train_in_advance(
        self, arrivals: Mapping[int, Sequence[TrainingJob]]
    ) -> dict[int, list[TrainingJob]]:
        """Choose which clients each node trains now, in a simulation of asynchronous training.

        These are the clients whose updates this server step needs and that have not trained yet. Clients train in
        batches, so any free places in a batch go to clients whose updates are due in later steps.
        """
        # A node trains only if this step needs an update from it. Each computed update gets a storage slot, where it
        # waits until its simulated arrival.
        if not self._lane_size:
            return {}
        chosen = {node: [job for job in jobs if job.number not in self._slots] for node, jobs in arrivals.items()}
        waiting: dict[int, list[TrainingJob]] = {node: [] for node, jobs in chosen.items() if jobs}
        if not waiting:
            return {}
        for number in self.cursor.in_flight.keys() - self._slots.keys():
            job = self.cursor.in_flight[number]
            if job.client % self.num_nodes in waiting:
                waiting[job.client % self.num_nodes].append(job)
        for node, jobs in waiting.items():
            free_places = -len(chosen[node]) % self._lane_size
            chosen[node] += nsmallest(free_places, jobs, key=lambda job: (job.end_s, job.number))
            chosen[node].sort(key=lambda job: (job.client, job.number))
        taken = set(self._slots.values())
        for node in sorted(chosen):
            # A slot is tied to its node, so that a node's slots are reused and its memory stays bounded.
            free = (slot for slot in count(node, self.num_nodes) if slot not in taken)
            self._slots.update(zip((job.number for job in chosen[node]), free, strict=False))
        return chosen

    def _build_job_assignments(self, jobs: Sequence[TrainingJob]) -> tuple[ClientTrainingJob, ...]:
        return tuple(ClientTrainingJob(*job[:4], self._slots.get(job.number, -1)) for job in jobs)

    def _choose_cohort(self, round: int) -> Cohort:
        return self.cursor.move_to_server_step(round).cohort

    def _build_sum_requests(self, state: ServerState, cohort: Cohort) -> dict[str, SumRequest]:
        """Return the weighted sums of client updates that the nodes must compute for an asynchronous server step."""
        requests = super()._build_sum_requests(state, cohort)
        # Set aside any sums over past global models. The server holds those models, so it computes these sums itself.
        self._lag_requests = {
            name: request
            for name, request in requests.items()
            if isinstance(request, LinearSum) and request.of == MODEL_LAG
        }
        return {name: request for name, request in requests.items() if name not in self._lag_requests}

    def _find_arrived_update_indices(self, invited: Cohort, replies: Sequence[Reply]) -> list[int]:
        """Return the positions in the server's buffer of the updates that arrived, leaving out failed clients."""
        delivered = {number for reply in replies for number in reply.jobs}
        return [
            position
            for position, job in enumerate(self.cursor.move_to_server_step(invited.round).buffer)
            if job.number in delivered
        ]

    def _build_cohort_from_replies(self, invited: Cohort, replies: Sequence[Reply]) -> Cohort:
        for number in (number for reply in replies for number in reply.postponed):
            del self._slots[number]  # The job failed ahead of its arrival. It trains again, and is reported then.
        arrived = self._find_arrived_update_indices(invited, replies)
        steps = None if invited.steps is None else invited.steps[arrived]
        return replace(
            super()._build_cohort_from_replies(invited, replies), delays=invited.staleness[arrived], steps=steps
        )

    def _add_server_terms_to_update_sums(self, sums: Sums, invited: Cohort, replies: Sequence[Reply]) -> Sums:
        """Add the sums that an asynchronous server computes itself to the sums of client updates from the nodes.

        Some aggregation rules need a weighted sum of x_i - x over the arrived updates. Here x_i is the old global model
        from which client i started training, and x is the current one. Only the server holds these models.
        """
        assert self.state is not None
        sums = dict(sums)
        size = len(self.state.params) - self.num_buffer_values
        for name, request in self._lag_requests.items():
            current = self._versions[invited.round - 1].params[:size].astype(np.float64)
            sums[name] = np.zeros(size)
            for position in self._find_arrived_update_indices(invited, replies):
                start = self._versions[invited.round - 1 - int(invited.staleness[position])].params[:size]
                sums[name] += request.fresh[position] * (start - current)
        return sums

    def step(self, server_round: int, replies: Iterable[Message | Reply]) -> RoundResult:
        """Aggregate the client updates in the asynchronous server's buffer into the global model.

        Past versions of the global model are dropped once no client is training from them.
        """
        outcome = super().step(server_round, replies)
        step = self.cursor.move_to_server_step(server_round)
        assert self.state is not None, "`step` sets the state"
        slots = {number: slot for number, slot in self._slots.items() if number in self.cursor.in_flight}
        self._versions = {
            version: self._versions[version] for version in sorted(self.cursor.model_versions_in_training)
        }
        in_flight = JobsInFlight(self._versions, np.array([*slots], np.int64), np.array([*slots.values()], np.int64))
        self.state = replace(self.state, in_flight=in_flight)
        lost = (job for job in step.dropped if job.loss in ("crash", "message_loss"))
        failures = tuple(Failure(job.client, job.loss, f"injected {job.loss}") for job in lost)
        return replace(outcome, failures=failures + outcome.failures)
