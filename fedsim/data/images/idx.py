"""The dataset `idx`: images in the file format of MNIST."""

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
from fedsim.data.reading.content_order import ExampleOrder, order_examples
from fedsim.data.reading.files import check_file_integrity, check_files_exist, find_required_files, read_file_bytes
from fedsim.data.reading.normalization import Normalization, normalize_data

# These mean unsigned bytes with three axes and with one axis.
_IMAGES_MAGIC = 0x803
_LABELS_MAGIC = 0x801
_SUFFIXES = ("", ".gz")
_FILE_DESCRIPTIONS = ("training images", "training labels", "test images", "test labels")


class IdxDataset(DatasetConfig, ABC):
    """The base class of image datasets in MNIST's IDX file format. A subclass says where the files are."""

    clients: int
    partition: AnyPoolPartition
    normalise: Normalization
    test_per_client: float | None
    order: ExampleOrder = "file"
    error_key: ClassVar[str] = "path"
    channels: ClassVar[int] = 1

    @property
    def file_prefixes(self) -> tuple[str, str]:
        """The file name prefixes of the training set and the test set, such as `train` and `t10k` for MNIST."""
        return "train", "t10k"

    @abstractmethod
    def find_folder(self, folder: str) -> Path:
        """Return the folder that holds the IDX files. A relative path starts at the scenario's `folder`."""

    def fix_orientation_and_labels(self, x: npt.NDArray[np.uint8], y: Ints) -> tuple[npt.NDArray[np.uint8], Ints]:
        """Return images turned upright and labels that start at 0, for datasets such as EMNIST that need this.

        Such datasets override this method. The default returns the images and labels unchanged.
        """
        return x, y

    def find_problems_in(self, folder: str) -> Iterator[tuple[str, str]]:
        """Yield a (scenario key, error message) pair for each missing or damaged data file."""
        directory = self.find_folder(folder)
        files = self._list_file_names()
        messages = list(check_files_exist(directory, files)) or check_file_integrity(
            self, folder, find_required_files(directory, files)
        )
        yield from ((self.error_key, message) for message in messages)

    def inputs(self, folder: str) -> dict[str, dict[str, Path]]:
        """Return the image and label files of the training and test sets, for the scenario hash."""
        files = find_required_files(self.find_folder(folder), self._list_file_names())
        return {self.error_key: dict(zip(_FILE_DESCRIPTIONS, files, strict=True))}

    def read_arrays(self, folder: str) -> tuple[npt.NDArray[np.uint8], Ints, npt.NDArray[np.uint8], Ints]:
        """Return the training images, training labels, test images and test labels. Images have one channel."""
        directory = self.find_folder(folder)
        images, labels, test_images, test_labels = find_required_files(directory, self._list_file_names())
        x, y = self.fix_orientation_and_labels(*_read_split(images, labels))
        test_x, test_y = self.fix_orientation_and_labels(*_read_split(test_images, test_labels))
        if x.shape[1:] != test_x.shape[1:]:
            raise ScenarioError(
                f"data.path: {directory}: training images have the size {x.shape[2:]}, but test images have "
                f"{test_x.shape[2:]}"
            )
        return x, y, test_x, test_y

    def load(self, seed: int, folder: str = ".") -> Partitioned:
        """Read and partition the images. They are kept as uint8, and converted to floats batch by batch."""
        x, y, test_x, test_y = self.read_arrays(folder)
        x, y = order_examples(self.order, x, y)
        test_x, test_y = order_examples(self.order, test_x, test_y)
        classes = int(max(y.max(), test_y.max())) + 1
        partitioned = partition_examples(
            x, y, self.partition, self.clients, classes, seed=seed, test=(test_x, test_y), divisor=255.0
        )
        return normalize_data(hold_out_client_test_sets(partitioned, self.test_per_client, seed), self.normalise)

    def _list_file_names(self) -> dict[str, list[str]]:
        """Return the accepted names of the training and test image and label files, with or without `.gz`."""
        kinds = {f"{prefix} {part}": (prefix, part) for prefix in self.file_prefixes for part in ("images", "labels")}
        return {
            description: [
                f"{prefix}-{part}{dash}idx{3 if part == 'images' else 1}-ubyte{end}"
                for dash in "-."
                for end in _SUFFIXES
            ]
            for description, (prefix, part) in kinds.items()
        }


@dataclass(frozen=True, kw_only=True)
class Idx(IdxDataset):
    """A folder of images in MNIST's IDX format, such as KMNIST, scaled to [0, 1].

    The folder holds train-images-idx3-ubyte, train-labels-idx1-ubyte, t10k-images-idx3-ubyte, t10k-labels-idx1-ubyte,
    each with or without .gz. An image has the shape (1, height, width). The classes are 0 to the largest label.
    """

    dataset: Literal["idx"] = "idx"
    path: InputPath
    """The folder with the four IDX files, relative to the scenario file."""
    clients: Annotated[int, Ge(1)]
    """The number of clients."""
    partition: AnyPoolPartition = IID
    """How the training images are divided among the clients."""
    train: str = "train"
    """The prefix of the training files' names, such as emnist-digits-train."""
    test: str = "t10k"
    """The prefix of the test files' names, such as emnist-digits-test."""
    normalise: Normalization = None
    """How to standardize each input channel. Give `{mean: [...], std: [...]}`, or write `channel` to compute both from
    the training set. The default leaves the inputs unchanged."""
    test_per_client: Annotated[float, Gt(0), Lt(1)] | None = None
    """The fraction of each client's examples that is held out as its local test set, for `evaluate.clients`."""
    order: ExampleOrder = "file"
    """`content` sorts the training and the test examples, so that copies in any order give the same results."""

    @property
    def file_prefixes(self) -> tuple[str, str]:
        """The file name prefixes of the training set and the test set."""
        return self.train, self.test

    def find_folder(self, folder: str) -> Path:
        """Return the folder with the IDX files, which is `path` relative to the scenario's `folder`."""
        return resolve_path(self.path, folder)


def _read_split(images: Path, labels: Path) -> tuple[npt.NDArray[np.uint8], Ints]:
    x = read_idx(images, _IMAGES_MAGIC)
    y = read_idx(labels, _LABELS_MAGIC)
    if len(x) != len(y):
        raise ScenarioError(f"data.path: {images} holds {len(x)} images, but {labels} holds {len(y)} labels")
    return x[:, None], y.astype(np.int64)


def read_idx(path: Path, magic: int) -> npt.NDArray[np.uint8]:
    """Read an array of unsigned bytes from a file in MNIST's IDX format.

    The file holds the number `magic`, the size of each axis (all big-endian uint32), and then the bytes.

    Raises
    ------
    ScenarioError : the magic number is wrong, the array is empty, or the file's length does not fit its header.
    """
    content = read_file_bytes(path)
    rank = magic & 0xFF
    if len(content) < 4 * (1 + rank):
        raise ScenarioError(
            f"data.path: {path} has {len(content)} bytes, too few for an IDX header of {4 * (1 + rank)} bytes"
        )
    actual_magic, *shape = np.frombuffer(content, ">u4", count=1 + rank).tolist()
    if actual_magic != magic:
        raise ScenarioError(
            f"data.path: {path} is not the expected IDX file: it begins with {actual_magic:#010x}, but should begin "
            f"with {magic:#010x}"
        )
    size = int(np.prod(shape, dtype=object))  # The sizes in a damaged header could overflow 64 bits.
    actual_size = len(content) - 4 * (1 + rank)
    if size != actual_size:
        sizes = " x ".join(map(str, shape))
        raise ScenarioError(
            f"data.path: {path} is damaged: its header declares {sizes} bytes, but it holds {actual_size}"
        )
    if size == 0:
        raise ScenarioError(f"data.path: {path} is empty: its header declares {' x '.join(map(str, shape))} bytes")
    return np.frombuffer(content, np.uint8, offset=4 * (1 + rank)).reshape(shape)
