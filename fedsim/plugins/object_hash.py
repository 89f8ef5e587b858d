"""Hash the state of a Python object, to detect that it was modified in place."""

from __future__ import annotations

import marshal
import pickle
import random
import sys
from collections.abc import Iterator
from contextlib import suppress
from hashlib import sha256
from types import CodeType, FunctionType, ModuleType
from typing import Any

PROTOCOL = 5
"""The first pickle protocol that writes arrays without copying them."""


def hash_object_contents(target: Any) -> str:
    """Return a hash of everything an object holds: values, arrays, and the code and closures of functions.

    Do not compare hashes from different processes: objects that cannot be pickled, such as open files, are hashed by
    their memory address. Return an empty string if hashing fails.
    """
    writer = _HashingWriter()
    try:
        _ContentHashingPickler(writer, protocol=PROTOCOL).dump(target)
    except Exception:  # a user's object can raise anything
        return ""
    return writer.sum.hexdigest()


def has_random_generator(target: Any) -> bool:
    """Return whether an object holds a random generator of Python, NumPy or PyTorch, or cannot be inspected."""
    finder = _RandomGeneratorFinder(_HashingWriter(), protocol=PROTOCOL)
    try:
        finder.dump(target)
    except Exception:  # a user's object can raise anything
        return True
    return finder.found


class _HashingWriter:
    """A file-like object that hashes what is written to it."""

    def __init__(self) -> None:
        self.sum = sha256()

    def write(self, data: Any) -> int:
        self.sum.update(data)
        return len(data)


class _ContentHashingPickler(pickle.Pickler):
    """A pickler whose output is only hashed, to detect whether an object has changed.

    The output is never unpickled, so classes and functions that cannot be imported are accepted too.
    """

    def reducer_override(self, value: Any) -> Any:
        """Tell pickle how to serialize an object for hashing, even if it is a local function or an open file."""
        if isinstance(value, ModuleType):
            return str, (value.__name__,)
        if isinstance(value, FunctionType | type):
            if _is_importable_by_name(value):
                return NotImplemented
            contents = (
                dict(_list_function_dependencies(value)) if isinstance(value, FunctionType) else dict(vars(value))
            )
            # The contents go into the third item (the state), because pickle can handle reference cycles there.
            return str, (f"{value.__qualname__} {id(value)}",), contents
        try:
            return value.__reduce_ex__(PROTOCOL)
        except Exception:  # a lock, a generator, an open file
            return str, (f"{type(value).__qualname__} {id(value)}",)


class _RandomGeneratorFinder(_ContentHashingPickler):
    """A pickler that records whether the pickled object contains a random generator."""

    found = False

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, random.Random) or type(value).__name__ in ("Generator", "RandomState"):
            self.found = True
        return super().reducer_override(value)


def _is_importable_by_name(value: Any) -> bool:
    """Return whether a function or class can be imported by name from a module file, as pickle requires."""
    resolved: Any = sys.modules.get(value.__module__ or "")
    if resolved is None or value.__module__ == "__main__" or not getattr(resolved, "__file__", None):
        return bool(value.__module__ == "builtins")
    for name in value.__qualname__.split("."):
        resolved = getattr(resolved, name, None)
    return bool(resolved is value)


def _list_function_dependencies(function: FunctionType) -> Iterator[tuple[str, Any]]:
    """Yield what a function depends on: its code, defaults, attributes, closure and the globals that it uses."""
    yield "code", marshal.dumps(function.__code__)
    yield "given", (function.__defaults__, function.__kwdefaults__, vars(function))
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # not filled yet
            yield f"of {name}", cell.cell_contents
    variables = function.__globals__
    yield from (
        (name, variables[name]) for name in sorted(_collect_used_global_names(function.__code__)) if name in variables
    )


def _collect_used_global_names(code: CodeType) -> set[str]:
    inner = (_collect_used_global_names(part) for part in code.co_consts if isinstance(part, CodeType))
    return {*code.co_names}.union(*inner)
