"""Transfer input files to the machines of a cluster, and run folders back to the driver."""

from __future__ import annotations

import shutil
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from hashlib import sha256
from pathlib import Path
from typing import Any

from fedsim.core import FedsimError
from fedsim.engine.run.folder import LOCK, OWN, RunFolder
from fedsim.system.files import atomic_folder

Files = dict[str, bytes]
"""The contents of a folder's files, by relative path."""
MEMORY = "memory"
"""The folder of `memory.tier: disk`. It is not transferred, because checkpoints hold the same data."""
PREFIX = "fedsim-share-"
YOUNG_S = 60.0
"""A working folder younger than this may belong to a process that has not locked it yet."""


def pack_folder(folder: Path) -> Files:
    """Return the files of a run's folder. The result is empty if the folder does not exist."""
    files = (path for path in folder.rglob("*") if path.is_file())
    inside = {path.relative_to(folder): path for path in files}
    return {
        place.as_posix(): path.read_bytes() for place, path in inside.items() if place.parts[0] not in (LOCK, MEMORY)
    }


def unpack(files: Mapping[str, bytes], folder: Path) -> None:
    """Write files into a folder."""
    for name, content in files.items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)


def install(files: Files, folder: Path) -> None:
    """Replace a run's files in `folder` atomically. Files that do not belong to the run are kept.

    Raises
    ------
    LockedError : another process is writing a run there.
    DiskError : the disk is full, or the folder cannot be written.
    """
    with atomic_folder(folder) as arriving:
        unpack(files, arriving)
        if folder.is_dir():
            held = RunFolder(folder)
            for item in folder.iterdir():
                if item.name not in OWN:
                    shutil.move(item, arriving / item.name)
            shutil.rmtree(folder)
            held.release()


class SharedInputs:
    """The input files of a study. Each file is uploaded once, however many runs and machines read it.

    `put` uploads a file's content and returns a reference to it.
    """

    def __init__(self, put: Callable[[bytes], Any]) -> None:
        self._put = put
        self._known: dict[str, tuple[str, Any]] = {}

    def get_references(self, paths: Iterable[str]) -> dict[str, tuple[str, Any]]:
        """Return the SHA-256 digest of each file and the reference to its content, by path."""
        found = {}
        for path in paths:
            if path not in self._known:
                content = Path(path).read_bytes()
                self._known[path] = (sha256(content).hexdigest(), self._put(content))
            found[path] = self._known[path]
        return found


def receive_inputs(files: Mapping[str, tuple[str, Any]], get: Callable[[Any], bytes], root: Path) -> None:
    """Write the files below `root` under their paths on the driver, unless this machine already has all of them."""
    if all(_has_digest(path, digest) for path, (digest, _) in files.items()):
        return
    # The leading slash is removed because `root / "/a"` is "/a".
    unpack({path.lstrip("/"): get(content) for path, (_, content) in files.items()}, root)


def _has_digest(path: str, digest: str) -> bool:
    try:
        return sha256(Path(path).read_bytes()).hexdigest() == digest
    except OSError:
        return False


@contextmanager
def working_folder() -> Iterator[Path]:
    """Yield a locked temporary folder, after removing the working folders that killed processes left behind."""
    for left in Path(tempfile.gettempdir()).glob(f"{PREFIX}*"):
        try:
            if time.time() - left.stat().st_mtime < YOUNG_S:
                continue
            held = RunFolder(left)
        except (FedsimError, OSError):  # in use, or owned by another user
            continue
        shutil.rmtree(left, ignore_errors=True)
        held.release()
    with tempfile.TemporaryDirectory(prefix=PREFIX, ignore_cleanup_errors=True) as name:
        held = RunFolder(Path(name))  # the lock keeps other processes from removing it
        try:
            yield Path(name)
        finally:
            held.release()
