"""Pickle orders and results for another host of the run, which has its own data, hooks and GPU."""

from __future__ import annotations

import pickle
from collections.abc import Callable, Sequence
from io import BytesIO
from typing import Any

import cloudpickle
import numpy as np
from torch import Tensor

from fedsim.backends.host import Host
from fedsim.clients.device_arrays import NumpyLikeGpuArray, TrainingDevice, view_array_as_tensor


class LanePickling:
    """Replaces `pickle.dumps` and `pickle.loads` for one batch of values."""

    def __init__(self, host: Host) -> None:
        self._device = TrainingDevice(host.plan.device)
        self._on_every_host: Sequence[Any] = (host.hooks.setup, *(entry.hook for entry in host.hooks.entries))
        self._positions = {id(value): position for position, value in enumerate(self._on_every_host)}
        self._downloads: dict[int, tuple[Any, Any]] = {}

    def dumps(self, value: Any, protocol: int, buffer_callback: Callable[[pickle.PickleBuffer], None]) -> bytes:
        file = BytesIO()
        pickler = cloudpickle.Pickler(file, protocol, buffer_callback)
        pickler.persistent_id = self._describe
        pickler.dump(value)
        return file.getvalue()

    def loads(self, body: bytes, buffers: Sequence[Any]) -> Any:
        """Return a value with its own, writable arrays."""
        copies = [np.frombuffer(buffer, np.uint8).copy() for buffer in buffers]
        unpickler = pickle.Unpickler(BytesIO(body), buffers=copies)
        unpickler.persistent_load = self._rebuild  # type: ignore[method-assign]
        return unpickler.load()

    def _describe(self, value: Any) -> Any:
        is_tensor = isinstance(value, Tensor) and not value.is_cpu
        if not is_tensor and not isinstance(value, NumpyLikeGpuArray):
            return self._positions.get(id(value))
        if id(value) not in self._downloads:  # Many orders have the same model.
            self._downloads[id(value)] = value, value.cpu().numpy() if is_tensor else np.asarray(value)
        return is_tensor, self._downloads[id(value)][1]

    def _rebuild(self, description: Any) -> Any:
        if isinstance(description, int):
            return self._on_every_host[description]
        is_tensor, array = description
        array = self._device.move_array(array)
        return view_array_as_tensor(array) if is_tensor else array
