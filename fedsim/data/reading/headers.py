"""Read the types and shapes of the arrays in an .npz file, without reading their values."""

from __future__ import annotations

import zipfile
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

# zipfile raises NotImplementedError for a compression that it does not know, RuntimeError for an encrypted member
UNREADABLE = (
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
    """The type and shape of an array that has not been read."""

    dtype: np.dtype[Any]
    shape: tuple[int, ...]

    @property
    def ndim(self) -> int:
        """The number of dimensions."""
        return len(self.shape)


def read_array_headers(path: Path) -> dict[str, ArrayHeader]:
    """Return the header of every array in an .npz file; raises one of `UNREADABLE` for a damaged file."""
    with zipfile.ZipFile(path) as archive:
        return dict(_read_array_headers(archive))


def _read_array_headers(archive: zipfile.ZipFile) -> Iterator[tuple[str, ArrayHeader]]:
    for name in archive.namelist():
        if name.endswith(".npy"):
            with archive.open(name) as member:
                version = np.lib.format.read_magic(member)
                read = np.lib.format.read_array_header_1_0 if version == (1, 0) else np.lib.format.read_array_header_2_0
                shape, _, dtype = read(member)
            yield name.removesuffix(".npy"), ArrayHeader(dtype, shape)
