"""Convert between a model's named arrays and the flat vector on which a rule works.

The vector holds the parameters, followed by the buffers. It is float64 if an array is, and otherwise float32. What it
cannot hold is kept beside it: the exact integers, and the entries that are not finite, such as an attention mask's.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from io import BytesIO
from math import prod
from typing import Any

import numpy as np
import numpy.typing as npt
from flwr.app import Array, ArrayRecord, RecordDict

from fedsim.core import Buffers, Layout, ScenarioError
from fedsim.core.contracts import Parameters, Vector
from fedsim.flower.replies import NUM_EXAMPLES_KEY, ClientUpdate, InvalidReplyError, read_metrics
from fedsim.flower_private import SType

BATCH_NORM_BUFFERS = ("running_mean", "running_var", "num_batches_tracked")
"""The names of batch norm's buffers, which are averaged over the participants and bypass the aggregation rule."""
Values = npt.NDArray[Any]


class FlatModel:
    """The layout of a model. `buffer_names` are further buffers, by their whole name or its last part."""

    def __init__(self, record: ArrayRecord, buffer_names: Collection[str] = ()) -> None:
        arrays = {name: array.numpy() for name, array in record.items()}
        spellings = {name: {name, name.rpartition(".")[2]} for name in arrays}
        if unknown := sorted(set(buffer_names).difference(*spellings.values())):
            raise ScenarioError(f"buffers: the model has no array {unknown[0]!r}; choose from {list(arrays)!s:.500}")
        wanted = {*BATCH_NORM_BUFFERS, *buffer_names}
        buffers = {name: values for name, values in arrays.items() if spellings[name] & wanted}
        buffers |= {name: values for name, values in arrays.items() if values.dtype.kind != "f"}
        shapes = {name: values.shape for name, values in arrays.items() if name not in buffers}
        buffer_shapes = {name: values.shape for name, values in buffers.items()}
        sizes = tuple(values.itemsize for values in buffers.values())
        buffer_layout = Buffers(tuple(buffers), tuple(buffer_shapes.values()), sizes)
        self.layout = Layout(tuple(shapes), tuple(shapes.values()), buffer_layout)
        self.shapes = shapes | buffer_shapes
        self.dtypes = {name: values.dtype for name, values in arrays.items()}
        self.dtype: np.dtype[Any] = np.dtype("f8" if np.dtype("f8") in self.dtypes.values() else "f4")
        self.kept: dict[str, Values] = {}
        self._headers = {name: _build_npy_header(values) for name, values in arrays.items()}
        self.slices = {}
        start = 0
        for name, shape in self.shapes.items():
            self.slices[name] = slice(start, start + prod(shape))
            start += prod(shape)
        self.integer_columns = [part for name, part in self.slices.items() if self.dtypes[name].kind != "f"]

    def adopt(self, record: ArrayRecord, params: Parameters | None = None) -> Parameters:
        """Make `record` the current model in place of `params`, and return its vector."""
        if set(record) != set(self.dtypes):
            raise ScenarioError("arrays: have other names than in round 1; a rule's state fits only one model")
        parts = []
        kept = {}
        for name, part in self.slices.items():
            try:
                values = self._read_array(record, name)
            except InvalidReplyError as error:
                raise ScenarioError(f"arrays: {error}; a rule's state fits only one model") from error
            dtype = self.dtypes[name]
            if dtype.kind != "f":
                kept[name] = cast_values(values, dtype)
            elif not (is_finite := np.isfinite(values)).all():
                kept[name] = values
                values = np.where(is_finite, values, 0)
            elif (
                params is not None and dtype != self.dtype and np.array_equal(values, cast_values(params[part], dtype))
            ):
                # The vector is more precise than this array, so that small updates add up.
                values = params[part]
            parts.append(values)
        self.kept = kept
        return np.concatenate(parts, dtype=self.dtype)

    def to_arrays(self, params: Parameters) -> dict[str, Values]:
        """Return the named arrays of the current model, in their original order and dtypes."""
        arrays = {}
        for name, dtype in self.dtypes.items():
            kept = self.kept.get(name)
            values = kept if kept is not None and dtype.kind != "f" else cast_values(params[self.slices[name]], dtype)
            if kept is not None and dtype.kind == "f":
                values = np.where(np.isfinite(kept), values, kept).astype(dtype)
            arrays[name] = values.reshape(self.shapes[name])
        return arrays

    def to_record(self, params: Parameters) -> ArrayRecord:
        """Serialize the current model for Flower."""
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
        if not metrics[NUM_EXAMPLES_KEY]:
            raise InvalidReplyError(f"the reply has `{NUM_EXAMPLES_KEY}` 0, and so no weight")
        size = self.layout.size
        buffers = np.empty_like(params[size:])
        integers = {}
        with np.errstate(all="ignore"):
            for name, part in self.slices.items():
                values = self._read_array(records[0], name)
                if self.dtypes[name].kind != "f":
                    integers[name] = cast_values(values, self.dtypes[name])
                elif name in self.kept:
                    values = self._zero_constants(name, values)
                if part.start < size:
                    np.subtract(values.astype(self.dtype, copy=False), params[part], out=delta[part])
                else:
                    buffers[part.start - size : part.stop - size] = values
            # This also rejects a norm above 2e19, so no sum of stored updates can overflow the model later.
            if not np.isfinite(np.float32(delta @ delta)) or not np.isfinite(buffers).all():
                raise InvalidReplyError("the reply's arrays are not finite, or the square of its update overflows")
        return ClientUpdate(delta, buffers, metrics, integers)

    def average_integers(self, replies: Sequence[Mapping[str, Values]], weights: Vector) -> None:
        """Set the integer arrays to their rounded mean. An entry on which the clients agree is exact at any size."""
        if not weights.sum():
            return
        for name in replies[0]:
            rows = np.stack([reply[name] for reply in replies])
            # An even origin keeps the rounding of halves. Unsigned differences cannot overflow.
            origin = rows.min(axis=0).astype(np.uint64) & ~np.uint64(1)
            offsets = rows.astype(np.uint64) - origin
            mean = np.einsum("i,ij->j", weights, offsets.astype(np.float64)) / weights.sum()
            # As in a simulation, a mean that is a half in float32 counts as a half.
            mean = np.where(mean < 2**22, mean.astype(np.float32), mean).clip(0, 2.0**64 - 2048)
            self.kept[name] = (origin + np.rint(mean).astype(np.uint64)).astype(rows.dtype)

    def _zero_constants(self, name: str, values: Values) -> Values:
        sent = self.kept[name]
        is_constant = ~np.isfinite(sent)
        if not np.array_equal(values[is_constant], sent[is_constant], equal_nan=True):
            raise InvalidReplyError(f"the reply changes an entry of {name} that is not finite")
        return np.where(is_constant, 0, values)

    def _read_array(self, record: ArrayRecord, name: str) -> Values:
        if name not in record:
            raise InvalidReplyError(f"the reply lacks the array {name}")
        array = record[name]
        header = self._headers[name]
        shape = self.shapes[name]
        try:
            # The usual encoding needs no copy.
            if type(array) is Array and array.data.startswith(header):
                values = np.frombuffer(array.data, self.dtypes[name], offset=len(header)).reshape(shape)
            else:
                values = np.asarray(array.numpy())
        except Exception as error:
            raise InvalidReplyError(f"the array {name} cannot be read: {error}") from error
        if values.shape != shape or values.dtype.kind not in "fiub":
            raise InvalidReplyError(
                f"the array {name} has the shape {values.shape} of {values.dtype}, "
                f"expected {shape} of {self.dtypes[name]}"
            )
        return values.reshape(-1)


def cast_values(values: Values, dtype: np.dtype[Any]) -> Values:
    """Convert values to the nearest ones of a type."""
    if values.dtype == dtype:
        return values
    if dtype.kind == "f":
        values = values.clip(np.finfo(dtype).min, np.finfo(dtype).max)
    elif values.dtype.kind == "f":
        values = np.rint(values)
    return values.astype(dtype)


def _build_npy_header(values: Values) -> bytes:
    file = BytesIO()
    header = {"descr": values.dtype.str, "fortran_order": False, "shape": values.shape}
    np.lib.format.write_array_header_1_0(file, header)
    return file.getvalue()
