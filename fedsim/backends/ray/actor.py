"""The Ray actor that is a host. It sends heartbeats, so that the driver can tell a frozen actor from a slow one."""

from __future__ import annotations

import os
import threading
from collections.abc import Mapping, Sequence
from typing import Any

import ray

from fedsim.backends.host import PublishedModels
from fedsim.backends.host_checks import describe_hardware
from fedsim.backends.host_worker import Parcel, Worker
from fedsim.backends.processes.transport import Bytes
from fedsim.backends.ray import version_check
from fedsim.backends.ray.chunks import ChunkedResult, ChunkSource
from fedsim.backends.ray.heartbeats import send_heartbeats
from fedsim.backends.ray.node_transfer import NodeTransfer
from fedsim.backends.ray.transport import ObjectStorePacker
from fedsim.backends.shared_memory import SharedArrayRef
from fedsim.clients import mkl
from fedsim.core import ClientData
from fedsim.core.contracts import Ids
from fedsim.system.process_resources import read_free_ram

FETCH_TIMEOUT_S = 120.0
"""How long a host waits for an array from another host. Without a limit, a frozen host would block it for good."""


class HostActor(Worker):
    """A `Worker` that uses Ray's object store wherever shared memory does not reach."""

    def __init__(self, plan: Any, data: ClientData, nodes: Sequence[int], heartbeat_key: str) -> None:
        threading.Thread(target=send_heartbeats, args=(heartbeat_key,), daemon=True).start()
        self.shares_memory = False
        self._chunks = ChunkSource()
        self._free_ram = read_free_ram()
        self._failure: Exception | None = None
        try:
            super().__init__(plan, data, nodes)
            self._transfer = NodeTransfer(self.host)
        except Exception as error:  # Ray would drop the type of an error in a constructor.
            self._failure = error

    def report_startup(self) -> tuple[str, int, str, int, dict[str, str], str | None]:
        """Confirm that this Ray actor has started, or raise the error that prevented its start.

        Return how the actor trains clients, its process id, Ray's id of its machine, the free RAM, the hardware
        and its branch of MKL.
        """
        if self._failure is not None:
            raise self._failure
        plan = self.host.plan
        machine = ray.get_runtime_context().get_node_id()
        return (
            self.host.trainer.describe(),
            os.getpid(),
            machine,
            self._free_ram,
            describe_hardware(plan.device),
            mkl.fix_host_branch(plan.mkl_branch) if plan.device == "cpu" else None,
        )

    def can_read_shared_memory(self, shared_ref: SharedArrayRef, expected: bytes) -> bool:
        """Return whether this actor can read the test bytes that the driver has written to its shared memory."""
        try:
            self.shares_memory = self.reader.read(shared_ref).tobytes() == expected
        except (OSError, ValueError):
            self.shares_memory = False
        return self.shares_memory

    def read_software_versions(self) -> dict[str, str]:
        """Return the versions of Python and of the packages that this actor uses."""
        return version_check.read_software_versions()

    def call_nodes(self, method: str, arguments: Mapping[int, Sequence[Any]]) -> ChunkedResult:
        return self._chunks.offer(super().call_nodes(method, arguments))

    def call_host(self, method: str, arguments: Parcel) -> ChunkedResult:
        return self._chunks.offer(super().call_host(method, arguments))

    def transfer_node(self, step: str, *arguments: Any) -> Any:
        """Call a method of `NodeTransfer`."""
        self.drop_requests()
        return getattr(self._transfer, step)(*arguments)

    def read_chunk(self, start: int, stop: int) -> Bytes:
        """Return a range of the bytes of the last `ChunkedResult`."""
        return self._chunks.read(start, stop)

    def _create_network_packer(self) -> ObjectStorePacker:
        return ObjectStorePacker(FETCH_TIMEOUT_S)

    def _pack_replies(self, replies: list[Any]) -> Any:
        return super()._pack_replies(replies) if self.shares_memory else self._chunks.offer(replies)

    def select_published(self, reads: Sequence[Ids], *published: PublishedModels) -> list[Any]:
        """Publish the rows of each of these sets of clients separately, and return their locations."""
        by_node = {node: publication for part in published for node, publication in part.items()}
        return [ray.put({node: rows.select(clients) for node, rows in by_node.items()}) for clients in reads]

    def _publish(self, publications: PublishedModels) -> Any:
        return ray.put(publications)

    def _read_publications(self, location: Any) -> PublishedModels:
        publications: PublishedModels = location  # Ray has replaced the reference by its object.
        return publications
