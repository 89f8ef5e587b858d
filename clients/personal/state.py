"""The state that a personalization method keeps for each client, packed into one row of a `Memory`."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import accumulate, pairwise

import numpy as np

from fedsim.clients.device import ArrayDevice
from fedsim.clients.formats import Rows
from fedsim.core import ScenarioError
from fedsim.core.contracts import Parameters
from fedsim.core.personal import PersonalMethod
from fedsim.core.segments import Segments

PERSONAL = "personal"
"""The name of the memory that holds the clients' states."""
PRIVATE, OWN_BUFFERS = "model.private", "model.buffers"
"""The reserved names of two parts of a state: the private tensors, and the buffers of the personal model."""


class StateLayout:
    """The parts of a client's state, by name.

    A state holds the private tensors, then the method's vectors. A method with vectors may evaluate another model than
    the shared one, so its state also holds the buffers of that model.

    Raises
    ------
    ScenarioError : the method's `start` returns something other than vectors by name.
    """

    def __init__(self, method: PersonalMethod, segments: Segments, initial: Parameters, device: ArrayDevice) -> None:
        size = segments.whole.size
        vectors = method.start(initial[:size].copy())
        if not isinstance(vectors, Mapping) or any(np.ndim(vector) != 1 for vector in vectors.values()):
            raise ScenarioError(f"personal.method: `start` of {method.method} must return a dict of 1-D arrays")
        self.method_names = tuple(vectors)
        buffers = initial[size : size + (segments.whole.buffers.writable if vectors else 0)]
        parts = {PRIVATE: segments.take(initial, "private"), **vectors, OWN_BUFFERS: buffers}
        ends = pairwise((0, *accumulate(len(part) for part in parts.values())))
        self._columns = {name: slice(*pair) for name, pair in zip(parts, ends, strict=True)}
        self._device = device
        self.initial = device.put(np.concatenate([np.asarray(part, np.float32) for part in parts.values()]))
        """The state (s,) of a client that has not trained yet."""
        self.size = len(self.initial)

    def unpack(self, rows: Rows) -> dict[str, Rows]:
        """Return views of the parts of states (C, s)."""
        return {name: rows[:, columns] for name, columns in self._columns.items()}

    def pack(self, parts: Mapping[str, Rows], count: int) -> Rows:
        """Join the parts of `count` clients into states (C, s).

        Raises
        ------
        ValueError : a part is missing, unknown, or has the wrong shape.
        """
        wanted = {name: (count, columns.stop - columns.start) for name, columns in self._columns.items()}
        for name in (*wanted, *parts):
            shape = getattr(parts.get(name), "shape", None)
            if name not in wanted:
                raise ValueError(f"lane.state has the new entry {name!r}; return its initial value from `start`")
            if shape != wanted[name]:
                raise ValueError(f"lane.state[{name!r}] must be an array of shape {wanted[name]}, got {shape}")
        used = [name for name, (_, width) in wanted.items() if width] or [PRIVATE]
        arrays = [self._device.put(parts[name].astype(np.float32, copy=False)) for name in used]
        return arrays[0] if len(arrays) == 1 else np.concatenate(arrays, axis=1)
