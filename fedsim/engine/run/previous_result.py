"""What a run had come to before this session: kept, so that one that comes to nothing takes nothing away."""

from __future__ import annotations

import logging
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from fedsim.engine.checkpoint import local as checkpoint
from fedsim.engine.run.checksums import FILES, rows_altered, seal
from fedsim.engine.run.folder import KEPT, NOTE, PARAMS, ROUNDS, SCENARIO, SUMMARY, Note
from fedsim.metrics import RoundDone, RunEnded, RunStarted
from fedsim.metrics.scalars_csv import SCALARS
from fedsim.metrics.summary import altered, read_summary, write_summary
from fedsim.store.completeness import lacking
from fedsim.store.database import Store
from fedsim.system.files import atomic_folder, atomic_write

log = logging.getLogger(__name__)


FINISHED = ("completed", "stopped", "diverged")
"""How a run can end so that nothing is left to resume."""
REWRITTEN = (SCENARIO, NOTE, ROUNDS, SCALARS, PARAMS)


@dataclass(frozen=True)
class Earlier:
    """The last end of a run, and the files that a session that goes on from it writes anew.

    They lie in the folder `KEPT` until that session has ended: one that is killed can put nothing back, and the next
    one finds them there.
    """

    summary: Mapping[str, Any]
    kept: Path

    @classmethod
    def of(cls, folder: Path) -> Earlier | None:
        """Keep what is in a folder, and return it; None when no run has come to an end there."""
        summary, kept = read_summary(folder), folder / KEPT
        if not summary:
            return None
        now = (folder / SUMMARY).read_bytes()
        if not (kept / SUMMARY).is_file() or (kept / SUMMARY).read_bytes() != now:
            let_go(folder)
            # version 0.1 noted no folder, and kept nothing of an end that a killed session had written over
            if "folder" not in summary and rows_altered(folder, summary):
                return None
            with atomic_folder(kept) as new:
                for name in (*REWRITTEN, SUMMARY):
                    if (folder / name).is_file():
                        shutil.copyfile(folder / name, new / name)
        return cls(summary, kept)

    @property
    def rounds(self) -> int:
        """How many rounds it had."""
        return int(self.summary.get("rounds", 0))

    @property
    def planned(self) -> int:
        """How many rounds its scenario asked for."""
        return int(Note.read(self.kept).scenario["rounds"])

    def is_further_than(self, rounds: int, status: str) -> bool:
        """Return whether another end has fewer rounds, or as many where this one is finished and that is not."""
        return (rounds, status in FINISHED) < (self.rounds, self.summary.get("status") in FINISHED)

    def put_back(self, folder: Path) -> dict[str, Any]:
        """Write the files as they were, and return the summary; checkpoints made since stay, and are sealed with it."""
        for name in REWRITTEN:
            if (self.kept / name).is_file():
                atomic_write(folder / name, (self.kept / name).read_bytes())
        sealed = self.summary.get(FILES)
        if not isinstance(sealed, Mapping) or altered(folder / SUMMARY):  # a new seal would hide that
            return dict(self.summary)
        saved = f"{checkpoint.FOLDER}/"
        files = {name: digest for name, digest in sealed.items() if not name.startswith(saved)}
        files |= {name: digest for name, digest in seal(folder).items() if name.startswith(saved)}
        return write_summary(folder / SUMMARY, {**self.summary, FILES: files})


def let_go(folder: Path) -> None:
    """Remove what was kept of an earlier end: another one is written, or it is back in its place."""
    shutil.rmtree(folder / KEPT, ignore_errors=True)


def lost(store: str | Path, count: int) -> str:
    """Say what a store lacked and what cannot be told again."""
    return (
        f"the store {store} had lost {count} rounds (removed, damaged or replaced?); they are told again from "
        f"{ROUNDS}, without vectors per client and the evaluation before round 1"
    )


def tell_again(
    store: str, started: RunStarted, rounds: Sequence[RoundDone], ended: RunEnded, *, stands: bool = False
) -> int:
    """Fill in what a store lacks of a run that has ended, with one warning; return how many rounds that were.

    `stands` says that an earlier end was put back: all of it is told again over what was told since.
    """
    again = rounds if stands else lacking(store, started.run, rounds)
    if not again:
        return 0
    try:
        with Store(store) as opened:
            opened.write([started, *again, ended])
    except Exception as error:  # whatever a database can raise: the run itself is whole
        rows = Path(started.folder) / ROUNDS
        log.warning("the store %s lacks %d rounds of %s and cannot be written (%s)", store, len(again), rows, error)
    else:
        if not stands:
            log.warning("%s", lost(store, len(again)))
    return len(again)
