"""Client memories h_i of one node: the last delta of every client seen, kept where the clients live.

A round's writes go to free rows first and stay *pending*: a message for a later round commits them, a second message
for the same round discards them and reads the old memories. So a repeated call cannot count twice.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from mmap import MAP_PRIVATE, mmap
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.clients.formats import Format, Ids, MemoryType, Rows

BLOCK_BYTES, BLOCK_ROWS = 16 * 2**20, 4096
"""Memories grow by blocks of this size, or of this many rows where rows are small."""
Slots = list[int]
Places = dict[int, int]
"""Which slot holds the row of which client."""


def _ascending(places: Places) -> tuple[Ids, Slots]:
    """Return the clients that have a row, ascending, and their slots."""
    clients = sorted(places)
    return np.array(clients, np.int64), [places[client] for client in clients]


class Memory:
    """The memories of one node's clients; only clients that have been seen take space.

    Parameters
    ----------
    size : number of parameters d.
    dtype : float32, bfloat16 at half the space, or int8 at a quarter.
    path : a file to map instead of anonymous memory (`tier: disk`); None keeps rows in memory.
    seed, name : what the rounding of int8 is drawn for, beside round, client and coordinate.
    """

    def __init__(
        self,
        size: int,
        dtype: MemoryType = "float32",
        path: Path | None = None,
        *,
        seed: int = 0,
        name: str = "delta",
    ) -> None:
        self.size = size
        self.path = path
        self._format = Format(dtype, size, seed, name)
        self._exact = dtype == "float32"
        self._rows_per_block = min(BLOCK_ROWS, max(1, BLOCK_BYTES // max(1, self._format.row_bytes)))
        self._blocks: list[npt.NDArray[Any]] = []
        self._free: list[int] = []
        self._known: Places = {}
        self._pending: Places = {}
        self._round = 0

    @property
    def num_clients(self) -> int:
        """Clients seen in committed rounds."""
        return len(self._known)

    @property
    def nbytes(self) -> int:
        """Bytes of all rows, pending and free ones included."""
        return len(self._blocks) * self._rows_per_block * self._format.row_bytes

    def open(self, round: int) -> None:
        """Start writing `round`: commit what an earlier round left, discard what this round left before."""
        if round == self._round:
            self._free += self._pending.values()
            self._pending = {}
        else:
            self.commit()
            self._round = round

    def commit(self) -> None:
        """Make the pending writes the memories."""
        self._free += [self._known[client] for client in self._pending if client in self._known]
        self._known |= self._pending
        self._pending = {}

    def stored(self, clients: Ids, deltas: Rows) -> Rows:
        """Return the clients' deltas as the memory will hold them."""
        return deltas if self._exact else self._format.rounded(deltas, clients, self._round)

    def read(self, clients: Ids) -> tuple[npt.NDArray[np.int64], Rows]:
        """Return the places (into `clients`) of those with a memory, and their rows (k, d), as committed."""
        slots = {place: self._known[client] for place, client in enumerate(clients.tolist()) if client in self._known}
        rows = self._rows([*slots.values()])
        return np.array([*slots], np.int64), rows if self._exact else self._format.decode(rows)

    def write(self, clients: Ids, deltas: Rows) -> None:
        """Note the clients' deltas (k, d) as pending for the open round."""
        places = self._keep(clients, deltas if self._exact else self._format.encode(deltas, clients, self._round))
        self._free += [self._pending[client] for client in places if client in self._pending]
        self._pending |= places

    def _keep(self, clients: Ids, stored: npt.NDArray[Any]) -> Places:
        """Put clients' rows into free slots, and return where they are."""
        while len(self._free) < len(stored):
            self._grow()
        first = len(self._free) - len(stored)
        slots = self._free[first:][::-1]
        del self._free[first:]
        if len(self._blocks) == 1:  # one call moves them all
            self._blocks[0][slots] = stored
        else:
            for slot, row in zip(slots, stored, strict=True):
                self._row(slot)[:] = row
        return dict(zip(clients.tolist(), slots, strict=True))

    def _rows(self, slots: Slots) -> npt.NDArray[Any]:
        """Return a copy of the rows in some slots."""
        if len(self._blocks) == 1:  # one call moves them all
            short: npt.NDArray[Any] = self._blocks[0][slots]
            return short
        rows = np.empty((len(slots), self._format.width), self._format.kind)
        for place, slot in enumerate(slots):
            rows[place] = self._row(slot)
        return rows

    def settle(self, round: int) -> None:
        """Leave the memories as they were after `round`: commit its writes, or discard those of a later one."""
        if self._round > round:
            # opened a second time, the later round loses its writes
            self.open(self._round)
            self._round = round
        else:
            self.commit()

    def items(self) -> Iterator[tuple[int, npt.NDArray[Any]]]:
        """Yield (client, stored row) in ascending order of clients; pending writes are committed first."""
        self.commit()
        for client, slot in sorted(self._known.items()):
            yield client, self._row(slot)

    def save(self, folder: Path, stem: str) -> None:
        """Write the memories as two .npy files, STEM.ids.npy and STEM.rows.npy, row by row."""
        self.commit()
        np.save(folder / f"{stem}.ids.npy", _ascending(self._known)[0])
        with (folder / f"{stem}.rows.npy").open("wb") as file:
            shape = (self.num_clients, self._format.width)
            header = {"descr": self._format.kind.str, "fortran_order": False, "shape": shape}
            np.lib.format.write_array_header_2_0(file, header)  # np.save would want all rows in one array
            for _, row in self.items():
                file.write(row.tobytes())

    def load(self, folder: Path, stem: str, round: int) -> None:
        """Take the memories from what `save` wrote; those held before are forgotten. `round` is done."""
        self.clear()
        self._round = round
        rows = np.load(folder / f"{stem}.rows.npy", mmap_mode="r", allow_pickle=False)
        self._known = self._keep(np.load(folder / f"{stem}.ids.npy", allow_pickle=False), rows)

    def clear(self) -> None:
        """Forget everybody."""
        self._free += [*self._known.values(), *self._pending.values()]
        self._known, self._pending, self._round = {}, {}, 0

    def snapshot(self) -> dict[str, npt.NDArray[Any]]:
        """Return all that is remembered as arrays, pending writes apart: what `take` understands."""
        (ids, slots), (pending_ids, pending_slots) = _ascending(self._known), _ascending(self._pending)
        return {
            "round": np.array([self._round], np.int64),
            "ids": ids,
            "rows": self._rows(slots),
            "pending_ids": pending_ids,
            "pending_rows": self._rows(pending_slots),
        }

    def take(self, snapshot: Mapping[str, npt.NDArray[Any]]) -> None:
        """Take the memories from a `snapshot`; those held before are forgotten."""
        self.clear()
        self._round = int(snapshot["round"][0])
        self._known = self._keep(snapshot["ids"], snapshot["rows"])
        self._pending = self._keep(snapshot["pending_ids"], snapshot["pending_rows"])

    def weighted_sum(self, weights: npt.NDArray[np.float64]) -> npt.NDArray[np.float64]:
        """Return sum_i weights_i h_i (d,) afresh, clients ascending: the audit of a running mean."""
        total = np.zeros(self.size)
        for client, stored in self.items():
            if weights[client] == 0.0:
                continue
            total += weights[client] * self._format.decode(stored[None])[0]
        return total

    def _row(self, slot: int) -> npt.NDArray[Any]:
        row: npt.NDArray[Any] = self._blocks[slot // self._rows_per_block][slot % self._rows_per_block]
        return row

    def _grow(self) -> None:
        """Add a block of free slots."""
        shape = (self._rows_per_block, self._format.width)
        length = self._rows_per_block * self._format.row_bytes
        block: npt.NDArray[Any]
        if self.path is None and not self._blocks:
            # numpy would ask for huge pages: 2 MB for the first row, on each node of each run of a study
            block = np.ndarray(shape, self._format.kind, mmap(-1, max(1, length), MAP_PRIVATE))
        elif self.path is None:
            block = np.empty(shape, self._format.kind)
        else:
            offset = len(self._blocks) * length
            with self.path.open("ab") as file:
                file.truncate(offset + length)  # a hole: the disk fills up as rows are written
            block = np.memmap(self.path, self._format.kind, "r+", offset, shape)
        first = len(self._blocks) * self._rows_per_block
        self._blocks.append(block)
        # slots are taken from the end: descending, so that the lowest goes first and rows lie side by side
        self._free[:0] = range(first + self._rows_per_block - 1, first - 1, -1)
