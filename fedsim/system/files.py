"""Atomic writes of files and folders: write under a temporary name, sync, then rename."""

from __future__ import annotations

import errno
import json
import os
import re
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from hashlib import file_digest
from operator import methodcaller
from pathlib import Path
from typing import Any, BinaryIO

from fedsim.core.errors import DiskError, ScenarioError

TEMPORARY_SUFFIX = ".tmp"
"""The suffix of every temporary name. A file with this suffix is never a result."""
_TEMPORARY_NAME = re.compile(r"\.(.+\.\d+|summary\.json|access-[0-9a-f]{16})\.tmp", re.DOTALL)

MAX_NAME_BYTES = 255
"""The maximum length of a file name in bytes."""


def check_path_is_valid(path: Path, what: str) -> Path:
    """Check that `path` is a valid file system path, whether or not it exists, and return it.

    `what` is the command-line option or scenario key that gave the path, for the error message.

    Raises
    ------
    ScenarioError : the name is too long, contains a zero byte, or leads into a loop of links.
    """
    try:
        if any(
            len(os.fsencode(name)) > MAX_NAME_BYTES for name in path.parts
        ):  # `os.stat` misses it in a missing folder
            raise OSError(errno.ENAMETOOLONG, os.strerror(errno.ENAMETOOLONG))
        os.stat(path)
    except (OSError, ValueError) as error:
        if isinstance(error, OSError) and error.errno not in (errno.ENAMETOOLONG, errno.ELOOP, errno.EINVAL):
            return path
        reason = getattr(error, "strerror", None) or error
        raise ScenarioError(f"{what}: {str(path)[:60]!r} is not a valid path: {reason}") from error
    return path


@contextmanager
def reporting_disk_errors(path: Path) -> Iterator[None]:
    """Convert an `OSError` inside this block into a `DiskError` about `path`."""
    try:
        yield
    except OSError as error:
        raise build_write_error(path, error) from error


def build_write_error(path: Path, error: OSError) -> DiskError:
    """Return the error for a failed write, with the path, the reason and the free space."""
    return DiskError(f"{path}: cannot be written: {error.strerror or error} ({_describe_free_space(path)})")


def _describe_free_space(path: Path) -> str:
    folder = next((parent for parent in (path, *path.parents) if parent.is_dir()), Path("/"))
    try:
        return f"{shutil.disk_usage(folder).free} bytes free in {folder}"
    except OSError:
        return f"the free space in {folder} is unknown"


def fsync_folder(folder: Path) -> None:
    """Flush a folder's entries to disk. This does not flush the contents of its files."""
    handle = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)


def atomic_write(path: str | Path, content: bytes | Callable[[BinaryIO], None]) -> None:
    """Write a file so that a reader, even after a crash, finds either the old or the new content.

    This replaces any file. Where a user's file may have the name, use `owned_files` instead.

    Parameters
    ----------
    path : the file to write. A symbolic link is followed. A pipe or a device is written to directly, not atomically.
    content : the bytes, or a function that writes them to an open file. A function need not hold them all in memory.

    Raises
    ------
    DiskError : the disk is full, or the folder is not writable. No temporary file is left behind.
    """
    write = content if callable(content) else methodcaller("write", content)
    with reporting_disk_errors(Path(path)):
        if os.path.exists(path) and not os.path.isfile(path):
            with open(path, "wb") as file:
                write(file)
            return
        final = Path(os.path.realpath(path))
        temporary = final.with_name(f".{final.name}.{os.getpid()}{TEMPORARY_SUFFIX}")
        try:
            with open(temporary, "wb") as file:
                write(file)
                file.flush()
                os.fsync(file.fileno())
            os.replace(temporary, final)  # only after the sync, or a crash could leave a partial file
        except BaseException:
            temporary.unlink(missing_ok=True)
            raise
        fsync_folder(final.parent)


@contextmanager
def create_folder_atomically(path: str | Path) -> Iterator[Path]:
    """Create the folder `path` so that all of its files appear at once. `path` must be missing or empty.

    This context manager yields a temporary folder for the caller to fill. If the `with` block succeeds, the files are
    flushed to disk, and the temporary folder is renamed to `path`. Otherwise the temporary folder is removed.

    Raises
    ------
    DiskError : the disk is full, or the parent folder is not writable.
    """
    final = Path(path)
    temporary = final.with_name(f".{final.name}.{os.getpid()}{TEMPORARY_SUFFIX}")
    with reporting_disk_errors(final):
        shutil.rmtree(temporary, ignore_errors=True)  # left by a killed process with the same ID
        temporary.mkdir(parents=True)
        try:
            yield temporary
            for folder, _, names in os.walk(temporary):
                for name in names:
                    _sync_file(Path(folder) / name)
                fsync_folder(Path(folder))
            os.rename(temporary, final)
        except BaseException:
            shutil.rmtree(temporary, ignore_errors=True)
            raise
        fsync_folder(final.parent)


def _sync_file(path: Path) -> None:
    with open(path, "rb") as file:
        os.fsync(file.fileno())


def is_temporary_name(name: str) -> bool:
    """Return whether a name is one of fedsim's temporary names, such as `.NAME.PID.tmp`."""
    return _TEMPORARY_NAME.fullmatch(name) is not None


def remove_temporary_files(folder: str | Path) -> list[Path]:
    """Remove the temporary files that a killed process left in a folder. No other process may be writing there."""
    leftovers = [item for item in Path(folder).glob(".*") if is_temporary_name(item.name)]
    for item in leftovers:
        if item.is_dir() and not item.is_symlink():
            shutil.rmtree(item, ignore_errors=True)
        else:
            item.unlink(missing_ok=True)
    return leftovers


def hash_file(path: str | Path) -> str:
    """Return the SHA-256 hash of a file's content, in hexadecimal."""
    with open(path, "rb") as file:
        return file_digest(file, "sha256").hexdigest()


def read_json(path: Path) -> dict[str, Any]:
    """Return the object in a JSON file, or {} if the file is missing or damaged."""
    with suppress(OSError, ValueError, RecursionError):
        if isinstance(content := json.loads(path.read_bytes()), dict):
            return content
    return {}
