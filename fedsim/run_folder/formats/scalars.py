"""Write and read scalars.csv, which logs the few numbers that clients send instead of a whole model update.

Zeroth-order methods send such scalars, and the file allows a run to be replayed. The header is `round,client,scalars`,
followed by one line per received reply. The scalars are the values that the server decoded, separated by spaces, in the
shortest form that parses back to the same float32.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from pathlib import Path

import numpy as np
import numpy.typing as npt

from fedsim.core.errors import ScenarioError
from fedsim.core.run_files import SCALARS
from fedsim.system.files import atomic_write, reporting_disk_errors

HEADER = "round,client,scalars\n"
Numbers = npt.NDArray[np.float32]


class RoundLog:
    """A CSV file whose lines begin with their round, so that it can be rolled back to a checkpoint."""

    header: str

    def __init__(self, path: Path, is_users: bool = False) -> None:
        self._path = path
        self._is_users = is_users

    def append(self, lines: str) -> None:
        """Append lines. The file is created with the first one."""
        # Only a rule's first values show that the run needs this name.
        if lines and self._is_users:
            raise ScenarioError(
                f"{self._path}: the run did not write it, but needs that name; move or rename your file"
            )
        if lines:
            with reporting_disk_errors(self._path), self._path.open("a", encoding="utf-8") as file:
                # In append mode, `tell` returns the file's length.
                file.write(lines if file.tell() else self.header + lines)

    def remove_rounds_after(self, round: int) -> None:
        """Remove the lines of all rounds after `round`."""
        if self._path.exists() and not self._is_users:
            with reporting_disk_errors(self._path):
                lines = [line for line in _read_complete_lines(self._path) if int(line.partition(",")[0]) <= round]
            atomic_write(self._path, (self.header + "".join(lines)).encode())

    def flush_to_disk(self) -> None:
        """Flush the file to disk."""
        if self._path.exists():
            with reporting_disk_errors(self._path), self._path.open("rb") as file:
                os.fsync(file.fileno())


class ClientScalarsCsvWriter(RoundLog):
    """Writes scalars.csv."""

    header = HEADER

    def add(self, round: int, sent: Iterable[tuple[int, Numbers]]) -> None:
        """Append one line for each pair of a client and its numbers."""
        self.append("".join(f"{round},{client},{' '.join(map(str, numbers))}\n" for client, numbers in sent))


def _read_complete_lines(path: Path) -> list[str]:
    """Return the lines of a file, without the header and without an unfinished last line."""
    return [line for line in path.read_text(encoding="utf-8").splitlines(keepends=True)[1:] if line.endswith("\n")]


def read_scalars_sent_by_clients(folder: Path) -> Mapping[tuple[int, int], Numbers]:
    """Read scalars.csv, and return the numbers that the clients sent, by (round, client).

    The file is written when each client sends only a few numbers (scalars) to the server instead of a model update.

    Raises
    ------
    ValueError : a line is malformed.
    """
    scalars = {}
    for line in _read_complete_lines(folder / SCALARS):
        round, client, numbers = line.rstrip("\n").split(",")
        scalars[int(round), int(client)] = np.array(numbers.split(), np.float32)
    return scalars
