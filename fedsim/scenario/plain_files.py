"""Parse scenario files without loading them, which would import their plugins and fail for unrelated edits."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import yaml

from fedsim.core.config.input_files import resolve_path
from fedsim.scenario.path_variables import expand_path

MAX_FILE_BYTES = 2**20


def parse_with_bases(file: Path, parse: Callable[[bytes], Any], seen: set[Path]) -> Iterator[dict[str, Any]]:
    """Yield the settings of a file, and then those of its bases, in order of precedence. Skip what cannot be read."""
    with suppress(OSError, ValueError, RecursionError, RuntimeError, yaml.YAMLError):
        if file.resolve() in seen or not file.is_file() or file.stat().st_size > MAX_FILE_BYTES:
            return
        seen.add(file.resolve())
        settings = parse(file.read_bytes())
        if not isinstance(settings, dict):
            return
        yield settings
        bases = settings.get("extends", [])
        folder = str(file.parent)
        for base in reversed(bases if isinstance(bases, list) else [bases]):
            yield from parse_with_bases(resolve_path(expand_path(str(base), folder)[0], folder), parse, seen)
