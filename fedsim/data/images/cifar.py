"""The dataset `cifar`: CIFAR-10 and CIFAR-100, read from their binary files or their Python pickles."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, ClassVar, Literal

import numpy as np
import numpy.typing as npt
from annotated_types import Ge, Gt, Lt

from fedsim.core import ScenarioError
from fedsim.core.config.input_files import InputPath, resolve_path
from fedsim.data.config import DatasetConfig
from fedsim.data.partitioned import Partitioned, hold_out_client_test_sets, partition_examples
from fedsim.data.partitions import IID, AnyPoolPartition
from fedsim.data.partitions.assignment import Ints
from fedsim.data.reading.cifar_batches import read_cifar_batch
from fedsim.data.reading.content_order import ExampleOrder, order_examples
from fedsim.data.reading.files import check_file_integrity, check_files_exist, find_required_files, read_file_bytes
from fedsim.data.reading.normalization import Normalization, normalize_data
from fedsim.data.sources import Source, get_catalog

_PIXELS = 3 * 32 * 32
_BINARY_FOLDERS = {10: "cifar-10-batches-bin", 100: "cifar-100-binary"}
_PICKLE_FOLDERS_AND_LABEL_KEYS = {10: ("cifar-10-batches-py", "labels"), 100: ("cifar-100-python", "fine_labels")}
_FILE_NAMES = {
    10: [*(f"data_batch_{k}.bin" for k in range(1, 6)), "test_batch.bin"],
    100: ["train.bin", "test.bin"],
}


@dataclass(frozen=True, kw_only=True)
class CifarDataset(DatasetConfig, ABC):
    """The base class of the CIFAR-10 and CIFAR-100 datasets. A subclass sets the name and the number of classes."""

    dataset: str
    path: InputPath | None = None
    """The folder with the CIFAR files, or its parent, relative to the scenario file. The default is the copy that
    `fedsim data get cifar10` or `cifar100` downloads."""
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

    @property
    @abstractmethod
    def num_classes(self) -> int:
        """The number of classes: 10 or 100."""

    def find_problems_in(self, folder: str) -> Iterator[tuple[str, str]]:
        """Yield a (scenario key, error message) pair for each missing or damaged data file."""
        if self.path is None and not self._download_source.is_downloaded:
            yield "dataset", f"{self._download_source.describe_missing_download()}; or set `path`"
            return
        directory, files = self._find_files(folder)
        messages = list(check_files_exist(directory, files)) or check_file_integrity(
            self, folder, find_required_files(directory, files)
        )
        yield from (("path", message) for message in messages)

    def inputs(self, folder: str) -> dict[str, dict[str, Path]]:
        """Return the data files by name, so that the scenario hash can cover their contents."""
        names = (name.removesuffix(".bin") for name in _FILE_NAMES[self.num_classes])
        return {"path": dict(zip(names, find_required_files(*self._find_files(folder)), strict=True))}

    def read_arrays(self, folder: str) -> list[tuple[npt.NDArray[np.uint8], Ints]]:
        """Return the images (examples, 3, 32, 32) and the labels of each CIFAR file. The test file comes last."""
        return [self._read_batch_file(path) for path in find_required_files(*self._find_files(folder))]

    def load(self, seed: int, folder: str = ".") -> Partitioned:
        """Read and partition the images. They are kept as uint8, and converted to floats batch by batch."""
        *parts, test = self.read_arrays(folder)
        x = np.concatenate([x for x, _ in parts])
        y = np.concatenate([y for _, y in parts])
        x, y = order_examples(self.order, x, y)
        test = order_examples(self.order, *test)
        partitioned = partition_examples(
            x, y, self.partition, self.clients, self.num_classes, seed=seed, test=test, divisor=255.0
        )
        return normalize_data(hold_out_client_test_sets(partitioned, self.test_per_client, seed), self.normalise)

    @property
    def _download_source(self) -> Source:
        return get_catalog()[f"cifar{self.num_classes}"]

    def _read_batch_file(self, path: Path) -> tuple[npt.NDArray[np.uint8], Ints]:
        """Return the images and labels of a binary or pickled CIFAR file. Raise ScenarioError for invalid labels."""
        x, y = (
            _read_binary_cifar_file(path, self.num_classes)
            if path.suffix
            else read_cifar_batch(path, _PICKLE_FOLDERS_AND_LABEL_KEYS[self.num_classes][1])
        )
        if len(y) and not 0 <= y.min() <= y.max() < self.num_classes:
            wrong = y.max() if y.max() >= self.num_classes else y.min()
            raise ScenarioError(
                f"data.path: {path} holds the label {wrong}, but CIFAR-{self.num_classes} has the labels "
                f"0..{self.num_classes - 1}"
            )
        return x, y

    def _find_files(self, folder: str) -> tuple[Path, dict[str, list[str]]]:
        """Return the folder that holds the CIFAR files, and the expected file names. The test file comes last."""
        version = "binary"
        subfolder = _BINARY_FOLDERS[self.num_classes]
        names = _FILE_NAMES[self.num_classes]
        root = self._download_source.folder if self.path is None else resolve_path(self.path, folder)
        directory = _get_subfolder_if_present(root, subfolder)
        if not any((directory / name).is_file() for name in names):
            pickled = [name.removesuffix(".bin") for name in names]
            other = _get_subfolder_if_present(root, _PICKLE_FOLDERS_AND_LABEL_KEYS[self.num_classes][0])
            if any((other / name).is_file() for name in pickled):
                version = "python"
                directory = other
                names = pickled
        return directory, {f"{name} of CIFAR-{self.num_classes} ({version} version)": [name] for name in names}


@dataclass(frozen=True, kw_only=True)
class Cifar(CifarDataset):
    """CIFAR-10 or CIFAR-100 in the binary or Python version: 32 x 32 color images, scaled to [0, 1].

    Krizhevsky, "Learning multiple layers of features from tiny images", 2009. CIFAR-10: data_batch_1.bin to
    data_batch_5.bin and test_batch.bin; CIFAR-100 (fine labels): train.bin and test.bin. The Python version has the
    same names without .bin, and is read if the binary files are missing. fedsim rejects pickles that hold anything but
    arrays, numbers and text.
    """

    dataset: Literal["cifar"] = "cifar"
    classes: Literal[10, 100] = 10
    """10 for CIFAR-10, or 100 for CIFAR-100."""

    @property
    def num_classes(self) -> int:
        """The number of classes: 10 or 100."""
        return self.classes


def _get_subfolder_if_present(directory: Path, inner: str) -> Path:
    """Return the subfolder `inner` if it exists, otherwise the folder itself."""
    return directory / inner if (directory / inner).is_dir() else directory


def _read_binary_cifar_file(path: Path, classes: int) -> tuple[npt.NDArray[np.uint8], Ints]:
    """Read the images and labels of a binary CIFAR file. A record is one or two label bytes, then the pixels.

    Raises
    ------
    ScenarioError : the file does not hold a whole number of records.
    """
    content = np.frombuffer(read_file_bytes(path), np.uint8)
    label_bytes = 1 if classes == 10 else 2
    record = label_bytes + _PIXELS
    if not len(content) or len(content) % record:
        raise ScenarioError(
            f"data.path: {path} has {len(content)} bytes, not a whole number of CIFAR-{classes} records of {record} "
            "bytes; the file is truncated or in another format"
        )
    table = content.reshape(-1, record)
    y = table[:, label_bytes - 1].astype(np.int64)  # In CIFAR-100, the coarse label comes before the fine one.
    return table[:, label_bytes:].reshape(-1, 3, 32, 32), y
