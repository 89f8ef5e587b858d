"""Back up a run's previous result, so that a resumed session that makes no progress loses nothing."""

from __future__ import annotations

import logging
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from fedsim.engine.checkpoint import local as checkpoint
from fedsim.engine.run.checksums import FILES, file_checksums, has_rounds_csv_changed
from fedsim.engine.run.folder import CLIENTS, KEPT, NOTE, PARAMS, ROUNDS, SCENARIO, SUMMARY, FolderNote
from fedsim.metrics import RoundDone, RunEnded, RunStarted
from fedsim.metrics.scalars_csv import SCALARS
from fedsim.metrics.summary import altered, read_summary, write_summary
from fedsim.store.completeness import find_missing_rounds
from fedsim.store.database import Store
from fedsim.system.files import atomic_folder, atomic_write

log = logging.getLogger(__name__)


FINISHED = ("completed", "stopped", "diverged")
"""The statuses of a run that has nothing left to resume."""
REWRITTEN = (SCENARIO, NOTE, ROUNDS, SCALARS, PARAMS, CLIENTS)


@dataclass(frozen=True)
class PreviousResult:
    """The previous result of a run: its summary, and a backup of the files that a resumed session overwrites.

    The backup stays in the folder `KEPT` until that session ends. If the session is killed, the next one finds it
    there.
    """

    summary: Mapping[str, Any]
    kept: Path

    @classmethod
    def back_up(cls, folder: Path) -> PreviousResult | None:
        """Back up the result in a folder and return it. Return None if the folder has no result yet."""
        summary, kept = read_summary(folder), folder / KEPT
        if not summary:
            return None
        now = (folder / SUMMARY).read_bytes()
        if not (kept / SUMMARY).is_file() or (kept / SUMMARY).read_bytes() != now:
            remove_backup(folder)
            # Release 0.1 (no "folder" key) made no backup, so a killed session may have overwritten its result.
            if "folder" not in summary and has_rounds_csv_changed(folder, summary):
                return None
            with atomic_folder(kept) as new:
                for name in (*REWRITTEN, SUMMARY):
                    if (folder / name).is_file():
                        shutil.copyfile(folder / name, new / name)
        return cls(summary, kept)

    @property
    def rounds(self) -> int:
        """The number of rounds that were completed."""
        return int(self.summary.get("rounds", 0))

    @property
    def planned_rounds(self) -> int:
        """The number of rounds that the run's scenario asked for."""
        return int(FolderNote.read(self.kept).scenario["rounds"])

    def is_further_than(self, rounds: int, status: str) -> bool:
        """Return whether this result has more rounds than another. On a tie, a finished result beats an unfinished."""
        return (rounds, status in FINISHED) < (self.rounds, self.summary.get("status") in FINISHED)

    def restore(self, folder: Path) -> dict[str, Any]:
        """Restore the backup and return its summary. Newer checkpoints stay, and are added to its checksums."""
        for name in REWRITTEN:
            if (self.kept / name).is_file():
                atomic_write(folder / name, (self.kept / name).read_bytes())
        sealed = self.summary.get(FILES)
        if not isinstance(sealed, Mapping) or altered(folder / SUMMARY):  # A new checksum would hide the alteration.
            return dict(self.summary)
        saved = f"{checkpoint.FOLDER}/"
        files = {name: digest for name, digest in sealed.items() if not name.startswith(saved)}
        files |= {name: digest for name, digest in file_checksums(folder).items() if name.startswith(saved)}
        return write_summary(folder / SUMMARY, {**self.summary, FILES: files})


def remove_backup(folder: Path) -> None:
    """Remove the backup of the previous result."""
    shutil.rmtree(folder / KEPT, ignore_errors=True)


def lost_rounds_warning(store: str | Path, count: int) -> str:
    """Return the warning for a database that has lost some rounds of a run."""
    return (
        f"the database {store} had lost {count} rounds (removed, damaged or replaced?); they were restored from "
        f"{ROUNDS}, without the per-client vectors and the evaluation before round 1"
    )


def resend_rounds(
    store: str, started: RunStarted, rounds: Sequence[RoundDone], ended: RunEnded, *, rewrite_all: bool = False
) -> int:
    """Write the rounds of a finished run that the database lacks, with a warning. Return their number.

    With `rewrite_all`, the previous result was restored, and all its rounds replace what was reported since.
    """
    again = rounds if rewrite_all else find_missing_rounds(store, started.run, rounds)
    if not again:
        return 0
    try:
        with Store(store) as opened:
            opened.write([started, *again, ended])
    except Exception as error:  # No database error should fail a finished run.
        rows = Path(started.folder) / ROUNDS
        log.warning("the database %s lacks %d rounds of %s and cannot be written (%s)", store, len(again), rows, error)
    else:
        if not rewrite_all:
            log.warning("%s", lost_rounds_warning(store, len(again)))
    return len(again)
