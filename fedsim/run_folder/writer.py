"""Lock a run's folder, and write its files."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.core import DiskError, LockedError, ScenarioError
from fedsim.core.run_files import (
    CLIENT_MODELS_FILE,
    ERROR_LOG,
    EVENT_LOG,
    LOCK_FILE,
    MEMORY_FOLDER,
    PARAMS_FILE,
    RAY_LOG,
    ROUNDS_FILE,
    RUN_OUTPUT_NAMES,
    SCENARIO_FILE,
    SUMMARY_FILE,
    TRACKER_FOLDERS,
)
from fedsim.core.state_serialization import save_arrays
from fedsim.metrics.catalog import MetricCatalog
from fedsim.metrics.summary_types import Summary
from fedsim.run_folder.backup import RunResultsBackup
from fedsim.run_folder.checksums import CHECKSUMS_KEY, compute_file_checksums
from fedsim.run_folder.copies import forget_passwords
from fedsim.run_folder.formats.event_log import locate_file, reveal_log
from fedsim.run_folder.formats.rounds import RoundsCsvWriter
from fedsim.run_folder.formats.summary import write_summary
from fedsim.run_folder.user_files import find_user_files, note_user_files, remove_run_files
from fedsim.system.files import atomic_write, remove_temporary_files, reporting_disk_errors
from fedsim.system.owned_files import write_outputs
from fedsim.system.process_resources import lock_file

log = logging.getLogger("fedsim")


class RunFolder:
    """The folder with a run's results. This process locks it until `release`, so that no other run writes to it."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._lock_file = os.fspath(path / LOCK_FILE)  # Computed once, because `holds_lock` is called in every round.
        self._lock = _acquire_lock(path)
        while not self.holds_lock():  # The previous owner removed the file between our open and our lock.
            os.close(self._lock)
            self._lock = _acquire_lock(path)
        if os.pread(self._lock, 32, 0).strip(b"0123456789\0\n"):
            os.close(self._lock)
            raise ScenarioError(f"{self._lock_file}: fedsim needs this name, but did not write the file; move it away")
        os.ftruncate(self._lock, 0)
        os.write(self._lock, str(os.getpid()).encode())
        # Only until the summary is replaced can these be told from the run's own.
        self.user_files = find_user_files(path)

    def clear(self) -> None:
        """Remove the files that a run writes, except the lock. The user's other files stay."""
        forget_passwords(self.path)
        kept = [*self.user_files, *self._find_others_logs()]
        write_outputs(self.path, dict.fromkeys((ERROR_LOG, RAY_LOG)))
        for name in RUN_OUTPUT_NAMES:
            if name not in (LOCK_FILE, ERROR_LOG, RAY_LOG):
                remove_run_files(self.path, name, kept)
        remove_temporary_files(self.path)
        if kept:
            log.warning("%s: kept %s, which fedsim did not write", self.path, ", ".join(kept))

    def _find_others_logs(self) -> list[str]:
        """Return the names that no checksum covers, and that another program uses."""
        scenario = b""
        with suppress(OSError):
            scenario = self.get_path(SCENARIO_FILE).read_bytes()
        names = [name for name in TRACKER_FOLDERS if self.get_path(name).exists() and name.encode() not in scenario]
        events = self.get_path(EVENT_LOG)
        if events.is_file() and events.stat().st_size and locate_file(self.path, EVENT_LOG) != events:
            names.append(EVENT_LOG)
        memory = self.get_path(MEMORY_FOLDER)
        for path in (memory, *memory.rglob("*")):
            if path.is_file() and path.suffix != ".rows":
                names.append(path.relative_to(self.path).as_posix())
        return names

    def release(self, *, has_open_sinks: bool = False) -> None:
        """Unlock the run folder. A caller that `has_open_sinks` calls `reveal_log` once they are closed."""
        if self.holds_lock():
            if not has_open_sinks:
                reveal_log(self.path)
            # Remove the file before closing it. Afterward, it may already belong to the next owner.
            (self.path / LOCK_FILE).unlink(missing_ok=True)
        os.close(self._lock)

    def holds_lock(self) -> bool:
        """Return whether this process still holds the lock on the run folder. This is cheap enough for every round."""
        try:
            on_disk = os.stat(self._lock_file)
        except OSError:
            return False
        opened = os.fstat(self._lock)
        return (on_disk.st_dev, on_disk.st_ino) == (opened.st_dev, opened.st_ino)

    def check_lock_held(self) -> None:
        """Raise an error if this process may no longer write to the folder.

        Raises
        ------
        DiskError : the folder was removed or moved.
        LockedError : the lock was removed or replaced, so another process may be writing.
        """
        if self.holds_lock():
            return
        if not self.path.is_dir():
            raise DiskError(f"{self.path}: the run's folder was removed during the run")
        raise LockedError(
            f"{self.path / LOCK_FILE}: the lock file was removed or replaced, so the run stops writing here"
        )

    def get_path(self, name: str) -> Path:
        """Return the path of the file `name` in the run folder."""
        return self.path / name

    def set_results_aside(self) -> RunResultsBackup | None:
        """Back up the results of an earlier session, if there are any. Call this before any other write."""
        backup = RunResultsBackup.back_up(self.path, self.user_files)
        note_user_files(self.path, self.user_files)
        # It is written again only if the run ends normally.
        remove_run_files(self.path, CLIENT_MODELS_FILE, self.user_files)
        return backup

    def write_scenario(self, text: str) -> None:
        """Write the scenario, without which a run cannot be resumed."""
        atomic_write(self.get_path(SCENARIO_FILE), text.encode())

    def open_rounds(self, columns: Sequence[str], catalog: MetricCatalog | None = None) -> RoundsCsvWriter:
        """Open the tables of the rounds, to append to them."""
        return RoundsCsvWriter(self.get_path(ROUNDS_FILE), columns, catalog, self.user_files)

    def write_summary(self, summary: Summary, *, checksums: bool = True) -> Summary:
        """Mark the run as ended, and return the summary as written, with the `checksums` of all other files."""
        if checksums:
            summary = {**summary, CHECKSUMS_KEY: compute_file_checksums(self.path, self.user_files)}
        summary = write_summary(self.get_path(SUMMARY_FILE), summary)
        note_user_files(self.path, ())
        return summary

    def remove_summary(self) -> None:
        """Mark the run as unfinished, without a backup."""
        self.get_path(SUMMARY_FILE).unlink(missing_ok=True)

    def write_params(self, arrays: Mapping[str, npt.NDArray[Any]]) -> None:
        """Write the final model's tensors to params.npz in the run folder, keeping their names and shapes."""
        ordered = {name: np.asarray(value, order="C") for name, value in arrays.items()}
        atomic_write(self.get_path(PARAMS_FILE), lambda file: save_arrays(file, ordered))


def is_run_output(path: Path, folder: Path) -> bool:
    """Return whether `RunFolder.clear` would remove a path, its target, or a link that leads to it."""
    home = folder.resolve()
    steps = (path.absolute(), *path.absolute().parents) if ".." not in path.parts else ()
    places = [path.resolve(), *(step.parent.resolve() / step.name for step in steps)]
    return any(place.is_relative_to(home / name) for place in places for name in RUN_OUTPUT_NAMES)


def _acquire_lock(path: Path) -> int:
    """Lock a folder's lock file, and return its file descriptor."""
    with reporting_disk_errors(path):
        # No O_TRUNC: until we hold the lock, the file contains the id of the process that does.
        file = os.open(path / LOCK_FILE, os.O_RDWR | os.O_CREAT, 0o644)
    try:
        lock_file(file)
    except OSError:
        holder = os.pread(file, 32, 0).decode(errors="replace").strip() or "another process"
        os.close(file)
        raise LockedError(f"{path}: locked by process {holder}, which is writing a run there") from None
    return file


def wait_for_folder_locks(study: Path, patience_s: float) -> None:
    """Wait until other processes have finished writing to a study's runs, for at most `patience_s` seconds."""
    deadline = time.monotonic() + patience_s
    for path in study.glob(f"*/{LOCK_FILE}"):
        while _is_run_folder_locked(path) and time.monotonic() < deadline:
            time.sleep(0.05)


def _is_run_folder_locked(path: Path) -> bool:
    try:
        with path.open("r+b") as file:
            lock_file(file.fileno())
    except OSError as error:  # Other errors mean that the file is gone, or the run will report them.
        return isinstance(error, BlockingIOError)
    return False
