"""Write and read rounds.csv, which has a header and one row per training round.

The evaluation of round r may overlap with round r + 1. A row is held back until its evaluation arrives, and later rows
wait behind it, so that rows are only ever appended.
"""

from __future__ import annotations

import csv
import io
import math
import os
from collections.abc import Iterable, Mapping, Sequence
from functools import cache
from pathlib import Path

from fedsim.core.errors import DiskError
from fedsim.metrics.registry import find_metric
from fedsim.metrics.scalars_csv import SCALARS, ScalarsCsv
from fedsim.system.files import atomic_write, build_write_error, reporting_disk_errors


@cache
def _find_count_columns(columns: tuple[str, ...]) -> frozenset[str]:
    """Return the columns that hold counts."""
    return frozenset(name for name in columns if find_metric(name).whole)


def format_row(columns: tuple[str, ...], values: Mapping[str, float]) -> str:
    """Format one row: counts as integers, and floats in the shortest form that parses back to the same value.

    >>> format_row(("cohort_size", "num_late", "test_loss"), {"cohort_size": 3.0, "test_loss": 2.0})
    '3,,2.0'
    """
    cells, counts = [], _find_count_columns(columns)
    for name in columns:
        number = float(values[name]) if name in values else None
        if number is None:
            cells.append("")
        elif name in counts and math.isfinite(number) and number.is_integer():
            cells.append(str(int(number)))
        else:
            cells.append(repr(number))
    return ",".join(cells)


class RoundsCsv:
    """Writer of rounds.csv during a run. It continues an existing file; call `truncate` to return to an earlier round.

    Before a checkpoint of round r is committed, `sync` must have returned and `written` must be at least r.
    """

    def __init__(self, path: str | Path, columns: Sequence[str]) -> None:
        assert tuple(columns[:1]) == ("round",), "the first column is the round"
        self._path = Path(path)
        self._columns = tuple(columns)
        self._waiting: dict[int, tuple[dict[str, float], bool]] = {}
        self._file: io.FileIO | None = None
        self._size = 0
        self.written = 0
        """The last round whose row is in the file."""
        self.scalars = ScalarsCsv(self._path.with_name(SCALARS))
        """The writer of scalars.csv, which is truncated and synced together with this file."""
        self.truncate(None)

    def __enter__(self) -> RoundsCsv:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def truncate(self, round: int | None) -> None:
        """Atomically truncate the file to rows 1..round (None: all complete rows). Rows after a gap are dropped too."""
        if round is not None:
            self.scalars.truncate(round)
        rows = self._read()
        keep = 0
        for number, row in enumerate(rows, start=1):
            if row.get("round") != str(number) or (round is not None and number > round):
                break
            keep = number
        self._waiting.clear()
        self.close()
        text = io.StringIO()
        writer = csv.DictWriter(text, self._columns, restval="", extrasaction="ignore", lineterminator="\n")
        writer.writeheader()
        writer.writerows(rows[:keep])
        # Rewrite the file with this run's columns, since an earlier release may have had others.
        atomic_write(self._path, text.getvalue().encode())
        with reporting_disk_errors(self._path):
            # Unbuffered, so that a written row survives a crash of the process.
            self._file = open(self._path, "a+b", buffering=0)  # noqa: SIM115 - lives as long as the run
        self._size = len(text.getvalue().encode())
        self.written = keep

    def restore_if_missing(self) -> bool:
        """Restore the file if it was removed or replaced. Returns whether it had to be restored.

        Raises
        ------
        DiskError : another process truncated or modified the file, so the rows cannot be recovered.
        """
        assert self._file is not None, "the file is closed"
        try:
            ours = os.fstat(self._file.fileno())
            try:
                there = os.stat(self._path)
            except FileNotFoundError:
                there = None
            if ours.st_size != self._size:
                raise DiskError(f"{self._path}: was modified by another process during the run, so its rows are lost")
            if there is not None and (there.st_dev, there.st_ino) == (ours.st_dev, ours.st_ino):
                return False
            atomic_write(self._path, os.pread(self._file.fileno(), self._size, 0))
            self._file.close()
            self._file = open(self._path, "a+b", buffering=0)  # noqa: SIM115 - lives as long as the run
        except OSError as error:
            raise build_write_error(self._path, error) from error
        return True

    def add(self, round: int, values: Mapping[str, float], *, awaits_evaluation: bool = False) -> None:
        """Add the values of a finished round. Rounds must be added in order."""
        assert round == self.written + len(self._waiting) + 1, (
            f"round {round} was added out of order; rounds must be consecutive"
        )
        self._waiting[round] = (dict(values), awaits_evaluation)
        self._write()

    def add_evaluation(self, round: int, values: Mapping[str, float]) -> None:
        """Add the evaluation that a round is waiting for. Round 0, the initial model, has no row and is ignored."""
        if round == 0:
            return
        assert self._waiting.get(round, ({}, False))[1], f"round {round} is not waiting for an evaluation"
        self._waiting[round] = (self._waiting[round][0] | dict(values), False)
        self._write()

    def sync(self) -> None:
        """Flush the rows to disk."""
        if self._file is not None:
            with reporting_disk_errors(self._path):
                os.fsync(self._file.fileno())
            self.scalars.sync()

    def close(self) -> None:
        """Write all pending rows, even without their evaluation, and close the file. May be called twice."""
        if self._file is not None:
            self._waiting = {round: (values, False) for round, (values, _) in self._waiting.items()}
            self._write()
            self._file.close()
            self._file = None

    def _write(self) -> None:
        assert self._file is not None, "the file is closed"
        lines = []
        while (found := self._waiting.get(self.written + 1)) is not None and not found[1]:
            self.written += 1
            del self._waiting[self.written]
            values = found[0] | {"round": self.written}
            lines.append(format_row(self._columns, values))
        if lines:
            left = memoryview(("\n".join(lines) + "\n").encode())
            self._size += len(left)
            try:
                while left:  # On a full disk, one write is partial and only the next one fails.
                    left = left[self._file.write(left) :]
            except OSError as error:
                raise build_write_error(self._path, error) from error

    def _read(self) -> list[dict[str, str]]:
        with reporting_disk_errors(self._path):
            return read_rows(self._path)


def read_rows(path: Path) -> list[dict[str, str]]:
    """Return the complete, numeric rows of a file, or an empty list if the file does not exist."""
    if not path.exists():
        return []
    text = path.read_text(encoding="utf-8", errors="replace")
    rows = []
    try:
        # Ignore an unfinished last line.
        for row in csv.DictReader(io.StringIO(text[: text.rfind("\n") + 1])):
            # a row with more cells than the header has the key None, one with fewer the value None
            if None not in row and None not in row.values() and _are_numbers(row.values()):
                rows.append(row)
    except csv.Error:  # An unterminated cell makes the rest of the file unreadable.
        pass
    return rows


def _are_numbers(cells: Iterable[str]) -> bool:
    """Whether all cells are empty or numbers."""
    try:
        list(map(float, filter(None, cells)))
    except ValueError:
        return False
    return True


def count_complete_rounds(path: Path) -> int:
    """Return the number of consecutive complete rows, starting at round 1."""
    count = 0
    for count, row in enumerate(read_rows(path), start=1):
        if row.get("round") != str(count):
            return count - 1
    return count
