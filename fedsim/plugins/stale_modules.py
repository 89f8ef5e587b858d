"""Detect modules whose file was edited after Python imported them.

A notebook that has imported a file keeps using the old classes after the file is saved again. Sources are compared by
the code that they compile to, and never with live functions, which decorators may have changed.
"""

from __future__ import annotations

import marshal
import os
import sys
from collections.abc import Collection
from importlib.machinery import SourceFileLoader
from importlib.util import MAGIC_NUMBER
from types import CodeType, ModuleType
from typing import Any
from weakref import WeakKeyDictionary

_first_sources: WeakKeyDictionary[ModuleType, tuple[Any, bytes]] = WeakKeyDictionary()
"""Each module's source when it was first checked, with its spec, which is replaced on a reload."""


def find_files_edited_since_import(files: Collection[str]) -> list[str]:
    """Return the files among `files` that were edited after this process imported them."""
    modules = [m for m in list(sys.modules.values()) if isinstance(m, ModuleType)]
    edited = (
        str(vars(module).get("__file__"))
        for module in modules
        if vars(module).get("__file__") in files and _was_module_edited_since_import(module)
    )
    return sorted({*edited})


def _was_module_edited_since_import(module: ModuleType) -> bool:
    try:
        with open(str(module.__file__), "rb") as stream:
            text = stream.read()
            written = int(os.fstat(stream.fileno()).st_mtime)
    except OSError:
        return False  # deleted, or on another machine, where it was hashed
    spec, before = _first_sources.get(module, (None, None))
    if before is not None and spec is module.__spec__:
        return text != before and _compile_source(text) != _compile_source(before)
    cached = _read_cached_bytecode(module, written, len(text))
    if cached is not None and cached != _compile_source(text):
        return True
    _first_sources[module] = module.__spec__, text
    return False


def _compile_source(text: bytes) -> CodeType | None:
    try:
        return _strip_line_numbers(compile(text, "", "exec", dont_inherit=True))
    except (SyntaxError, ValueError):
        return None


def _read_cached_bytecode(module: ModuleType, written: int, size: int) -> CodeType | None:
    """Return the bytecode that a module had before its file was edited, by reading it from `__pycache__`.

    Return None if the file has not been edited, judging by its modification time and size. Also return None if the
    cached bytecode cannot be trusted, for example because bytecode caching is turned off.
    """
    spec = module.__spec__
    # Other loaders, such as pytest's, rewrite the code that they compile.
    if spec is None or type(spec.loader) is not SourceFileLoader or not spec.cached or sys.dont_write_bytecode:
        return None
    try:
        with open(spec.cached, "rb") as stream:
            data = stream.read()
    except OSError:
        return None
    stamps = b"".join((number & 0xFFFFFFFF).to_bytes(4, "little") for number in (0, written, size))
    if data[:4] != MAGIC_NUMBER or data[4:16] == stamps or not os.access(os.path.dirname(spec.cached), os.W_OK):
        return None
    return _strip_line_numbers(marshal.loads(data[16:]))


def _strip_line_numbers(code: CodeType) -> CodeType:
    """Return a code object without line numbers, so that editing a comment does not count as a changed module."""
    constants = tuple(
        _strip_line_numbers(constant) if isinstance(constant, CodeType) else constant for constant in code.co_consts
    )
    return code.replace(co_firstlineno=1, co_linetable=b"", co_filename="", co_consts=constants)
