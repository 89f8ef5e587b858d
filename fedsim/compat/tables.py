"""The tables of old names."""

from __future__ import annotations

import json
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any


def _read_table(name: str) -> Any:
    return json.loads(Path(__file__).with_name(f"{name}.json").read_bytes())


MOVED: dict[str, str] = _read_table("moved")
"""Old name -> current name. There are three kinds of entries:

- `"old.module": "new.module"`. An entry for a package covers its modules, unless they have their own entries.
- `"module:Old": "module:New"`, for a class, function or constant. If the module on the left has an `__all__`, the old
  name is added to it.
- `"module:Class.old": "module:function"`, for a method that is a function now.

The module on the left may be given by its old or its current name.
"""

RENAMED: dict[str, dict[str, str]] = _read_table("renamed")
"""Module -> old name -> current name, for names that stayed in their module. In a key, only `old` is an old name:

- `old`, for a class, function or constant;
- `Class.old`, for a method or attribute, which subclasses may still override under the old name;
- `function(old)` or `Class.method(old)`, for a keyword argument.
"""

PUBLIC_CLASSES: frozenset[str] = frozenset(_read_table("public_classes"))
"""The classes in `RENAMED` that were public, as `module:Class`. Their methods can be patched under their old names."""

ADDED: dict[str, dict[str, str]] = _read_table("added")
"""Module -> class -> the members gained since its first release. `name()` is a method that gained arguments.

`python -m tests.compat.added_members` writes this table.
"""

FIRST_METRICS: frozenset[str] = frozenset(_read_table("first_metrics"))
"""The metrics of release 0.1. A program may have taken any other name before fedsim did."""


def current_name(module: str) -> str:
    """Return the current name of a module that may have moved.

    >>> current_name("fedsim.core.server.adam")
    'fedsim.optimizers.server.adam'
    """
    prefix = module
    while prefix and prefix not in MOVED:
        prefix = prefix.rpartition(".")[0]
    return MOVED[prefix] + module.removeprefix(prefix) if prefix else module


def resolve(reference: str) -> Any:
    """Import and return the object that `module:name` refers to."""
    module, _, name = reference.partition(":")
    return getattr(import_module(module), name)


@cache
def build_old_name_table() -> dict[str, dict[str, str]]:
    """Return a table {module: {old name: new location}} of all moved and renamed public names."""
    found: dict[str, dict[str, str]] = {module: {} for module in ADDED}
    for old, new in MOVED.items():
        module, _, name = old.partition(":") if ":" in old else old.rpartition(".")
        found.setdefault(current_name(module), {})[name] = new
    for module, names in RENAMED.items():
        for old, new in names.items():
            found.setdefault(module, {})[old] = new if "." in old or "(" in old else f"{module}:{new}"
    return found


@cache
def build_old_submodule_table() -> dict[tuple[str, str], str]:
    """Return a table {(package, old module name): current module name} of all moved modules."""
    parts = ((old.rpartition("."), new) for old, new in MOVED.items() if ":" not in old)
    return {(current_name(package), name): new for (package, _, name), new in parts}
