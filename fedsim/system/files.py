"""Files that are either whole or not there: write under a temporary name, sync, rename once."""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from fedsim.core.errors import DiskError, ScenarioError

TEMPORARY = ".tmp"
"""Ending of every temporary name; what carries it is never a result."""


LONGEST = 255
"""Bytes that a file system gives a name."""


def possible(path: Path, what: str) -> Path:
    """Return a path that there can be, whether anything is there or not; `what` says where it was given.

    Raises
    ------
    ScenarioError : the system takes no such name: one that is too long, or holds a zero byte.
    """
    try:
        if any(len(os.fsencode(name)) > LONGEST for name in path.parts):  # the system sees that only in folders it has
            raise OSError(errno.ENAMETOOLONG, os.strerror(errno.ENAMETOOLONG))
        os.stat(path)
    except (OSError, ValueError) as error:
        if isinstance(error, OSError) and error.errno not in (errno.ENAMETOOLONG, errno.ELOOP, errno.EINVAL):
            return path
        reason = getattr(error, "strerror", None) or error
        raise ScenarioError(f"{what}: {str(path)[:60]!r} cannot be a folder or file: {reason}") from error
    return path


@contextmanager
def told_plainly(path: Path) -> Iterator[None]:
    """Turn an operating system's refusal inside this block into a `DiskError`."""
    try:
        yield
    except OSError as error:
        raise unwritable(path, error) from error


def unwritable(path: Path, error: OSError) -> DiskError:
    """Return what an operating system's refusal to write means: the path, the reason and the room left."""
    return DiskError(f"{path}: cannot be written: {error.strerror or error} ({_room(path)})")


def _room(path: Path) -> str:
    folder = next((place for place in (path, *path.parents) if place.is_dir()), Path("/"))
    try:
        return f"{shutil.disk_usage(folder).free} bytes free in {folder}"
    except OSError:
        return f"{folder} does not say how much is free"


def sync_folder(folder: Path) -> None:
    """Make the names inside a folder durable (files are synced one by one)."""
    handle = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)


def atomic_write(path: str | Path, content: bytes) -> None:
    """Write a file so that a reader, or a crash at any moment, finds the old content or the new, never a part.

    A link stays one, and a pipe or device is written to. Raises `DiskError` when the disk is full or the folder cannot
    be written; no temporary file is left then.
    """
    with told_plainly(Path(path)):
        if os.path.exists(path) and not os.path.isfile(path):
            Path(path).write_bytes(content)
            return
        final = Path(os.path.realpath(path))
        temporary = final.with_name(f".{final.name}.{os.getpid()}{TEMPORARY}")
        try:
            with open(temporary, "wb") as file:
                file.write(content)
                file.flush()
                os.fsync(file.fileno())
            os.replace(temporary, final)  # after the sync: after a crash a name must not stand for half a file
        except BaseException:
            temporary.unlink(missing_ok=True)
            raise
        sync_folder(final.parent)


@contextmanager
def atomic_folder(path: str | Path) -> Iterator[Path]:
    """Yield a fresh temporary folder; on a clean exit every file in it is synced and the folder gets its final name.

    The rename is the commit: before it there is nothing under `path`, after it everything. `path` must not exist.
    Raises `DiskError` when the disk is full or the parent cannot be written; the temporary folder is removed then.
    """
    final = Path(path)
    temporary = final.with_name(f".{final.name}.{os.getpid()}{TEMPORARY}")
    with told_plainly(final):
        shutil.rmtree(temporary, ignore_errors=True)  # a killed process of this number may have left one
        temporary.mkdir(parents=True)
        try:
            yield temporary
            for folder, _, names in os.walk(temporary):
                for name in names:
                    _sync_file(Path(folder) / name)
                sync_folder(Path(folder))
            os.rename(temporary, final)
        except BaseException:
            shutil.rmtree(temporary, ignore_errors=True)
            raise
        sync_folder(final.parent)


def _sync_file(path: Path) -> None:
    with open(path, "rb") as file:
        os.fsync(file.fileno())


def remove_temporaries(folder: str | Path) -> list[Path]:
    """Remove what a killed process left under temporary names in a folder that nobody else is writing."""
    found = list(Path(folder).glob(f".*{TEMPORARY}"))
    for item in found:
        if item.is_dir() and not item.is_symlink():
            shutil.rmtree(item, ignore_errors=True)
        else:
            item.unlink(missing_ok=True)
    return found
