"""Everything that a node's clients keep between rounds, as one transaction and one set of checkpoint files."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.clients.custom.client_states import ClientStateStore
from fedsim.clients.custom.kernel import CustomTrainingInputs
from fedsim.clients.device_arrays import CPU, TrainingDevice
from fedsim.clients.kernels import LaneResult
from fedsim.clients.memory import Memory
from fedsim.clients.personal.state import PERSONAL_STATE
from fedsim.clients.storage_formats import Ids, MemoryType, count_row_bytes
from fedsim.core.aggregation_requests import BUFFERS, DELTA
from fedsim.core.client_hooks import Rows
from fedsim.core.errors import ScenarioError
from fedsim.pipeline.hook_list import HookList

OWN_BUFFERS = "own buffers"
"""The name of the stored array with a client's local buffers."""
_FILE_SUFFIXES = {DELTA: "", OWN_BUFFERS: f".{BUFFERS}"}


@dataclass(frozen=True)
class StoredArray:
    """One array that each client stores.

    Attributes
    ----------
    size, dtype : the number and the type of its entries.
    format : the format in which float32 entries are stored.
    is_large : whether it stays on the training device and follows `memory.tier`. Otherwise it is in RAM.
    """

    size: int
    dtype: np.dtype[Any] = field(default_factory=lambda: np.dtype(np.float32))
    format: MemoryType = "float32"
    is_large: bool = True

    @property
    def width(self) -> int:
        """The length of a row in a `Memory`, which holds other types as the bytes of float32 numbers."""
        return -(-self.size * self.dtype.itemsize // 4)


@dataclass(frozen=True)
class ClientStateLayout:
    """What clients keep between rounds: named arrays, and any state of a custom training loop."""

    arrays: Mapping[str, StoredArray] = field(default_factory=dict)
    has_custom_state: bool = False
    max_update_age: int | None = field(default=None, compare=False)
    """The rounds for which a stored update is kept. A checkpoint can be read with any value."""

    @classmethod
    def declare(
        cls, hooks: HookList, format: MemoryType, *, stores_updates: bool, personal_size: int, has_custom_state: bool
    ) -> ClientStateLayout:
        """Collect the state of a run's strategy, hooks, personalization method and training loop."""
        size = hooks.setup.layout.size
        names = (DELTA, *hooks.stored_vectors) if stores_updates else hooks.stored_vectors
        arrays = dict.fromkeys(names, StoredArray(size, format=format))
        for name, initial in hooks.state.items():
            is_large = initial.dtype == np.float32 and initial.size >= max(2, size)
            arrays[name] = StoredArray(initial.size, initial.dtype, is_large=is_large)
        if PERSONAL_STATE in arrays:
            raise ScenarioError(f"client.hooks: the name {PERSONAL_STATE!r} is reserved; rename that stored array")
        if personal_size:
            # Rounding a model in every round would change what the client learns.
            arrays[PERSONAL_STATE] = StoredArray(personal_size)
        return cls(arrays, has_custom_state)

    def __bool__(self) -> bool:
        return bool(self.arrays) or self.has_custom_state

    @property
    def bytes_per_client(self) -> int:
        """The size of one client's arrays."""
        return sum(count_row_bytes(array.width, array.format) for array in self.arrays.values())

    @property
    def expiring_bytes(self) -> int:
        """The part of `bytes_per_client` that only the recent clients hold."""
        if self.max_update_age is None or DELTA not in self.arrays:
            return 0
        return count_row_bytes(self.arrays[DELTA].width, self.arrays[DELTA].format)

    def create_store(
        self, node: int, seed: int, device: TrainingDevice = CPU, folder: Path | None = None
    ) -> ClientStore:
        """Create an empty store for one node. With a `folder`, its large arrays are in files there."""
        memories = {}
        for name, array in self.arrays.items():
            path = folder / f"{_build_file_stem(node, name)}.rows" if folder and array.is_large else None
            place = device if array.is_large else CPU
            age = self.max_update_age if name == DELTA else None
            memories[name] = Memory(array.width, array.format, path, seed=seed, name=name, device=place, max_age=age)
        other_types = {name: array for name, array in self.arrays.items() if array.dtype != np.float32}
        return ClientStore(node, memories, ClientStateStore() if self.has_custom_state else None, device, other_types)


def _build_file_stem(node: int, name: str) -> str:
    return f"node-{node}{_FILE_SUFFIXES.get(name, f'.{name}')}"


class ClientStore:
    """The state of one node's clients.

    The writes of a round stay pending until a later round begins, so a repeated task reads the same state again.
    """

    def __init__(
        self,
        node: int,
        memories: Mapping[str, Memory] | None = None,
        states: ClientStateStore | None = None,
        device: TrainingDevice = CPU,
        other_types: Mapping[str, StoredArray] | None = None,
    ) -> None:
        self.node = node
        self.memories = dict(memories or {})
        self.states = states
        self.move_array = device.move_array
        self._other_types = other_types or {}

    def __contains__(self, name: str) -> bool:
        return name in self.memories

    def read_training_inputs(self, shared: Mapping[str, Rows]) -> CustomTrainingInputs | None:
        """Return what a custom training loop gets besides the model, if the run has one."""
        return None if self.states is None else CustomTrainingInputs(self.states.current, shared)

    def has_stored(self, name: str, clients: Ids) -> npt.NDArray[np.bool_]:
        """Return which of the clients have stored this array."""
        return self.memories[name].contains(clients)

    def read(self, name: str, clients: Ids, *, copy: bool = True) -> tuple[Ids, Rows]:
        """Return the positions of the clients that have stored this array, and their flat rows."""
        positions, rows = self.memories[name].read(clients, copy=copy)
        if (array := self._other_types.get(name)) is None:
            return positions, rows
        return positions, rows.view(np.uint8)[:, : array.size * array.dtype.itemsize].copy().view(array.dtype)

    def view_vectors(self, name: str, clients: Ids) -> dict[int, Rows] | None:
        """Return what `Memory.view_vectors` does for this array."""
        return None if name in self._other_types else self.memories[name].view_vectors(clients)

    def write(self, lane: LaneResult, vectors: Mapping[str, Rows], *, with_update: bool) -> None:
        """Store the trainer's state of a lane, and those of `vectors` that clients keep."""
        if self.states is not None and lane.states is not None:
            self.states.write(lane.clients, lane.states)
        for name, memory in self.memories.items():
            rows = lane.personal_state if name == PERSONAL_STATE else vectors.get(name)
            if rows is not None and (with_update or name != DELTA):
                memory.write(lane.clients, self._encode(name, rows))

    def write_arrays(self, clients: Ids, arrays: Mapping[str, Rows]) -> None:
        """Store those of the arrays that clients keep."""
        for name, rows in arrays.items():
            if name in self.memories and len(clients):
                self.memories[name].write(clients, self._encode(name, rows))

    def _encode(self, name: str, rows: Rows) -> Rows:
        flat = rows if rows.ndim == 2 else rows.reshape(len(rows), -1)
        if (array := self._other_types.get(name)) is None:
            return flat
        words = np.zeros((len(rows), array.width), np.float32)
        words.view(np.uint8)[:, : array.size * array.dtype.itemsize] = np.array(flat, array.dtype, order="C").view(
            np.uint8
        )
        return words

    def overwrite(self, name: str, clients: Ids, row: Rows) -> None:
        """Give all these clients the same vector, with immediate effect."""
        self.memories[name].overwrite(clients, self.move_array(row))

    def round_to_storage_format(self, name: str, clients: Ids, rows: Rows) -> Rows:
        """Return vectors as they will be read back."""
        return self.memories[name].round_to_storage_format(clients, rows)

    def allow_reading_pending_writes(self) -> None:
        """Let reads see this round's writes. With a buffered server, a client can send twice in one step."""
        for part, _ in self._list_parts():
            part.reads_pending = True

    def begin_round(self, round: int) -> None:
        """Make the last round's writes permanent, or discard them if this round is a retry."""
        for memory in self.memories.values():
            memory.begin_round(round)
        if self.states is not None:
            self.states.begin_round(round)

    def commit_or_roll_back(self, round: int) -> None:
        """Keep the writes up to `round`, and discard those of a later, unfinished round."""
        for part, _ in self._list_parts():
            part.commit_or_roll_back(round)

    def save(self, folder: Path, round: int) -> None:
        """Write the state after `round` to a checkpoint folder."""
        self.commit_or_roll_back(round)
        for part, stem in self._list_parts():
            part.save(folder, stem)

    def restore(self, folder: Path | None, round: int) -> None:
        """Load the state from a checkpoint folder, or reset it if there is none."""
        for part, stem in self._list_parts():
            if folder is None:
                part.clear()
            else:
                part.load(folder, stem, round)

    def list_named_parts(self) -> Iterator[tuple[str, Memory | ClientStateStore]]:
        """Yield each container under a name that is unique among all nodes."""
        for part, stem in self._list_parts():
            yield f"states-{self.node}" if part is self.states else f"memory-{stem.removeprefix('node-')}", part

    def _list_parts(self) -> Iterator[tuple[Memory | ClientStateStore, str]]:
        for name, memory in self.memories.items():
            yield memory, _build_file_stem(self.node, name)
        if self.states is not None:
            yield self.states, f"node-{self.node}"
