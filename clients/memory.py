"""The stored vectors of one node's clients, such as each client's last update h_i.

Writes are transactional. They go to free rows and stay *pending* until a task for a later round commits them. A second
task for the same round discards them and reads the old rows, so a repeated call cannot count twice.

Rows are allocated in blocks. A block lies on the host's GPU while there is room, and otherwise in RAM or in a
memory-mapped file. Rows are always read onto the host's device, so where a block lies does not change any result.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from mmap import MAP_PRIVATE, mmap
from pathlib import Path

import numpy as np
import numpy.typing as npt

from fedsim.clients.device import CPU, Array, ArrayDevice
from fedsim.clients.formats import Ids, MemoryType, Rows, StorageFormat

BLOCK_BYTES, BLOCK_ROWS = 16 * 2**20, 4096
"""A block has this many bytes, or this many rows if rows are small."""
Slots = list[int]
Places = dict[int, int]
"""Maps a client to the slot that holds its row."""


def _sort_clients_and_slots(places: Places) -> tuple[Ids, Slots]:
    """Return the clients that have a row, in ascending order, and their slots."""
    clients = sorted(places)
    return np.array(clients, np.int64), [places[client] for client in clients]


class Memory:
    """One stored vector for each client of a node. Only clients that have taken part use space.

    Parameters
    ----------
    size : the length d of a vector.
    dtype : float32, bfloat16 (half the space) or int8 (a quarter).
    path : a file to map for rows that are not on a GPU (`tier: disk`); None keeps them in RAM.
    seed, name : key the stochastic rounding of int8, together with round, client and coordinate.
    device : the device on which rows are returned, and kept while they fit.
    """

    def __init__(
        self,
        size: int,
        dtype: MemoryType = "float32",
        path: Path | None = None,
        *,
        seed: int = 0,
        name: str = "delta",
        device: ArrayDevice = CPU,
    ) -> None:
        self.size = size
        self.path = path
        self._device = device
        self._format = StorageFormat(dtype, size, seed, name)
        self._rows_per_block = min(BLOCK_ROWS, max(1, BLOCK_BYTES // max(1, self._format.row_bytes)))
        self._blocks: list[Array] = []
        self._host_blocks = 0
        self._free: list[int] = []
        self._known: Places = {}
        self._pending: Places = {}
        self._round = 0
        self.reads_pending = False
        """Whether `read` sees the writes of the open round, in which a buffered client can deliver twice."""

    @property
    def num_clients(self) -> int:
        """The number of clients with a committed row."""
        return len(self._known)

    @property
    def nbytes(self) -> int:
        """The bytes of all rows, including pending and free ones."""
        return len(self._blocks) * self._block_bytes

    @property
    def gpu_nbytes(self) -> int:
        """The part of `nbytes` that lies on a GPU."""
        return (len(self._blocks) - self._host_blocks) * self._block_bytes

    @property
    def _block_bytes(self) -> int:
        return self._rows_per_block * self._format.row_bytes

    def open(self, round: int) -> None:
        """Start writing `round`: commit the writes of an earlier round, or discard those of an earlier attempt."""
        if round == self._round:
            self._free += self._pending.values()
            self._pending = {}
        else:
            self.commit()
            self._round = round

    def commit(self) -> None:
        """Make the pending writes permanent."""
        self._free += [self._known[client] for client in self._pending if client in self._known]
        self._known |= self._pending
        self._pending = {}

    def stored(self, clients: Ids, deltas: Rows) -> Rows:
        """Return the clients' vectors (k, d) as they will be read back, that is, rounded to the number format."""
        return self._format.round_trip(deltas, clients, self._round)

    def read(self, clients: Ids) -> tuple[npt.NDArray[np.int64], Rows]:
        """Return the positions in `clients` of those that have a committed row, and a copy of these rows (k, d)."""
        ids = clients.tolist()
        slots = {place: self._known[client] for place, client in enumerate(ids) if client in self._known}
        if self.reads_pending and self._pending:
            slots |= {place: self._pending[client] for place, client in enumerate(ids) if client in self._pending}
            slots = dict(sorted(slots.items()))
        return np.array([*slots], np.int64), self._format.decode(self._device.put(self._copy_rows([*slots.values()])))

    def contains(self, clients: Ids) -> npt.NDArray[np.bool_]:
        """Return which of the clients have a committed row."""
        return np.array([client in self._known for client in clients.tolist()], bool)

    def write(self, clients: Ids, deltas: Rows) -> None:
        """Store the clients' vectors (k, d) as pending writes of the open round."""
        places = self._write_to_free_slots(clients, self._format.encode(deltas, clients, self._round))
        self._free += [self._pending[client] for client in places if client in self._pending]
        self._pending |= places

    def overwrite(self, clients: Ids, row: Rows) -> None:
        """Set the clients' committed rows to one vector (d,). Unlike `write`, this is visible in the open round."""
        for first in range(0, len(clients), self._rows_per_block):  # This bounds the size of the copies.
            some = clients[first : first + self._rows_per_block]
            self._free += [self._known.pop(client) for client in some.tolist() if client in self._known]
            rows = np.broadcast_to(row, (len(some), self.size))
            self._known |= self._write_to_free_slots(some, self._format.encode(rows, some, self._round))

    def _write_to_free_slots(self, clients: Ids, stored: Array) -> Places:
        """Copy encoded rows into free slots, and return the slot of each client."""
        while len(self._free) < len(stored):
            self._add_block()
        first = len(self._free) - len(stored)
        slots = self._free[first:][::-1]
        del self._free[first:]
        if len(self._blocks) == 1:  # One call copies all rows.
            self._blocks[0][slots] = stored
        else:
            for slot, row in zip(slots, stored, strict=True):
                self._blocks[slot // self._rows_per_block][slot % self._rows_per_block] = row
        return dict(zip(clients.tolist(), slots, strict=True))

    def _copy_rows(self, slots: Slots) -> Array:
        """Return a copy of the encoded rows in some slots."""
        if not slots:
            return np.empty((0, self._format.width), self._format.kind)
        if len(self._blocks) == 1:  # One call copies all rows.
            rows: Array = self._blocks[0][slots]
            return rows
        return np.stack([self._get_row(slot) for slot in slots])

    def commit_or_roll_back(self, round: int) -> None:
        """Set the vectors to those at the end of `round`: commit its writes, or discard a later round's."""
        if self._round > round:
            self.open(self._round)  # Opening a round again discards its writes.
            self._round = round
        else:
            self.commit()

    def items(self) -> Iterator[tuple[int, Array]]:
        """Commit the pending writes, then yield (client, encoded row) in ascending order of clients."""
        self.commit()
        for client, slot in sorted(self._known.items()):
            yield client, self._get_row(slot)

    def save(self, folder: Path, stem: str) -> None:
        """Write the client ids and their vectors to two files: the path prefix plus `.ids.npy` and `.rows.npy`."""
        self.commit()
        np.save(folder / f"{stem}.ids.npy", _sort_clients_and_slots(self._known)[0])
        with (folder / f"{stem}.rows.npy").open("wb") as file:
            shape = (self.num_clients, self._format.width)
            header = {"descr": self._format.saved_kind.str, "fortran_order": False, "shape": shape}
            np.lib.format.write_array_header_2_0(file, header)  # np.save would need all rows in one array.
            for _, row in self.items():
                file.write(row.tobytes())

    def load(self, folder: Path, stem: str, round: int) -> None:
        """Replace all rows by those that `save` wrote after `round`."""
        self.clear()
        self._round = round
        rows = np.load(folder / f"{stem}.rows.npy", mmap_mode="r", allow_pickle=False)
        self._known = self._write_to_free_slots(np.load(folder / f"{stem}.ids.npy", allow_pickle=False), rows)

    def clear(self) -> None:
        """Remove the rows of all clients."""
        self._free += [*self._known.values(), *self._pending.values()]
        self._known, self._pending, self._round = {}, {}, 0

    def snapshot(self) -> dict[str, Array]:
        """Return the committed and the pending rows as NumPy arrays, for `load_snapshot`."""
        arrays: dict[str, Array] = {"round": np.array([self._round], np.int64)}
        for prefix, slot_of in (("", self._known), ("pending_", self._pending)):
            arrays[f"{prefix}ids"], slots = _sort_clients_and_slots(slot_of)
            arrays[f"{prefix}rows"] = np.asarray(self._copy_rows(slots)).view(self._format.saved_kind)
        return arrays

    def load_snapshot(self, snapshot: Mapping[str, Array]) -> None:
        """Replace all rows by those of a `snapshot`."""
        self.clear()
        self._round = int(snapshot["round"][0])
        self._known = self._write_to_free_slots(snapshot["ids"], snapshot["rows"])
        self._pending = self._write_to_free_slots(snapshot["pending_ids"], snapshot["pending_rows"])

    def weighted_sum(self, weights: npt.NDArray[np.float64]) -> npt.NDArray[np.float64]:
        """Return the weighted sum (d,) of the stored vectors, added in ascending order of clients.

        An audit compares this sum with the server's running mean.
        """
        total = self._device.put(np.zeros(self.size))
        for client, stored in self.items():
            if weights[client] != 0.0:
                total += weights[client] * self._format.decode(self._device.put(stored[None]))[0]
        return np.asarray(total)

    def _get_row(self, slot: int) -> Array:
        row: Array = self._blocks[slot // self._rows_per_block][slot % self._rows_per_block]
        return row

    def _add_block(self) -> None:
        """Add a block of free slots, on the GPU if there is room."""
        shape = (self._rows_per_block, self._format.width)
        block = self._device.allocate(shape, self._format.kind)
        first = len(self._blocks) * self._rows_per_block
        self._blocks.append(self._allocate_host_block(shape) if block is None else block)
        # Slots are taken from the end of the list. In descending order the lowest goes first, and rows are adjacent.
        self._free[:0] = range(first + self._rows_per_block - 1, first - 1, -1)

    def _allocate_host_block(self, shape: tuple[int, int]) -> Array:
        """Allocate a block in RAM, or at the end of the mapped file."""
        block: Array
        if self.path is not None:
            offset = self._host_blocks * self._block_bytes
            with self.path.open("ab") as file:
                file.truncate(offset + self._block_bytes)  # A sparse file: the disk fills as rows are written.
            block = np.memmap(self.path, self._format.kind, "r+", offset, shape)
        elif self._host_blocks:
            block = np.empty(shape, self._format.kind)
        else:
            # NumPy would ask for huge pages, which costs 2 MB for the first row of each node of each run in a study.
            block = np.ndarray(shape, self._format.kind, mmap(-1, max(1, self._block_bytes), MAP_PRIVATE))
        self._host_blocks += 1
        return block
