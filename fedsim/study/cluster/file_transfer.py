"""What travels between machines: the files that runs read, and the folders that they leave."""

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
"""The files of a folder by their paths in it."""
MEMORY = "memory"
"""What hosts keep on disk while they train; checkpoints have it, too."""
PREFIX = "fedsim-share-"
YOUNG_S = 60.0
"""A folder of this age may belong to a process that has not locked it yet."""


def packed(folder: Path) -> Files:
    """Return what lies in a run's folder; nothing where there is none."""
    files = (path for path in folder.rglob("*") if path.is_file())
    inside = {path.relative_to(folder): path for path in files}
    return {
        place.as_posix(): path.read_bytes() for place, path in inside.items() if place.parts[0] not in (LOCK, MEMORY)
    }


def unpacked(files: Mapping[str, bytes], folder: Path) -> None:
    """Write files into a folder."""
    for name, content in files.items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)


def land(files: Files, folder: Path) -> None:
    """Put a run's folder where it belongs, whole or not at all; what else lies there stays.

    Raises
    ------
    LockedError : another process is writing a run there. DiskError : the disk is full, or the place cannot be written.
    """
    with atomic_folder(folder) as arriving:
        unpacked(files, arriving)
        if folder.is_dir():
            held = RunFolder(folder)
            for item in folder.iterdir():
                if item.name not in OWN:
                    shutil.move(item, arriving / item.name)
            shutil.rmtree(folder)
            held.release()


class Sent:
    """Files that go along with a study's runs, each once for all machines, whoever runs what.

    `put` makes a file's content available to them and returns what stands for it.
    """

    def __init__(self, put: Callable[[bytes], Any]) -> None:
        self._put = put
        self._known: dict[str, tuple[str, Any]] = {}

    def of(self, paths: Iterable[str]) -> dict[str, tuple[str, Any]]:
        """Return the sha256 of each file, and what stands for its content."""
        found = {}
        for path in paths:
            if path not in self._known:
                content = Path(path).read_bytes()
                self._known[path] = (sha256(content).hexdigest(), self._put(content))
            found[path] = self._known[path]
        return found


def received(files: Mapping[str, tuple[str, Any]], get: Callable[[Any], bytes], root: Path) -> None:
    """Write files below `root`, by the paths that they have where they come from; none when all are here already."""
    if all(_holds(path, digest) for path, (digest, _) in files.items()):
        return
    # root / "/a" would be /a itself
    unpacked({path.lstrip("/"): get(content) for path, (_, content) in files.items()}, root)


def _holds(path: str, digest: str) -> bool:
    try:
        return sha256(Path(path).read_bytes()).hexdigest() == digest
    except OSError:
        return False


@contextmanager
def workplace() -> Iterator[Path]:
    """Yield a temporary folder of this machine; what killed processes left of theirs is cleared away first."""
    for left in Path(tempfile.gettempdir()).glob(f"{PREFIX}*"):
        try:
            if time.time() - left.stat().st_mtime < YOUNG_S:
                continue
            held = RunFolder(left)
        except (FedsimError, OSError):  # somebody works there, or it is not ours
            continue
        shutil.rmtree(left, ignore_errors=True)
        held.release()
    with tempfile.TemporaryDirectory(prefix=PREFIX, ignore_cleanup_errors=True) as name:
        held = RunFolder(Path(name))  # the lock tells others that somebody works here
        try:
            yield Path(name)
        finally:
            held.release()
