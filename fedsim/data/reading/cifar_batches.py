"""Read the Python version of CIFAR, whose batch files are pickled arrays."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import numpy.typing as npt

from fedsim.core import ScenarioError
from fedsim.data.reading.files import read_file_bytes
from fedsim.system.safe_pickle import decode_pickle_key, load_safe_pickle


def read_cifar_batch(path: Path, label: str) -> tuple[npt.NDArray[np.uint8], npt.NDArray[np.int64]]:
    """Return the images (examples, 3, 32, 32) and labels of a pickled CIFAR batch. `label` is the labels' key.

    Raises
    ------
    ScenarioError : the file is not such a batch, or it holds objects other than arrays.
    """
    try:
        content = load_safe_pickle(read_file_bytes(path))
    except ScenarioError:
        raise
    except Exception as error:
        raise ScenarioError(f"data.path: {path} cannot be read as a pickled CIFAR batch: {error}") from error
    entries = {decode_pickle_key(key): value for key, value in content.items()} if isinstance(content, dict) else {}
    data = entries.get("data")
    labels = entries.get(label)
    if not isinstance(data, np.ndarray) or data.dtype != np.uint8 or data.ndim != 2 or data.shape[1:] != (3 * 32 * 32,):
        raise ScenarioError(f"data.path: {path}: needs a uint8 array `data` (n, 3072); it holds {sorted(entries)}")
    if not isinstance(labels, list) or len(labels) != len(data) or not all(type(number) is int for number in labels):
        raise ScenarioError(f"data.path: {path}: the entry `{label}` must be a list of {len(data)} integer labels")
    return data.reshape(-1, 3, 32, 32), np.array(labels, np.int64)
