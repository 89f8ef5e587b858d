"""Start and monitor the worker processes (hosts) that train clients, and replace those that die or freeze."""

from __future__ import annotations

import os
import pickle
import signal
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from multiprocessing.connection import Connection
from typing import Any

import cloudpickle

from fedsim.backends import worker_pool_grid
from fedsim.backends.grid import NoticeCallback
from fedsim.backends.heartbeat import WAIT_NOTICE_S, HeartbeatTimer
from fedsim.backends.host import HostSettings
from fedsim.backends.host_checks import NativeLibraryError
from fedsim.backends.processes.fork_server import ForkServer
from fedsim.backends.processes.transport import PickledValueWithArrays, SharedMemoryPacker
from fedsim.backends.shared_memory import SharedMemoryReader
from fedsim.backends.worker_pool import LostError, format_host_name, read_parcel, suggest_memory_savings
from fedsim.core import CapacityError, ClientData, ClusterLostError, FedsimError
from fedsim.plugins.reference import attach_class_source_code
from fedsim.system.process_resources import count_oom_kills
from fedsim.system.signals import get_stop_signals

START_TIMEOUT_S = 300.0
"""How long a starting host may send no heartbeat. Loading libraries blocks the heartbeat thread, and can take minutes
on a busy machine or a network file system."""


@dataclass
class WorkerProcessHandle:
    """The main process's handle on one worker process: its pid, connection, heartbeat socket and received results."""

    pid: int
    connection: Connection
    heartbeat_fd: int
    # A received result is kept until the next call to this worker. If another worker dies, the main process waits for
    # all results of the round again, and needs this result a second time.
    answers: dict[int, tuple[bool, Any]] = field(default_factory=dict)
    consumed_calls: set[int] = field(default_factory=set)
    has_started: bool = False
    heartbeat_timer: HeartbeatTimer = field(default_factory=HeartbeatTimer)

    def receive_result(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` seconds for the worker process to send the result of a call, and store the result.

        Raise EOFError or OSError if the worker has ended.
        """
        if self.connection.poll(timeout_s):
            # Defer signals: after a partial read the connection would be unusable, and no checkpoint could be saved.
            with get_stop_signals().defer_signals():
                number, succeeded, answer = pickle.loads(self.connection.recv_bytes())
                self.answers[number] = succeeded, answer

    def seconds_since_heartbeat(self) -> float:
        """Return the seconds since the worker process last sent a heartbeat."""
        heartbeat = False
        with suppress(BlockingIOError):
            # Drain the pipe. b"" means that the host has ended, which its connection reports.
            while os.read(self.heartbeat_fd, 4096):
                heartbeat = True
        return self.heartbeat_timer.record_heartbeat_check(heartbeat=heartbeat)

    def close(self) -> None:
        """Close the connection to a worker process and kill that process. It is safe to call this twice."""
        if self.connection.closed:
            return
        self.connection.close()
        os.close(self.heartbeat_fd)
        with suppress(ProcessLookupError):
            os.kill(self.pid, signal.SIGKILL)  # A frozen process would never handle SIGTERM.


class WorkerProcessPool:
    """Starts, calls and replaces the worker processes (hosts) of one run. This class implements `WorkerPoolInterface`.

    Parameters
    ----------
    worker : the `Worker` class that each process runs.
    nodes_of : for each host, the nodes (groups of clients) that it trains.
    fork_server : the fork server that starts the processes.
    notice : called with a message when a wait takes long.
    """

    machines = 1
    shares_memory = True

    def __init__(
        self,
        worker: type[Any],
        plan: HostSettings,
        data: ClientData,
        nodes_of: Sequence[Sequence[int]],
        fork_server: ForkServer,
        notice: NoticeCallback,
    ) -> None:
        self.plan = plan
        self.nodes_of = nodes_of
        self.notice = notice
        self.limit_s: float | None = None
        self.packer = SharedMemoryPacker()
        self.reader = SharedMemoryReader()
        self._fork_server = fork_server
        self._own_fork_server: ForkServer | None = None
        self._call_numbers = count(1)
        # This counts the whole machine, so only a later increase can concern our hosts.
        self._oom_kills = count_oom_kills()
        # A separate segment, which rounds do not overwrite, because a replacement host reads the data again.
        self._start_packer = SharedMemoryPacker()
        # cloudpickle can serialize classes that are defined in the user's script.
        (self._start,) = self._start_packer.write([(worker, plan, attach_class_source_code(data))], cloudpickle.dumps)
        # Fork all hosts before waiting for any, so that they start in parallel.
        self.processes = [self._fork_worker_process(host) for host in range(len(nodes_of))]
        self.training = ""
        try:
            for host in range(len(nodes_of)):
                self.training = self._wait_for_host_startup(host)
        except NativeLibraryError:  # The run may start again with PyTorch.
            self.close()
            raise

    def name(self, host: int) -> str:
        """Return the name of a worker process for log messages, such as `host-1 (nodes 1, 3)`."""
        return format_host_name(host, self.nodes_of[host])

    def pack(self, values: Mapping[int, Any]) -> dict[int, PickledValueWithArrays]:
        """Return a parcel for each host. A large array is written to shared memory once."""
        return dict(zip(values, self.packer.write([*values.values()]), strict=True))

    def pack_one(self, value: Any) -> PickledValueWithArrays:
        """Return a parcel, and keep the earlier ones valid."""
        return self.packer.pickle_without_shared_memory_write(value)

    def call(self, host: int, method: str, *arguments: Any) -> int:
        """Start a method call in a worker process, and return the call's number to wait for."""
        packed = self.pack_one(arguments)
        number = next(self._call_numbers)
        handle = self.processes[host]
        with get_stop_signals().defer_signals(), suppress(OSError):  # A host that has ended is detected in `wait`.
            while handle.consumed_calls:
                del handle.answers[handle.consumed_calls.pop()]
            handle.connection.send_bytes(pickle.dumps((number, method, packed)))
        return number

    def wait_for_result_copy(self, reference: int, host: int, doing: str, limit_s: float | None = None) -> Any:
        """Wait for the result of a call. Raise LostError if the worker process dies, freezes or times out."""
        succeeded, content = self._wait_for_result(reference, host, doing, limit_s)
        if succeeded:
            return read_parcel(content, SharedMemoryReader(), self.name(host), copy=True)
        if isinstance(content, FedsimError):
            raise content
        raise ClusterLostError(f"{self.name(host)} failed: {content}")

    def _wait_for_result(self, reference: int, host: int, doing: str, limit_s: float | None = None) -> tuple[bool, Any]:
        handle = self.processes[host]
        began = last_notice = time.monotonic()
        while reference not in handle.answers:
            try:
                handle.receive_result(1.0)
            except (EOFError, OSError) as error:
                raise self._diagnose_worker_death(host) from error
            now = time.monotonic()
            if now - last_notice > WAIT_NOTICE_S:
                last_notice = now
                text = f"waiting for {self.name(host)} to {doing} for {now - began:.0f} s"
                self.notice(text, kind="waiting", host=f"host-{host}")
            limit = min(value for value in (limit_s, self.limit_s, float("inf")) if value is not None)
            if reference in handle.answers:  # An answer that has arrived counts, even if it is late.
                break
            if now - began > limit:
                raise LostError("timeout", f"{self.name(host)} did not {doing} within {limit:g} s")
            hung_s = worker_pool_grid.HEARTBEAT_TIMEOUT_S if handle.has_started else START_TIMEOUT_S
            if handle.seconds_since_heartbeat() > hung_s:
                raise LostError("hung", f"{self.name(host)} is frozen: no heartbeat for {hung_s:g} s")
        handle.consumed_calls.add(reference)
        return handle.answers[reference]

    def read(self, host: int, parcel: PickledValueWithArrays, *, copy: bool = False) -> Any:
        """Open a host's parcel of replies. Without `copy`, its next replies overwrite the arrays."""
        return read_parcel(parcel, self.reader, self.name(host), copy=copy)

    def release(self, host: int) -> None:
        """Stop mapping a host's replies into this process."""
        self.reader.unmap_segment(self.processes[host].pid)

    def replace(self, host: int) -> None:
        """Kill a worker process if it is still running, and start a new one without client state."""
        # Defer signals, so that the new process is recorded and can be stopped later.
        with get_stop_signals().defer_signals():
            self._stop_host(host)
            self.processes[host] = self._fork_worker_process(host)
        self._wait_for_host_startup(host)

    def close(self) -> None:
        """Stop all worker processes and release their shared memory."""
        for host in range(len(self.processes)):
            self._stop_host(host)
        self.processes = []
        self.packer.close()
        self._start_packer.close()
        if self._own_fork_server is not None:  # A fork server that was passed in is closed by its creator.
            self._own_fork_server.close()

    def _fork_worker_process(self, host: int) -> WorkerProcessHandle:
        if not self._fork_server.is_alive:  # The fork server was killed, and its hosts with it.
            self._fork_server = self._own_fork_server = ForkServer()
        handle = WorkerProcessHandle(*self._fork_server.fork())
        own_gpu = self.plan.gpus[host] if self.plan.gpus else None
        packed = self.packer.pickle_without_shared_memory_write(
            (self._start, self.nodes_of[host], own_gpu, self.plan.mkl_branch)
        )
        # Regular calls are numbered from 1, so these numbers are free.
        for number, method, arguments in (
            (0, "open", packed),
            (-1, "report_startup", self.packer.pickle_without_shared_memory_write(())),
        ):
            with suppress(OSError):
                handle.connection.send_bytes(pickle.dumps((number, method, arguments)))
        return handle

    def _wait_for_host_startup(self, host: int) -> str:
        """Wait for a worker process to start, and return the description of its training method.

        Raises
        ------
        CapacityError : the host ran out of memory.
        ClusterLostError : the host died while starting.
        """
        try:
            for number in (0, -1):
                description = self.wait_for_result_copy(number, host, "start")
        except LostError as lost:
            kind = CapacityError if lost.kind == "out-of-memory" else ClusterLostError
            raise kind(f"{self.name(host)} cannot start: {lost}") from lost
        self.processes[host].has_started = True
        self.processes[host].heartbeat_timer.record_heartbeat_check(heartbeat=True)
        return str(description)

    def _stop_host(self, host: int) -> None:
        handle = self.processes[host]
        self.reader.unmap_segment(handle.pid)
        handle.close()
        self._fork_server.stop_worker(handle.pid)  # The fork server must reap the process, or it stays a zombie.

    def _diagnose_worker_death(self, host: int) -> LostError:
        """Return the error for a dead worker process, with the cause: out of memory, a signal or an exit code."""
        code = self._fork_server.stop_worker(self.processes[host].pid)
        kills = count_oom_kills()
        # Require both signs: another process may have run out of memory, and a user may have killed the host.
        if kills > self._oom_kills and code == -signal.SIGKILL:
            self._oom_kills = kills
            text = f"{self.name(host)} ran out of memory; {suggest_memory_savings(self.plan, len(self.nodes_of))}"
            return LostError("out-of-memory", text)
        cause = f"ended by {signal.Signals(-code).name}" if code < 0 else f"it exited with code {code}"
        return LostError("host-lost", f"{self.name(host)} was lost ({cause})")
