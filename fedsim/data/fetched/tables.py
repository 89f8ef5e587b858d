"""The base class of tabular datasets from the KEEL repository. Files have no header, and the label comes last."""

from __future__ import annotations

import csv
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, ClassVar

import numpy as np
import numpy.typing as npt
from annotated_types import Ge, Gt, Lt

from fedsim.data.config import DownloadedDataset, SplitSeed
from fedsim.data.partitioned import (
    Partitioned,
    hold_out_client_test_sets,
    hold_out_stratified_test_set,
    partition_examples,
)
from fedsim.data.partitions import IID, AnyPoolPartition
from fedsim.data.reading.files import read_file_bytes
from fedsim.data.reading.normalization import Normalization, normalize_data


@dataclass(frozen=True, kw_only=True)
class DownloadedTable(DownloadedDataset):
    """The base class of downloadable tabular datasets. A subclass sets the dataset's name and its number of rows."""

    dataset: str
    clients: Annotated[int, Ge(1)]
    """The number of clients."""
    partition: AnyPoolPartition = IID
    """How the rows are divided among the clients."""
    test_fraction: Annotated[float, Gt(0), Lt(1)] = 0.2
    """The fraction of the rows that is held out as the global test set, stratified by class."""
    test_split_seed: SplitSeed = None
    """The seed that draws `test_fraction`, instead of the run's. A tuned study sets it, to keep one test set."""
    normalise: Normalization = None
    """How to standardize each feature. Give `{mean: [...], std: [...]}`, or write `channel` to compute both from the
    training set. The default leaves the features unchanged."""
    test_per_client: Annotated[float, Gt(0), Lt(1)] | None = None
    """The fraction of each client's examples that is held out as its local test set, for `evaluate.clients`."""
    num_rows: ClassVar[int]

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield a (scenario key, error message) pair if there are too few rows for the clients."""
        train = self.num_rows - int(self.num_rows * self.test_fraction)
        needed = self.clients * self.partition.required_examples_per_client
        if needed > train:
            yield (
                "clients",
                f"{self.clients} clients need {needed} training rows, but there are only {train}; use fewer clients",
            )

    def inputs(self, folder: str) -> dict[str, dict[str, Path]]:
        """Return the table's file, so that its content becomes part of the scenario hash."""
        return {"dataset": {"rows": self._find_file()}}

    def load(self, seed: int, folder: str = ".") -> Partitioned:
        """Read the table and partition its rows among the clients. Classes are numbered in sorted order."""
        *columns, classes = zip(*_read_rows(self._find_file()), strict=True)
        x = np.concatenate([_encode_column(column) for column in columns], axis=1)
        values, numbers = np.unique(classes, return_inverse=True)
        y = numbers.astype(np.int64)
        split_seed = seed if self.test_split_seed is None else self.test_split_seed
        train = hold_out_stratified_test_set(y, self.test_fraction, split_seed)
        partitioned = partition_examples(x, y, self.partition, self.clients, len(values), seed=seed, train=train)
        # As `values`, the names would change the data's hash, and rule out a model with spare outputs.
        partitioned = replace(partitioned, applied_encoding={"classes": values.tolist()})
        return normalize_data(hold_out_client_test_sets(partitioned, self.test_per_client, seed), self.normalise)

    def _find_file(self) -> Path:
        source = self._require_download()
        return source.folder / next(iter(source.files))


def _read_rows(path: Path) -> list[list[str]]:
    """Read a CSV file, and return each row as a list of strings."""
    lines = read_file_bytes(path).decode("latin-1").splitlines()
    return [[cell.strip() for cell in row] for row in csv.reader(lines) if row]


def _encode_column(column: Sequence[str]) -> npt.NDArray[np.float32]:
    """Convert a table column to a feature matrix: a single column for numbers, or one-hot columns for categories.

    >>> _encode_column(["2", "0.5"]).tolist(), _encode_column(["b", "a", "b"]).tolist()
    ([[2.0], [0.5]], [[0.0, 1.0], [1.0, 0.0], [0.0, 1.0]])
    """
    try:
        return np.array([float(cell) for cell in column], np.float32)[:, None]
    except ValueError:
        values, numbers = np.unique(column, return_inverse=True)
        return np.eye(len(values), dtype=np.float32)[numbers]
