"""Start and monitor the worker processes that serve as a run's hosts, and replace the ones that are lost."""

from __future__ import annotations

import os
import pickle
import signal
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from multiprocessing.connection import Connection
from typing import Any

import cloudpickle

from fedsim.backends import hosted_grid
from fedsim.backends.grid import Notice
from fedsim.backends.heartbeat import PATIENCE_S, SilenceTimer
from fedsim.backends.host import HostPlan
from fedsim.backends.hosted_grid import LostError, host_name, suggest_memory_savings
from fedsim.backends.processes.fork_server import ForkServer
from fedsim.backends.processes.transport import PackedValue, Packer
from fedsim.backends.shared_memory import SharedMemoryReader
from fedsim.core import CapacityError, ClusterLostError, FedsimError
from fedsim.plugins.reference import attach_sources
from fedsim.system.portable import count_oom_kills
from fedsim.system.signals import get_stop_signals

START_S = 300.0
"""How long a starting host may send no heartbeat. Loading libraries blocks the heartbeat thread, and can take minutes
on a busy machine or a network file system."""


@dataclass
class HostProcess:
    """The driver's handle on one host process: its pid, connection, heartbeat pipe and received answers.

    An answer is kept until the host's next call, because recovery from a lost host waits again for all earlier calls.
    """

    process: int
    connection: Connection
    pulse: int
    answers: dict[int, tuple[bool, Any]] = field(default_factory=dict)
    taken: set[int] = field(default_factory=set)
    ready: bool = False
    silence: SilenceTimer = field(default_factory=SilenceTimer)

    def receive_answer(self, patience_s: float) -> None:
        """Wait up to `patience_s` for an answer. Raise EOFError or OSError if the process has ended."""
        if self.connection.poll(patience_s):
            # Defer signals: after a partial read the connection would be unusable, and no checkpoint could be saved.
            with get_stop_signals().deferring():
                number, succeeded, answer = pickle.loads(self.connection.recv_bytes())
                self.answers[number] = succeeded, answer

    def seconds_since_heartbeat(self) -> float:
        """Return for how many seconds the host has sent no heartbeat."""
        heartbeat = False
        with suppress(BlockingIOError):
            # Drain the pipe. b"" means that the host has ended, which its connection reports.
            while os.read(self.pulse, 4096):
                heartbeat = True
        return self.silence.record_check(heartbeat=heartbeat)

    def close(self) -> None:
        """Close the connection and kill the process. It is safe to call this twice."""
        if self.connection.closed:
            return
        self.connection.close()
        os.close(self.pulse)
        with suppress(ProcessLookupError):
            os.kill(self.process, signal.SIGKILL)  # A frozen process would never handle SIGTERM.


class ProcessHosts:
    """Starts, calls and replaces the worker processes of one run. This implements `HostBackend`.

    Parameters
    ----------
    worker : the `Worker` class that each process runs.
    nodes_of : the nodes of each host.
    fork_server : the fork server that starts the processes.
    notice : called with a message when a wait takes long.
    """

    machines = 1

    def __init__(
        self,
        worker: type[Any],
        plan: HostPlan,
        data: Any,
        nodes_of: Sequence[Sequence[int]],
        fork_server: ForkServer,
        notice: Notice,
    ) -> None:
        self.plan, self.nodes_of, self.notice = plan, nodes_of, notice
        self.limit_s: float | None = None
        self.packer, self.reader = Packer(), SharedMemoryReader()
        self._fork_server = fork_server
        self._own: ForkServer | None = None
        self._numbers = count(1)
        # This counts the whole machine, so only a later increase can concern our hosts.
        self._killed_for_memory = count_oom_kills()
        # A separate segment, which rounds do not overwrite, because a replacement host reads the data again.
        self._start_packer = Packer()
        # cloudpickle can serialize classes that are defined in the user's script.
        (self._start,) = self._start_packer.write([(worker, plan, attach_sources(data))], cloudpickle.dumps)
        # Fork all hosts before waiting for any, so that they start in parallel.
        self.places = [self._fork(host) for host in range(len(nodes_of))]
        self.training = ""
        for host in range(len(nodes_of)):
            self.training = self._await_ready(host)

    def name(self, host: int) -> str:
        """Return a host's name for log messages."""
        return host_name(host, self.nodes_of[host])

    def call(self, host: int, method: str, *arguments: Any) -> int:
        """Start a call; return its number."""
        return self.send(host, method, self.packer.pack_without_writing(arguments))

    def send(self, host: int, method: str, packed: PackedValue) -> int:
        """Start a call with arguments that are already serialized; return its number."""
        number, place = next(self._numbers), self.places[host]
        with get_stop_signals().deferring(), suppress(OSError):  # A host that has ended is detected in `wait`.
            while place.taken:
                del place.answers[place.taken.pop()]
            place.connection.send_bytes(pickle.dumps((number, method, packed)))
        return number

    def wait(self, reference: int, host: int, doing: str, limit_s: float | None = None) -> Any:
        """Wait for a call's result, which is valid until the host's next call. Raise LostError if the host is lost."""
        return self._unpack_answer(self._await_answer(reference, host, doing, limit_s), host, copy=False)

    def _await_answer(self, reference: int, host: int, doing: str, limit_s: float | None = None) -> tuple[bool, Any]:
        place = self.places[host]
        began = said = time.monotonic()
        while reference not in place.answers:
            try:
                place.receive_answer(1.0)
            except (EOFError, OSError) as error:
                raise self._diagnose_loss(host) from error
            now = time.monotonic()
            if now - said > PATIENCE_S:
                said = now
                text = f"waiting for {self.name(host)} to {doing} for {now - began:.0f} s"
                self.notice(text, kind="waiting", host=f"host-{host}")
            limit = min(value for value in (limit_s, self.limit_s, float("inf")) if value is not None)
            if reference in place.answers:  # An answer that has arrived counts, even if it is late.
                break
            if now - began > limit:
                raise LostError("timeout", f"{self.name(host)} did not {doing} within {limit:g} s")
            hung_s = hosted_grid.HUNG_S if place.ready else START_S
            if place.seconds_since_heartbeat() > hung_s:
                raise LostError("hung", f"{self.name(host)} is frozen: no heartbeat for {hung_s:g} s")
        place.taken.add(reference)
        return place.answers[reference]

    def _unpack_answer(self, answer: tuple[bool, Any], host: int, *, copy: bool) -> Any:
        succeeded, content = answer
        if not succeeded:
            if isinstance(content, FedsimError):
                raise content
            raise ClusterLostError(f"{self.name(host)} failed: {content}")
        try:
            return content.read(self.reader, copy=copy)
        except (OSError, ValueError) as gone:
            raise LostError("host-lost", f"{self.name(host)} was lost before its reply was read ({gone})") from gone

    def wait_and_copy(self, reference: int, host: int, doing: str) -> Any:
        """Wait for a call's result, and return a copy that stays valid after the host's next call."""
        return self._unpack_answer(self._await_answer(reference, host, doing), host, copy=True)

    def replace(self, host: int) -> None:
        """Kill a host if it is still running, and start a new one with empty state."""
        with (
            get_stop_signals().deferring()
        ):  # Defer signals, so that the new process is recorded and can be ended later.
            self._stop_host(host)
            self.places[host] = self._fork(host)
        self._await_ready(host)

    def close(self) -> None:
        """End all hosts."""
        for host in range(len(self.places)):
            self._stop_host(host)
        self.places = []
        self.packer.close()
        self._start_packer.close()
        if self._own is not None:  # A fork server that was passed in is closed by its creator.
            self._own.close()

    def _fork(self, host: int) -> HostProcess:
        if not self._fork_server.alive:  # The fork server was killed, and its hosts with it.
            self._fork_server = self._own = ForkServer()
        place = HostProcess(*self._fork_server.fork())
        packed = self.packer.pack_without_writing(
            (self._start, self.nodes_of[host], self.plan.gpus[host] if self.plan.gpus else None)
        )
        # Regular calls are numbered from 1, so these numbers are free.
        for number, method, given in (
            (0, "open", packed),
            (-1, "report_startup", self.packer.pack_without_writing(())),
        ):
            with suppress(OSError):
                place.connection.send_bytes(pickle.dumps((number, method, given)))
        return place

    def _await_ready(self, host: int) -> str:
        """Wait for a host to start.

        Raises
        ------
        CapacityError : the host ran out of memory.
        ClusterLostError : the host died while starting.
        """
        try:
            for number in (0, -1):
                description = self.wait_and_copy(number, host, "start")
        except LostError as lost:
            kind = CapacityError if lost.kind == "out-of-memory" else ClusterLostError
            raise kind(f"{self.name(host)} cannot start: {lost}") from lost
        self.places[host].ready = True
        self.places[host].silence.record_check(heartbeat=True)
        return str(description)

    def _stop_host(self, host: int) -> None:
        place = self.places[host]
        self.reader.unmap_segment(place.process)
        place.close()
        self._fork_server.stop_worker(place.process)  # The fork server must reap the process, or it stays a zombie.

    def _diagnose_loss(self, host: int) -> LostError:
        """Find out why a host ended, and return the matching error."""
        code = self._fork_server.stop_worker(self.places[host].process)
        kills = count_oom_kills()
        # Require both signs: another process may have run out of memory, and a user may have killed the host.
        if kills > self._killed_for_memory and code == -signal.SIGKILL:
            self._killed_for_memory = kills
            text = f"{self.name(host)} ran out of memory; {suggest_memory_savings(self.plan, len(self.nodes_of))}"
            return LostError("out-of-memory", text)
        how = f"ended by {signal.Signals(-code).name}" if code < 0 else f"it exited with code {code}"
        return LostError("host-lost", f"{self.name(host)} was lost ({how})")
