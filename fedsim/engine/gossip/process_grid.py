"""The grid of plain processes for gossip: hosts publish in shared memory, and nothing of it comes to the driver."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Any, ClassVar

from fedsim.backends import pickling
from fedsim.backends.grid import HostLostError
from fedsim.backends.hosted_grid import NodeJob
from fedsim.backends.processes.grid import ProcessGrid
from fedsim.backends.processes.transport import Packed, Packer
from fedsim.backends.processes.worker import Worker
from fedsim.backends.shared_memory import Reader
from fedsim.engine.gossip.exchange import HearingGrid
from fedsim.engine.gossip.peers import PeerHost

PHASES = 2
"""Publications that stay in shared memory: the last, and the one before it, which others may still be reading."""


class PeerWorker(Worker):
    """A host of gossip in a process of its own."""

    host_type: ClassVar[type[Any]] = PeerHost

    def __init__(self, plan: Any, data: Any, nodes: Sequence[int]) -> None:
        pickling.register()
        super().__init__(plan, data, nodes)
        self._offered: deque[Packer] = deque()

    def handle_all(self, *call: Any) -> Any:
        """Answer a phase's messages; what is published stays in shared memory, and the driver is told where."""
        calls, published = call
        try:
            # mapped for this phase alone: the next one lies in other memory
            heard = [packed.read(Reader()) for packed in published]
        except (OSError, ValueError) as gone:
            raise HostLostError(f"a host misses what a lost host had published ({gone})") from gone
        replies, seconds, offers = self.host.handle_all(calls, heard)
        return replies, seconds, [self._offer(offers)] if offers else []

    def _offer(self, offers: Any) -> Packed:
        self._offered.append(Packer())
        while len(self._offered) > PHASES:
            self._offered.popleft().close()
        (packed,) = self._offered[-1].write([offers])
        return packed


class PeerProcessGrid(HearingGrid, ProcessGrid):
    """Nodes in processes that hear each other. Hosts hold the models, so that a lost one rolls the run back."""

    worker_type: ClassVar[type[Worker]] = PeerWorker

    def _given(self, job: NodeJob) -> tuple[Any, ...]:
        return job.calls, self.published
