"""Serialize and store the per-client state that custom training code keeps between rounds.

The writes of a round stay pending until a later round begins, so a repeated message for the same round reads the same
state. Values are serialized without pickle. A checkpoint therefore holds data and no code, and user code always gets a
copy of the stored value.
"""

from __future__ import annotations

import json
from collections import ChainMap
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.core.contracts import Ids
from fedsim.core.state_serialization import save_arrays

Arrays = dict[str, npt.NDArray[Any]]
HEADER_BYTES = 8
"""The size in bytes of the header that gives the length of the JSON description of a stored value's structure."""


class UnserializableStateError(TypeError):
    """A client's state contains a value that cannot be serialized."""


def serialize_state(value: Any) -> bytes:
    """Serialize a client's state without pickle: a JSON outline of its structure, followed by the bytes of its arrays.

    >>> deserialize_state(serialize_state({"steps": 3, "seen": [1, 2.5, None], "c": np.array([1.0, 2.0])}))
    {'steps': 3, 'seen': [1, 2.5, None], 'c': array([1., 2.])}

    Raises
    ------
    UnserializableStateError : the value contains a type other than numbers, strings, bytes, arrays, tensors, lists,
        tuples and mappings.
    """
    parts: list[bytes] = []
    outline = json.dumps(_encode_state_as_json_and_bytes(value, "state", parts), separators=(",", ":")).encode()
    return b"".join([len(outline).to_bytes(HEADER_BYTES, "little"), outline, *parts])


def deserialize_state(data: bytes, device: str = "cpu") -> Any:
    """Rebuild a client's state from its serialized bytes. Tensors that were on a GPU are put on `device`."""
    length = int.from_bytes(data[:HEADER_BYTES], "little")
    return _decode_state_from_json_and_bytes(
        json.loads(data[HEADER_BYTES : HEADER_BYTES + length]), memoryview(data)[HEADER_BYTES + length :], device
    )


def _encode_state_as_json_and_bytes(value: Any, where: str, parts: list[bytes]) -> Any:
    # `isinstance` would also accept np.float64, which would then be decoded as a Python float.
    if type(value) in (bool, int, float, str, type(None)):
        return ["plain", value]
    if isinstance(value, Mapping):
        invalid_key = next((key for key in value if not isinstance(key, str | int)), None)
        if invalid_key is not None:
            raise UnserializableStateError(
                f"{where} has a key of type {type(invalid_key).__name__}; keys must be strings or integers"
            )
        return [
            "dict",
            [[key, _encode_state_as_json_and_bytes(inner, f"{where}[{key!r}]", parts)] for key, inner in value.items()],
        ]
    if isinstance(value, list | tuple):
        kind = "list" if isinstance(value, list) else "tuple"
        return [kind, [_encode_state_as_json_and_bytes(inner, f"{where}[{k}]", parts) for k, inner in enumerate(value)]]
    if isinstance(value, bytes):
        return ["bytes", *_append_to_serialized_state(value, parts)]
    if isinstance(value, np.ndarray | np.generic) and not value.dtype.hasobject:
        kind = "array" if isinstance(value, np.ndarray) else "number"
        return [kind, value.dtype.str, list(value.shape), *_append_to_serialized_state(value.tobytes(), parts)]
    if type(value).__module__.partition(".")[0] == "torch" and hasattr(value, "untyped_storage"):
        import torch

        flat = value.detach().cpu().contiguous().reshape(-1)
        kind = "gpu tensor" if value.is_cuda else "tensor"
        dtype = str(value.dtype).removeprefix("torch.")
        return [
            kind,
            dtype,
            list(value.shape),
            *_append_to_serialized_state(flat.view(torch.uint8).numpy().tobytes(), parts),
        ]
    raise UnserializableStateError(
        f"{where} is a {type(value).__name__}; a client's state may contain only numbers, strings, arrays and tensors, "
        "nested in lists, tuples and dicts"
    )


def _append_to_serialized_state(data: bytes, parts: list[bytes]) -> list[int]:
    offset = sum(map(len, parts))  # The offset at which these bytes will start.
    parts.append(data)
    return [offset, len(data)]


def _decode_state_from_json_and_bytes(outline: Any, data: memoryview, device: str) -> Any:
    kind, *rest = outline
    if kind == "dict":
        return {key: _decode_state_from_json_and_bytes(inner, data, device) for key, inner in rest[0]}
    if kind in ("list", "tuple"):
        items = [_decode_state_from_json_and_bytes(inner, data, device) for inner in rest[0]]
        return items if kind == "list" else tuple(items)
    if kind == "bytes":
        return bytes(data[rest[0] : sum(rest)])
    if kind in ("array", "number"):
        dtype, shape, offset, count = rest
        array = np.frombuffer(data[offset : offset + count], np.dtype(dtype)).reshape(shape).copy()
        return array if kind == "array" else array[()]
    if kind == "gpu tensor":
        return _decode_state_from_json_and_bytes(["tensor", *rest], data, device).to(device)
    if kind == "tensor":
        import torch

        dtype, shape, offset, count = rest
        if not count:  # torch.frombuffer rejects an empty buffer.
            return torch.zeros(shape, dtype=getattr(torch, dtype))
        # Copy the bytes, because the client may write to the tensor.
        return torch.frombuffer(bytearray(data[offset : offset + count]), dtype=getattr(torch, dtype)).reshape(shape)
    return rest[0]


class ClientStateStore:
    """Holds the serialized state that custom training code keeps for each client.

    A client without state uses no space.
    """

    def __init__(self) -> None:
        self._committed: dict[int, bytes] = {}
        self._pending: dict[int, bytes] = {}
        self._round = 0
        self.reads_pending = False
        """Whether `current` includes uncommitted writes. With a buffered server, a client can train twice in a step."""

    @property
    def current(self) -> Mapping[int, bytes]:
        """The state from which each client trains."""
        return ChainMap(self._pending, self._committed) if self.reads_pending else self._committed

    def begin_round(self, round: int) -> Mapping[int, bytes]:
        """Start a round, and return the state that custom training code had stored for each client before it.

        States written in an earlier round become permanent. If this round is a retry, the states that the earlier
        attempt wrote are discarded.
        """
        if round != self._round:
            self._committed |= self._pending
            self._round = round
        self._pending = {}
        return self._committed

    def write(self, clients: Ids, states: tuple[bytes | None, ...]) -> None:
        """Record the clients' new states, which take effect when the next round begins.

        None clears a client's state.
        """
        new_states = zip(clients.tolist(), states, strict=True)
        self._pending |= {client: state or b"" for client, state in new_states if state or client in self._committed}

    def commit_or_roll_back(self, round: int) -> None:
        """Make the newly written client states permanent if they belong to `round` or earlier, or else discard them.

        This undoes the writes of a later round that was started but not completed.
        """
        if self._round <= round:
            self._committed |= self._pending
        self._round = round
        self._pending = {}

    def save(self, folder: Path, stem: str) -> None:
        """Write the clients' custom training states to the checkpoint file `<folder>/<stem>.states.npz`.

        Only states that have been made permanent (committed) are written.
        """
        assert not self._pending, "`commit_or_roll_back` must be called before `save`"
        save_arrays(folder / f"{stem}.states.npz", dict(_pack_client_states_into_arrays(self._committed, "")))

    def load(self, folder: Path, stem: str, round: int) -> None:
        """Replace all clients' states with those in the checkpoint file that `save` wrote after `round`."""
        with np.load(folder / f"{stem}.states.npz", allow_pickle=False) as arrays:
            self._committed = _unpack_client_states_from_arrays(arrays, "")
            self._pending = {}
            self._round = round

    def clear(self) -> None:
        """Remove the states that custom training code has stored for all clients."""
        self._committed = {}
        self._pending = {}
        self._round = 0

    def snapshot(self) -> Arrays:
        """Export all clients' custom training states as NumPy arrays, from which `load_snapshot` can restore them.

        This includes the states written in the current round, which are not yet permanent.
        """
        head = {"round": np.array([self._round], np.int64)}
        return (
            head
            | dict(_pack_client_states_into_arrays(self._committed, ""))
            | dict(_pack_client_states_into_arrays(self._pending, "pending_"))
        )

    def load_snapshot(self, snapshot: Mapping[str, npt.NDArray[Any]]) -> None:
        """Restore all clients' custom training states, including the current round's, from the arrays of `snapshot`."""
        self._round = int(snapshot["round"][0])
        self._committed = _unpack_client_states_from_arrays(snapshot, "")
        self._pending = _unpack_client_states_from_arrays(snapshot, "pending_")


def _pack_client_states_into_arrays(states: Mapping[int, bytes], prefix: str) -> Iterator[tuple[str, npt.NDArray[Any]]]:
    ids = sorted(states)
    yield f"{prefix}ids", np.array(ids, np.int64)
    yield f"{prefix}ends", np.cumsum([len(states[client]) for client in ids], dtype=np.int64)
    yield f"{prefix}bytes", np.frombuffer(b"".join(states[client] for client in ids), np.uint8)


def _unpack_client_states_from_arrays(arrays: Mapping[str, npt.NDArray[Any]], prefix: str) -> dict[int, bytes]:
    ids, ends, data = (arrays[f"{prefix}{name}"] for name in ("ids", "ends", "bytes"))
    joined = data.tobytes()
    offsets = [0, *ends.tolist()]
    return {client: joined[offsets[k] : offsets[k + 1]] for k, client in enumerate(ids.tolist())}
