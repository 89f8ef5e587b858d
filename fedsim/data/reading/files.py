"""Find and read the files of a dataset. Errors say which file is expected where."""

from __future__ import annotations

import gzip
import zlib
from collections.abc import Hashable, Iterator, Mapping, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any, Protocol

from fedsim.core import ScenarioError

MAX_CHECKED_BYTES = 1 << 28
"""Scenario validation checks a dataset's files for damage only if they have at most this many bytes in total."""


class FileDataset(Hashable, Protocol):
    """The interface of a dataset config whose files fedsim can read before a run, to check them for damage.

    The config must be hashable, because the result of the check is cached.
    """

    def read_arrays(self, folder: str) -> Any:
        """Return the content of the dataset's files. Raise ScenarioError if a file is damaged."""


def check_file_integrity(
    data: FileDataset, folder: str, files: Sequence[Path], max_bytes: int = MAX_CHECKED_BYTES
) -> Iterator[str]:
    """Yield an error message if one of a dataset's files is damaged.

    To save time, the check is skipped if the files are larger than `max_bytes` in total.
    """
    states = [path.stat() for path in files]
    if sum(state.st_size for state in states) <= max_bytes:
        yield from _find_read_errors(
            data, folder, tuple((state.st_ino, state.st_size, state.st_mtime_ns) for state in states)
        )


@lru_cache(maxsize=32)
def _find_read_errors(data: FileDataset, folder: str, _: tuple[tuple[int, int, int], ...]) -> tuple[str, ...]:
    """Try to read a dataset's files, and return any error message. The result is cached until a file changes."""
    try:
        data.read_arrays(folder)
    except ScenarioError as error:
        return (str(error).removeprefix("data.path: "),)
    return ()


def check_files_exist(folder: Path, files: Mapping[str, Sequence[str]]) -> Iterator[str]:
    """Yield a message for each missing file. `files` maps a description to the accepted file names."""
    if not folder.is_dir():
        expected = ", ".join(names[0] for names in files.values())
        kind = "is a file, not a folder" if folder.exists() else "does not exist"
        yield f"{folder} {kind}; expected a folder with {expected}"
        return
    for description, names in files.items():
        if not any((folder / name).is_file() for name in names):
            yield f"{description} not found in {folder}: expected {' or '.join(names[:2])}"


def find_required_files(folder: Path, files: Mapping[str, Sequence[str]]) -> list[Path]:
    """Return the path of each required data file in a folder. Raise a ScenarioError that lists all missing files."""
    problems = [f"data.path: {message}" for message in check_files_exist(folder, files)]
    if problems:
        raise ScenarioError("\n".join(problems))
    return [next(folder / name for name in names if (folder / name).is_file()) for names in files.values()]


def read_file_bytes(path: Path) -> bytes:
    """Return a file's bytes, decompressed if its name ends in .gz."""
    try:
        content = path.read_bytes()
        return gzip.decompress(content) if path.suffix == ".gz" else content
    except (OSError, EOFError, zlib.error) as error:
        problem = getattr(error, "strerror", None) or error
        raise ScenarioError(f"data.path: {path} cannot be read, or is damaged: {problem}") from error
