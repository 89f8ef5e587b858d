"""The `ray` engine: train clients in long-lived Ray actors, on this machine or on a cluster."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, ClassVar

import numpy as np
from ray.exceptions import ObjectLostError, RayTaskError

from fedsim.backends.flower_records import decode_node_command
from fedsim.backends.grid import NoticeCallback, ignore_status_message
from fedsim.backends.host import HostSettings
from fedsim.backends.ray.actor import HostActor
from fedsim.backends.ray.cluster import reserve_hosts
from fedsim.backends.ray.hosts import RayActorPool
from fedsim.backends.worker_pool import WorkerRoundJob
from fedsim.backends.worker_pool_grid import WorkerPoolGrid
from fedsim.core import ClientData
from fedsim.core.contracts import Ids
from fedsim.core.errors import CapacityError, ClusterLostError, HostLostError
from fedsim.scenario import HostGroup


class _HostActor(HostActor):
    """A run's host. Ray shows this name in the list of processes."""


class RayGrid(WorkerPoolGrid):
    """A backend that trains clients in Ray actors.

    Each actor reserves CPUs and GPUs from Ray. The scenario key `engine.classes` can make it reserve custom resources.
    With `is_elastic`, the run may start with fewer general hosts than `hosts`.
    """

    kind = "ray"
    call_s = 1e-3
    actor_type: ClassVar[type[HostActor]] = _HostActor
    hosts: RayActorPool

    def __init__(
        self,
        plan: HostSettings,
        data: ClientData,
        costs: Mapping[int, float],
        hosts: int,
        *,
        cpus_per_host: float = 1.0,
        gpus_per_host: float = 0.0,
        capacity_s: float = 300.0,
        resources: Mapping[str, float] | None = None,
        classes: Sequence[HostGroup] = (),
        is_elastic: bool = False,
        notice: NoticeCallback = ignore_status_message,
        **options: Any,
    ) -> None:
        self._needs = {"CPU": cpus_per_host, "GPU": gpus_per_host}
        general = [{**self._needs, **(resources or {})}] * hosts
        dedicated = [{**self._needs, **group.resources} for group in classes for _ in range(group.hosts)]
        if is_elastic:
            reservations = reserve_hosts(dedicated, general, capacity_s, notice)
        else:
            reservations = reserve_hosts(general + dedicated, [], capacity_s, notice)
        hosts = len(reservations) - len(dedicated)
        super().__init__(
            plan.work.timeout_s, costs, hosts, resources=resources, classes=classes, notice=notice, **options
        )
        self._locations: dict[int, list[Any]] = {}
        self.hosts = RayActorPool(
            self.actor_type,
            plan,
            data,
            self.assignable_nodes_by_host,
            reservations,
            optional=range(hosts if is_elastic else 0),
            capacity_s=capacity_s,
            notice=self.notice,
        )
        self.mkl_branch = self.hosts.mkl.branch_in_use
        try:
            self.hosts.check_object_stores(4 * self._size)
        except CapacityError:
            self.close()
            raise

    def describe_backend_settings(self) -> dict[str, Any]:
        """Add the kinds of hardware that the hosts have reported."""
        return super().describe_backend_settings() | {"hardware": self.hosts.hardware.kinds}

    def send_jobs(self, jobs: Sequence[WorkerRoundJob]) -> None:
        self._locations = self._route_publications(jobs) if self.published and self.hosts.machines > 1 else {}
        super().send_jobs(jobs)

    def locate_publications(self, job: WorkerRoundJob) -> list[Any]:
        return self._locations[job.host] if self._locations else super().locate_publications(job)

    def _route_publications(self, jobs: Sequence[WorkerRoundJob]) -> dict[int, list[Any]]:
        """Have the hosts cut out the rows that each other machine reads, because Ray copies an object whole.

        Return the locations for each job's host, or none if the commands do not say what they read.
        """
        machines = enumerate(self.hosts.list_machines())
        machine_of = {self.host_by_node[node]: number for number, machine in machines for node in machine.nodes}
        reads: dict[int, Ids] = {}
        for job in jobs:
            machine = machine_of[job.host]
            for _, command in job.calls:
                if (clients := decode_node_command(command)[2].get("reads")) is None:
                    return {}
                reads[machine] = np.union1d(reads.get(machine, clients), clients)
        locations: dict[int, list[Any]] = {machine: [] for machine in machine_of.values()}
        readers = {}
        requests = {}
        for host in sorted({host for host, _ in self.published}):
            own = [location for publisher, location in self.published if publisher == host]
            locations[machine_of[host]] += own
            readers[host] = [
                machine
                for machine, clients in reads.items()
                if machine != machine_of[host] and np.isin(clients % self.num_nodes, self.nodes_by_host[host]).any()
            ]
            if readers[host]:
                requests[host] = ("select_published", [reads[machine] for machine in readers[host]], *own)
        # If a host is lost now, no job has been sent that the recovery could wait for.
        unsent = self._jobs
        self._jobs = {}
        calls = {host: self.hosts.call(host, *request) for host, request in requests.items()}
        for host, parts in self._wait_for_calls(calls, "select models", requests.__getitem__).items():
            for machine, part in zip(readers[host], parts, strict=True):
                locations[machine].append(part)
        self._jobs = unsent
        return {job.host: locations[machine_of[job.host]] for job in jobs}

    def _wait_for_job_result(self, job: WorkerRoundJob) -> Any:
        """Wait for a Ray actor to finish its work for a round, and return the result.

        An actor may read what other actors published. Raise HostLostError if one of those died.
        """
        try:
            return super()._wait_for_job_result(job)
        except ClusterLostError as failure:
            cause = failure.__cause__
            if self.published and isinstance(cause, RayTaskError) and isinstance(cause.cause, ObjectLostError):
                raise HostLostError(
                    f"host {job.host} cannot read the neighbors' models: the worker that held them was lost"
                ) from cause
            raise
