"""The base class of the grids whose nodes run in host processes. Each host gets one call per round and replies once.

Results must be bitwise identical to those of the serial grid. Hosts therefore run the same `Host` class, replies hold
one sum per node, and nothing depends on the order in which replies arrive. A subclass provides a `HostBackend`, which
starts the hosts and sends calls to them.
"""

from __future__ import annotations

from abc import abstractmethod
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from flwr.app import Message, RecordDict

from fedsim.backends import pickling, records
from fedsim.backends.grid import HostLostError, NodeGrid, Notice
from fedsim.backends.host import HostPlan
from fedsim.core import CapacityError, ClusterLostError, FedsimError, Task
from fedsim.core.contracts import Ids
from fedsim.scenario import HostClass

ATTEMPTS = 3
"""After a host is lost this many times in one round, its clients are tried one by one to find the cause."""
GRACE_S = 10.0
"""The time that a host may take in addition to its clients' `client.timeout_s`."""
HUNG_S = 20.0
"""A host that has sent no heartbeat for this long counts as frozen and is killed."""


class LostError(Exception):
    """A host can no longer reply. `kind` is `host-lost`, `out-of-memory`, `hung` or `timeout`."""

    def __init__(self, kind: str, text: str) -> None:
        self.kind = kind
        super().__init__(text)


@dataclass
class NodeJob:
    """One host's work for one round. Each call is a node, its task or message, and any extra values of the grid."""

    host: int
    round: int
    keys: list[str]
    calls: list[tuple[Any, ...]]
    reference: Any = None

    def iterate_task_clients(self) -> list[tuple[tuple[Any, ...], Ids]]:
        """Return each call that holds a fedsim task, together with the task's clients."""
        return [(call, records.clients(call[1])) for call in self.calls if records.is_task(call[1])]


class HostBackend(Protocol):
    """Starts, calls and replaces the hosts of a run."""

    limit_s: float | None
    training: str

    def name(self, host: int) -> str:
        """Return a host's name for log messages."""

    def call(self, host: int, method: str, *arguments: Any) -> Any:
        """Start a call and return a reference to wait on."""

    def wait(self, reference: Any, host: int, doing: str, limit_s: float | None = None) -> Any:
        """Wait for a call's result. The result may be valid only until the host's next call.

        Raises
        ------
        LostError : the host died, froze, or took longer than `limit_s`.
        FedsimError : the host raised this error.
        ClusterLostError : the host failed with an unexpected error.
        """

    def wait_and_copy(self, reference: Any, host: int, doing: str) -> Any:
        """Like `wait`, but the result stays valid after the host's next call."""

    def replace(self, host: int) -> None:
        """Kill a host if it is still running, and start a new one with empty state."""

    def close(self) -> None:
        """End all hosts."""

    @property
    def machines(self) -> int:
        """The number of machines on which the hosts run."""


def host_name(host: int, nodes: Sequence[int]) -> str:
    """Return a host's name for log messages.

    >>> host_name(1, [1, 3])
    'host-1 (nodes 1, 3)'
    """
    return f"host-{host} (node{'s' if len(nodes) > 1 else ''} {', '.join(map(str, nodes))})"


def suggest_memory_savings(plan: HostPlan, hosts: int) -> str:
    """Return a hint that lists the scenario keys that reduce a host's memory use."""
    work = plan.work
    parts = [f"engine.hosts (now {hosts})", f"client.lane (now {work.lane})"]
    parts += [f"client.lane_bytes (now {work.lane_bytes})"] if work.lane_bytes else []
    parts += ["memory.dtype (bfloat16)", "memory.tier (disk)"] if plan.memory else []
    return f"to use less memory, lower {', '.join(parts)}"


def assign_nodes(costs: Mapping[int, float], hosts: int) -> list[list[int]]:
    """Assign nodes to hosts in descending order of predicted cost, each to the host with the lowest load so far.

    >>> assign_nodes({0: 5.0, 1: 1.0, 2: 3.0, 3: 1.0}, 2)
    [[0], [1, 2, 3]]
    """
    load = [0.0] * hosts
    assigned: list[list[int]] = [[] for _ in range(hosts)]
    for node in sorted(costs, key=lambda n: (-costs[n], n)):
        # Break ties by index, so that the assignment is deterministic.
        host = min(range(hosts), key=lambda h: (load[h], len(assigned[h]), h))
        load[host] += costs[node]
        assigned[host].append(node)
    return [sorted(nodes) for nodes in assigned]


class HostedGrid(NodeGrid):
    """A grid whose nodes run in host processes. A lost host is always replaced, never reused.

    Parameters
    ----------
    timeout_s : the value of `client.timeout_s`.
    costs : the predicted cost of each node, used to assign nodes to hosts.
    hosts : the number of hosts shared by the nodes that are in none of the `classes`.
    resources : the resources that each of these hosts reserves.
    classes : groups of nodes that have their own hosts.
    stateful : whether hosts store client state. If so, nodes never move and a lost host's work cannot simply be
        retried.
    predict : predicts the cost of a node's task. If given and hosts are stateless, nodes are reassigned every round.
    """

    kind: str
    hosts: HostBackend

    def __init__(
        self,
        timeout_s: float | None,
        costs: Mapping[int, float],
        hosts: int,
        *,
        resources: Mapping[str, float] | None = None,
        classes: Sequence[HostClass] = (),
        stateful: bool = False,
        predict: Callable[[int, Task | RecordDict], float] | None = None,
        notice: Notice | None = None,
    ) -> None:
        super().__init__(len(costs), notice)
        pickling.register()
        self.timeout_s = timeout_s
        self.stateful = stateful
        others = tuple(sorted(costs.keys() - {node for kind in classes for node in kind.nodes}))
        shared = HostClass(nodes=others, hosts=min(hosts, len(others)), resources=resources or {})
        self._classes = [shared, *classes]
        assigned = [assign_nodes({node: costs[node] for node in kind.nodes}, kind.hosts) for kind in self._classes]
        self._class_of = [kind for kind in self._classes for _ in range(kind.hosts)]
        self.nodes_of = [nodes for nodes_of in assigned for nodes in nodes_of]
        self.predict = None if stateful else predict
        self.host_of = {node: host for host, nodes in enumerate(self.nodes_of) for node in nodes}
        self.published: list[Any] = []
        """References to the models that gossip hosts shared in the last phase. The driver never reads the models."""
        self._jobs: dict[int, NodeJob] = {}
        self._lost: set[int] = set()
        self._losses: Counter[tuple[int, int]] = Counter()
        self._crashed: dict[int, dict[int, tuple[str, str]]] = {}

    @property
    def held_by(self) -> list[list[int]]:
        """The nodes that each host must be able to run: its own, or all of its class if nodes are reassigned."""
        return self.nodes_of if self.predict is None else [sorted(kind.nodes) for kind in self._class_of]

    @property
    def resources(self) -> list[Mapping[str, float]]:
        """The resources that each host reserves on its machine."""
        return [kind.resources for kind in self._class_of]

    @abstractmethod
    def pack(self, shares: Mapping[int, tuple[int, Mapping[str, tuple[int, Any]]]]) -> Iterable[NodeJob]:
        """Build one job for each host. `shares` maps a host to (round, {key: (node, task or message)})."""

    @abstractmethod
    def send(self, job: NodeJob) -> Any:
        """Send a job to its host and return a reference to wait on."""

    def send_all(self, jobs: Sequence[NodeJob]) -> None:
        """Send all jobs of a round."""
        for job in jobs:
            job.reference = self.send(job)

    @abstractmethod
    def train_single_client(self, job: NodeJob, call: tuple[Any, ...], client: int) -> Any:
        """Start training one client of a job on its own, to test for a crash. Return a reference to wait on."""

    def whole(self, job: NodeJob, answer: Any) -> Any:
        """Unpack a host's answer into replies, seconds and published models. Raise LostError if it is unreadable."""
        return answer

    def submit(self, batch: dict[str, Message]) -> None:
        """Send each host its share of the messages in one call."""
        rounds = [int(message.metadata.group_id or 0) for message in batch.values()]  # a message's group is its round
        self.hand_out(
            max(rounds, default=0), {key: (self.node_of(message), message.content) for key, message in batch.items()}
        )

    def hand_out(self, round: int, work: Mapping[str, tuple[int, Task | RecordDict]]) -> None:
        """Assign a round's work, {key: (node, task or message)}, to hosts and send it."""
        host_of = self.assign_work(work.values())
        self.dispatch_to_hosts(round, {key: (host_of[node], node, asked) for key, (node, asked) in work.items()})

    def dispatch_to_hosts(self, round: int, work: Mapping[str, tuple[int, int, Task | RecordDict]]) -> None:
        """Send a round's work, {key: (host, node, task or message)}, to the given hosts."""
        shares: dict[int, dict[str, tuple[int, Task | RecordDict]]] = {}
        for key, (host, node, asked) in work.items():
            shares.setdefault(host, {})[key] = (node, asked)
        self._jobs.update({job.host: job for job in self.pack({h: (round, shares[h]) for h in sorted(shares)})})
        for job in self._jobs.values():
            self._mark_crashed(job)
        self.send_all([*self._jobs.values()])

    def assign_work(self, work: Iterable[tuple[int, Task | RecordDict]]) -> dict[int, int]:
        """Return the host of each node for this round: its fixed host, or one chosen by the cost of its task."""
        if self.predict is None:
            return self.host_of
        costs = {node: self.predict(node, asked) for node, asked in work}
        host_of: dict[int, int] = {}
        first = 0
        for kind in self._classes:
            assigned = enumerate(
                assign_nodes({node: costs[node] for node in kind.nodes if node in costs}, kind.hosts), first
            )
            host_of |= {node: host for host, nodes in assigned for node in nodes}
            first += kind.hosts
        return host_of

    def _mark_crashed(self, job: NodeJob) -> None:
        """Mark the clients that crashed their host in this round, so that their nodes skip them."""
        struck = self._crashed.get(job.round)
        if struck:
            marked = [(node, records.mark_clients_failed(asked, struck), *more) for node, asked, *more in job.calls]
            job.calls = marked

    def gather(self, message_ids: Sequence[str]) -> dict[str, RecordDict]:
        """Collect the replies of all hosts. If a stateless host is lost, send its job to the replacement."""
        contents: dict[str, RecordDict] = {}
        seconds: dict[str, float] = {}
        published: list[Any] = []
        for host in sorted(self._jobs):
            job = self._jobs[host]
            replies, taken, references = self._collect(job)
            published += references
            contents.update(zip(job.keys, replies, strict=True))
            seconds[f"host-{host}"] = taken
        self.served = {f"host-{host}": [call[0] for call in job.calls] for host, job in self._jobs.items()}
        self._jobs.clear()
        self.host_seconds, self.published = seconds, published
        return {key: contents[key] for key in message_ids}

    def _collect(self, job: NodeJob) -> Any:
        while True:
            try:
                answer = self.hosts.wait(
                    job.reference, job.host, f"train in round {job.round}", self._compute_time_limit(job)
                )
                return self.whole(job, answer)
            except LostError as lost:
                self._replace_host(job, lost)
                if self.stateful:
                    del self._jobs[job.host]  # Already replaced; `replace_lost` must wait only for the other hosts.
                    raise HostLostError(f"{lost}, together with its clients' stored updates") from lost
                self._mark_crashed(job)
                job.reference = self.send(job)

    def _compute_time_limit(self, job: NodeJob) -> float | None:
        """Return a job's time limit, which lets the host time out slow clients itself: by batch, then one by one."""
        if self.timeout_s is None or not job.iterate_task_clients():
            return None
        return GRACE_S + 3 * self.timeout_s * sum(len(clients) for _, clients in job.iterate_task_clients())

    def _replace_host(self, job: NodeJob, lost: LostError) -> None:
        """Replace a lost host. If it is lost repeatedly, search for the clients that cause it.

        Raises
        ------
        ClusterLostError, CapacityError : the host was lost `ATTEMPTS` times, and no client is the cause.
        """
        self.emptied = self.stateful
        self._losses[job.host, job.round] += 1
        attempts = self._losses[job.host, job.round]
        self._report_notice(str(lost), lost.kind, job)
        self.hosts.replace(job.host)
        self._report_notice(
            f"{self.hosts.name(job.host)} was replaced (attempt {attempts} of {ATTEMPTS})", "retry", job
        )
        # A timeout would happen again on a retry, so search for its cause at once.
        if attempts < ATTEMPTS and lost.kind != "timeout":
            return
        found = self._find_culprits(job)
        for client, (kind, text) in found.items():
            self._report_notice(f"client {client}: {kind}: {text}", "culprit", job)
        if not found and attempts >= ATTEMPTS:
            error = CapacityError if lost.kind == "out-of-memory" else ClusterLostError
            who = (
                ", ".join(str(client) for _, clients in job.iterate_task_clients() for client in clients)
                or "all of its nodes"
            )
            text = f"round {job.round}: a host was lost {attempts} times while it trained clients {who}: {lost}"
            raise error(text) from lost
        if found:
            self._losses[job.host, job.round] = 0  # The remaining clients get all attempts again.
            # Stored by round, so that a round that is repeated after a rollback skips the same clients.
            self._crashed.setdefault(job.round, {}).update(found)

    def _find_culprits(self, job: NodeJob) -> dict[int, tuple[str, str]]:
        """Train a job's clients one by one as a trial, and return those that crash the host or time out."""
        found: dict[int, tuple[str, str]] = {}
        limit = None if self.timeout_s is None else GRACE_S + self.timeout_s
        for call, clients in job.iterate_task_clients():
            for client in clients.tolist():
                reference = self.train_single_client(job, call, client)
                try:
                    self.hosts.wait(reference, job.host, f"train client {client} alone", limit)
                except LostError as lost:
                    slow = lost.kind in ("timeout", "hung")
                    found[client] = (
                        (
                            "timeout",
                            f"took longer than {self.timeout_s} s (client.timeout_s), and its host had to be killed",
                        )
                        if slow
                        else ("host", f"its host died {ATTEMPTS + 1} times while training it: {lost}")
                    )
                    self.hosts.replace(job.host)  # The next client needs a running host.
        return found

    def _report_notice(self, text: str, kind: str, job: NodeJob) -> None:
        self.notice(text, kind=kind, host=f"host-{job.host}", round=job.round)

    def replace_lost(self) -> None:
        """Wait for the hosts to finish their outstanding jobs, and replace those that cannot."""
        self.emptied = self.stateful
        self.published = []
        jobs, self._jobs = self._jobs, {}
        for host, job in sorted(jobs.items()):
            try:
                # A host handles calls in order, so the next call would have to wait for this one anyway.
                self.hosts.wait(job.reference, host, "finish", self._compute_time_limit(job))
            except LostError as lost:
                self._report_notice(str(lost), lost.kind, job)
                self._lost.add(host)
            except FedsimError:
                continue  # The round is abandoned, so errors of its clients no longer matter.
        for host in sorted(self._lost):
            self.hosts.replace(host)
        self._lost.clear()

    def call_nodes(self, method: str, arguments: Mapping[int, Sequence[Any]]) -> dict[int, Any]:
        """Call a method of the nodes on all hosts in parallel. If a stateless host is lost, replace it and retry."""
        self.check_not_emptied(method)
        shares = [{node: arguments[node] for node in nodes if node in arguments} for nodes in self.nodes_of]
        # Start all calls before waiting for the first.
        calls = [self.hosts.call(host, "call_nodes", method, share) for host, share in enumerate(shares)]
        results: dict[int, Any] = {}
        for host, reference in enumerate(calls):
            for attempt in range(1, ATTEMPTS + 1):
                try:
                    # Use `wait_and_copy`, because these results must stay valid during later calls.
                    results.update(self.hosts.wait_and_copy(reference, host, method))
                    break
                except LostError as lost:
                    self.notice(str(lost), kind=lost.kind, host=f"host-{host}")
                    # After `hurry` the run is ending, and a new host would have nothing to save.
                    if self.stateful or attempt == ATTEMPTS or self.hosts.limit_s is not None:
                        self._lost.add(host)
                        raise HostLostError(f"{lost}, during {method}") from lost
                    self.hosts.replace(host)
                    reference = self.hosts.call(host, "call_nodes", method, shares[host])
        self.emptied = False
        return dict(sorted(results.items()))

    def one_node_per_host(self) -> list[int]:
        """Return the first node of each host."""
        return [nodes[0] for nodes in self.nodes_of if nodes]

    def limit_waiting(self, limit_s: float) -> None:
        """Limit every later wait for a host to `limit_s` seconds."""
        self.hosts.limit_s = limit_s

    def describe(self) -> dict[str, Any]:
        """Describe the hosts, their nodes and the training kernel."""
        return {
            "kind": self.kind,
            "nodes": self.num_nodes,
            "machines": self.hosts.machines,
            "hosts": {f"host-{host}": nodes for host, nodes in enumerate(self.nodes_of)},
            "training": self.hosts.training,
        }

    def device_name(self) -> str:
        """Return `cpu`, or the model names of the hosts' GPUs."""
        if self.device == "cpu":
            return "cpu"
        calls = [self.hosts.call(host, "get_gpu_name") for host in range(len(self.nodes_of))]
        return ", ".join(
            sorted({self.hosts.wait_and_copy(call, host, "name its GPU") for host, call in enumerate(calls)})
        )

    def close(self) -> None:
        """End the hosts."""
        self.hosts.close()
