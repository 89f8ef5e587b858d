"""Convert between Flower's records and flat vectors, and reject the replies that the server cannot use."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from io import BytesIO
from math import prod
from typing import Any

import numpy as np
import numpy.typing as npt
from flwr.app import Array, ArrayRecord, MetricRecord, RecordDict
from flwr.common.constant import SType

from fedsim.core import Buffers, Layout
from fedsim.core.contracts import Parameters

BATCH_NORM_BUFFERS = ("running_mean", "running_var", "num_batches_tracked")
"""The names of batch norm's buffers, which are averaged over the participants and bypass the aggregation rule."""
NUM_EXAMPLES_KEY = "num-examples"


class InvalidReplyError(ValueError):
    """A reply cannot be used, so its client is absent."""


@dataclass(frozen=True)
class ClientUpdate:
    """A valid reply to a training message."""

    delta: Parameters
    buffers: Parameters
    metrics: Mapping[str, Any]


class FlatModel:
    """Maps a model's named arrays to one float32 vector: the parameters, followed by the buffers."""

    def __init__(self, record: ArrayRecord) -> None:
        arrays = {name: array.numpy() for name, array in record.items()}
        buffers = {name: values for name, values in arrays.items() if name.rpartition(".")[2] in BATCH_NORM_BUFFERS}
        buffers |= {name: values for name, values in arrays.items() if values.dtype.kind != "f"}
        shapes = {name: values.shape for name, values in arrays.items() if name not in buffers}
        buffer_shapes = {name: values.shape for name, values in buffers.items()}
        sizes = tuple(values.itemsize for values in buffers.values())
        buffer_layout = Buffers(tuple(buffers), tuple(buffer_shapes.values()), sizes)
        self.layout = Layout(tuple(shapes), tuple(shapes.values()), buffer_layout)
        self.shapes = shapes | buffer_shapes
        self.dtypes = {name: values.dtype for name, values in arrays.items()}
        self._headers = {name: _build_npy_header(values) for name, values in arrays.items()}
        self._slices = {}
        start = 0
        for name, shape in self.shapes.items():
            self._slices[name] = slice(start, start + prod(shape))
            start += prod(shape)

    def flatten(self, record: ArrayRecord) -> Parameters:
        """Return the vector of a model."""
        return np.concatenate([self._read_array(record, name) for name in self.shapes])

    def to_arrays(self, params: Parameters) -> dict[str, npt.NDArray[Any]]:
        """Return the named arrays of a vector, in their original order and dtypes."""
        arrays = {}
        for name, dtype in self.dtypes.items():
            values = params[self._slices[name]]
            if dtype.kind != "f":
                values = np.rint(values)
            elif dtype == np.float16:
                values = values.clip(np.finfo(dtype).min, np.finfo(dtype).max)
            arrays[name] = values.astype(dtype, copy=False).reshape(self.shapes[name])
        return arrays

    def to_record(self, params: Parameters) -> ArrayRecord:
        """Serialize a vector for Flower."""
        record = ArrayRecord()
        for name, values in self.to_arrays(params).items():
            record[name] = Array(str(values.dtype), values.shape, SType.NUMPY, self._headers[name] + values.data)
        return record

    def read_update(self, content: RecordDict, params: Parameters, delta: Parameters) -> ClientUpdate:
        """Write the update of a client that started from `params` into `delta`, or raise InvalidReplyError."""
        records = list(content.array_records.values())
        if len(records) != 1:
            raise InvalidReplyError(f"the reply holds {len(records)} ArrayRecords instead of one")
        metrics = read_metrics(content)
        size = self.layout.size
        buffers = np.empty_like(params[size:])
        with np.errstate(all="ignore"):
            for name, part in self._slices.items():
                values = self._read_array(records[0], name)
                if part.start < size:
                    np.subtract(values, params[part], out=delta[part])
                else:
                    buffers[part.start - size : part.stop - size] = values
            # This also rejects a norm above 2e19, so no sum of stored updates can overflow the model later.
            if not np.isfinite(delta @ delta) or not np.isfinite(buffers).all():
                raise InvalidReplyError("the reply's arrays are not finite, or the square of its update overflows")
        return ClientUpdate(delta, buffers, metrics)

    def _read_array(self, record: ArrayRecord, name: str) -> Parameters:
        if name not in record:
            raise InvalidReplyError(f"the reply lacks the array {name}")
        array, header, shape = record[name], self._headers[name], self.shapes[name]
        try:
            # The usual encoding needs no copy.
            if type(array) is Array and array.data.startswith(header):
                values = np.frombuffer(array.data, self.dtypes[name], offset=len(header)).reshape(shape)
            else:
                values = np.asarray(array.numpy())
        except Exception as error:
            raise InvalidReplyError(f"the reply's array {name} cannot be read: {error}") from error
        if values.shape != shape or values.dtype.kind not in "fiub":
            raise InvalidReplyError(
                f"the reply's array {name} has the shape {values.shape} of {values.dtype}, "
                f"expected {shape} of {self.dtypes[name]}"
            )
        return values.astype(np.float32, copy=False).reshape(-1)


def _build_npy_header(values: npt.NDArray[Any]) -> bytes:
    file = BytesIO()
    header = {"descr": values.dtype.str, "fortran_order": False, "shape": values.shape}
    np.lib.format.write_array_header_1_0(file, header)
    return file.getvalue()


def read_metrics(content: RecordDict) -> dict[str, Any]:
    """Return a reply's metrics, or raise InvalidReplyError if they have no number of examples."""
    metrics = {name: value for record in content.metric_records.values() for name, value in record.items()}
    count = metrics.get(NUM_EXAMPLES_KEY)
    if not isinstance(count, int | float) or not 0 <= count < 2**63:
        raise InvalidReplyError(f"the reply's metric {NUM_EXAMPLES_KEY!r} must be a number >= 0, got {count!s:.40}")
    return metrics


def average_metrics(replies: Iterable[Mapping[str, Any]]) -> MetricRecord:
    """Average each metric by examples over the clients that report it with finite values and the most common length."""
    reported: dict[str, dict[Any, list[Any]]] = defaultdict(lambda: defaultdict(list))
    for metrics in replies:
        for name, value in metrics.items():
            values = np.asarray(value, np.float64)
            if name != NUM_EXAMPLES_KEY and metrics[NUM_EXAMPLES_KEY] and np.isfinite(values).all():
                reported[name][values.shape].append((metrics[NUM_EXAMPLES_KEY], values))
    means = MetricRecord()
    for name, by_shape in reported.items():
        terms = max(by_shape.values(), key=len)
        total = sum(count for count, _ in terms)
        means[name] = np.asarray(sum(values * (count / total) for count, values in terms)).tolist()
    return means
