"""Find and load the native library."""

from __future__ import annotations

import ctypes
import logging
import os
from functools import cache

from fedsim.clients.kernels.native import build

VERSION = "1"
"""How the library and `lowering` round. Any change of a result's bits needs a new version."""
BUILD_COMMAND = "python -m fedsim.clients.kernels.native.build"

log = logging.getLogger(__name__)


@cache
def _open() -> ctypes.CDLL | str:
    path = build.FOLDER / build.name_library(build.hash_sources())
    if not path.exists():
        if any(build.FOLDER.glob(build.name_library("*"))):
            return f"the native library is stale, because its sources have changed; run `{BUILD_COMMAND}`"
        return f"the native library was not built; install a C compiler (GCC or Clang) and run `{BUILD_COMMAND}`"
    try:
        library = ctypes.CDLL(str(path))
        is_supported = library.fedsim_is_supported()
    except (OSError, AttributeError) as error:
        return f"the native library cannot be loaded ({error}); run `{BUILD_COMMAND}`"
    if not is_supported:
        return f"this processor lacks the AVX2 of the native library; `{BUILD_COMMAND} --portable` builds a slow one"
    if library.fedsim_choose_vectors(os.environ.get("FEDSIM_AVX512") != "0"):
        log.warning(
            "the native library uses AVX2, because a matrix product with AVX-512 gave other bits on this machine; "
            "rebuild it with another compiler (CC=... %s), or set FEDSIM_AVX512=0",
            BUILD_COMMAND,
        )
    library.fedsim_name_vectors.restype = ctypes.c_char_p
    library.fedsim_scratch_size.restype = ctypes.c_int64
    library.fedsim_multiply_rows.argtypes = [ctypes.c_void_p] * 3 + [ctypes.c_int64] * 2
    library.fedsim_multiply_and_square.argtypes = [ctypes.c_void_p] * 3 + [ctypes.c_int64] * 2
    library.fedsim_add_rows.argtypes = [ctypes.c_void_p] * 4 + [ctypes.c_int64] * 2
    library.fedsim_add_lane.argtypes = [ctypes.c_void_p, ctypes.c_void_p, ctypes.c_int64, ctypes.c_void_p]
    library.fedsim_sum_rows.argtypes = [ctypes.c_void_p] * 5 + [ctypes.c_int64] * 2
    library.fedsim_weighted_sums.argtypes = [ctypes.c_void_p] * 3 + [ctypes.c_int64] * 3
    return library


def find_library_problem() -> str | None:
    """Return why this process cannot use the library, with the remedy, or None if it can."""
    if os.environ.get("FEDSIM_NATIVE") == "0":
        return "FEDSIM_NATIVE=0 turns the native library off; unset it"
    found = _open()
    return found if isinstance(found, str) else None


def describe_library() -> str | None:
    """Return the library's version, or None if this process cannot use it."""
    return None if find_library_problem() else VERSION


def describe_vectors() -> str | None:
    """Return the instructions that the library uses, such as AVX-512, or None if this process cannot use it."""
    return None if find_library_problem() else str(load_library().fedsim_name_vectors().decode())


def load_library() -> ctypes.CDLL:
    """Return the library, which must be usable."""
    found = _open()
    if isinstance(found, str):
        raise RuntimeError(found)
    return found
