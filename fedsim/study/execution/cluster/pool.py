"""The workers of a study on a Ray cluster: one for each core, GPU or fraction of a GPU.

A worker for which nothing is free waits in Ray's queue. It starts when another job ends, and an autoscaler adds a
machine for it. Only workers that have started get runs.
"""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import Any

from fedsim.backends.gpus import count_hosts_that_fit_gpus
from fedsim.backends.ray import autoscaler, cluster, private
from fedsim.backends.ray.session import open_ray_session
from fedsim.backends.ray.version_check import check_versions
from fedsim.core import CapacityError, ClusterLostError, FedsimError
from fedsim.data.sources.source import get_cache_folder
from fedsim.scenario import RayEngine
from fedsim.scenario.sections import Device, get_requested_device
from fedsim.study.execution.cluster.file_transfer import InputFileUploader
from fedsim.study.execution.cluster.remote_task import ClusterWorker, Machine, TaskReport, WorkerSettings
from fedsim.study.execution.run_warnings import RunWarning, report_warning

log = logging.getLogger(__name__)

POLL_S = 0.5
"""The interval at which the driver looks at the cluster's machines."""
REPORT_EVERY_S = 10.0
"""The interval at which a run that trains alone sends its metrics and checkpoints."""
MAX_IDLE_S = 120.0
"""A worker waits this long for the next stage of its study, and then leaves its resources to other jobs."""
WAIT_NOTICE_S = 30.0
CLOSE_TIMEOUT_S = 5.0
AUTOSCALER_STEP = 256
"""The largest number of workers that wait for machines. Each is an entry in Ray's control store."""
MAX_START_ATTEMPTS = 3
ANNOUNCED_DEATH_REASONS = (1, 3, 4)
"""Ray's `DeathReason` of a machine that got SIGTERM, was preempted, or was removed as idle."""


@dataclass(eq=False)
class Worker:
    """An actor. `machine` is None until it has started, and `idle_since` is None while it has runs."""

    name: int
    actor: Any
    started: Any
    machine: Machine | None = None
    idle_since: float | None = field(default_factory=time.monotonic)
    is_stopping: bool = False


@contextmanager
def open_pool(engine: RayEngine, report: Callable[[str], None]) -> Iterator[WorkerPool]:
    """Connect to the engine's cluster, and yield an empty pool of workers with its device and resources."""
    with open_ray_session(engine.address, 1), closing(WorkerPool(engine, report)) as pool:
        yield pool


class WorkerPool:
    """Starts and ends workers as a study's demand and the cluster change."""

    def __init__(self, engine: RayEngine, report: Callable[[str], None]) -> None:
        import ray

        self.ray: Any = ray
        self._engine = engine
        self._report = report
        self.device = _choose_device(engine)
        self._gpus = (engine.gpus_per_host or 1.0) if self.device == "cuda" else 0.0
        self._needs = {"CPU": 1.0, **({"GPU": self._gpus} if self._gpus else {}), **engine.resources}
        self.mailbox = _start_mailbox()
        self.mail = self.mailbox.take.remote()
        """The call that returns the next report of a run in progress."""
        self._versions = check_versions([self._needs])
        self.failures = cluster.ClusterFailureDetector("run the same command again to continue with the remaining runs")
        self.inputs = InputFileUploader(ray.put)
        self.numbers = count()
        self.workers: list[Worker] = []
        self._actor_class = self.ray.remote(
            num_cpus=1, num_gpus=self._gpus, resources=dict(engine.resources), scheduling_strategy="SPREAD"
        )(ClusterWorker)
        self._has_autoscaler = False
        self._capacity = 0
        self._drained: set[str] = set()
        self._refused: set[str] = set()
        self._next_poll = 0.0
        self._without_machine_since: float | None = None
        self._notice_due: float | None = None
        self._failed_starts = 0
        self._warnings: set[RunWarning] = set()
        self._hardware: dict[str, str] = {}

    def wait_for_capacity(self, wanted: int) -> int:
        """Return how many of `wanted` workers fit on the cluster. A study's first stage waits for the autoscaler."""
        growth = None if self.workers else autoscaler.ClusterGrowthMonitor()
        deadline = time.monotonic() + self._engine.capacity_timeout_s
        while True:
            is_final = growth is None or growth.has_stopped_adding_machines() or time.monotonic() > deadline
            self.resize(wanted)
            if self._capacity >= wanted or (self._capacity and is_final):
                return min(wanted, self._capacity)
            time.sleep(POLL_S)

    def resize(self, wanted: int) -> None:
        """Follow the cluster, and ask for `wanted` workers.

        Raises
        ------
        CapacityError : no machine has had a worker's resources for `engine.capacity_timeout_s`.
        ClusterLostError : the cluster is lost, or no worker can start.
        """
        self._welcome_workers()
        if time.monotonic() >= self._next_poll:
            self._poll(wanted)
            self._next_poll = time.monotonic() + POLL_S
        limit = self._capacity + (AUTOSCALER_STEP if self._has_autoscaler or not self._capacity else 0)
        staying = [worker for worker in self.workers if not worker.is_stopping]
        for _ in range(min(wanted, limit) - len(staying)):
            self._start_worker()
        # An autoscaler must not add machines for runs that have ended.
        queued = [worker for worker in reversed(staying) if worker.machine is None]
        self.remove(queued[: max(0, len(staying) - max(wanted, self._capacity))])

    def list_idle(self) -> list[Worker]:
        """Return the workers that can take runs."""
        return [worker for worker in self.workers if worker.machine and worker.idle_since and not worker.is_stopping]

    def stop(self, worker: Worker) -> None:
        """Ask a worker to save its runs and to return them."""
        if not worker.is_stopping:
            worker.is_stopping = True
            self.mailbox.stop.remote(worker.name)

    def remove(self, workers: Sequence[Worker]) -> None:
        """End workers. The idle ones first remove their files."""
        if calls := [worker.actor.close.remote() for worker in workers if worker.machine and worker.idle_since]:
            self.ray.wait(calls, num_returns=len(calls), timeout=CLOSE_TIMEOUT_S)
        for worker in workers:
            self.ray.kill(worker.actor)
            self.workers.remove(worker)

    def remove_lost(self, lost: Worker) -> None:
        """Forget a lost worker. Its machine's idle workers may be lost too, so they must answer again to get a run."""
        self.remove([lost])
        for worker in self.list_idle():
            if worker.machine and lost.machine and worker.machine.id == lost.machine.id:
                worker.machine = None
                worker.started = worker.actor.locate.remote()

    def refuse(self, machine: Machine, error: FedsimError) -> None:
        """Continue without a machine that cannot train, or raise its error if no other machine has a worker."""
        if not {worker.machine.id for worker in self.workers if worker.machine} - self._refused - {machine.id}:
            raise error
        if machine.id not in self._refused:
            log.warning("the study continues without a machine: %s", error)
        self._refused.add(machine.id)
        for worker in self.workers:
            if worker.machine and worker.machine.id == machine.id:
                self.stop(worker)

    def close(self) -> None:
        """End all workers, unless the cluster is lost, where the calls would hang."""
        with suppress(ClusterLostError):
            self.failures.check(thoroughly=True)
            self.remove(list(self.workers))

    def list_preempted_machines(self) -> set[str]:
        """Return Ray's ids of the machines that were shut down on purpose, or that the study is leaving."""
        ended = {node["NodeID"] for node in self.ray.nodes() if node.get("DeathReason") in ANNOUNCED_DEATH_REASONS}
        return ended | self._drained | self._refused | private.list_draining_machines()

    def show_warnings(self, machine: Machine, report: TaskReport) -> None:
        """Log each warning of the workers once, and warn of each further kind of hardware."""
        for warning in report.warnings:
            if warning not in self._warnings:
                self._warnings.add(warning)
                report_warning(warning)
        # The processor matters even with the native kernel, because the worker also initializes and evaluates.
        hardware = report.hardware
        if self._hardware and hardware not in self._hardware:
            other, address = next(iter(self._hardware.items()))
            log.warning(
                "the cluster's machine %s has %s, but %s has %s, so a run's rounding may depend on where it trains; "
                "for bitwise identical results, select machines of one kind with engine.resources",
                machine.address,
                hardware,
                address,
                other,
            )
        self._hardware.setdefault(hardware, machine.address)

    def _start_worker(self) -> None:
        settings = WorkerSettings(
            study=self.inputs.study,
            mailbox=self.mailbox,
            gpus=self._gpus,
            driver_home=str(Path.home()),
            driver_downloads=os.path.abspath(get_cache_folder()),
            report_every_s=REPORT_EVERY_S,
        )
        name = next(self.numbers)
        selector = {"ray.io/node-id": f"!in({','.join(self._refused)})"} if self._refused else None
        actor = self._actor_class.options(label_selector=selector).remote(name, settings)
        self.workers.append(Worker(name, actor, actor.locate.remote()))

    def _welcome_workers(self) -> None:
        starting = {worker.started: worker for worker in self.workers if worker.machine is None}
        if not starting:
            return
        for call in self.ray.wait(list(starting), num_returns=len(starting), timeout=0)[0]:
            try:
                machine: Machine = self.ray.get(call)
            except self.ray.exceptions.RayError as error:
                self.failures.check(thoroughly=True)
                self._failed_starts += not getattr(error, "preempted", False)
                is_alone = not any(worker.machine for worker in self.workers)
                if is_alone and self._failed_starts >= MAX_START_ATTEMPTS * len(starting):
                    raise ClusterLostError(f"no worker of the study can start on the cluster: {error}") from error
                self.remove([starting[call]])
                continue
            self._failed_starts = 0
            starting[call].machine = machine
            starting[call].idle_since = time.monotonic()
            try:
                self._versions.check(machine.id, machine.address, machine.versions)
            except ClusterLostError as error:
                self.refuse(machine, error)

    def _poll(self, wanted: int) -> None:
        self.failures.check()
        self._drained |= private.list_draining_machines()
        avoided = self._drained | self._refused
        usable = {key: node["Resources"] for key, node in cluster.list_live_machines().items() if key not in avoided}
        self._capacity = sum(map(self._count_workers_that_fit, usable.values()))
        if self._capacity < wanted and not self._has_autoscaler:
            self._has_autoscaler = autoscaler.read_autoscaler_status() is not None
        for worker in self.workers:
            if worker.machine and worker.machine.id not in usable:
                self.stop(worker)
        self.remove([worker for worker in self.workers if worker.is_stopping and worker.idle_since])
        now = time.monotonic()
        unused = [worker for worker in reversed(self.workers) if now - (worker.idle_since or now) > MAX_IDLE_S]
        self.remove(unused[: max(0, len(self.workers) - wanted)])
        self._explain_waiting(now)

    def _count_workers_that_fit(self, resources: Mapping[str, float]) -> int:
        fits = min(int(resources.get(name, 0) / amount + 1e-9) for name, amount in self._needs.items())
        return min(fits, count_hosts_that_fit_gpus([resources], self._gpus)) if self._gpus else fits

    def _explain_waiting(self, now: float) -> None:
        needs = " and ".join(f"{amount:g} {name}" for name, amount in self._needs.items())
        timeout_s = self._engine.capacity_timeout_s
        self._without_machine_since = None if self._capacity else self._without_machine_since or now
        if now - (self._without_machine_since or now) >= timeout_s:
            raise CapacityError(
                f"each run of the study needs {needs}, which no machine of the Ray cluster has; add a machine, or "
                f"wait longer (engine.capacity_timeout_s is {timeout_s:g})"
            )
        if any(worker.machine for worker in self.workers):
            self._notice_due = None
        elif self._notice_due is None:
            self._notice_due = now + WAIT_NOTICE_S
        elif now > self._notice_due:
            self._notice_due = None
            self._report(f"waiting for a machine of the cluster that has {needs} free")


def _choose_device(engine: RayEngine) -> Device:
    device = get_requested_device(engine)
    if device != "auto":
        return device
    has_gpus = cluster.find_gpus(engine.resources, engine.capacity_timeout_s, lambda text, **_: log.warning("%s", text))
    return "cuda" if has_gpus else "cpu"


def _start_mailbox() -> Any:
    """Start the actor that passes reports to the driver and stop requests to the workers, on the driver's machine."""
    import ray
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    # A local class is pickled with its code, so the actor does not import fedsim.
    class Mailbox:
        def __init__(self) -> None:
            self.reports: asyncio.Queue[tuple[Any, asyncio.Event]] = asyncio.Queue()
            self.stops: dict[int, asyncio.Event] = defaultdict(asyncio.Event)

        async def post(self, report: Any) -> None:
            taken = asyncio.Event()
            self.reports.put_nowait((report, taken))
            await taken.wait()

        async def take(self) -> Any:
            report, taken = await self.reports.get()
            taken.set()
            return report

        async def stop(self, worker: int) -> None:
            self.stops[worker].set()

        async def wait_for_stop(self, worker: int) -> None:
            await self.stops[worker].wait()

    api: Any = ray
    here = NodeAffinitySchedulingStrategy(api.get_runtime_context().get_node_id(), soft=False)
    return api.remote(Mailbox).options(num_cpus=0, max_concurrency=100_000, scheduling_strategy=here).remote()
