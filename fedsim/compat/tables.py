"""The tables of old names."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any


def _read_table(name: str) -> Any:
    return json.loads(Path(__file__).with_name(f"{name}.json").read_bytes())


RENAMED: dict[str, dict[str, str]] = _read_table("renamed")
"""Module -> old name -> current name, for names that stayed in their module. In a key, only `old` is an old name:

- `old`, for a class, function or constant;
- `Class.old`, for a method or attribute, which subclasses may still override under the old name;
- `function(old)` or `Class.method(old)`, for a keyword argument.
"""
