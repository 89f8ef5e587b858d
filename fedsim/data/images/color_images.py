"""The base class of color image datasets that are read into memory from their publisher's files."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, ClassVar

import numpy as np
import numpy.typing as npt
from annotated_types import Ge, Gt, Lt

from fedsim.core import ScenarioError
from fedsim.core.config.input_files import FOLDER_SUFFIX, InputPath, resolve_path
from fedsim.data.config import DatasetConfig
from fedsim.data.partitioned import Partitioned, hold_out_client_test_sets, partition_examples
from fedsim.data.partitions import IID, AnyPoolPartition
from fedsim.data.partitions.assignment import Ints
from fedsim.data.reading.content_order import ExampleOrder, order_examples
from fedsim.data.reading.normalization import Normalization, normalize_data
from fedsim.data.sources import get_catalog

Split = tuple[npt.NDArray[np.uint8], Ints]
"""Images (n, 3, height, width), and their labels."""


@dataclass(frozen=True, kw_only=True)
class ColorImages(DatasetConfig, ABC):
    """A dataset with a fixed test set, in the download cache or under `path`."""

    dataset: str
    path: InputPath | None = None
    """The folder with the publisher's files, relative to the scenario file. The default is the copy that
    `fedsim data get` downloads."""
    clients: Annotated[int, Ge(1)]
    """The number of clients."""
    partition: AnyPoolPartition = IID
    """How the training images are divided among the clients."""
    normalise: Normalization = None
    """How to standardize each input channel. Give `{mean: [...], std: [...]}`, or write `channel` to compute both from
    the training set. The default leaves the inputs unchanged."""
    test_per_client: Annotated[float, Gt(0), Lt(1)] | None = None
    """The fraction of each client's examples that is held out as its local test set, for `evaluate.clients`."""
    order: ExampleOrder = "file"
    """`content` sorts the training and the test examples, so that copies in any order give the same results."""
    channels: ClassVar[int] = 3

    @abstractmethod
    def find_files(self, root: Path) -> list[Path]:
        """Return the files or folders that hold the data. Raise ScenarioError if one is missing."""

    @abstractmethod
    def read_splits(self, files: list[Path]) -> tuple[Split, Split, int]:
        """Return the training set, the test set and the number of classes."""

    def find_problems_in(self, folder: str) -> Iterator[tuple[str, str]]:
        """Yield a (scenario key, error message) pair for each missing file."""
        try:
            self._locate(folder)
        except ScenarioError as error:
            for line in str(error).splitlines():
                key, _, text = line.removeprefix("data.").partition(": ")
                yield key, text

    def inputs(self, folder: str) -> dict[str, dict[str, Path]]:
        """Return the data files by name, so that the scenario hash covers their contents."""
        return {
            "path": {f"images{FOLDER_SUFFIX}" if file.is_dir() else file.name: file for file in self._locate(folder)}
        }

    def load(self, seed: int, folder: str = ".") -> Partitioned:
        """Read and partition the images. They are kept as uint8, and converted to floats batch by batch."""
        (x, y), test, classes = self.read_splits(self._locate(folder))
        x, y = order_examples(self.order, x, y)
        test = order_examples(self.order, *test)
        data = partition_examples(x, y, self.partition, self.clients, classes, seed=seed, test=test, divisor=255.0)
        return normalize_data(hold_out_client_test_sets(data, self.test_per_client, seed), self.normalise)

    def _locate(self, folder: str) -> list[Path]:
        if self.path is not None:
            return self.find_files(resolve_path(self.path, folder))
        source = get_catalog()[self.dataset]
        if not source.is_downloaded:
            raise ScenarioError(f"data.dataset: {source.describe_missing_download()}; or set `path`")
        return self.find_files(source.folder)
