"""Write and read rounds.csv, which has a header and one row per training round.

The evaluation of round r may overlap with round r + 1. A row is held back until its evaluation arrives, and later rows
wait behind it, so that rows are only ever appended.
"""

from __future__ import annotations

import csv
import io
import math
import os
from collections.abc import Container, Iterable, Mapping, Sequence, Set
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from fedsim.core.errors import DiskError, ScenarioError
from fedsim.core.run_files import (
    CLIENT_VALUES,
    ROUNDS_FILE,
    SCALARS,
)
from fedsim.metrics.catalog import MetricCatalog
from fedsim.metrics.events import RoundDone
from fedsim.run_folder.formats.client_values import ClientValuesWriter
from fedsim.run_folder.formats.scalars import ClientScalarsCsvWriter
from fedsim.system.files import atomic_write, build_write_error, reporting_disk_errors

if TYPE_CHECKING:
    import pandas as pd


def format_row(columns: tuple[str, ...], values: Mapping[str, float], counts: Set[str]) -> str:
    """Format a row of rounds.csv: counts as integers, and floats in the shortest form that loses no precision.

    >>> format_row(("cohort_size", "num_late", "test_loss"), {"cohort_size": 3.0, "test_loss": 2.0}, {"cohort_size"})
    '3,,2.0'
    """
    cells = []
    for name in columns:
        number = float(values[name]) if name in values else None
        if number is None:
            cells.append("")
        elif name in counts and math.isfinite(number) and number.is_integer():
            cells.append(str(int(number)))
        else:
            cells.append(repr(number))
    return ",".join(cells)


class RoundsCsvWriter:
    """Writes rounds.csv, the table with one row of metrics per round, during a run.

    If the file exists, new rows are appended to it. Call `remove_rounds_after` to return to an earlier round.

    A checkpoint must not be ahead of this file. Before saving one, call `flush_to_disk`, and check that the attribute
    `last_written_round` has reached the checkpoint's round.
    """

    def __init__(
        self,
        path: str | Path,
        columns: Sequence[str],
        catalog: MetricCatalog | None = None,
        user_files: Container[str] = (),
    ) -> None:
        assert tuple(columns[:1]) == ("round",), "the first column is the round"
        self._path = Path(path)
        self.catalog = catalog or MetricCatalog()
        self.planned_columns = tuple(columns)
        self._columns = self.planned_columns
        self._counts: Set[str] = set()
        self._waiting: dict[int, tuple[dict[str, float], bool]] = {}
        self._file: io.FileIO | None = None
        self._size = 0
        self.last_written_round = 0
        """The last round whose row is in the file."""
        self.client_values = ClientValuesWriter(self._path.with_name(CLIENT_VALUES), CLIENT_VALUES in user_files)
        self.scalars = ClientScalarsCsvWriter(self._path.with_name(SCALARS), SCALARS in user_files)
        """The writer of scalars.csv, which is truncated and synced together with this file."""
        self.remove_rounds_after(None)

    def __enter__(self) -> RoundsCsvWriter:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def remove_rounds_after(self, round: int | None) -> None:
        """Atomically remove the rows of all rounds after `round` from rounds.csv.

        If `round` is None, keep the rows up to the first missing or incomplete round.
        """
        if round is not None:
            self.scalars.remove_rounds_after(round)
            self.client_values.remove_rounds_after(round)
        with reporting_disk_errors(self._path):
            rows = read_rows(self._path)
        keep = _count_consecutive_rounds(rows if round is None else rows[: max(round, 0)])
        self._waiting.clear()
        self._columns = self.planned_columns
        self._rewrite(rows[:keep], {name for row in rows[:keep] for name, cell in row.items() if cell})
        self.last_written_round = keep

    def add_columns(self, names: Set[str]) -> None:
        """Add a column for each of these metrics that has none yet. It stays empty in the earlier rows."""
        if names <= set(self._columns):
            return
        self.rewrite_file_if_missing()
        with reporting_disk_errors(self._path):
            rows = read_rows(self._path)
        self._rewrite(rows, names)

    def clear_column(self, name: str) -> None:
        """Remove a metric's values from the rows so far."""
        for values, _ in self._waiting.values():
            values.pop(name, None)
        self.rewrite_file_if_missing()
        with reporting_disk_errors(self._path):
            rows = read_rows(self._path)
        self._rewrite([{**row, name: ""} for row in rows], set())

    def _rewrite(self, rows: Sequence[Mapping[str, str]], names: Set[str]) -> None:
        # The further columns are sorted, so that a resumed run has them in the same order.
        further = {*self._columns, *names} - {*self.planned_columns}
        self._columns = (*self.planned_columns, *sorted(further))
        self._counts = {name for name in self._columns if self.catalog.define(name).is_count}
        if self._file is not None:
            self._file.close()
            self._file = None
        text = io.StringIO()
        writer = csv.DictWriter(text, self._columns, restval="", extrasaction="ignore", lineterminator="\n")
        writer.writeheader()
        writer.writerows(rows)
        atomic_write(self._path, text.getvalue().encode())
        with reporting_disk_errors(self._path):
            # Unbuffered, so that a written row survives a crash of the process.
            self._file = open(self._path, "a+b", buffering=0)  # noqa: SIM115 - lives as long as the run
        self._size = len(text.getvalue().encode())

    def rewrite_file_if_missing(self) -> bool:
        """Write rounds.csv again if it was removed or replaced during the run, and return whether that was necessary.

        Raises
        ------
        DiskError : another process truncated or modified the file, so the rows cannot be recovered.
        """
        assert self._file is not None, "the file is closed"
        try:
            opened = os.fstat(self._file.fileno())
            try:
                on_disk = os.stat(self._path)
            except FileNotFoundError:
                on_disk = None
            if opened.st_size != self._size:
                raise DiskError(
                    f"{self._path}: another process modified this file during the run, so its rows are lost"
                )
            if on_disk is not None and (on_disk.st_dev, on_disk.st_ino) == (opened.st_dev, opened.st_ino):
                return False
            atomic_write(self._path, os.pread(self._file.fileno(), self._size, 0))
            self._file.close()
            self._file = open(self._path, "a+b", buffering=0)  # noqa: SIM115 - lives as long as the run
        except OSError as error:
            raise build_write_error(self._path, error) from error
        return True

    def add(self, round: int, values: Mapping[str, float], *, awaits_evaluation: bool = False) -> None:
        """Add the metrics of a finished round to rounds.csv. Rounds must be added in order."""
        assert round == self.last_written_round + len(self._waiting) + 1, (
            f"round {round} was added out of order; rounds must be consecutive"
        )
        self._waiting[round] = (dict(values), awaits_evaluation)
        self._write_complete_rows()

    def add_evaluation(self, round: int, values: Mapping[str, float]) -> None:
        """Add a round's evaluation metrics to that round's row of rounds.csv, and write the row.

        The evaluation of the initial model (round 0) has no row in the file.
        """
        if round == 0:
            return
        assert self._waiting.get(round, ({}, False))[1], f"round {round} is not waiting for an evaluation"
        self._waiting[round] = (self._waiting[round][0] | dict(values), False)
        self._write_complete_rows()

    def flush_to_disk(self) -> None:
        """Flush rounds.csv and scalars.csv to disk."""
        if self._file is not None:
            with reporting_disk_errors(self._path):
                os.fsync(self._file.fileno())
            self.scalars.flush_to_disk()
            self.client_values.flush_to_disk()

    def close(self) -> None:
        """Write the remaining rows of rounds.csv, even those that still lack evaluation metrics, and close the file.

        It is safe to call this twice.
        """
        if self._file is not None:
            self._waiting = {round: (values, False) for round, (values, _) in self._waiting.items()}
            self._write_complete_rows()
            self._file.close()
            self._file = None

    def _write_complete_rows(self) -> None:
        assert self._file is not None, "the file is closed"
        lines = []
        while (entry := self._waiting.get(self.last_written_round + 1)) is not None and not entry[1]:
            self.last_written_round += 1
            del self._waiting[self.last_written_round]
            values = entry[0] | {"round": self.last_written_round}
            lines.append(format_row(self._columns, values, self._counts))
        if lines:
            remaining = memoryview(("\n".join(lines) + "\n").encode())
            self._size += len(remaining)
            try:
                while remaining:  # On a full disk, one write is partial and only the next one fails.
                    remaining = remaining[self._file.write(remaining) :]
            except OSError as error:
                raise build_write_error(self._path, error) from error


def read_rows(path: Path) -> list[dict[str, str]]:
    """Return the complete, numeric rows of a rounds.csv file, or an empty list if the file does not exist."""
    if not path.exists():
        return []
    text = path.read_text(encoding="utf-8", errors="replace")
    rows = []
    try:
        # Ignore an unfinished last line.
        for row in csv.DictReader(io.StringIO(text[: text.rfind("\n") + 1])):
            # a row with more cells than the header has the key None, one with fewer the value None
            if None not in row and None not in row.values() and _are_cells_numeric(row.values()):
                rows.append(row)
    except csv.Error:  # An unterminated cell makes the rest of the file unreadable.
        pass
    return rows


def _are_cells_numeric(cells: Iterable[str]) -> bool:
    """Return whether every cell in a row of rounds.csv is either empty or a number."""
    try:
        list(map(float, filter(None, cells)))
    except ValueError:
        return False
    return True


def count_complete_rounds(folder: Path) -> int:
    """Return how many consecutive rounds, starting at round 1, have a complete row in a rounds.csv file."""
    return _count_consecutive_rounds(read_rows(folder / ROUNDS_FILE))


def count_lines(folder: Path) -> int:
    """Return the number of rows without checking them, which is quick enough to show a run's progress."""
    with suppress(OSError):
        return max(0, (folder / ROUNDS_FILE).read_bytes().count(b"\n") - 1)
    return 0


def read_cells(folder: Path) -> dict[str, dict[str, str]]:
    """Return the text of a run's rows by round and column."""
    return {row.pop("round", ""): row for row in read_rows(folder / ROUNDS_FILE)}


def _count_consecutive_rounds(rows: Sequence[Mapping[str, str]]) -> int:
    return next((index for index, row in enumerate(rows) if row.get("round") != str(index + 1)), len(rows))


def read_round_events(run: str, folder: Path) -> list[RoundDone]:
    """Read a rounds.csv file, and return one `RoundDone` event per row."""
    rows = read_rows(folder / ROUNDS_FILE)
    names = [name for name in (rows[0] if rows else ()) if name != "round"]
    return [
        RoundDone(run=run, round=int(row["round"]), values={name: float(row[name]) for name in names if row[name]})
        for row in rows
        if row.get("round", "").isdecimal()
    ]


def read_rounds_csv(folder: str | Path) -> pd.DataFrame:
    """Return rounds.csv of a run folder: one row per round, one column per metric, NaN where nothing was measured."""
    import pandas as pd

    path = Path(folder) / ROUNDS_FILE
    if not path.is_file():
        raise ScenarioError(f"{path}: the file does not exist; check that {folder} is a run folder")
    with open(path, newline="", encoding="utf-8") as file:
        header, *rows = csv.reader(file)
    # Python's float() is exact, while the default parser of pandas 2 may get the last bit wrong.
    columns = zip(*rows, strict=True) if rows else ([] for _ in header)
    frame = pd.DataFrame(
        {name: [float(cell or "nan") for cell in column] for name, column in zip(header, columns, strict=True)}
    )
    return frame.astype({"round": "int64"})


def read_columns(folder: Path, *names: str) -> list[dict[int, float]]:
    """Return the values of some metrics by round, as far as the file has them."""
    found: list[dict[int, float]] = [{} for _ in names]
    with suppress(OSError, ValueError, csv.Error), open(folder / ROUNDS_FILE, newline="", encoding="utf-8") as file:
        rows = csv.reader(file)
        header = next(rows, [])
        columns = [(header.index(name), values) for name, values in zip(names, found, strict=True) if name in header]
        for row in rows:
            for column, values in columns:
                if len(row) > column and row[column]:
                    values[int(row[0])] = float(row[column])
    return found
