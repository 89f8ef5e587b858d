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
from fedsim.engine.run.folder import LOCK_FILE, RUN_OUTPUT_NAMES, RunFolder
from fedsim.system.files import create_folder_atomically

FileContents = dict[str, bytes]
"""The contents of a folder's files, by relative path."""
MEMORY_FOLDER = "memory"
"""The folder of `memory.tier: disk`. It is not transferred, because checkpoints hold the same data."""
WORKING_FOLDER_PREFIX = "fedsim-share-"
MIN_STALE_FOLDER_AGE_S = 60.0
"""A working folder younger than this may belong to a process that has not locked it yet."""


def read_run_files_for_transfer(folder: Path) -> FileContents:
    """Return the contents of a run folder's files by relative path, for transfer. Empty if the folder is missing."""
    files = (path for path in folder.rglob("*") if path.is_file())
    inside = {path.relative_to(folder): path for path in files}
    return {
        relative.as_posix(): path.read_bytes()
        for relative, path in inside.items()
        if relative.parts[0] not in (LOCK_FILE, MEMORY_FOLDER)
    }


def write_transferred_files(files: Mapping[str, bytes], folder: Path) -> None:
    """Write files, given as contents by relative path, into a folder."""
    for name, content in files.items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)


def replace_run_folder_files(files: FileContents, folder: Path) -> None:
    """Replace a run's files in `folder` atomically. Files that do not belong to the run are kept.

    Raises
    ------
    LockedError : another process is writing a run there.
    DiskError : the disk is full, or the folder cannot be written.
    """
    with create_folder_atomically(folder) as staging:
        write_transferred_files(files, staging)
        if folder.is_dir():
            lock = RunFolder(folder)
            for item in folder.iterdir():
                if item.name not in RUN_OUTPUT_NAMES:
                    shutil.move(item, staging / item.name)
            shutil.rmtree(folder)
            lock.release()


class InputFileUploader:
    """Uploads the input files of a comparison or sweep, such as datasets, to a Ray cluster.

    Each file is uploaded only once, even if many runs and machines read it. The argument `put` is a function like
    `ray.put`, which uploads a file's content and returns a reference to it.
    """

    def __init__(self, put: Callable[[bytes], Any]) -> None:
        self._put = put
        self._known: dict[str, tuple[str, Any]] = {}

    def upload_and_get_ray_references(self, paths: Iterable[str]) -> dict[str, tuple[str, Any]]:
        """Upload any files not yet uploaded, and return each file's SHA-256 digest and Ray reference by path."""
        references = {}
        for path in paths:
            if path not in self._known:
                content = Path(path).read_bytes()
                self._known[path] = (sha256(content).hexdigest(), self._put(content))
            references[path] = self._known[path]
        return references


def download_input_files(files: Mapping[str, tuple[str, Any]], get: Callable[[Any], bytes], root: Path) -> None:
    """Download the driver's input files into the folder `root`, unless this machine has identical files already."""
    if all(_file_matches_sha256(path, digest) for path, (digest, _) in files.items()):
        return
    # The leading slash is removed because `root / "/a"` is "/a".
    write_transferred_files({path.lstrip("/"): get(content) for path, (_, content) in files.items()}, root)


def _file_matches_sha256(path: str, digest: str) -> bool:
    try:
        return sha256(Path(path).read_bytes()).hexdigest() == digest
    except OSError:
        return False


@contextmanager
def open_temporary_work_folder() -> Iterator[Path]:
    """Yield a locked temporary folder, after removing the working folders that killed processes left behind."""
    for stale in Path(tempfile.gettempdir()).glob(f"{WORKING_FOLDER_PREFIX}*"):
        try:
            if time.time() - stale.stat().st_mtime < MIN_STALE_FOLDER_AGE_S:
                continue
            lock = RunFolder(stale)
        except (FedsimError, OSError):  # The folder is in use, or belongs to another user.
            continue
        shutil.rmtree(stale, ignore_errors=True)
        lock.release()
    with tempfile.TemporaryDirectory(prefix=WORKING_FOLDER_PREFIX, ignore_cleanup_errors=True) as name:
        lock = RunFolder(Path(name))  # The lock keeps other processes from removing the folder.
        try:
            yield Path(name)
        finally:
            lock.release()
