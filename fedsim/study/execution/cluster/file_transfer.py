"""Bring a study's input files to the machines of a cluster. The workers of a machine share one copy."""

from __future__ import annotations

import io
import os
import secrets
import shutil
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from typing import Any
from zipfile import ZipFile

from fedsim.core import FedsimError
from fedsim.core.config.input_files import InputFile, hash_input_file, iterate_files_in_folder
from fedsim.run_folder.writer import RunFolder
from fedsim.scenario.plugins import collect_plugin_sources, load_metric_plugins
from fedsim.study.execution.run_execution import ExecutableRun
from fedsim.system.files import atomic_write, reporting_disk_errors
from fedsim.system.process_resources import lock_file

WORKING_FOLDER_PREFIX = "fedsim-share-"
INPUTS_FOLDER_PREFIX = "fedsim-inputs-"
MIN_STALE_FOLDER_AGE_S = 60.0
"""A working folder younger than this may belong to a process that has not locked it yet."""
MAX_FOLDER_BYTES = 2 << 30
"""A larger folder is not sent, because it would pass through the RAM of the driver and of each machine."""


@dataclass(frozen=True)
class SentInputs:
    """The inputs of a group of runs, by their paths on the driver.

    Attributes
    ----------
    files : each file's SHA-256 and Ray reference.
    folders : the Ray reference of each folder's zip archive, or None as long as no machine has asked for it.
    """

    files: Mapping[str, tuple[str, Any]]
    folders: Mapping[str, Any]

    def list_missing_folders(self) -> list[str]:
        """Return the folders for which this machine must ask."""
        return [path for path, archive in self.folders.items() if archive is None and not os.path.isdir(path)]


class InputFileUploader:
    """Uploads each input of a study once. `put` is `ray.put`, and `study` names the copies on the machines."""

    def __init__(self, put: Callable[[bytes], Any]) -> None:
        self.study = secrets.token_hex(8)
        self._put = put
        self._files: dict[str, tuple[str, Any]] = {}
        self._folders: dict[str, Any] = {}
        self._too_large: set[str] = set()

    def upload_files(self, jobs: Iterable[ExecutableRun]) -> SentInputs:
        """Upload the runs' data files and plugins."""
        files: set[str] = set()
        folders: set[str] = set()
        for job in jobs:
            files.update(item.path for item in job.inputs if item.is_copied_to_other_machines)
            files.update(map(str, collect_plugin_sources(job.scenario).values()))
            measuring = (path for plugin in load_metric_plugins(job.scenario) for path in plugin.files.values())
            files.update(str(path) for path in measuring if path.suffix == ".py")
            folders.update(item.path for item in job.inputs if item.is_folder)
        for path in files - self._files.keys():
            content = Path(path).read_bytes()
            self._files[path] = (sha256(content).hexdigest(), self._put(content))
        archives = {path: self._folders.get(path) for path in folders - self._too_large}
        return SentInputs({path: self._files[path] for path in files}, archives)

    def upload_folder(self, path: str) -> None:
        """Upload a folder that a machine lacks."""
        if path in self._folders or path in self._too_large:
            return
        names = list(iterate_files_in_folder(path))
        if sum(Path(path, name).stat().st_size for name in names) > MAX_FOLDER_BYTES:
            self._too_large.add(path)
            return
        content = io.BytesIO()
        with ZipFile(content, "w", strict_timestamps=False) as archive:
            for name in names:
                archive.write(Path(path, name), name)
        self._folders[path] = self._put(content.getvalue())


def download_inputs(inputs: SentInputs, get: Callable[[Any], bytes], study: str) -> Path:
    """Download what this machine lacks, and return the root for `using_transferred_files`. `get` is `ray.get`."""
    shared = Path(tempfile.gettempdir(), INPUTS_FOLDER_PREFIX + study)
    folders = {path: archive for path, archive in inputs.folders.items() if not os.path.isdir(path)}
    if not folders and all(_has_file(path, digest) for path, (digest, _) in inputs.files.items()):
        return shared / "none"
    # A copied folder hides the machine's own, so all files are copied, or none.
    sources = {path: content for path, (_, content) in inputs.files.items()} | folders
    with reporting_disk_errors(shared), _taking_turns(shared):
        for path, content in sources.items():
            receipt = shared / sha256(os.fsencode(path)).hexdigest()
            if receipt.exists():
                continue
            copy = shared / "files" / path.lstrip("/")
            copy.parent.mkdir(parents=True, exist_ok=True)
            if path in folders:
                ZipFile(io.BytesIO(get(content))).extractall(copy)
            else:
                atomic_write(copy, get(content))
            receipt.touch()
    return shared / "files"


def _has_file(path: str, digest: str) -> bool:
    try:
        return hash_input_file(InputFile((), "", Path(path))).sha256 == digest
    except FedsimError:
        return False


@contextmanager
def _taking_turns(folder: Path) -> Iterator[None]:
    folder.mkdir(mode=0o700, exist_ok=True)
    with open(folder / "lock", "ab") as lock:
        while True:
            with suppress(BlockingIOError):
                lock_file(lock.fileno())
                break
            time.sleep(0.05)
        yield


@contextmanager
def open_temporary_work_folder(study: str) -> Iterator[Path]:
    """Yield a worker's locked folder. The study's inputs stay on the machine while it has such a folder."""
    folder = Path(tempfile.mkdtemp(prefix=f"{WORKING_FOLDER_PREFIX}{study}-"))
    lock = RunFolder(folder)
    try:
        _remove_unused_folders(folder.parent)
        yield folder
    finally:
        lock.release()
        shutil.rmtree(folder, ignore_errors=True)
        _remove_unused_folders(folder.parent)


def _remove_unused_folders(parent: Path) -> None:
    """Remove the folders of killed workers, and the inputs of studies that have no worker here."""
    for stale in parent.glob(f"{WORKING_FOLDER_PREFIX}*"):
        # The folder may be in use, or belong to another user.
        with suppress(FedsimError, OSError):
            if time.time() - stale.stat().st_mtime >= MIN_STALE_FOLDER_AGE_S:
                lock = RunFolder(stale)
                shutil.rmtree(stale, ignore_errors=True)
                lock.release()
    for inputs in list(parent.glob(f"{INPUTS_FOLDER_PREFIX}*")):
        study = inputs.name.removeprefix(INPUTS_FOLDER_PREFIX)
        if not any(parent.glob(f"{WORKING_FOLDER_PREFIX}{study}-*")):
            # A worker that starts meanwhile must not find half of the files.
            with suppress(OSError):
                shutil.rmtree(inputs.rename(parent / f"{INPUTS_FOLDER_PREFIX}{secrets.token_hex(8)}"))
