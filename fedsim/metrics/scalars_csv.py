"""scalars.csv: what clients sent where they send numbers in place of vectors; with it the run can be made again.

A header, then one line for each client that delivered, in order: `round,client,scalars`, the numbers as the server read
them, with blanks between, in the shortest form that reads back to the same float32.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from pathlib import Path

import numpy as np
import numpy.typing as npt

from fedsim.system.files import atomic_write, told_plainly

SCALARS = "scalars.csv"
HEADER = "round,client,scalars\n"
Numbers = npt.NDArray[np.float32]


class ScalarsCsv:
    """The file while a run goes on; it is made with the first line."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def add(self, round: int, sent: Iterable[tuple[int, Numbers]]) -> None:
        """Append what clients sent in a round."""
        lines = [f"{round},{client},{' '.join(map(str, numbers))}\n" for client, numbers in sent]
        if lines:
            with told_plainly(self._path), self._path.open("a", encoding="utf-8") as file:
                # opened to append, a file tells its length
                file.write("".join(lines if file.tell() else [HEADER, *lines]))

    def cut(self, round: int) -> None:
        """Keep the lines of rounds 1..round only."""
        if self._path.exists():
            with told_plainly(self._path):
                kept = [line for line in _whole(self._path) if int(line.partition(",")[0]) <= round]
            atomic_write(self._path, (HEADER + "".join(kept)).encode())

    def sync(self) -> None:
        """Make the lines durable."""
        if self._path.exists():
            with told_plainly(self._path), self._path.open("rb") as file:
                os.fsync(file.fileno())


def _whole(path: Path) -> list[str]:
    """Return the lines that are whole, without the header."""
    return [line for line in path.read_text(encoding="utf-8").splitlines(keepends=True)[1:] if line.endswith("\n")]


def read_scalars(path: Path) -> Mapping[tuple[int, int], Numbers]:
    """Return what was sent, by (round, client).

    Raises
    ------
    ValueError : a line is not what was written.
    """
    found = {}
    for line in _whole(path):
        round, client, numbers = line.rstrip("\n").split(",")
        found[int(round), int(client)] = np.array(numbers.split(), np.float32)
    return found
