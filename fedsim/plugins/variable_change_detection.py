"""Detect state that user code keeps between calls, by hashing its objects and module variables.

Such state depends on which clients a process trained before, so results would differ between engines. Anything that a
result depends on must be a parameter, a buffer or client state.
"""

from __future__ import annotations

import os
import pickle
import sys
from collections import deque
from collections.abc import Collection, Iterator, Mapping
from copyreg import dispatch_table
from enum import EnumType
from hashlib import blake2b
from itertools import count
from random import Random
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any, cast
from zlib import crc32

import numpy as np

from fedsim.plugins.source_files import is_library_file

MAX_HASHED_BYTES = 1 << 20
"""If a value takes more bytes than this, not counting its arrays, only its length and its beginning are hashed."""
PLAIN = (
    *(bool, int, float, complex, str, bytes, type(None)),
    *(list, tuple, dict, set, frozenset, deque, SimpleNamespace, count),
)
"""The types that count as data, in addition to arrays, tensors, modules and generators."""
CODE = (FunctionType, BuiltinFunctionType, MethodType, ModuleType, type)


def hash_variables(values: Mapping[str, Any], known: Collection[int] = ()) -> dict[str, bytes]:
    """Hash each variable in `values`, so that a later call can detect whether user code has changed it.

    An array is hashed with all its contents. For an opaque object, such as an open file, only the type is hashed.
    To ignore changes inside an object, such as a model's parameter, list the object's `id()` in the argument `known`.

    >>> one, other = hash_variables({"a": [1, 2], "b": None}), hash_variables({"a": [1, 3], "b": None})
    >>> one["a"] == other["a"], one["b"] == other["b"]
    (False, True)
    """
    return {name: _hash_user_variable(value, known) for name, value in values.items()}


def find_changed_variable_names(before: Mapping[str, bytes], after: Mapping[str, bytes]) -> list[str]:
    """Return the names of the variables that are new or have changed between two snapshots of user code's state.

    `before` and `after` map each variable's name to the hash of its value.
    """
    return [name for name, value in after.items() if before.get(name) != value]


def hash_module_variables(owner: Any) -> dict[str, bytes]:
    """Hash the global variables of the user's source files that an object or a function depends on.

    Comparing the hashes from two calls shows whether user code has changed a global variable.
    """
    return {
        f"{name} in {file}": digest
        for file, variables in _collect_module_variables(owner)
        for name, digest in hash_variables(variables).items()
    }


def _collect_module_variables(owner: Any) -> Iterator[tuple[str, Mapping[str, Any]]]:
    """Yield (file name, global variables) for each of the user's source files that a plugin depends on.

    These files are the one that defines the plugin's function or class, and the user's files that it imports. The
    attributes of classes in these files are included with the global variables.
    """
    first = getattr(owner if isinstance(owner, FunctionType) else type(owner), "__module__", None)
    waiting = [first]
    seen = set()
    while waiting:
        name = waiting.pop()
        if not name or name in seen or is_library_file(file := _get_module_file(name)):
            continue
        seen.add(name)
        variables = dict(vars(sys.modules[name]))
        classes = (value for value in variables.values() if isinstance(value, type) and value.__module__ == name)
        # Skip enumerations: they cache combinations of their members on first use.
        spaces = {f"{value.__name__}.": vars(value).copy() for value in classes if not isinstance(value, EnumType)}
        yield (
            os.path.basename(file),
            {
                f"{space}{key}": value
                for space, names in ({"": variables} | spaces).items()
                for key, value in names.items()
                if not key.startswith("__")
                and (is_builtin_or_numeric_object(value) or is_instance_of_user_class(value))
            },
        )
        waiting += [
            value.__name__ if isinstance(value, ModuleType) else value.__module__
            for value in variables.values()
            if isinstance(value, CODE) and not isinstance(value, MethodType | BuiltinFunctionType)
        ]


def is_builtin_or_numeric_object(value: Any) -> bool:
    """Return whether a value is a built-in value or container, an array, an `nn.Module` or a random generator."""
    if isinstance(value, (*PLAIN, np.ndarray, np.generic, np.random.Generator, Random)):
        return True
    torch = sys.modules.get("torch")
    return torch is not None and isinstance(value, torch.Tensor | torch.nn.Module | torch.Generator)


def is_instance_of_user_class(value: Any) -> bool:
    """Return whether a value's class is defined in user code."""
    return is_user_class(type(value))


def is_user_class(cls: type) -> bool:
    """Return whether a class is defined in user code."""
    return not is_library_file(_get_module_file(cls.__module__))


def _get_module_file(module: str) -> str:
    return str(getattr(sys.modules.get(module), "__file__", None) or "<none>")


def _hash_user_variable(value: Any, known: Collection[int]) -> bytes:
    for fast in (True, False):
        sink = _SizeLimitedHashWriter()
        reader = _VariableHashingPickler(sink, known)
        # Without pickle's memo, equal values give equal bytes even if they share parts. Cycles need the memo.
        reader.fast = fast
        try:
            reader.dump(value)
        except _TooLargeToHashError:
            sink.digest.update(str(len(value) if hasattr(value, "__len__") else "").encode())
        except Exception:  # a reference cycle
            continue
        return sink.digest.digest()
    return b""


class _TooLargeToHashError(Exception):
    """A variable of user code exceeds `MAX_HASHED_BYTES`, so it cannot be hashed completely to detect changes."""


class _SizeLimitedHashWriter:
    def __init__(self) -> None:
        self.digest = blake2b(digest_size=16)
        self.size = 0

    def write(self, data: Any) -> None:
        self.size += len(data)
        if self.size > MAX_HASHED_BYTES:
            raise _TooLargeToHashError
        self.digest.update(data)


class _VariableHashingPickler(pickle.Pickler):
    """A pickler that serializes the state of user code for hashing, so that changes to it can be detected.

    It represents functions and classes by their source location, and arrays and tensors by a checksum.
    """

    def __init__(self, sink: _SizeLimitedHashWriter, known: Collection[int]) -> None:
        super().__init__(sink, protocol=5)
        self._ignored_ids = known
        self._torch = cast(Any, sys.modules.get("torch"))
        self._checksums: dict[int, tuple[Any, int]] = {}

    def reducer_override(self, value: Any) -> Any:
        """Replace an object by a short summary, such as a tensor's checksum, while a plugin's variables are hashed."""
        # pickle does not call this method for numbers, strings and built-in containers, so those are hashed quickly.
        if value is tuple or type(value) in dispatch_table:  # the results below are built with `tuple`
            return NotImplemented
        if id(value) in self._ignored_ids:
            return tuple, (("same", id(value)),)
        if isinstance(value, CODE):
            # A function that is redefined in every call counts as the same function.
            code = getattr(value, "__code__", None)
            location = None if code is None else (code.co_filename, code.co_firstlineno)
            return tuple, ((getattr(value, "__qualname__", value.__name__), location),)
        try:
            reduced = self._convert_value_for_hashing(value)
        except Exception:  # a lock, an open file
            reduced = type(value).__qualname__
        return (tuple, ((reduced,),)) if isinstance(reduced, str) else reduced

    def _convert_value_for_hashing(self, value: Any) -> Any:
        if isinstance(value, np.memmap) and not value.flags.writeable:  # read-only, and possibly huge
            return "mapped"
        if isinstance(value, np.ndarray) and not value.dtype.hasobject:
            return tuple, ((value.dtype.str, value.shape, self._compute_checksum(value)),)
        torch = self._torch
        if torch is not None and isinstance(value, torch.Tensor):
            return tuple, ((str(value.dtype), tuple(value.shape), self._compute_checksum(value)),)
        if torch is not None and isinstance(value, torch.Generator):
            return tuple, ((_compute_checksum(value.get_state().numpy()),),)
        if torch is not None and isinstance(value, torch.nn.Module):
            # Leave out the training mode, which is set before each use, and the many empty hook tables.
            attributes = {n: v for n, v in vars(value).items() if n != "training" and (not isinstance(v, dict) or v)}
            return tuple, ((attributes,),)
        return value.__reduce_ex__(5)

    def _compute_checksum(self, value: Any) -> int:
        if id(value) not in self._checksums:
            array = value
            if not isinstance(value, np.ndarray):
                array = value.detach().cpu().contiguous().reshape(-1).view(self._torch.uint8).numpy()
            self._checksums[id(value)] = value, _compute_checksum(array)  # keep a reference, or its id could be reused
        return self._checksums[id(value)][1]


def _compute_checksum(values: np.ndarray[Any, Any]) -> int:
    flat = np.ascontiguousarray(values).reshape(-1).view(np.uint8)
    if flat.nbytes <= MAX_HASHED_BYTES:
        return crc32(flat.data)
    blocks = flat[: flat.nbytes // 4096 * 4096].view(np.uint64).reshape(-1, 512)
    return crc32(flat[blocks.nbytes :].data, crc32(blocks.sum(axis=1).data))
