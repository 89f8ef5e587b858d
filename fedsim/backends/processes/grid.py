"""The `processes` engine: train clients in long-lived worker processes on this machine, without Ray."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar

from fedsim.backends.host import HostSettings
from fedsim.backends.host_worker import Worker
from fedsim.backends.processes.fork_server import ForkServer
from fedsim.backends.processes.hosts import WorkerProcessPool
from fedsim.backends.worker_pool_grid import WorkerPoolGrid
from fedsim.core import ClientData


class ProcessGrid(WorkerPoolGrid):
    """A backend that trains clients in worker processes on this machine, and replaces workers that die or freeze."""

    kind = "processes"
    call_s = 1e-4
    worker_type: ClassVar[type[Worker]] = Worker
    hosts: WorkerProcessPool

    def __init__(
        self,
        plan: HostSettings,
        data: ClientData,
        costs: Mapping[int, float],
        hosts: int,
        fork_server: ForkServer,
        **options: Any,
    ) -> None:
        super().__init__(plan.work.timeout_s, costs, hosts, **options)
        self.hosts = WorkerProcessPool(
            self.worker_type, plan, data, self.assignable_nodes_by_host, fork_server, self.notice
        )
