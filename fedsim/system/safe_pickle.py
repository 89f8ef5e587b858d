"""Load untrusted pickles that contain only lists, dicts, strings, numbers and NumPy arrays."""

from __future__ import annotations

import io
import pickle
from typing import Any

import numpy as np

_RECONSTRUCT, _SCALAR = np.empty(0, np.uint8).__reduce__()[0], np.float64(0).__reduce__()[0]


def _encode_latin1(text: str, encoding: str) -> bytes:
    """Stand in for `_codecs.encode`, which pickles use to store bytes, and allow only the latin1 encoding."""
    if encoding != "latin1":
        raise pickle.UnpicklingError(f"the pickle uses the encoding {encoding}; only latin1 is allowed")
    return text.encode("latin1")


_ALLOWED = {
    ("numpy", "ndarray"): np.ndarray,
    ("numpy", "dtype"): np.dtype,
    **{(f"numpy.{core}.multiarray", "_reconstruct"): _RECONSTRUCT for core in ("core", "_core")},
    **{(f"numpy.{core}.multiarray", "scalar"): _SCALAR for core in ("core", "_core")},
    ("_codecs", "encode"): _encode_latin1,
}


class _Unpickler(pickle.Unpickler):
    """Rejects every class and function that is not needed to rebuild an array, before it can be called."""

    def find_class(self, module: str, name: str) -> Any:
        """Return an allowed class or function, or raise UnpicklingError."""
        allowed = _ALLOWED.get((module, name))
        if allowed is None:
            raise pickle.UnpicklingError(f"the pickle refers to {module}.{name}; only arrays are allowed")
        return allowed


def load_safe_pickle(content: bytes) -> Any:
    """Return the content of a pickle, with Python 2 strings as bytes. A bad pickle can raise any exception.

    >>> load_safe_pickle(pickle.dumps({"a": [1, 2.5]}))
    {'a': [1, 2.5]}
    """
    return _Unpickler(io.BytesIO(content), encoding="bytes").load()


def decode_pickle_key(key: object) -> str:
    """Return a dict key as a string. Keys written by Python 2 are loaded as bytes."""
    return key.decode("latin1") if isinstance(key, bytes) else str(key)
