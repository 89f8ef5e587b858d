"""The Ray grid: long-lived host actors, on this machine or on a cluster."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, ClassVar

import ray
from flwr.app import RecordDict
from ray.exceptions import ObjectLostError, RayTaskError

from fedsim.backends import records
from fedsim.backends.host import HostPlan
from fedsim.backends.hosted_grid import HostedGrid, LostError, NodeJob
from fedsim.backends.ray import transport
from fedsim.backends.ray.hosts import HostActor, RayHosts
from fedsim.backends.ray.transport import Call, LargeRecord, PostedRecord, RayJob
from fedsim.backends.shared_memory import SharedMemory
from fedsim.core.errors import ClusterLostError, HostLostError


class _HostActor(HostActor):
    """A host inside a Ray actor. It reassembles incoming messages and detaches the large records of its replies."""

    def handle_all(
        self, calls: Sequence[Call], num_large: int, *given: Any
    ) -> tuple[list[RecordDict], float, list[Any], list[dict[str, PostedRecord]]]:
        """Answer a round's messages.

        `given` holds `num_large` large records, then the publications of the previous phase. They are separate
        arguments because Ray resolves only top-level references.

        Returns the replies, the seconds taken, a reference to this host's publications (in a list, so that Ray does not
        send them to the driver), and the location of the replies' large records.
        """
        whole = [transport.unpack(call, given, self.reader) for call in calls]
        tasks = all(records.is_task(content) for _, content in whole)  # a stock strategy may keep what it was sent
        replies, seconds, offers = self.host.handle_all(whole, given[num_large:])
        posted = transport.detach(replies, self.shared) if tasks and self.beside else [{}] * len(replies)
        return replies, seconds, [ray.put(offers)] if offers else [], posted

    def train_single_client(self, call: Call, client: int, *given: Any) -> None:
        """Train one client of a task on its own, to find out whether that client crashes its host."""
        self.host.train_single_client(*transport.unpack(call, given, self.reader), client)


class RayGrid(HostedGrid):
    """Runs nodes on Ray actors. Each actor reserves CPUs, GPUs and any custom resources from `engine.classes`."""

    kind = "ray"
    actor_type: ClassVar[type[HostActor]] = _HostActor
    hosts: RayHosts

    def __init__(
        self,
        plan: HostPlan,
        data: Any,
        costs: Mapping[int, float],
        hosts: int,
        *,
        cpus_per_host: float = 1.0,
        gpus_per_host: float = 0.0,
        capacity_s: float = 300.0,
        **options: Any,
    ) -> None:
        super().__init__(plan.work.timeout_s, costs, hosts, **options)
        self._shared = SharedMemory()
        self.hosts = RayHosts(
            self.actor_type,
            plan,
            data,
            self.held_by,
            cpus=cpus_per_host,
            gpus=gpus_per_host,
            resources=self.resources,
            capacity_s=capacity_s,
            notice=self.notice,
        )

    def pack(self, shares: Mapping[int, tuple[int, Mapping[str, tuple[int, RecordDict]]]]) -> Iterable[NodeJob]:
        """Detach the large records from the messages, and put them in shared memory for hosts on this machine."""
        large: dict[int, LargeRecord] = {}
        jobs = [transport.pack(host, round, contents, large) for host, (round, contents) in shares.items()]
        if large and self.hosts.beside:
            transport.write_large_records(self._shared, large.values())
        return jobs

    def send(self, job: NodeJob) -> Any:
        """Call the host's actor."""
        large = self._build_arguments(job)
        return self.hosts.call(job.host, "handle_all", job.calls, len(large), *large, *self.published)

    def _collect(self, job: NodeJob) -> Any:
        """Wait for a host's answer. If the host needs models from a lost host, the run returns to a checkpoint."""
        try:
            return super()._collect(job)
        except ClusterLostError as failure:
            cause = failure.__cause__
            if self.published and isinstance(cause, RayTaskError) and isinstance(cause.cause, ObjectLostError):
                raise HostLostError(f"host {job.host} needs the models of another host, which was lost") from cause
            raise

    def train_single_client(self, job: NodeJob, call: tuple[Any, ...], client: int) -> Any:
        """Start training one client of a job on its own, to test for a crash. Return a reference to wait on."""
        return self.hosts.call(job.host, "train_single_client", call, client, *self._build_arguments(job))

    def _build_arguments(self, job: NodeJob) -> list[Any]:
        assert isinstance(job, RayJob)
        return [large.get_argument_for(job.host in self.hosts.beside) for large in job.large]

    def whole(self, job: NodeJob, answer: Any) -> Any:
        """Reattach the large records that a host left in shared memory to its replies.

        Raises
        ------
        LostError : the host died after it replied, and its shared memory is gone.
        """
        replies, taken, published, posted = answer
        try:
            transport.attach(replies, posted, self.hosts.reader)
        except (OSError, ValueError) as gone:
            raise LostError(
                "host-lost", f"{self.hosts.name(job.host)} was lost before its reply was read ({gone})"
            ) from gone
        return replies, taken, published

    def close(self) -> None:
        """End the hosts."""
        super().close()
        self._shared.close()
