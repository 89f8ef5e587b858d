"""The dataset `digits`: small images of handwritten digits that come with scikit-learn."""

from __future__ import annotations

import gzip
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, ClassVar, Literal

import numpy as np
import numpy.typing as npt
from annotated_types import Ge, Gt, Lt

from fedsim.core import ScenarioError
from fedsim.data.config import DatasetConfig, SplitSeed
from fedsim.data.partitioned import (
    Partitioned,
    hold_out_client_test_sets,
    hold_out_stratified_test_set,
    partition_examples,
)
from fedsim.data.partitions import IID, AnyPoolPartition
from fedsim.data.reading.content_order import ExampleOrder, order_examples
from fedsim.data.reading.normalization import Normalization, normalize_data

_NUM_IMAGES = 1797


@dataclass(frozen=True, kw_only=True)
class Digits(DatasetConfig):
    """1,797 real 8 x 8 images of handwritten digits, bundled with scikit-learn: 10 labels, features in [0, 1].

    This is the test set of Alpaydin and Kaynak, "Optical recognition of handwritten digits", UCI 1998. An example has
    shape (1, 8, 8).
    """

    dataset: Literal["digits"] = "digits"
    clients: Annotated[int, Ge(1)]
    """The number of clients."""
    partition: AnyPoolPartition = IID
    """How the images are divided among the clients."""
    test_fraction: Annotated[float, Gt(0), Lt(1)] = 0.2
    """The fraction of the images that is held out as the global test set, stratified by label."""
    test_split_seed: SplitSeed = None
    """The seed that draws `test_fraction`, instead of the run's. A tuned study sets it, to keep one test set."""
    normalise: Normalization = None
    """How to standardize each input channel. Give `{mean: [...], std: [...]}`, or write `channel` to compute both from
    the training set. The default leaves the inputs unchanged."""
    test_per_client: Annotated[float, Gt(0), Lt(1)] | None = None
    """The fraction of each client's examples that is held out as its local test set, for `evaluate.clients`."""
    order: ExampleOrder = "file"
    """`content` sorts the training and the test examples, so that copies in any order give the same results."""
    channels: ClassVar[int] = 1

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield a (scenario key, error message) pair if there are too few images for the clients."""
        train = _NUM_IMAGES - int(_NUM_IMAGES * self.test_fraction)
        needed = self.clients * self.partition.required_examples_per_client
        if needed > train:
            yield (
                "clients",
                f"{self.clients} clients need {needed} training images, but there are only {train}; use fewer clients",
            )

    def load(self, seed: int, folder: str = ".") -> Partitioned:
        """Read the digit images that come with scikit-learn, and partition them among the clients."""
        # The data file is read directly, because importing scikit-learn would be slow.
        table = _load_table(_find_bundled_file())
        x = table[:, :64].astype(np.uint8).reshape(-1, 1, 8, 8)
        x, y = order_examples(self.order, x, table[:, 64].copy())
        split_seed = seed if self.test_split_seed is None else self.test_split_seed
        train = hold_out_stratified_test_set(y, self.test_fraction, split_seed)
        # Pixel values range from 0 to 16.
        partitioned = partition_examples(x, y, self.partition, self.clients, 10, seed=seed, train=train, divisor=16.0)
        return normalize_data(hold_out_client_test_sets(partitioned, self.test_per_client, seed), self.normalise)


@cache
def _load_table(file: Path) -> npt.NDArray[np.int64]:
    """Read the digits file into an array with one row per image: 64 pixels, then the label. The result is cached."""
    with gzip.open(file, "rt") as lines:
        return np.loadtxt(lines, delimiter=",", dtype=np.int64)


def _find_bundled_file() -> Path:
    spec = find_spec("sklearn")
    if spec:
        for package_folder in spec.submodule_search_locations or ():
            file = Path(package_folder, "datasets", "data", "digits.csv.gz")
            if file.is_file():
                return file
    raise ScenarioError(
        "data.dataset: digits needs the file datasets/data/digits.csv.gz of scikit-learn, which was not found; run "
        "pip install scikit-learn"
    )
