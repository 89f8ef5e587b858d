"""The dataset `emnist`: handwritten digits and letters, read from files in MNIST's IDX format."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Literal

import numpy as np
import numpy.typing as npt
from annotated_types import Ge, Gt, Lt

from fedsim.core.config.input_files import InputPath, resolve_path
from fedsim.data.images.idx import IdxDataset
from fedsim.data.partitions import IID, AnyPoolPartition
from fedsim.data.partitions.assignment import Ints
from fedsim.data.reading.content_order import ExampleOrder
from fedsim.data.reading.normalization import Normalization
from fedsim.data.sources import get_catalog


@dataclass(frozen=True, kw_only=True)
class Emnist(IdxDataset):
    """EMNIST: 28 x 28 handwritten digits and letters in [0, 1]. Download it with `fedsim data get emnist`.

    Cohen, Afshar, Tapson and van Schaik, "EMNIST: extending MNIST to handwritten letters", 2017. The files store
    transposed images and number the letters from 1. fedsim turns the images upright and numbers all classes from 0.
    """

    dataset: Literal["emnist"] = "emnist"
    path: InputPath | None = None
    """A folder with files such as emnist-balanced-train-images-idx3-ubyte, raw or gzipped, relative to the scenario
    file. The default is the copy that `fedsim data get emnist` downloads."""
    split: Literal["balanced", "byclass", "bymerge", "digits", "letters", "mnist"] = "balanced"
    """The EMNIST split to use: balanced has 47 classes, byclass 62, bymerge 47, digits and mnist 10, letters 26."""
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

    @property
    def file_prefixes(self) -> tuple[str, str]:
        """The file name prefixes of the training set and the test set, such as `emnist-balanced-train`."""
        return f"emnist-{self.split}-train", f"emnist-{self.split}-test"

    def find_folder(self, folder: str) -> Path:
        """Return the folder with the EMNIST files: `path` if it is set, and otherwise the download cache."""
        return get_catalog()[self.dataset].folder if self.path is None else resolve_path(self.path, folder)

    def find_problems_in(self, folder: str) -> Iterator[tuple[str, str]]:
        """Yield a (scenario key, error message) pair if EMNIST is not downloaded, or a file is missing or damaged."""
        source = get_catalog()[self.dataset]
        if self.path is None and not source.is_downloaded:
            yield "dataset", f"{source.describe_missing_download()}; or set `path`"
        else:
            yield from super().find_problems_in(folder)

    def fix_orientation_and_labels(self, x: npt.NDArray[np.uint8], y: Ints) -> tuple[npt.NDArray[np.uint8], Ints]:
        """Transpose the images, which EMNIST stores transposed, and make the labels start at 0."""
        return np.ascontiguousarray(x.swapaxes(2, 3)), y - (self.split == "letters")
