"""Pack the state that a personalization method keeps for each client into one flat vector, and unpack it again."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import accumulate, pairwise

import numpy as np

from fedsim.clients.device_arrays import TrainingDevice
from fedsim.clients.storage_formats import Rows
from fedsim.core import ScenarioError
from fedsim.core.contracts import Parameters
from fedsim.core.parameter_roles import ParameterRoles
from fedsim.core.personalization import PersonalMethod
from fedsim.privacy.clipping import compute_norms

PERSONAL_STATE = "personal"
"""The name of the store that holds each client's personalization state."""

# The reserved names of two parts of a state: the private tensors, and the buffers of the personal model.
PRIVATE_TENSORS = "model.private"
PERSONAL_BUFFERS = "model.buffers"


class PersonalStateLayout:
    """Records where each part of a client's personalization state, such as its private layers, lies in one flat vector.

    The client's private tensors come first. Any vectors that the personalization method keeps, such as Ditto's personal
    model, follow. In that case, the state also holds the buffers of the personal model.

    Raises
    ------
    ScenarioError : the personalization method's `start()` does not return a dict of one-dimensional arrays.
    """

    def __init__(
        self, method: PersonalMethod, segments: ParameterRoles, initial: Parameters, device: TrainingDevice
    ) -> None:
        size = segments.full_layout.size
        vectors = method.start(initial[:size].copy())
        if not isinstance(vectors, Mapping) or any(np.ndim(vector) != 1 for vector in vectors.values()):
            raise ScenarioError(f"personal.method: `start` of {method.method} must return a dict of 1-D arrays")
        self.method_vector_names = tuple(vectors)
        buffers = initial[size : size + (segments.full_layout.buffers.num_writable_elements if vectors else 0)]
        parts = {
            PRIVATE_TENSORS: segments.extract_params_by_role(initial, "private"),
            **vectors,
            PERSONAL_BUFFERS: buffers,
        }
        ends = pairwise((0, *accumulate(len(part) for part in parts.values())))
        self._columns = {name: slice(*pair) for name, pair in zip(parts, ends, strict=True)}
        self._device = device
        self.initial_state = device.move_array(
            np.concatenate([np.asarray(part, np.float32) for part in parts.values()])
        )
        """The flat personalization state of a client that has not trained yet."""
        self.size = len(self.initial_state)

    def unpack(self, rows: Rows) -> dict[str, Rows]:
        """Split flat personalization states, one row per client, into views of their named parts."""
        return {name: rows[:, columns] for name, columns in self._columns.items()}

    def restore_nonfinite_parts(self, rows: Rows, previous: Rows) -> Rows:
        """Return the states with each client's parts that are not finite set back to their `previous` values."""
        # Under DP-SGD, Ditto's model trains without noise, so it must not decide what happens to the private tensors.
        parts = self.unpack(rows)
        for name, old in self.unpack(previous).items():
            if old.shape[1]:
                parts[name] = np.where(np.isfinite(compute_norms(parts[name]))[:, None], parts[name], old)
        return self.pack(parts, len(rows))

    def pack(self, parts: Mapping[str, Rows], count: int) -> Rows:
        """Concatenate the named parts of the clients' personalization states into one flat row per client.

        Raises
        ------
        ValueError : a part is missing, is unknown, or has the wrong shape.
        """
        shapes = {name: (count, columns.stop - columns.start) for name, columns in self._columns.items()}
        for name in (*shapes, *parts):
            shape = getattr(parts.get(name), "shape", None)
            if name not in shapes:
                raise ValueError(
                    f"your personalization method set lane.state[{name!r}], but its `start` method did not declare "
                    "that entry; return an initial value for it from `start`"
                )
            if shape != shapes[name]:
                raise ValueError(f"lane.state[{name!r}] must be an array of shape {shapes[name]}, got {shape}")
        used = [name for name, (_, width) in shapes.items() if width] or [PRIVATE_TENSORS]
        arrays = [self._device.move_array(parts[name].astype(np.float32, copy=False)) for name in used]
        return arrays[0] if len(arrays) == 1 else np.concatenate(arrays, axis=1)
