"""Load untrusted pickles that contain only lists, dicts, strings, numbers and NumPy arrays."""

from __future__ import annotations

import io
import pickle
from typing import Any

import numpy as np

_RECONSTRUCT = np.empty(0, np.uint8).__reduce__()[0]
_SCALAR = np.float64(0).__reduce__()[0]
# Protocol 5, the default from Python 3.14 on, rebuilds arrays with another function.
_FROM_BUFFER = np.zeros(1).__reduce_ex__(5)[0]


def _encode_latin1(text: str, encoding: str) -> bytes:
    """Encode text as latin1 bytes while an untrusted pickle is loaded, and reject every other encoding.

    Pickles call `_codecs.encode` to rebuild bytes objects. This function is a restricted replacement for it.
    """
    if encoding != "latin1":
        raise pickle.UnpicklingError(f"the pickle uses the encoding {encoding}; only latin1 is allowed")
    return text.encode("latin1")


_ALLOWED = {
    ("numpy", "ndarray"): np.ndarray,
    ("numpy", "dtype"): np.dtype,
    **{(f"numpy.{core}.multiarray", "_reconstruct"): _RECONSTRUCT for core in ("core", "_core")},
    **{(f"numpy.{core}.multiarray", "scalar"): _SCALAR for core in ("core", "_core")},
    **{(f"numpy.{core}.numeric", "_frombuffer"): _FROM_BUFFER for core in ("core", "_core")},
    ("_codecs", "encode"): _encode_latin1,
}


class _RestrictedUnpickler(pickle.Unpickler):
    """An unpickler for untrusted files, which allows only the classes and functions that rebuild NumPy arrays."""

    def find_class(self, module: str, name: str) -> Any:
        """Return the class or function that a pickle refers to. Raise UnpicklingError if it is not allowed."""
        allowed = _ALLOWED.get((module, name))
        if allowed is None:
            raise pickle.UnpicklingError(f"the pickle refers to {module}.{name}; for safety, only arrays are allowed")
        return allowed


def load_safe_pickle(content: bytes) -> Any:
    """Load an untrusted pickle that contains only plain data and NumPy arrays, without running its code.

    Python 2 strings are loaded as bytes. A malformed pickle can raise any exception.

    >>> load_safe_pickle(pickle.dumps({"a": [1, 2.5]}))
    {'a': [1, 2.5]}
    """
    return _RestrictedUnpickler(io.BytesIO(content), encoding="bytes").load()


def decode_pickle_key(key: object) -> str:
    """Convert a key of an unpickled dict to a string. Keys that Python 2 pickled are loaded as bytes."""
    return key.decode("latin1") if isinstance(key, bytes) else str(key)
