"""Pickles of others, of which nothing is believed but lists, mappings, text, numbers and arrays of them."""

from __future__ import annotations

import io
import pickle
from typing import Any

import numpy as np

_RECONSTRUCT, _SCALAR = np.empty(0, np.uint8).__reduce__()[0], np.float64(0).__reduce__()[0]


def _latin1(text: str, encoding: str) -> bytes:
    """Stand in for `_codecs.encode`, as which Python 3 writes bytes for Python 2."""
    if encoding != "latin1":
        raise pickle.UnpicklingError(f"it encodes text as {encoding}")
    return text.encode("latin1")


_ALLOWED = {
    ("numpy", "ndarray"): np.ndarray,
    ("numpy", "dtype"): np.dtype,
    **{(f"numpy.{core}.multiarray", "_reconstruct"): _RECONSTRUCT for core in ("core", "_core")},
    **{(f"numpy.{core}.multiarray", "scalar"): _SCALAR for core in ("core", "_core")},
    ("_codecs", "encode"): _latin1,
}


class _Unpickler(pickle.Unpickler):
    """Knows arrays and nothing else: a pickle that names any other class or function is refused before it is called."""

    def find_class(self, module: str, name: str) -> Any:
        """Return what arrays are made of."""
        found = _ALLOWED.get((module, name))
        if found is None:
            raise pickle.UnpicklingError(f"it asks for {module}.{name}, which no array needs")
        return found


def unpickled(content: bytes) -> Any:
    """Return what a pickle holds; text of Python 2 as bytes. Raises any Exception for one that is damaged or refused.

    >>> unpickled(pickle.dumps({"a": [1, 2.5]}))
    {'a': [1, 2.5]}
    """
    return _Unpickler(io.BytesIO(content), encoding="bytes").load()


def word(key: object) -> str:
    """Return a key as text; Python 2's are bytes."""
    return key.decode("latin1") if isinstance(key, bytes) else str(key)
