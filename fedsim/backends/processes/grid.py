"""The `processes` engine: train clients in long-lived worker processes on this machine, without Ray."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, ClassVar

from flwr.app import RecordDict

from fedsim.backends import flower_records
from fedsim.backends.grid import CollectedReplies, PendingTrainingTasks, RoundWork
from fedsim.backends.host import HostSettings
from fedsim.backends.processes.fork_server import ForkServer
from fedsim.backends.processes.hosts import WorkerProcessPool
from fedsim.backends.processes.work_stealing import (
    ClientCostFunction,
    balance_clients_across_workers,
    merge_split_task_replies,
)
from fedsim.backends.processes.worker import Worker
from fedsim.backends.worker_pool_grid import WorkerPoolGrid, WorkerRoundJob


class ProcessGrid(WorkerPoolGrid):
    """A backend that trains clients in worker processes on this machine, and replaces workers that die or freeze.

    To balance the load, pass `cost`, a function that estimates the training cost of each client. Clients may then be
    moved from a busy worker to an idle worker.
    """

    # Tasks and replies are pickled directly, so a worker imports Flower only for a built-in Flower strategy.
    kind = "processes"
    has_local_nodes: ClassVar[bool] = True
    worker_type: ClassVar[type[Worker]] = Worker
    hosts: WorkerProcessPool

    def __init__(
        self,
        plan: HostSettings,
        data: Any,
        costs: Mapping[int, float],
        hosts: int,
        fork_server: ForkServer,
        *,
        cost: ClientCostFunction | None = None,
        **options: Any,
    ) -> None:
        super().__init__(plan.work.timeout_s, costs, hosts, **options)
        self._cost = cost
        self.hosts = WorkerProcessPool(
            self.worker_type, plan, data, self.assignable_nodes_by_host, fork_server, self.notice
        )

    def send_training_tasks(self, work: RoundWork) -> PendingTrainingTasks:
        """Send a round's training tasks to the worker processes, without wrapping them in Flower messages."""
        if not isinstance(work, Mapping):
            return super().send_training_tasks(work)
        host_of = self.choose_host_for_each_node(work.items())
        if self._cost is None:
            pieces = [(host_of[node], node, task) for node, task in work.items()]
        else:
            pieces = balance_clients_across_workers(work, host_of, len(self.nodes_by_host), self._cost)
        sent = {str(number): piece for number, piece in enumerate(pieces)}
        self.send_requests_to_chosen_hosts(next((task.round for task in work.values()), 0), sent)
        return PendingTrainingTasks([*sent], work)

    def collect(self, sent: PendingTrainingTasks) -> CollectedReplies:
        """Wait for the replies to `send_training_tasks`, and return them with each worker's training time."""
        if sent.tasks is None:
            return super().collect(sent)
        replies: Any = self.gather_replies(sent.ids).values()  # Tasks are answered with `Reply` objects.
        return CollectedReplies(merge_split_task_replies(replies), self.host_seconds)

    def build_host_jobs(
        self, shares: Mapping[int, tuple[int, Mapping[str, tuple[int, Any]]]]
    ) -> Iterable[WorkerRoundJob]:
        """Group a round's training tasks or Flower messages into one bundle per worker process, sorted by node."""
        for host, (round, contents) in shares.items():
            keys = sorted(contents, key=lambda key: contents[key][0])
            yield WorkerRoundJob(host, round, keys, [contents[key] for key in keys])

    def send_jobs(self, jobs: Sequence[WorkerRoundJob]) -> None:
        """Send each worker process its training work for a round, without waiting for the results.

        The work for all workers is serialized together, so that the model is written to shared memory only once.
        """
        for job, packed in zip(
            jobs, self.hosts.packer.write([self._build_worker_call_arguments(job) for job in jobs]), strict=True
        ):
            job.reference = self.hosts.send(job.host, "handle_all", packed)

    def send_job(self, job: WorkerRoundJob) -> Any:
        """Send a round's training work to one worker process again after a failure.

        Return a reference with which to wait for the result.
        """
        return self.hosts.call(job.host, "handle_all", *self._build_worker_call_arguments(job))

    def _build_worker_call_arguments(self, job: WorkerRoundJob) -> tuple[Any, ...]:
        return [(node, _decode_if_training_task(request)) for node, request in job.calls], self.published

    def train_single_client(self, job: WorkerRoundJob, call: tuple[Any, ...], client: int) -> Any:
        """Start training one client alone, to find out whether it crashes the worker process.

        Return a reference with which to wait for the result.
        """
        return self.hosts.call(job.host, "train_single_client", call[0], _decode_if_training_task(call[1]), client)


def _decode_if_training_task(request: Any) -> Any:
    """Decode a message to a worker process if it holds a fedsim training task, and return that task.

    Other messages, such as those of Flower's built-in strategies, are returned unchanged.
    """
    return (
        flower_records.decode_task(request)
        if isinstance(request, RecordDict) and flower_records.is_training_task(request)
        else request
    )
