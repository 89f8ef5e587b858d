"""Read the types and shapes of the arrays in an .npz file, without reading their values."""

from __future__ import annotations

import zipfile
import zlib
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

import numpy as np

# zipfile raises NotImplementedError for an unknown compression, and RuntimeError for an encrypted file.
FILE_READ_ERRORS = (
    OSError,
    ValueError,
    EOFError,
    KeyError,
    NotImplementedError,
    RuntimeError,
    zipfile.BadZipFile,
    zlib.error,
)


@dataclass(frozen=True)
class ArrayHeader:
    """The dtype and shape of an array in an .npz file, known without loading the array."""

    dtype: np.dtype[Any]
    shape: tuple[int, ...]

    @property
    def ndim(self) -> int:
        """The number of dimensions of the array."""
        return len(self.shape)


def read_array_headers(path: Path) -> dict[str, ArrayHeader]:
    """Return the dtype and shape of every array in an .npz file, without loading the arrays."""
    headers = {}
    with zipfile.ZipFile(path) as archive:
        for name in archive.namelist():
            if name.endswith(".npy"):
                with archive.open(name) as member:
                    shape, _, dtype = read_npy_header(member)
                headers[name.removesuffix(".npy")] = ArrayHeader(dtype, shape)
    return headers


def read_npy_header(file: IO[bytes]) -> tuple[tuple[int, ...], bool, np.dtype[Any]]:
    """Read the header of an open .npy file. Return the shape, whether the array is in Fortran order, and the dtype."""
    is_version_1 = np.lib.format.read_magic(file) == (1, 0)
    return (np.lib.format.read_array_header_1_0 if is_version_1 else np.lib.format.read_array_header_2_0)(file)
