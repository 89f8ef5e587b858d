"""Up to release 0.12, UTF-16, UTF-32 and cp1252 were detected. Today a file's key `encoding` names them."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from fedsim.core.errors import ScenarioError
from fedsim.scenario.migrations.stored_run import StoredRun

_TEXT_FILES = {
    ("dataset", "table"): ("path", "test_path"),
    ("dataset", "text"): ("path",),
    ("kind", "indices"): ("path",),
    ("kind", "trace"): ("file",),
    ("kind", "schedule"): ("file",),
    ("kind", "edges"): ("path",),
    ("law", "table"): ("file",),
}
"""The keys that name text files, by the kind of their section. `devices` has one too."""
_BINARY = (b"PK\x03\x04", b"PAR1", b"\x93NUMPY", b"\x80")
"""The starts of a workbook or a schedule, Parquet, an array and a pickle."""


def write_detected_encodings(scenario: dict[str, Any], stored: StoredRun) -> None:
    """Write `encoding` into each section whose files need it."""
    for place, section in _list_sections(scenario, ()):
        keys = [key for (tag, kind), keys in _TEXT_FILES.items() if section.get(tag) == kind for key in keys]
        if place[-1:] == ("devices",):
            keys.append("file")
        if section.get("encoding") is None:
            paths = [path for key in keys if section.get(key) for path in stored.find_inputs(".".join((*place, key)))]
            if encoding := next(filter(None, map(_detect, _list_files(paths))), None):
                section["encoding"] = encoding


def _list_sections(value: Any, place: tuple[str, ...]) -> Iterator[tuple[tuple[str, ...], dict[str, Any]]]:
    if isinstance(value, dict):
        yield place, value
    if isinstance(value, dict | list):
        for key, inner in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _list_sections(inner, (*place, str(key)))


def _list_files(paths: list[Path]) -> list[Path]:
    from fedsim.tabular.folders import list_table_files

    return [file for path in paths for file in (list_table_files(path) if path.is_dir() else [path])]


def _detect(path: Path) -> str | None:
    from fedsim.tabular.decoding import is_utf8, read_bytes

    content = b""
    with suppress(ScenarioError):
        content = read_bytes(path)
    # GraphML declares its own encoding.
    if content.startswith(_BINARY) or b"<graphml" in content[:16384]:
        return None
    # The library looks at the byte order mark, or else at the zeros among the first bytes.
    encoding = json.detect_encoding(content)
    if not encoding.startswith("utf-8"):
        return encoding
    if not is_utf8(content):
        return "cp1252"
    return "utf-8" if b"\0" in content else None
