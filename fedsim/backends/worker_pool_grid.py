"""The base class of the backends that train clients in hosts: worker processes or Ray actors.

Results must be bitwise identical to those of the serial backend. Hosts therefore run the same `Host` class, replies
hold one sum per node (group of clients), and nothing depends on the order in which replies arrive. A short or even
round is one call to each host. Any other is a `SharedRound`, in which clients train on any host.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import accumulate, pairwise
from pathlib import Path
from typing import Any, ClassVar, TypeVar

import numpy as np
from flwr.app import Message, RecordDict

from fedsim.backends import flower_record_pickling, flower_records
from fedsim.backends.grid import (
    CollectedReplies,
    HostLostError,
    NodeGrid,
    NoticeCallback,
    PendingTrainingTasks,
    RoundWork,
)
from fedsim.backends.placement import RoundCosts, assign_nodes_to_hosts
from fedsim.backends.shared_round import SharedRound
from fedsim.backends.worker_pool import LostError, WorkerPoolInterface, WorkerRoundJob
from fedsim.core import CapacityError, ClusterLostError, FedsimError, Reply, Task
from fedsim.core.contracts import Ids
from fedsim.core.reply_sums import add_sums_on_arrival, list_sums_to_add_on_arrival
from fedsim.scenario import HostGroup
from fedsim.system.remote_checkpoint_folder import RemoteCheckpointFolder

T = TypeVar("T")

MAX_ATTEMPTS = 3
"""After a host is lost this many times in one round, its clients are tried one by one to find the cause."""
TIMEOUT_MARGIN_S = 10.0
"""The time that a host may take in addition to its clients' `client.timeout_s`."""
HEARTBEAT_TIMEOUT_S = 20.0
"""A host that has sent no heartbeat for this long counts as frozen and is killed."""
HELD_REPLIES_PER_HOST = 2
"""So many replies of any size may wait in shared memory, where the driver adds them all in one pass."""

# About how fast two hosts exchange an update: on one machine, and on different machines.
SHARED_MEMORY_BYTES_PER_S = 2e9
NETWORK_BYTES_PER_S = 2.5e8


class WorkerPoolGrid(NodeGrid):
    """A backend that trains the nodes (groups of clients) in hosts (worker processes), and replaces hosts that fail.

    Parameters
    ----------
    timeout_s : the time limit in seconds for training one client (`client.timeout_s`), or None.
    costs : the predicted cost of each node, used to assign nodes to hosts.
    hosts : the number of general-purpose hosts. They train all nodes that have no dedicated hosts.
    resources : the Ray resources that each general-purpose host reserves.
    classes : the groups of nodes that have dedicated hosts, from the scenario key `engine.classes`.
    stateful : whether nodes keep client state between rounds. If so, each stays on one host, and the work of a lost
        host cannot simply be sent again. Otherwise the nodes are assigned to hosts again in every round.
    count_examples : returns the number of examples that each of some clients processes in a round.
    size : the number of the model's parameters.
    example_s : a first guess of the seconds that training takes per example.
    """

    kind: str
    hosts: WorkerPoolInterface
    has_local_nodes: ClassVar[bool] = True
    call_s: ClassVar[float]
    """About how long the driver takes to send a call and to read its answer."""

    def __init__(
        self,
        timeout_s: float | None,
        costs: Mapping[int, float],
        hosts: int,
        *,
        count_examples: Callable[[Ids], Ids],
        size: int,
        example_s: float,
        resources: Mapping[str, float] | None = None,
        classes: Sequence[HostGroup] = (),
        stateful: bool = False,
        notice: NoticeCallback | None = None,
    ) -> None:
        super().__init__(len(costs), notice)
        flower_record_pickling.register_record_picklers()
        self.timeout_s = timeout_s
        self.stateful = stateful
        others = tuple(sorted(costs.keys() - {node for host_class in classes for node in host_class.nodes}))
        shared = HostGroup(nodes=others, hosts=hosts if others else 0, resources=resources or {})
        self._classes = [shared, *classes]
        assigned = [
            assign_nodes_to_hosts({node: costs[node] for node in host_class.nodes}, host_class.hosts)
            for host_class in self._classes
        ]
        self._class_of = [host_class for host_class in self._classes for _ in range(host_class.hosts)]
        self.nodes_by_host = [nodes for nodes_of in assigned for nodes in nodes_of]
        self.num_hosts = len(self.nodes_by_host)
        ends = [0, *accumulate(host_class.hosts for host_class in self._classes)]
        self._hosts_by_class = [[*range(*pair)] for pair in pairwise(ends)]
        self._node_costs = costs
        self._count_examples = count_examples
        self._size = size
        self.costs = RoundCosts(example_s, 4 * size, self.call_s, SHARED_MEMORY_BYTES_PER_S)
        self.moved_clients = 0
        self.host_by_node = {node: host for host, nodes in enumerate(self.nodes_by_host) for node in nodes}
        self.published: list[tuple[int, Any]] = []
        """Each host that published something in the last phase, with its location. The driver never reads it."""
        self._jobs: dict[int, WorkerRoundJob] = {}
        self._lost: set[int] = set()
        self._losses: Counter[tuple[int, int]] = Counter()
        self._crashed: dict[int, dict[int, tuple[str, str]]] = {}
        self._shared_round: SharedRound | None = None
        self._examples: Counter[int] = Counter()
        self.shared_folders: list[Path | RemoteCheckpointFolder] = []
        """Where a host that joins later must be able to write."""

    def list_hosts(self) -> list[int]:
        """Return the numbers of the present hosts."""
        return [host for hosts in self._hosts_by_class for host in hosts]

    def list_host_speeds(self) -> list[float]:
        return [self.costs.speeds[host] for host in self.list_hosts()]

    @property
    def assignable_nodes_by_host(self) -> list[list[int]]:
        """For each worker process, the nodes (groups of clients) that it may be asked to train."""
        return self.nodes_by_host if self.stateful else [sorted(host_class.nodes) for host_class in self._class_of]

    def send_training_tasks(self, work: RoundWork) -> PendingTrainingTasks:
        """Send a round's training tasks to the hosts, without waiting for the replies."""
        if not isinstance(work, Mapping):
            return super().send_training_tasks(work)
        requests = {str(node): (node, task) for node, task in work.items()}
        has_large_replies = bool(self._list_sums_to_add_on_arrival(work))
        self._send_requests(next((task.round for task in work.values()), 0), requests, has_large_replies)
        return PendingTrainingTasks([*requests], work)

    @property
    def _has_one_gpu_host(self) -> bool:
        """Whether one host adds all sums of a round. With several, that would change the order of the additions."""
        return self.device != "cpu" and self.num_hosts == 1

    def _list_sums_to_add_on_arrival(self, tasks: Mapping[int, Task]) -> list[str]:
        if self._has_one_gpu_host:
            return []
        if self.hosts.shares_memory and len(tasks) <= HELD_REPLIES_PER_HOST * self.num_hosts:
            return []
        return list_sums_to_add_on_arrival(tasks, self._size)

    def submit_messages(self, batch: dict[str, Message]) -> None:
        """Send each host the Flower messages for its nodes."""
        rounds = [int(message.metadata.group_id or 0) for message in batch.values()]  # a message's group is its round
        requests = {key: (self.get_destination_node(message), message.content) for key, message in batch.items()}
        self._send_requests(max(rounds, default=0), requests, has_large_replies=False)

    def _send_requests(
        self, round: int, requests: Mapping[str, tuple[int, Task | RecordDict]], has_large_replies: bool
    ) -> None:
        """Choose a host for each node, and send the nodes' requests. The replies come under the same keys."""
        examples: Counter[int] = Counter()
        trained = [flower_records.list_clients_to_train(request) for _, request in requests.values()]
        for (node, _), clients in zip(requests.values(), trained, strict=True):
            # In a message of a built-in Flower strategy, client i is node i.
            examples[node] += int(self._count_examples(np.array([node]) if clients is None else clients).sum())
        host_of = self.host_by_node if self.stateful else self._balance_nodes(examples)
        self._jobs = {}
        for key, (node, request) in sorted(requests.items(), key=lambda item: item[1][0]):
            job = self._jobs.setdefault(host_of[node], WorkerRoundJob(host_of[node], round, [], []))
            job.keys.append(key)
            job.calls.append((node, request))
        for job in self._jobs.values():
            self._mark_crashing_clients(job)
        self._shared_round = None
        sizes = [len(clients) for clients in trained if clients is not None]
        self._examples = Counter()
        if len(sizes) == len(trained) or not self.stateful:
            for node, count in examples.items():
                self._examples[host_of[node]] += count
        # After a loss, the round is repeated in place, where a client that crashes its host can be found.
        can_share = len(sizes) == len(trained) and not any(lost_in == round for _, lost_in in self._losses)
        if requests and can_share and (has_large_replies or self._may_moving_pay_off(sum(sizes))):
            limit_s = self._compute_time_limit(sum(sizes))
            self._shared_round = SharedRound(
                self.hosts, self._jobs, self.costs, self._hosts_by_class, limit_s, has_large_replies=has_large_replies
            )
        self.send_jobs([*self._jobs.values()])

    def _balance_nodes(self, costs: Mapping[int, int]) -> dict[int, int]:
        """Return the host of each stateless node in a round."""
        host_of: dict[int, int] = {}
        for host_class, hosts in zip(self._classes, self._hosts_by_class, strict=True):
            own = {node: costs[node] for node in host_class.nodes if node in costs}
            assigned = assign_nodes_to_hosts(own, hosts, self.costs.speeds.unusual)
            host_of |= {node: host for host, nodes in zip(hosts, assigned, strict=True) for node in nodes}
        return host_of

    def _may_moving_pay_off(self, clients: int) -> bool:
        self.costs.bytes_per_s = SHARED_MEMORY_BYTES_PER_S if self.hosts.shares_memory else NETWORK_BYTES_PER_S
        return self.costs.may_moving_pay_off(
            [{host: self._examples[host] for host in hosts} for hosts in self._hosts_by_class], clients
        )

    def send_jobs(self, jobs: Sequence[WorkerRoundJob]) -> None:
        """Send each host its requests. They are packed together, so that the model is stored once."""
        parcels = self.hosts.pack({job.host: job.calls for job in jobs})
        for job in jobs:
            job.reference = self.send_job(job, parcels[job.host])

    def send_job(self, job: WorkerRoundJob, parcel: Any) -> Any:
        """Send one host its packed requests, and return a reference to wait for."""
        if self._has_one_gpu_host and self._shared_round is None and len(self._jobs) == 1 and job.has_only_tasks:
            return self.hosts.call(job.host, "train_whole_round", parcel)
        method = "handle_all" if self._shared_round is None else "begin_requests"
        return self.hosts.call(job.host, method, parcel, *self.locate_publications(job))

    def locate_publications(self, job: WorkerRoundJob) -> list[Any]:
        """Return where a job finds what was published. On one machine, it reads only the memory that it needs."""
        return [location for _, location in self.published]

    def _mark_crashing_clients(self, job: WorkerRoundJob) -> None:
        """Mark the clients that crashed their worker process in this round, so that the retry skips them."""
        crashed = self._crashed.get(job.round)
        if crashed:
            job.calls = [(node, flower_records.mark_clients_failed(task, crashed)) for node, task in job.calls]

    def collect(self, sent: PendingTrainingTasks) -> CollectedReplies:
        """Wait for the replies to `send_training_tasks`, and return them with each host's training time."""
        if sent.tasks is None:
            return super().collect(sent)
        names = self._list_sums_to_add_on_arrival(sent.tasks)
        replies = self._receive(lambda answers: add_sums_on_arrival((reply for _, reply in answers), names))
        return CollectedReplies(replies, self.host_seconds)

    def gather_replies(self, message_ids: Sequence[str]) -> dict[str, RecordDict]:
        """Wait for the replies to the Flower messages, and return their contents by message id."""
        contents = self._receive(dict)
        return {key: contents[key] for key in message_ids}

    def _receive(self, use: Callable[[Iterable[tuple[str, Any]]], T]) -> T:
        """Pass the keys and the replies of all requests to `use`, in node order. After a loss, it is called again."""
        self.nodes_run_by_host = {f"host-{host}": [call[0] for call in job.calls] for host, job in self._jobs.items()}
        shared = self._shared_round
        self._shared_round = None
        if shared is not None:
            try:
                result = use(shared.iterate_replies())
            except LostError as lost:
                self._recover_from_shared_round(shared.awaited_host, lost)
                self.send_jobs([*self._jobs.values()])
            else:
                self.moved_clients += shared.moved_clients
                self._end_round(shared.host_seconds, shared.published)
                return result
        return use(self._wait_for_jobs())

    def _end_round(self, seconds: Mapping[int, float], published: list[tuple[int, Any]]) -> None:
        self._jobs = {}
        self.host_seconds = {f"host-{host}": seconds[host] for host in sorted(seconds)}
        self.published = published

    def _wait_for_jobs(self) -> list[tuple[str, Any]]:
        """Wait for a round in which each host trains its own nodes."""
        answers = []
        seconds = {}
        published = []
        for host, job in sorted(self._jobs.items()):
            replies, seconds[host], references = self._wait_for_job_result(job)
            published += [(host, location) for location in references]
            answers += [(call[0], key, reply) for call, key, reply in zip(job.calls, job.keys, replies, strict=True)]
        # Only the training itself can move to another host.
        training = [reply.seconds["train"] for *_, reply in answers if isinstance(reply, Reply)]
        self.costs.measure(sum(training or seconds.values()), seconds, self._examples)
        self._end_round(seconds, published)
        return [(key, reply) for _, key, reply in sorted(answers, key=lambda answer: answer[0])]

    def _wait_for_job_result(self, job: WorkerRoundJob) -> Any:
        """Return a host's replies, seconds and publications. A lost host without client state gets its job again."""
        while True:
            try:
                answer = self.hosts.wait_for_result_copy(
                    job.reference, job.host, f"train in round {job.round}", self._compute_job_time_limit(job)
                )
                return self.unpack_host_reply(job, answer)
            except LostError as lost:
                self._replace_host(job, lost)
                if self.stateful:
                    # This host is already replaced, so `replace_lost_hosts` must wait only for the other hosts.
                    del self._jobs[job.host]
                    raise HostLostError(f"{lost}, together with its clients' stored updates") from lost
                self._mark_crashing_clients(job)
                job.reference = self.send_job(job, self.hosts.pack_one(job.calls))

    def unpack_host_reply(self, job: WorkerRoundJob, answer: Any) -> Any:
        """Return the replies, the seconds and the publications in a host's answer, or raise LostError."""
        (parcel, published), seconds = answer
        # Flower's built-in strategies may keep a reply, so it must not lie in memory that is overwritten.
        copy = not all(flower_records.is_training_task(request) for _, request in job.calls)
        return self.hosts.read(job.host, parcel, copy=copy), seconds, published

    def _recover_from_shared_round(self, first: int, first_error: LostError) -> None:
        """Replace the hosts that were lost in a shared round. Raise HostLostError if client state was lost too."""
        self.has_lost_state = self.stateful  # Until all hosts have answered.
        round = next(iter(self._jobs.values())).round
        lost = {first: first_error}
        clients = sum(len(ids) for job in self._jobs.values() for _, ids in job.list_tasks_with_clients())
        # A host answers in order, so this also waits for the end of its earlier calls.
        calls = {host: self.hosts.call(host, "drop_requests") for host in self.list_hosts() if host != first}
        for host, reference in calls.items():
            try:
                self.hosts.wait_for_result_copy(reference, host, "finish", self._compute_time_limit(clients))
            except LostError as error:
                lost[host] = error
        fatal = [lost[host] for host in lost if self._keeps_state(host)]
        for host in sorted(lost):
            self._count_loss_and_replace(WorkerRoundJob(host, round, [], []), lost[host])
        if fatal:
            self._jobs = {}
            raise HostLostError(f"{fatal[0]}, together with its clients' stored updates") from fatal[0]
        self.has_lost_state = False

    def _keeps_state(self, host: int) -> bool:
        return self.stateful and bool(self.nodes_by_host[host])

    def _compute_job_time_limit(self, job: WorkerRoundJob) -> float | None:
        if self.timeout_s is None:
            return None
        return self._compute_time_limit(sum(len(clients) for _, clients in job.list_tasks_with_clients()))

    def _compute_time_limit(self, clients: int) -> float | None:
        """Return the seconds that a host may take for so many clients, or None without `client.timeout_s`."""
        if self.timeout_s is None or not clients:
            return None
        # The limit is generous, so that the host has time to find slow clients itself. It first trains the clients in
        # batches, and after a timeout one by one.
        return TIMEOUT_MARGIN_S + 3 * self.timeout_s * clients

    def _count_loss_and_replace(self, job: WorkerRoundJob, lost: LostError) -> int:
        """Report and replace a lost host. Return how often it was lost in this round."""
        self._losses[job.host, job.round] += 1
        attempts = self._losses[job.host, job.round]
        self._report_notice(str(lost), lost.kind, job)
        if self._replace(job.host):
            text = f"{self.hosts.name(job.host)} was replaced (attempt {attempts} of {MAX_ATTEMPTS})"
            self._report_notice(text, "retry", job)
        return attempts

    def _replace(self, host: int) -> bool:
        """Start a lost host again. A subclass may continue without it instead, and then returns False."""
        self.costs.speeds.forget(host)
        self.hosts.replace(host)
        return True

    def _replace_host(self, job: WorkerRoundJob, lost: LostError) -> None:
        """Replace a lost worker process. If it is lost repeatedly, search for the clients that crash it.

        Raises
        ------
        ClusterLostError, CapacityError : the host was lost `MAX_ATTEMPTS` times, and no client is the cause.
        """
        self.has_lost_state = self.stateful
        attempts = self._count_loss_and_replace(job, lost)
        # A timeout would happen again on a retry, so search for its cause at once.
        if attempts < MAX_ATTEMPTS and lost.kind != "timeout":
            return
        culprits = self._find_crashing_clients(job)
        for client, (kind, text) in culprits.items():
            self._report_notice(f"client {client}: {kind}: {text}", "culprit", job)
        if not culprits and attempts >= MAX_ATTEMPTS:
            error = CapacityError if lost.kind == "out-of-memory" else ClusterLostError
            client_list = (
                ", ".join(str(client) for _, clients in job.list_tasks_with_clients() for client in clients)
                or "all of its nodes"
            )
            text = f"round {job.round}: a host was lost {attempts} times while it trained clients {client_list}: {lost}"
            raise error(text) from lost
        if culprits:
            self._losses[job.host, job.round] = 0  # The remaining clients get all attempts again.
            # Stored by round, so that a round that is repeated after a rollback skips the same clients.
            self._crashed.setdefault(job.round, {}).update(culprits)

    def _find_crashing_clients(self, job: WorkerRoundJob) -> dict[int, tuple[str, str]]:
        """Find the clients that crash a worker process or time out, by training the worker's clients one at a time."""
        culprits: dict[int, tuple[str, str]] = {}
        limit = None if self.timeout_s is None else TIMEOUT_MARGIN_S + self.timeout_s
        for call, clients in job.list_tasks_with_clients():
            for client in clients.tolist():
                reference = self.hosts.call(job.host, "train_single_client", self.hosts.pack_one(call), client)
                try:
                    self.hosts.wait_for_result_copy(reference, job.host, f"train client {client} alone", limit)
                except LostError as lost:
                    if lost.kind in ("timeout", "hung"):
                        text = f"took longer than {self.timeout_s} s (client.timeout_s), and its host had to be killed"
                        culprits[client] = "timeout", text
                    else:
                        culprits[client] = "host", f"its host died {MAX_ATTEMPTS + 1} times while training it: {lost}"
                    self._replace(job.host)  # The next client needs a running host.
        return culprits

    def _report_notice(self, text: str, kind: str, job: WorkerRoundJob) -> None:
        self.notice(text, kind=kind, host=f"host-{job.host}", round=job.round)

    def replace_lost_hosts(self) -> None:
        """Wait for the worker processes to finish their pending work, and replace those that have died or frozen."""
        self.has_lost_state = self.stateful
        self.published = []
        self._shared_round = None
        jobs = self._jobs
        self._jobs = {}
        for host, job in sorted(jobs.items()):
            try:
                # A host handles calls in order, so the next call would have to wait for this one anyway.
                self.hosts.wait_for_result_copy(job.reference, host, "finish", self._compute_job_time_limit(job))
            except LostError as lost:
                self._report_notice(str(lost), lost.kind, job)
                self._lost.add(host)
            except FedsimError:
                continue  # The round is abandoned, so errors of its clients no longer matter.
        for host in sorted(self._lost):
            self._replace(host)
        self._lost.clear()

    def call_nodes(self, method: str, arguments: Mapping[int, Sequence[Any]]) -> dict[int, Any]:
        """Call a method on the nodes (groups of clients) of all workers in parallel. Return the results by node.

        If a worker dies, it is replaced and the call is retried, provided that the worker stored no client state.
        """
        self.check_client_state_not_lost(method)
        shares = {
            host: {node: arguments[node] for node in nodes if node in arguments}
            for host, nodes in enumerate(self.nodes_by_host)
            if nodes
        }
        # Start all calls before waiting for the first.
        calls = {host: self.hosts.call(host, "call_nodes", method, share) for host, share in shares.items()}
        results = self._wait_for_calls(calls, method, lambda host: ("call_nodes", method, shares[host]))
        self.has_lost_state = False
        return dict(sorted(item for by_node in results.values() for item in by_node.items()))

    def call_hosts(self, method: str, arguments: Mapping[int, Sequence[Any]]) -> dict[int, Any]:
        """Call a method of the hosts at some positions of `list_hosts` in parallel. Return the results by position."""
        self.check_client_state_not_lost(method)
        hosts = self.list_hosts()
        results: dict[int, Any] = {}
        # If hosts have left since the caller counted them, the others take several turns.
        for first in range(0, max(arguments, default=-1) + 1, len(hosts)):
            positions = {host: k for k, host in enumerate(hosts, first) if k in arguments}
            answers = self._call_each_host(method, {host: arguments[k] for host, k in positions.items()})
            results |= {positions[host]: answer for host, answer in answers.items()}
        return results

    def _call_each_host(self, method: str, arguments: Mapping[int, Sequence[Any]]) -> dict[int, Any]:
        calls = {
            host: self.hosts.call(host, "call_host", method, parcel)
            for host, parcel in self.hosts.pack(arguments).items()
        }
        return self._wait_for_calls(
            calls, method, lambda host: ("call_host", method, self.hosts.pack_one(arguments[host]))
        )

    def _wait_for_calls(
        self, calls: Mapping[int, Any], doing: str, repeat: Callable[[int], tuple[Any, ...]]
    ) -> dict[int, Any]:
        """Return each host's result. A lost host without client state is replaced, and gets the call `repeat`."""
        results = {}
        for host, reference in sorted(calls.items()):
            for attempt in range(1, MAX_ATTEMPTS + 1):
                try:
                    results[host] = self.hosts.wait_for_result_copy(reference, host, doing)
                    break
                except LostError as lost:
                    self.notice(str(lost), kind=lost.kind, host=f"host-{host}")
                    # With a wait limit, the run is ending, and a new host would have nothing to save.
                    if self._keeps_state(host) or attempt == MAX_ATTEMPTS or self.hosts.limit_s is not None:
                        self._lost.add(host)
                        raise HostLostError(f"{lost}, during {doing}") from lost
                    self._replace(host)
                    reference = self.hosts.call(host, *repeat(host))
        return results

    def set_wait_timeout(self, limit_s: float) -> None:
        """Limit every later wait for a worker process to `limit_s` seconds."""
        self.hosts.limit_s = limit_s

    def describe_backend_settings(self) -> dict[str, Any]:
        """Return the backend's name, the nodes of each worker process and the training method, for summary.json."""
        return {
            "kind": self.kind,
            "nodes": self.num_nodes,
            "machines": self.hosts.machines,
            "hosts": {f"host-{host}": list(self.nodes_by_host[host]) for host in self.list_hosts()},
            "training": self.hosts.training,
        }

    def describe_training(self) -> str:
        if not self.hosts.training.startswith("graphs"):
            return str(self.hosts.training)
        lines = self.call_hosts("describe_training", dict.fromkeys(range(self.num_hosts), ())).values()
        return str(min(lines, key=lambda line: line.startswith("graphs")))

    def count_placements(self) -> dict[str, int]:
        """Return how often a client has trained on another host than its node's."""
        return {"moved_clients": self.moved_clients}

    def get_device_name(self) -> str:
        """Return `cpu`, or the model names of the GPUs on which the clients train."""
        if self.device == "cpu":
            return "cpu"
        calls = {host: self.hosts.call(host, "get_gpu_name") for host in self.list_hosts()}
        names = self._wait_for_calls(calls, "name its GPU", lambda _: ("get_gpu_name",))
        return ", ".join(sorted({*names.values()}))

    def close(self) -> None:
        """Stop all worker processes."""
        self.hosts.close()
