"""Start and monitor the Ray actors (hosts) that train clients, and replace those that die or freeze."""

from __future__ import annotations

import dataclasses
import os
import signal
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple, NoReturn
from uuid import uuid4

import numpy as np
import ray
from ray.exceptions import ActorUnavailableError, GetTimeoutError, OutOfMemoryError, RayError, RayTaskError
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy, PlacementGroupSchedulingStrategy

from fedsim.backends import worker_pool_grid
from fedsim.backends.grid import NoticeCallback
from fedsim.backends.heartbeat import WAIT_NOTICE_S
from fedsim.backends.host_checks import HardwareCheck, MklAgreement
from fedsim.backends.processes.transport import PickledValueWithArrays, SharedMemoryPacker
from fedsim.backends.ray import cluster as ray_cluster
from fedsim.backends.ray import version_check
from fedsim.backends.ray.actor import HostActor
from fedsim.backends.ray.chunks import ChunkedResult
from fedsim.backends.ray.heartbeats import HeartbeatMonitor, delete_heartbeat_key
from fedsim.backends.ray.reservations import Reservation, release
from fedsim.backends.ray.transport import ObjectStorePacker, check_object_stores
from fedsim.backends.shared_memory import SharedMemory, SharedMemoryReader
from fedsim.backends.worker_pool import LostError, format_host_name, read_parcel, suggest_memory_savings
from fedsim.clients import gpu
from fedsim.core import CapacityError, ClientData, ClusterLostError, FedsimError
from fedsim.plugins.reference import attach_class_source_code
from fedsim.system.process_resources import count_oom_kills, read_command_line
from fedsim.system.shared_files import remove_abandoned_files

LOSS_DETECTION_S = 5.0
"""How long to wait, after a broken connection, for the dead Ray process to become detectable."""
FIRST_CALL_TIMEOUT_S = 30.0
"""Time limit for a call to a host that has just started."""


class HostLeftError(Exception):
    """A host's machine is gone or going, and the host does not start again."""


class ClusterMachine(NamedTuple):
    """A cluster machine that trains clients: its address, its free RAM in bytes at the start, and its client groups."""

    address: str
    free_ram: int
    nodes: list[int]


class RayActorPool:
    """Starts, calls and replaces the Ray actors (hosts) of one run. This class implements `WorkerPoolInterface`.

    Parameters
    ----------
    actor : the class of the actors.
    nodes_of : for each host, the nodes (groups of clients) that it trains.
    reservations : each host's resources. The pool releases them when it closes.
    optional : the hosts that leave with their machine, as long as one of them remains. The others wait for a new one.
    capacity_s : how many seconds a host may wait for free resources, and then take to start.
    notice : called with a message every few seconds during a long wait.

    Raises
    ------
    CapacityError : a host finds no free resources in time, or runs out of memory while it starts.
    ClusterLostError : a machine has other software versions, or a host cannot start.
    """

    def __init__(
        self,
        actor: type[HostActor],
        plan: Any,
        data: ClientData,
        nodes_of: Sequence[Sequence[int]],
        reservations: Sequence[Reservation],
        *,
        optional: Iterable[int],
        capacity_s: float,
        notice: NoticeCallback,
    ) -> None:
        self.plan = plan
        self.capacity_s = capacity_s
        self.notice = notice
        self.nodes_of = list(nodes_of)
        self.reservations = list(reservations)
        self.optional = set(optional)
        self.limit_s: float | None = None
        # Ray must not restart an actor: the new one would silently lack the clients' state.
        self._actor_class = ray.remote(max_restarts=0)(actor)
        self._heartbeat_prefix = f"fedsim-pulse-{uuid4().hex}"
        self.cluster = ray_cluster.ClusterFailureDetector(ray_cluster.RESUME_ADVICE)
        self._oom_kills = count_oom_kills()
        self._pid_and_node_id: dict[int, tuple[int, str]] = {}
        self.local_hosts: set[int] = set()
        """The hosts that can read the driver's shared memory."""
        self.reader = SharedMemoryReader()
        self._test_memory = SharedMemory()
        self._local_packer = SharedMemoryPacker()
        self._remote_packer = ObjectStorePacker()
        self._free_ram: dict[str, int] = {}
        self.machine_of: dict[int, str] = {}
        """Ray's id of the machine on which each host was last started."""
        self._startups: dict[int, Any] = {}
        self.actors: list[Any] = [None] * len(nodes_of)
        """Each host's actor, or None if it has left."""
        self.training = ""
        self.hardware = HardwareCheck(notice, plan.is_portable)
        self.mkl = MklAgreement(notice, plan.mkl_branch)
        try:
            self._versions = version_check.check_versions([reservation.needs for reservation in reservations])
            self._data = ray.put(attach_class_source_code(data))  # one copy per machine, shared by its hosts
            for host in range(len(nodes_of)):
                self._start_actor(host)
            for host in range(len(nodes_of)):
                with suppress(HostLeftError):
                    self._wait_for_host_startup(host)
            self._agree_on_mkl_branch()
        except BaseException:  # The next run of this Ray session needs the resources.
            self.close()
            raise

    def _agree_on_mkl_branch(self) -> None:
        """Start those hosts again that have a wider branch than others, because a process cannot change its own."""
        changing = self.mkl.settle()
        self.plan = dataclasses.replace(self.plan, mkl_branch=self.mkl.branch)
        restarted = []
        for host, actor in enumerate(self.actors):
            if actor is not None and self.name(host) in changing:
                with suppress(HostLeftError):
                    self._restart(host)
                    restarted.append(host)
        for host in restarted:
            with suppress(HostLeftError):
                self._wait_for_host_startup(host)

    def name(self, host: int) -> str:
        """Return the name of a Ray actor for log messages, such as `host-1 (nodes 1, 3)`."""
        return format_host_name(host, self.nodes_of[host])

    @property
    def machines(self) -> int:
        """The number of machines on which the run's Ray actors are running."""
        return len({node for _, node in self._pid_and_node_id.values()})

    @property
    def shares_memory(self) -> bool:
        """Whether all hosts can read the driver's shared memory, and thus each other's."""
        return len(self.local_hosts) == len(self._pid_and_node_id)

    def pack(self, values: Mapping[int, Any]) -> dict[int, PickledValueWithArrays]:
        """Return a parcel for each host. A large array is stored once in shared memory, and once for other machines."""
        parcels: dict[int, PickledValueWithArrays] = {}
        for is_local, packer in ((True, self._local_packer), (False, self._remote_packer)):
            hosts = [host for host in values if (host in self.local_hosts) == is_local]
            parcels.update(zip(hosts, packer.write([values[host] for host in hosts]), strict=True))
        return parcels

    def pack_one(self, value: Any) -> PickledValueWithArrays:
        """Return a parcel that a host on any machine can read."""
        return self._remote_packer.pickle_without_shared_memory_write(value)

    def read(self, host: int, parcel: Any, *, copy: bool = False) -> Any:
        """Open a host's parcel of replies, or fetch them from another machine."""
        if isinstance(parcel, ChunkedResult):
            wait = partial(self.wait_for_result_copy, host=host, doing="send its result")
            return parcel.fetch(partial(self.call, host, "read_chunk"), wait)
        return read_parcel(parcel, self.reader, self.name(host), copy=copy)

    def check_object_stores(self, model_bytes: int) -> None:
        """Raise CapacityError if a round's messages do not fit through the object store of a machine."""
        remote = {node for host, (_, node) in self._pid_and_node_id.items() if host not in self.local_hosts}
        check_object_stores(remote, model_bytes)

    def release(self, host: int) -> None:
        """Stop mapping a host's replies into this process."""
        self.reader.unmap_segment(self._pid_and_node_id[host][0])

    def list_machines(self) -> list[ClusterMachine]:
        """Return the machines on which this run has Ray actors, each with its free RAM and its client groups."""
        machines: dict[str, ClusterMachine] = {}
        for host, (_, node) in sorted(self._pid_and_node_id.items()):
            if node not in machines:
                machines[node] = ClusterMachine(ray_cluster.find_address(node), self._free_ram[node], [])
            machines[node].nodes.extend(self.nodes_of[host])
        return list(machines.values())

    def call(self, host: int, method: str, *arguments: Any) -> Any:
        """Start a method call in a Ray actor, and return the object reference to wait for."""
        self.cluster.check()
        if self.actors[host] is None:
            raise HostLeftError(f"host-{host} was lost with its machine")
        try:
            return getattr(self.actors[host], method).remote(*arguments)
        except OSError as error:
            raise self._build_connection_error(error) from error

    def wait_for_result_copy(self, reference: Any, host: int, doing: str, limit_s: float | None = None) -> Any:
        """Wait for the result of a call to a Ray actor (host), and return the result.

        During a long wait, a message is logged every few seconds. `doing` is a verb phrase for that message, which says
        what the actor was asked to do. `limit_s` is the timeout in seconds.

        Raises
        ------
        LostError : the host died, froze, or took longer than `limit_s`.
        FedsimError : the host raised this error.
        ClusterLostError : the host raised any other exception, or the cluster is gone.
        """
        began = last_notice = time.monotonic()
        heartbeat = HeartbeatMonitor(self._build_heartbeat_key(host))
        while True:
            try:
                # A `get` that times out cancels the transfer from another machine, which then begins again.
                if ray.wait([reference], timeout=1.0)[0]:
                    result = ray.get(reference, timeout=1.0)
                    return self.read(host, result) if isinstance(result, ChunkedResult) else result
            except GetTimeoutError:
                pass
            except RayTaskError as error:
                raise _unwrap_actor_error(error, self.name(host)) from error
            except RayError as error:
                # A lost cluster looks like a lost host, but then the host cannot be replaced.
                self.cluster.check(thoroughly=True)
                raise self._build_dead_actor_error(host, error) from error
            except OSError as error:
                raise self._build_connection_error(error) from error
            now = time.monotonic()
            self.cluster.check()
            if now - last_notice > WAIT_NOTICE_S:
                last_notice = now
                text = f"waiting for {self.name(host)} to {doing} for {now - began:.0f} s"
                self.notice(text, kind="waiting", host=f"host-{host}")
            limit = min(value for value in (limit_s, self.limit_s, float("inf")) if value is not None)
            if now - began > limit:
                raise LostError("timeout", f"{self.name(host)} did not {doing} within {limit:g} s")
            if heartbeat.seconds_since_heartbeat() > worker_pool_grid.HEARTBEAT_TIMEOUT_S:
                raise LostError(
                    "hung", f"{self.name(host)} is frozen: no heartbeat for {worker_pool_grid.HEARTBEAT_TIMEOUT_S:g} s"
                )

    def _build_connection_error(self, error: OSError) -> ClusterLostError:
        """Return the exception that reports a broken connection to Ray.

        If the cause is that one of Ray's own processes has died, raise an error that says so instead.
        """
        until = time.monotonic() + LOSS_DETECTION_S
        while time.monotonic() < until:
            self.cluster.check(thoroughly=True)
            time.sleep(0.1)
        return ClusterLostError(f"the connection to Ray broke: {error}")

    def may_leave(self, host: int) -> bool:
        """Return whether the run would continue without a host."""
        return host in self.optional and len(self.optional) > 1

    def replace(self, host: int) -> None:
        """Kill a Ray actor and start a new one without client state. An optional host may raise HostLeftError."""
        self._restart(host)
        self._wait_for_host_startup(host)

    def add(self, reservation: Reservation, nodes: Sequence[int]) -> int:
        """Begin to start a further host, and return its number. It takes calls once it `has_started`."""
        host = len(self.actors)
        self.actors.append(None)
        self.nodes_of.append(nodes)
        self.reservations.append(reservation)
        self._start_actor(host)
        return host

    def close(self) -> None:
        """Kill all Ray actors of the run.

        If Ray was started on this machine and has died, the actors are killed later, when Ray's session is cleaned up.
        """
        with suppress(ClusterLostError):
            self.cluster.check(thoroughly=True)
            for actor in self.actors:
                if actor is not None:
                    ray.kill(actor, no_restart=True)
            release(self.reservations)
        self.actors = []
        delete_heartbeat_key(self._heartbeat_prefix, is_prefix=True)
        self._test_memory.close()
        self._local_packer.close()
        self._remote_packer.close()

    def _build_heartbeat_key(self, host: int) -> str:
        return f"{self._heartbeat_prefix}-{host}"

    def _start_actor(self, host: int) -> None:
        reservation = self.reservations[host]
        custom = dict(reservation.needs)
        actor_class = self._actor_class.options(
            num_cpus=custom.pop("CPU", 0),
            num_gpus=custom.pop("GPU", 0),
            resources=custom,
            scheduling_strategy=PlacementGroupSchedulingStrategy(reservation.group, reservation.index),
        )
        self.machine_of[host] = reservation.find_machine() or ""
        self.actors[host] = actor_class.remote(
            self.plan, self._data, self.nodes_of[host], self._build_heartbeat_key(host)
        )
        self._startups[host] = self.actors[host].report_startup.remote()

    def _restart(self, host: int) -> None:
        self.stop(host)
        if self.may_leave(host) and not ray_cluster.accepts_work(self.machine_of[host]):
            self.optional.remove(host)
            raise HostLeftError(f"host-{host} was lost with its machine")
        ray_cluster.wait_for_any([self.reservations[host]], self.name(host), self.capacity_s, self.notice)
        self._start_actor(host)

    def _wait_for_host_startup(self, host: int) -> None:
        """Wait until a host has started. If it dies or its machine leaves, it starts again or leaves too."""
        began = last_notice = time.monotonic()
        deaths = 0
        while True:
            try:
                if self.has_started(host, wait_s=1.0):
                    return
            except (HostLeftError, LostError) as error:
                deaths += isinstance(error, LostError)
                if deaths == worker_pool_grid.MAX_ATTEMPTS:
                    remedy = f"see Ray's logs on {ray_cluster.find_address(self.machine_of[host])}"
                    self._give_up(host, ClusterLostError(f"{error} in {deaths} attempts to start it; {remedy}"))
                self.notice(f"{error} while it was starting", kind="host-lost", host=f"host-{host}")
                self._restart(host)
                began = time.monotonic()
            now = time.monotonic()
            address = ray_cluster.find_address(self.machine_of[host])
            waiting = f"{self.name(host)} has its resources on {address}, and has been starting for {now - began:.0f} s"
            if now - began > self.capacity_s:
                cause = "that machine is slow to import PyTorch, or to load the data and the model"
                remedy = f"raise engine.capacity_timeout_s (now {self.capacity_s:g})"
                self._give_up(host, CapacityError(f"{waiting}; {cause}; {remedy}"))
            if now - last_notice > WAIT_NOTICE_S:
                last_notice = now
                self.notice(waiting, kind="waiting", host=f"host-{host}")

    def _give_up(self, host: int, error: FedsimError) -> NoReturn:
        """Let an optional host that cannot start leave if another one has answered, or else end the run."""
        others = [self._startups[other] for other in self.optional - {host}]
        if not self.may_leave(host) or not ray.wait(others, timeout=0)[0]:
            raise error
        self.notice(str(error), kind="host-refused", host=f"host-{host}")
        self.stop(host)
        self.optional.remove(host)
        raise HostLeftError(str(error))

    def has_started(self, host: int, wait_s: float = 0.0) -> bool:
        """Return whether a starting host is ready, and has passed the checks of its machine.

        Raises
        ------
        HostLeftError : its machine accepts no more work.
        LostError : its process has died.
        FedsimError : it cannot start there.
        """
        try:
            self.training, process, node, free, hardware, branch = ray.get(self._startups[host], timeout=wait_s)
            self._pid_and_node_id[host] = (process, node)
            self.machine_of[host] = node
            # The first host on a machine measures before the others have allocated anything.
            self._free_ram[node] = max(free, self._free_ram.get(node, 0))
            self._check_software_versions(host, node)
            self._check_shared_memory_access(host, node)
            self.hardware.add(self.name(host), hardware)
            self.mkl.add(self.name(host), branch)
            return True
        except GetTimeoutError:
            self._check_machine(host)
        except RayTaskError as error:
            raise _unwrap_actor_error(error, self.name(host)) from error
        except RayError as error:
            self._check_machine(host)
            lost = self._build_dead_actor_error(host, error)
            if lost.kind == "out-of-memory":
                raise CapacityError(f"{self.name(host)} cannot start: {lost}") from error
            if not isinstance(error, ActorUnavailableError):
                # A likely cause is a machine that joined late and lacks fedsim. This check names it.
                if self.machine_of[host] not in self._versions.passed:
                    version_check.check_versions([self.reservations[host].needs])
                raise lost from error
            # Ray does not know yet what happened to the host.
            time.sleep(wait_s)
            self._startups[host] = self.actors[host].report_startup.remote()
        except OSError as error:
            raise self._build_connection_error(error) from error
        return False

    def _check_machine(self, host: int) -> None:
        self.cluster.check(thoroughly=True)
        if not ray_cluster.accepts_work(self.machine_of[host]):
            raise HostLeftError(f"host-{host} was lost with its machine")

    def _check_shared_memory_access(self, host: int, node: str) -> None:
        """Test whether a Ray actor can read the main process's shared memory, and record the result."""
        if node != ray.get_runtime_context().get_node_id():
            return
        # Being on the same machine is not enough: the host may be in another container.
        expected = uuid4().bytes
        (shared_ref,) = self._test_memory.write([np.frombuffer(expected, np.uint8)])
        if ray.get(self.actors[host].can_read_shared_memory.remote(shared_ref, expected), timeout=FIRST_CALL_TIMEOUT_S):
            self.local_hosts.add(host)

    def _check_software_versions(self, host: int, node: str) -> None:
        """Check the software versions of a machine that joined the cluster after the run began."""
        if node not in self._versions.passed:
            versions = ray.get(
                self.actors[host].read_software_versions.remote(), timeout=version_check.REPORT_TIMEOUT_S
            )
            self._versions.check(node, ray_cluster.find_address(node), versions)

    def stop(self, host: int) -> None:
        """Kill a Ray actor and its operating system process."""
        if self.actors[host] is not None:
            ray.kill(self.actors[host], no_restart=True)
        self.actors[host] = None
        process, node = self._pid_and_node_id.pop(host, (0, ""))
        self.local_hosts.discard(host)
        self.reader.unmap_segment(process)
        if not process:
            return
        # Kill the process by id too, because Ray forgets a frozen process without ending it.
        if node == ray.get_runtime_context().get_node_id():
            _kill_ray_process(process)
            remove_abandoned_files(process)
            return
        same_machine = NodeAffinitySchedulingStrategy(node, soft=False)
        kill = ray.remote(num_cpus=0, max_retries=0)(_kill_ray_process)
        if ray_cluster.accepts_work(node):
            kill.options(scheduling_strategy=same_machine).remote(process)

    def _build_dead_actor_error(self, host: int, error: RayError) -> LostError:
        """Return the error for a Ray actor that has died. It distinguishes running out of memory from other causes."""
        reason = " ".join(str(error).split())
        kills = count_oom_kills()
        is_out_of_memory = isinstance(error, OutOfMemoryError) or "low on memory" in reason or "OUT_OF_MEMORY" in reason
        if is_out_of_memory or kills > self._oom_kills:
            self._oom_kills = kills
            remedy = suggest_memory_savings(self.plan, sum(actor is not None for actor in self.actors))
            return LostError("out-of-memory", f"{self.name(host)} ran out of memory; {remedy}")
        detail = reason.rpartition("The actor ")[2].partition(". ")[0][:160]
        return LostError("host-lost", f"{self.name(host)} was lost ({type(error).__name__}: {detail})")


def _kill_ray_process(process: int) -> None:
    if "ray" in read_command_line(process):  # the ID may have been reused by another process
        with suppress(OSError):
            os.kill(process, signal.SIGKILL)


def _unwrap_actor_error(error: RayTaskError, where: str) -> FedsimError:
    """Return the exception that was raised inside a Ray actor, converted to a `FedsimError` if necessary."""
    cause = gpu.explain_gpu_error(error.cause) or error.cause
    return cause if isinstance(cause, FedsimError) else ClusterLostError(f"{where} failed: {cause!r}")
