"""Back up a run's results before it is resumed, so that nothing is lost if the resumed run fails early."""

from __future__ import annotations

import shutil
from collections.abc import Container, Mapping
from dataclasses import dataclass
from pathlib import Path

from fedsim.core.run_files import (
    BACKED_UP_FILES,
    BACKUP_FOLDER,
    CHECKPOINT_FOLDER,
    SUMMARY_FILE,
)
from fedsim.metrics.summary_types import Summary
from fedsim.run_folder.checksums import CHECKSUMS_KEY, compute_file_checksums, has_rounds_csv_changed
from fedsim.run_folder.formats.event_log import locate_file
from fedsim.run_folder.formats.summary import is_summary_modified, read_summary, write_summary
from fedsim.run_folder.metadata import RunMetadata
from fedsim.run_folder.state import FINISHED_STATUSES
from fedsim.system.files import atomic_write, create_folder_atomically


@dataclass(frozen=True)
class RunResultsBackup:
    """The results that a run had before it was resumed: its summary, and a backup of the files that are overwritten.

    The backup stays in a subfolder until the resumed run ends. If that run is killed, the next resume finds it there.
    """

    summary: Summary
    backup_folder: Path
    user_files: Container[str] = ()

    @classmethod
    def back_up(cls, folder: Path, user_files: Container[str] = ()) -> RunResultsBackup | None:
        """Back up the results in a run folder and return the backup. Return None if the folder has no results yet."""
        summary = read_summary(folder)
        kept = folder / BACKUP_FOLDER
        if not summary:
            return None
        summary_bytes = (folder / SUMMARY_FILE).read_bytes()
        if not (kept / SUMMARY_FILE).is_file() or (kept / SUMMARY_FILE).read_bytes() != summary_bytes:
            remove_results_backup(folder)
            # Release 0.1 (no "folder" key) made no backup, so a killed session may have overwritten its result.
            if summary.get("folder") is None and has_rounds_csv_changed(folder, summary):
                return None
            with create_folder_atomically(kept) as staging:
                for name in (*BACKED_UP_FILES, SUMMARY_FILE):
                    if (path := locate_file(folder, name)).is_file():
                        shutil.copyfile(path, staging / name)
        return cls(summary, kept, user_files)

    @property
    def completed_rounds(self) -> int:
        """The number of rounds that the run had completed before it was resumed."""
        return int(self.summary.get("rounds", 0))

    @property
    def planned_rounds(self) -> int:
        """The number of rounds that the run's scenario asked for before it was resumed."""
        return int(RunMetadata.read(self.backup_folder).scenario["rounds"])

    def has_more_rounds_than_resumed_run(self, rounds: int, status: str) -> bool:
        """Return whether a run had completed more rounds before it was resumed than at the end of the resumed attempt.

        If so, the earlier results should be kept. With equal numbers of rounds, a finished run beats an unfinished one.
        """
        return (rounds, status in FINISHED_STATUSES) < (
            self.completed_rounds,
            self.summary.get("status") in FINISHED_STATUSES,
        )

    def restore(self, folder: Path) -> Summary:
        """Put a run's earlier results back into its folder after a resumed attempt got less far. Return their summary.

        Checkpoints that the resumed attempt wrote are kept, and their checksums are added to the summary.
        """
        for name in BACKED_UP_FILES:
            if (self.backup_folder / name).is_file():
                atomic_write(locate_file(folder, name), (self.backup_folder / name).read_bytes())
            else:
                locate_file(folder, name).unlink(missing_ok=True)
        checksums = self.summary.get(CHECKSUMS_KEY)
        if not isinstance(checksums, Mapping) or is_summary_modified(
            folder / SUMMARY_FILE
        ):  # A new checksum would hide the alteration.
            return self.summary.copy()
        checkpoint_prefix = f"{CHECKPOINT_FOLDER}/"
        files = {name: digest for name, digest in checksums.items() if not name.startswith(checkpoint_prefix)}
        files |= {
            name: digest
            for name, digest in compute_file_checksums(folder, self.user_files).items()
            if name.startswith(checkpoint_prefix)
        }
        return write_summary(folder / SUMMARY_FILE, {**self.summary, CHECKSUMS_KEY: files})


def remove_results_backup(folder: Path) -> None:
    """Delete the backup of a run's earlier results, which is made when the run is resumed."""
    shutil.rmtree(folder / BACKUP_FOLDER, ignore_errors=True)
