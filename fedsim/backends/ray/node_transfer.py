"""A host's part in moving a node to another host. The state travels as the node's checkpoint files, in chunks."""

from __future__ import annotations

import gc
import os
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

from fedsim.backends.host import Host
from fedsim.backends.ray.chunks import CHUNK_BYTES
from fedsim.system.files import reporting_disk_errors
from fedsim.system.process_resources import read_free_ram
from fedsim.system.remote_checkpoint_folder import RemoteCheckpointFolder


class NodeTransfer:
    """Sends or receives one node at a time, through a temporary folder of this machine."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._temporary: TemporaryDirectory[str] | None = None

    @property
    def _folder(self) -> Path:
        self._temporary = self._temporary or TemporaryDirectory(prefix="fedsim-node-")
        return Path(self._temporary.name)

    def can_write(self, folder: Path | RemoteCheckpointFolder) -> bool:
        """Return whether a node could save here. A bucket raises the cause instead."""
        if isinstance(folder, Path):
            return os.access(folder, os.W_OK)
        folder.check_protocol().check_access()
        return True

    def has_room(self, size: int) -> bool:
        """Return whether the RAM holds state of this size, its files, and as much again."""
        return 3 * size < read_free_ram()

    def save(self, node: int, round: int) -> dict[str, int]:
        """Write a node's state after `round`, and return the size of each file."""
        with reporting_disk_errors(self._folder):
            self._host.nodes[node].save(self._folder, round)
        return {path.name: path.stat().st_size for path in self._folder.iterdir()}

    def read(self, name: str, start: int) -> bytes:
        """Return a chunk of a saved file."""
        with (self._folder / name).open("rb") as file:
            file.seek(start)
            return file.read(CHUNK_BYTES)

    def append(self, name: str, chunk: bytes) -> None:
        """Receive the next chunk of a file."""
        with reporting_disk_errors(self._folder), (self._folder / name).open("ab") as file:
            file.write(chunk)

    def load(self, node: int, round: int) -> None:
        """Add a node with the state in the received files."""
        self._host.nodes[node] = self._host.create_node(node)
        self._host.nodes[node].restore(self._folder, round)

    def keep(self, nodes: Sequence[int]) -> None:
        """Hold exactly these nodes, of which new ones have their initial state, and delete the temporary files."""
        held = self._host.nodes
        for node in held.keys() - set(nodes):
            # With `memory.tier: disk`, the node's next host writes to the same paths.
            for path in [memory.path for memory in held.pop(node).store.memories.values() if memory.path]:
                path.unlink(missing_ok=True)
            gc.collect()
        self._host.nodes = {node: held[node] if node in held else self._host.create_node(node) for node in nodes}
        if self._temporary is not None:
            self._temporary.cleanup()
            self._temporary = None
