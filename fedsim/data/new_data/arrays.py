"""Read new arrays, and give them a run's layout and scale. `record` is the run's preprocessing.json."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np

from fedsim.core import ScenarioError
from fedsim.core.config.input_files import resolve_path
from fedsim.data.reading.arrays import Array, describe_nonfinite_value
from fedsim.data.reading.npz_headers import FILE_READ_ERRORS
from fedsim.plugins.dataset_hash import as_array, is_dataframe

log = logging.getLogger(__name__)

ARRAY_SUFFIXES = (".npz", ".npy")
_FORMS = "the run read arrays, so give an array of numbers, an .npy file, or an .npz file with the array x"


def read_inputs(data: Any, record: Mapping[str, Any]) -> Array:
    """Return the unscaled inputs in the model's shape. Raise ScenarioError if they do not fit."""
    source = "data"
    if isinstance(data, str | os.PathLike):
        source = str(data)
        data = _load(resolve_path(data))
    elif isinstance(data, Mapping):
        data = data.get("x")
    elif isinstance(data, tuple) and len(data) == 2 and all(hasattr(part, "shape") for part in data):
        data = data[0]
    if is_dataframe(data):
        log.warning("warning: the run read arrays without names, so the frame's columns are taken in their order")
    try:
        x = as_array(np.where(data.mask, np.nan, data) if isinstance(data, np.ma.MaskedArray) else data)
    except (ValueError, TypeError) as error:
        raise ScenarioError(f"{source}: is not an array; {_FORMS}") from error
    if x.dtype.kind not in "fiub" or not x.ndim or not x.size:
        raise ScenarioError(f"{source}: holds no examples; {_FORMS}")
    if record["model"]["tokens"] and x.dtype.kind == "f":
        raise ScenarioError(f"{source}: the run read integers, but x has the type {x.dtype}; convert it")
    _warn_about_pixel_range(x, record)
    return _fit_shape(x, record, source)


def _load(path: Path) -> Array | None:
    if path.suffix.lower() not in ARRAY_SUFFIXES:
        raise ScenarioError(f"{path}: {_FORMS}")
    try:
        with open(path, "rb") as file:
            loaded = np.load(file, allow_pickle=False)
            x: Array | None = loaded if isinstance(loaded, np.ndarray) else loaded.get("x")
    except FILE_READ_ERRORS as error:
        raise ScenarioError(f"{path}: cannot be read ({error}); {_FORMS}") from error
    return x


def _warn_about_pixel_range(x: Array, record: Mapping[str, Any]) -> None:
    if record["bytes"] and record["divide_by"] > 1 and x.dtype.kind == "f" and 0 < x.max() <= 1:
        message = "warning: no input exceeds 1, but the run divides its inputs by %g; give them unscaled"
        log.warning(message, record["divide_by"])
    elif x.dtype == np.uint8 and x.ndim > 2 and not record["bytes"] and record["divide_by"] == 1:
        log.warning("warning: the inputs are bytes (uint8), but the run's were not; scale them as you scaled those")


def _fit_shape(x: Array, record: Mapping[str, Any], source: str) -> Array:
    shape = given = tuple(record["model"]["input_shape"])
    moves_channels = record["layout"] == "channels_last" and len(shape) > 2
    if moves_channels:
        given = (*shape[1:], shape[0])
    if x.shape[1:] == given:
        return np.moveaxis(x, -1, 1) if moves_channels else x
    if (1, *x.shape[1:]) == shape:
        return x[:, None]
    advice = "for one example, pass x[None]" if x.shape == given else "give the examples that shape"
    wanted = ", ".join(map(str, ("n", *given)))
    raise ScenarioError(f"{source}: x has the shape {x.shape}, but the run read ({wanted}); {advice}")


def scale_in_batches(x: Array, record: Mapping[str, Any], size: int) -> Iterator[Array]:
    """Yield the model's inputs. Raise ScenarioError at a value that is not finite."""
    for first in range(0, len(x), size):
        if record["model"]["tokens"]:
            yield x[first : first + size].astype(np.int64)
            continue
        with np.errstate(over="ignore"):
            batch: Array = x[first : first + size].astype(np.float32) / np.float32(record["divide_by"])
        if not np.isfinite(batch).all():
            raise ScenarioError(describe_nonfinite_value("x", first + int(np.argwhere(~np.isfinite(batch))[0, 0])))
        if record["mean"] is not None:
            batch = (batch - np.array(record["mean"], np.float32)) / np.array(record["std"], np.float32)
        yield batch
