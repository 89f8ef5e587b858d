"""Store one vector per client between rounds, such as each client's last update for FedVARP or MIFA.

Writes are transactional. They go to free rows and stay *pending* until a later round begins. A second task for the same
round discards them and reads the old rows, so a repeated message cannot count twice.

Rows are allocated in blocks. A block is on the GPU if there is enough free memory, and otherwise in RAM or in a
memory-mapped file. Rows are always read onto the training device, so a block's location does not change any result.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from mmap import MAP_PRIVATE, mmap
from pathlib import Path

import numpy as np
import numpy.typing as npt

from fedsim.clients.device_arrays import CPU, Array, TrainingDevice
from fedsim.clients.lasting_rows import mark_lasting, try_to_keep
from fedsim.clients.storage_formats import ClientVectorStorageFormat, Ids, MemoryType, Rows

# Storage for vectors is allocated in blocks of at most this many bytes and this many rows.
BLOCK_BYTES = 16 * 2**20
BLOCK_ROWS = 4096

_NO_ROW = np.empty((0, 0), np.float32)
Slots = list[int]
SlotsByClient = dict[int, int]
"""Maps a client ID to the number of the row (slot) that holds the client's stored vector."""


def _list_sorted_clients_with_row_indices(slot_of: SlotsByClient) -> tuple[Ids, Slots]:
    """Return the sorted IDs of the clients that have a stored vector, and the row number (slot) of each vector."""
    clients = sorted(slot_of)
    return np.array(clients, np.int64), [slot_of[client] for client in clients]


class Memory:
    """Stores one vector per client between rounds, such as its last update. Clients without a vector use no space.

    Parameters
    ----------
    size : the length of a vector.
    dtype : float32, bfloat16 (half the space) or int8 (a quarter).
    path : a memory-mapped file for the vectors that are not on a GPU. None keeps them in RAM.
    seed, name : determine the random rounding to int8, which also varies with the round, client and vector entry.
    device : the device on which vectors are returned. They are also stored there as long as they fit.
    max_age : the number of rounds after its own in which a vector can be read. Its row is then free. None keeps it.
    """

    def __init__(
        self,
        size: int,
        dtype: MemoryType = "float32",
        path: Path | None = None,
        *,
        seed: int = 0,
        name: str = "delta",
        device: TrainingDevice = CPU,
        max_age: int | None = None,
    ) -> None:
        self.size = size
        self.path = path
        self._device = device
        self._format = ClientVectorStorageFormat(dtype, size, seed, name)
        self._rows_per_block = min(BLOCK_ROWS, max(1, BLOCK_BYTES // max(1, self._format.bytes_per_stored_vector)))
        is_plain = name == "delta" and dtype == "float32" and path is None and not device.is_gpu
        self._has_lasting_rows = is_plain and self._rows_per_block == 1
        """Whether each block is a lasting row, which a write replaces."""
        self._blocks: list[Array] = []
        self._host_blocks = 0
        self._free: list[int] = []
        self._committed: SlotsByClient = {}
        self._pending: SlotsByClient = {}
        self._round = 0
        self._max_age = max_age
        self._written: dict[int, int] = {}
        """With a `max_age`, the round of each client's committed vector."""
        self.reads_pending = False
        """Whether `read` sees uncommitted writes. In asynchronous training, a client can send twice in one step."""

    @property
    def num_clients(self) -> int:
        """The number of clients that have a stored vector, such as an update, not counting those new in this round."""
        return len(self._committed)

    @property
    def nbytes(self) -> int:
        """The number of bytes allocated for per-client vectors, including the current round's and unused space."""
        return sum(block is not _NO_ROW for block in self._blocks) * self._bytes_per_storage_block

    @property
    def gpu_nbytes(self) -> int:
        """The number of bytes of GPU memory allocated for per-client vectors, such as the clients' last updates."""
        return (len(self._blocks) - self._host_blocks) * self._bytes_per_storage_block

    @property
    def _bytes_per_storage_block(self) -> int:
        return self._rows_per_block * self._format.bytes_per_stored_vector

    def begin_round(self, round: int) -> None:
        """Start a round, and make the per-client vectors (such as updates) that the previous round wrote permanent.

        If this round is a retry, the vectors that the earlier attempt wrote are discarded.
        """
        if round == self._round:
            self._free += self._pending.values()
            self._pending = {}
        else:
            self.commit()
            self._round = round
            self._forget_before(round)

    def _forget_before(self, round: int) -> None:
        """Free the vectors that are too old to be read in `round`."""
        if self._max_age is None:
            return
        for client in [client for client, written in self._written.items() if round - written > self._max_age]:
            del self._written[client]
            self._free.append(self._committed.pop(client))
        self._release_lasting_rows()

    def _release_lasting_rows(self) -> None:
        if self._has_lasting_rows:
            # The kernel can then use these rows for any node.
            for slot in self._free:
                self._blocks[slot] = _NO_ROW

    def _list_written_rounds(self) -> Ids:
        return np.array([self._written[client] for client in sorted(self._committed)], np.int64)

    def commit(self) -> None:
        """Replace the clients' stored vectors, such as their last updates, with those written in the current round."""
        self._free += [self._committed[client] for client in self._pending if client in self._committed]
        self._release_lasting_rows()
        if self._max_age is not None:
            self._written |= dict.fromkeys(self._pending, self._round)
        self._committed |= self._pending
        self._pending = {}

    def round_to_storage_format(self, clients: Ids, deltas: Rows) -> Rows:
        """Return the clients' vectors with the rounding that storing them as bfloat16 or int8 would cause."""
        return self._format.encode_and_decode(deltas, clients, self._round)

    def read(self, clients: Ids, *, copy: bool = True) -> tuple[npt.NDArray[np.int64], Rows]:
        """Read the stored vectors of some clients, and skip the clients that have none.

        Return the positions in `clients` of the clients that have a vector, and float32 copies of their vectors.
        Without `copy`, the result may be a lasting row.
        """
        slots = self._find_slots(clients)
        if not copy and self._has_lasting_rows and len(slots) == 1:
            ((position, slot),) = slots.items()
            return np.array([position], np.int64), self._blocks[slot]
        return np.array([*slots], np.int64), self._format.decode(
            self._device.move_array(self._copy_stored_vectors([*slots.values()]))
        )

    def view_vectors(self, clients: Ids) -> dict[int, Rows] | None:
        """Return the vectors of `read` by position, without copies, or None if they must be decoded or moved."""
        if self._format.dtype != "float32" or self._device.is_gpu:
            return None
        return {position: self._get_stored_vector(slot) for position, slot in self._find_slots(clients).items()}

    def _find_slots(self, clients: Ids) -> dict[int, int]:
        """Return the slot of each client that has a readable vector, by its position in `clients`."""
        ids = clients.tolist()
        slots = {position: self._committed[client] for position, client in enumerate(ids) if client in self._committed}
        if self.reads_pending and self._pending:
            slots |= {position: self._pending[client] for position, client in enumerate(ids) if client in self._pending}
            slots = dict(sorted(slots.items()))
        return slots

    def read_columns(self, clients: Ids, start: int, stop: int) -> Rows:
        """Return a part of each client's latest vector, even a pending one, in RAM. A missing vector is zero."""
        slots = [self._pending.get(client, self._committed.get(client)) for client in clients.tolist()]
        parts = [self._format.select_columns(self._get_stored_vector(k), start, stop) for k in slots if k is not None]
        columns = np.zeros((len(clients), stop - start), np.float32)
        if parts:
            columns[[slot is not None for slot in slots]] = self._format.decode(np.asarray(np.stack(parts)))
        return columns

    def contains(self, clients: Ids) -> npt.NDArray[np.bool_]:
        """Return which of the clients have a vector that `read` would return."""
        pending = self._pending if self.reads_pending else ()
        return np.array([client in self._committed or client in pending for client in clients.tolist()], bool)

    def write(self, clients: Ids, deltas: Rows) -> None:
        """Store a new vector, such as the latest update, for each given client. It takes effect in the next round."""
        slot_of = self._write_vectors_to_free_rows(clients, self._format.encode(deltas, clients, self._round))
        self._free += [self._pending[client] for client in slot_of if client in self._pending]
        self._pending |= slot_of

    def overwrite(self, clients: Ids, row: Rows) -> None:
        """Set the stored vector, such as the last update, of all given clients to one value, with immediate effect.

        In contrast, a vector stored with `write` takes effect in the next round.
        """
        for first in range(0, len(clients), self._rows_per_block):  # This bounds the size of the copies.
            block_clients = clients[first : first + self._rows_per_block]
            self._free += [
                self._committed.pop(client) for client in block_clients.tolist() if client in self._committed
            ]
            rows = np.broadcast_to(row, (len(block_clients), self.size))
            self._committed |= self._write_vectors_to_free_rows(
                block_clients, self._format.encode(rows, block_clients, self._round)
            )

    def _write_vectors_to_free_rows(self, clients: Ids, stored: Array) -> SlotsByClient:
        """Copy clients' vectors, already in the storage format, into unused storage rows. Return each client's row."""
        while len(self._free) < len(stored):
            self._allocate_storage_block()
        first = len(self._free) - len(stored)
        slots = self._free[first:][::-1]
        del self._free[first:]
        if self._has_lasting_rows:
            for slot, row in zip(slots, stored, strict=True):
                self._blocks[slot] = stored if try_to_keep(stored) else mark_lasting(np.array(row, np.float32))
        elif len(self._blocks) == 1:  # One call copies all rows.
            self._blocks[0][slots] = stored
        else:
            for slot, row in zip(slots, stored, strict=True):
                self._blocks[slot // self._rows_per_block][slot % self._rows_per_block] = row
        return dict(zip(clients.tolist(), slots, strict=True))

    def _copy_stored_vectors(self, slots: Slots) -> Array:
        """Return a copy of the client vectors in the storage rows `slots`, without decoding them to float32."""
        if not slots:
            return np.empty((0, self._format.width), self._format.memory_dtype)
        if len(self._blocks) == 1:  # One call copies all rows.
            rows: Array = self._blocks[0][slots]
            return rows
        return np.stack([self._get_stored_vector(slot) for slot in slots])

    def commit_or_roll_back(self, round: int) -> None:
        """Keep or undo the latest writes of per-client vectors, such as updates, to get the state after `round`.

        Vectors written up to `round` become permanent. Vectors written by a later, unfinished round are discarded.
        """
        if self._round > round:
            self.begin_round(self._round)  # Opening a round again discards its writes.
            self._round = round
        else:
            self.commit()
        self._forget_before(round + 1)

    def items(self) -> Iterator[tuple[int, Array]]:
        """Yield each client's ID and stored vector, in order of ID and in the storage format, such as int8.

        Vectors written in the current round are first made permanent.
        """
        self.commit()
        for client, slot in sorted(self._committed.items()):
            yield client, self._get_stored_vector(slot)

    def save(self, folder: Path, stem: str) -> None:
        """Write the client IDs and their stored vectors to `<stem>.ids.npy` and `<stem>.rows.npy` in `folder`."""
        self.commit()
        np.save(folder / f"{stem}.ids.npy", _list_sorted_clients_with_row_indices(self._committed)[0])
        if self._max_age is not None:
            np.save(folder / f"{stem}.rounds.npy", self._list_written_rounds())
        with (folder / f"{stem}.rows.npy").open("wb") as file:
            shape = (self.num_clients, self._format.width)
            header = {"descr": self._format.file_dtype.str, "fortran_order": False, "shape": shape}
            np.lib.format.write_array_header_2_0(file, header)  # np.save would need all rows in one array.
            for _, row in self.items():
                file.write(row.tobytes())

    def load(self, folder: Path, stem: str, round: int) -> None:
        """Replace all clients' stored vectors with those in the checkpoint files that `save` wrote after `round`."""
        self.clear()
        self._round = round
        rows = np.load(folder / f"{stem}.rows.npy", mmap_mode="r", allow_pickle=False)
        self._committed = self._write_vectors_to_free_rows(
            np.load(folder / f"{stem}.ids.npy", allow_pickle=False), rows
        )
        if self._max_age is not None:
            file = folder / f"{stem}.rounds.npy"
            # The parent of a branch may have had no limit. Its vectors then count as new.
            rounds = np.load(file, allow_pickle=False).tolist() if file.exists() else [round] * len(rows)
            self._written = dict(zip(self._committed, rounds, strict=True))

    def clear(self) -> None:
        """Remove the vectors that are stored for all clients, such as their last updates."""
        self._free += [*self._committed.values(), *self._pending.values()]
        self._committed = {}
        self._pending = {}
        self._written = {}
        self._round = 0

    def snapshot(self) -> dict[str, Array]:
        """Export all clients' stored vectors as NumPy arrays, from which `load_snapshot` can restore them.

        This includes the vectors written in the current round, which are not yet permanent.
        """
        arrays: dict[str, Array] = {"round": np.array([self._round], np.int64)}
        for prefix, slot_of in (("", self._committed), ("pending_", self._pending)):
            arrays[f"{prefix}ids"], slots = _list_sorted_clients_with_row_indices(slot_of)
            arrays[f"{prefix}rows"] = np.asarray(self._copy_stored_vectors(slots)).view(self._format.file_dtype)
        if self._max_age is not None:
            arrays["rounds"] = self._list_written_rounds()
        return arrays

    def load_snapshot(self, snapshot: Mapping[str, Array]) -> None:
        """Restore all clients' stored vectors, including those of the current round, from the arrays of `snapshot`."""
        self.clear()
        self._round = int(snapshot["round"][0])
        self._committed = self._write_vectors_to_free_rows(snapshot["ids"], snapshot["rows"])
        self._pending = self._write_vectors_to_free_rows(snapshot["pending_ids"], snapshot["pending_rows"])
        if self._max_age is not None:
            self._written = dict(zip(self._committed, snapshot["rounds"].tolist(), strict=True))

    def compute_weighted_sum(self, weights: npt.NDArray[np.float64]) -> npt.NDArray[np.float64]:
        """Return the sum of all clients' stored vectors, each multiplied by `weights[client]`, in order of client ID.

        The scenario option `memory.audit` uses this sum to verify the server's running mean of the stored updates.
        """
        total = self._device.move_array(np.zeros(self.size))
        for client, stored in self.items():
            if weights[client] != 0.0:
                total += weights[client] * self._format.decode(self._device.move_array(stored[None]))[0]
        return np.asarray(total)

    def _get_stored_vector(self, slot: int) -> Array:
        row: Array = self._blocks[slot // self._rows_per_block][slot % self._rows_per_block]
        return row

    def _allocate_storage_block(self) -> None:
        """Allocate space for more clients' stored vectors, on the GPU if it has enough free memory."""
        shape = (self._rows_per_block, self._format.width)
        block = self._device.allocate(shape, self._format.memory_dtype)
        first = len(self._blocks) * self._rows_per_block
        self._blocks.append(self._allocate_ram_or_disk_block(shape) if block is None else block)
        # Slots are taken from the end of the list. In descending order the lowest goes first, and rows are adjacent.
        self._free[:0] = range(first + self._rows_per_block - 1, first - 1, -1)

    def _allocate_ram_or_disk_block(self, shape: tuple[int, int]) -> Array:
        """Allocate space for more clients' stored vectors in RAM, or at the end of the memory-mapped file."""
        block: Array
        if self._has_lasting_rows:
            block = _NO_ROW
        elif self.path is not None:
            offset = self._host_blocks * self._bytes_per_storage_block
            with self.path.open("ab") as file:
                file.truncate(
                    offset + self._bytes_per_storage_block
                )  # A sparse file: the disk fills as rows are written.
            block = np.memmap(self.path, self._format.memory_dtype, "r+", offset, shape)
        elif self._host_blocks:
            block = np.empty(shape, self._format.memory_dtype)
        else:
            # NumPy would ask for huge pages, which costs 2 MB for the first row of each node of each run in a study.
            block = np.ndarray(
                shape, self._format.memory_dtype, mmap(-1, max(1, self._bytes_per_storage_block), MAP_PRIVATE)
            )
        self._host_blocks += 1
        return block
