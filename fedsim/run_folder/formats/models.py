"""params.npz and clients.npy: the final model, and the clients' personal tensors.

clients.npy is a structured array with one record for each client that has state. The field `client` holds the id, and
each tensor that can differ from the server's model has a field of its name. A record with the id -1 - k stands for all
clients without state that use the server's model k; there is only model 0 unless the strategy has clusters.
"""

from __future__ import annotations

import filecmp
import hashlib
import zlib
from collections.abc import Iterator
from operator import index
from pathlib import Path
from typing import Any, BinaryIO
from zipfile import BadZipFile

import numpy as np
import numpy.typing as npt

from fedsim.core import ScenarioError
from fedsim.core.contracts import Parameters
from fedsim.core.run_files import (
    CLIENT_MODELS_FILE,
    PARAMS_FILE,
)
from fedsim.system.files import atomic_write

CLIENT_ID_FIELD = "client id"
"""The name of the field in clients.npy that holds the client's id. Its space keeps it apart from tensor names."""
_MAX_HEADER = 1 << 26
"""The size limit for the .npy header. It names every tensor, so NumPy's default is too small for large models."""
NPZ_ERRORS = (OSError, ValueError, KeyError, EOFError, BadZipFile, zlib.error, NotImplementedError)
Records = npt.NDArray[np.void]


def write_client_tensors(folder: Path, chunks: Iterator[dict[str, npt.NDArray[Any]]], count: int) -> None:
    """Write `count` records, which arrive in chunks of columns because they may not fit in memory."""

    def write(file: BinaryIO) -> None:
        for number, records in enumerate(map(_to_structured_array, chunks)):
            if not number:
                descr = np.lib.format.dtype_to_descr(records.dtype)
                np.lib.format.write_array_header_2_0(file, {"descr": descr, "fortran_order": False, "shape": (count,)})
            file.write(records.tobytes())

    atomic_write(folder / CLIENT_MODELS_FILE, write)


def _to_structured_array(columns: dict[str, npt.NDArray[Any]]) -> Records:
    dtype = [(name, column.dtype, column.shape[1:]) for name, column in columns.items()]
    records: Records = np.empty(len(columns[CLIENT_ID_FIELD]), dtype)
    for name, column in columns.items():
        records[name] = column
    return records


def read_client_model(
    folder: Path, client: int, num_clients: int, *, personalized: bool
) -> dict[str, npt.NDArray[Any]]:
    """Read one client's final model from a run folder, as arrays by tensor name.

    If the run is `personalized`, the client's own tensors in clients.npy replace those of the global model.

    Raises
    ------
    ScenarioError : there is no such client, or the folder does not hold the models.
    """
    if not 0 <= index(client) < num_clients:
        raise ScenarioError(f"client: must be between 0 and {num_clients - 1}, got {client}")
    saved = read_params(folder)
    clustered = "cluster" in saved and any(name.startswith("cluster.0.") for name in saved)
    number = int(saved["cluster"][client]) if clustered else 0
    prefix = f"cluster.{number}." if clustered else ""
    model = {name.removeprefix(prefix): saved[name] for name in saved if name.startswith(prefix)}
    if not personalized:
        return model
    if not has_client_models(folder):
        raise ScenarioError(f"{folder / CLIENT_MODELS_FILE}: is missing; finish the run with `fedsim resume {folder}`")
    records = np.load(folder / CLIENT_MODELS_FILE, mmap_mode="r", allow_pickle=False, max_header_size=_MAX_HEADER)
    ids = np.array(records[CLIENT_ID_FIELD])
    row = np.flatnonzero(ids == (client if client in ids else -1 - number))[0]
    return model | {name: np.array(records[name][row]) for name in records.dtype.names if name != CLIENT_ID_FIELD}


def hash_params(params: Parameters) -> str:
    """Return the SHA-256 hash of a model's parameters, taken as little-endian float32."""
    return hashlib.sha256(np.ascontiguousarray(params, dtype="<f4").tobytes()).hexdigest()


def read_params(folder: Path) -> dict[str, npt.NDArray[Any]]:
    """Return the arrays of a run's params.npz. Raise ScenarioError if it is missing or damaged."""
    path = folder / PARAMS_FILE
    try:
        with open(path, "rb") as file, np.load(file, allow_pickle=False) as arrays:
            return dict(arrays)
    except FileNotFoundError:
        raise ScenarioError(f"{path}: is missing; finish the run with `fedsim resume {folder}`") from None
    except NPZ_ERRORS as error:
        raise ScenarioError(f"{path}: is damaged; restore it, or run the scenario again") from error


def diff_params(before: Path, now: Path) -> Iterator[str]:
    """Yield a message for each array that differs between two folders' models, or if a file cannot be read."""
    try:
        with (
            np.load(before / PARAMS_FILE, allow_pickle=False) as stored,
            np.load(now / PARAMS_FILE, allow_pickle=False) as computed,
        ):
            # Ignore arrays that the stored file lacks, because earlier releases omitted frozen parameters.
            for name in sorted(stored):
                if name not in computed or stored[name].tobytes() != computed[name].tobytes():
                    yield f"{PARAMS_FILE}: {name} differs"
    except NPZ_ERRORS as error:
        yield f"{PARAMS_FILE}: cannot be read ({error})"


def has_client_models(folder: Path) -> bool:
    """Return whether a run has saved tensors of single clients."""
    return (folder / CLIENT_MODELS_FILE).is_file()


def have_same_client_models(before: Path, now: Path) -> bool:
    """Return whether the folder `now` has the clients' tensors that `before` has."""
    return has_client_models(now) and filecmp.cmp(before / CLIENT_MODELS_FILE, now / CLIENT_MODELS_FILE, shallow=False)
