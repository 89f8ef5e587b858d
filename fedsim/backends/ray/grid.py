"""The `ray` engine: train clients in long-lived Ray actors, on this machine or on a cluster."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar

from ray.exceptions import ObjectLostError, RayTaskError

from fedsim.backends.host import HostSettings
from fedsim.backends.ray.actor import HostActor
from fedsim.backends.ray.hosts import RayActorPool
from fedsim.backends.worker_pool import WorkerRoundJob
from fedsim.backends.worker_pool_grid import WorkerPoolGrid
from fedsim.core.errors import ClusterLostError, HostLostError


class _HostActor(HostActor):
    """A run's host. Ray shows this name in the list of processes."""


class RayGrid(WorkerPoolGrid):
    """A backend that trains clients in Ray actors.

    Each actor reserves CPUs and GPUs from Ray. The scenario key `engine.classes` can make it reserve custom resources.
    """

    kind = "ray"
    call_s = 1e-3
    actor_type: ClassVar[type[HostActor]] = _HostActor
    hosts: RayActorPool

    def __init__(
        self,
        plan: HostSettings,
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
        self.hosts = RayActorPool(
            self.actor_type,
            plan,
            data,
            self.assignable_nodes_by_host,
            cpus=cpus_per_host,
            gpus=gpus_per_host,
            resources=self.resources,
            capacity_s=capacity_s,
            notice=self.notice,
        )

    def describe_backend_settings(self) -> dict[str, Any]:
        """Add the kinds of hardware that the hosts have reported."""
        return super().describe_backend_settings() | {"hardware": self.hosts.hardware.kinds}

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
