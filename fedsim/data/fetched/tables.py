"""The base class of the KEEL tables. Their files have no header, and the class is the last column."""

from __future__ import annotations

import csv
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, ClassVar

import numpy as np
import numpy.typing as npt
from annotated_types import Ge, Gt, Lt

from fedsim.data.config import DownloadedDataset
from fedsim.data.partitioned import Partitioned, hold_out, hold_out_per_client, partition_pool
from fedsim.data.partitions import IID, AnyPoolPartition
from fedsim.data.reading.files import read
from fedsim.data.reading.normalise import Normalise, normalize_data


@dataclass(frozen=True, kw_only=True)
class FetchedTable(DownloadedDataset):
    """A downloaded table. A subclass sets `dataset` to its name and `rows` to its length."""

    dataset: str
    clients: Annotated[int, Ge(1)]
    """The number of clients."""
    partition: AnyPoolPartition = IID
    """How the rows are divided among the clients."""
    test_fraction: Annotated[float, Gt(0), Lt(1)] = 0.2
    """The share held out as the global test set, stratified by class."""
    normalise: Normalise = None
    """{mean: [...], std: [...]} per feature; `channel` to measure them on the training set; null for no change."""
    test_per_client: Annotated[float, Gt(0), Lt(1)] | None = None
    """The share of its examples that each client holds out for `evaluate.clients`; null holds out none."""
    rows: ClassVar[int]

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, message) if there are too few rows for the clients."""
        train = self.rows - int(self.rows * self.test_fraction)
        needed = self.clients * self.partition.least
        if needed > train:
            yield (
                "clients",
                f"{self.clients} clients need {needed} training rows, but there are only {train}; use fewer clients",
            )

    def inputs(self, folder: str) -> dict[str, dict[str, Path]]:
        """Return the file that is read."""
        return {"dataset": {"rows": self._find_file()}}

    def load(self, seed: int, folder: str = ".") -> Partitioned:
        """Read and partition the rows. Classes are numbered in sorted order."""
        *columns, classes = zip(*_read_rows(self._find_file()), strict=True)
        x = np.concatenate([_encode_column(column) for column in columns], axis=1)
        values, numbers = np.unique(classes, return_inverse=True)
        y = numbers.astype(np.int64)
        train = hold_out(y, self.test_fraction, seed)
        partitioned = partition_pool(x, y, self.partition, self.clients, len(values), seed=seed, train=train)
        return normalize_data(hold_out_per_client(partitioned, self.test_per_client, seed), self.normalise)

    def _find_file(self) -> Path:
        source = self._require_download()
        return source.folder / next(iter(source.files))


def _read_rows(path: Path) -> list[list[str]]:
    """Return the cells of each row."""
    lines = read(path).decode("latin-1").splitlines()
    return [[cell.strip() for cell in row] for row in csv.reader(lines) if row]


def _encode_column(column: Sequence[str]) -> npt.NDArray[np.float32]:
    """Return a column as features (n, k): one for numbers, or a one-hot encoding of the sorted categories.

    >>> _encode_column(["2", "0.5"]).tolist(), _encode_column(["b", "a", "b"]).tolist()
    ([[2.0], [0.5]], [[0.0, 1.0], [1.0, 0.0], [0.0, 1.0]])
    """
    try:
        return np.array([float(cell) for cell in column], np.float32)[:, None]
    except ValueError:
        values, numbers = np.unique(column, return_inverse=True)
        return np.eye(len(values), dtype=np.float32)[numbers]
