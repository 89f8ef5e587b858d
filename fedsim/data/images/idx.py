"""The dataset `idx`: images in the file format of MNIST."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, ClassVar, Literal

import numpy as np
import numpy.typing as npt
from annotated_types import Ge, Gt, Lt

from fedsim.core import ScenarioError
from fedsim.core.config.inputs import InputPath, place_of
from fedsim.core.config.plain import LATER
from fedsim.data.config import DatasetConfig
from fedsim.data.partitioned import Partitioned, hold_out_per_client, partition_pool
from fedsim.data.partitions import IID, AnyPoolPartition
from fedsim.data.partitions.assignment import Ints
from fedsim.data.reading.files import check_file_integrity, check_files_exist, find_all, read
from fedsim.data.reading.normalise import Normalise, normalize_data

_IMAGES, _LABELS = 0x803, 0x801  # the magic numbers of unsigned bytes with three axes and with one
_ENDS = ("", ".gz")
_ROLES = ("training images", "training labels", "test images", "test labels")


class IdxFiles(DatasetConfig, ABC):
    """The base class of datasets in IDX files. A subclass says where the four files are."""

    clients: int
    partition: AnyPoolPartition
    normalise: Normalise
    test_per_client: float | None
    key: ClassVar[str] = "path"
    channels: ClassVar[int] = 1

    @property
    def stems(self) -> tuple[str, str]:
        """The prefixes of the names of the training files and the test files."""
        return "train", "t10k"

    @abstractmethod
    def place(self, folder: str) -> Path:
        """Return the folder with the files."""

    def upright(self, x: npt.NDArray[np.uint8], y: Ints) -> tuple[npt.NDArray[np.uint8], Ints]:
        """Return upright images (n, 1, height, width) and labels (n,) that start at 0. The default changes nothing."""
        return x, y

    def problems_in(self, folder: str) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for missing or damaged files."""
        place, files = self.place(folder), self._list_file_names()
        wrong = list(check_files_exist(place, files)) or check_file_integrity(self, folder, find_all(place, files))
        yield from ((self.key, message) for message in wrong)

    def inputs(self, folder: str) -> dict[str, dict[str, Path]]:
        """Return the image and label files of the training and test sets, for the scenario hash."""
        found = find_all(self.place(folder), self._list_file_names())
        return {self.key: dict(zip(_ROLES, found, strict=True))}

    def arrays(self, folder: str) -> tuple[npt.NDArray[np.uint8], Ints, npt.NDArray[np.uint8], Ints]:
        """Return the training images (n, 1, height, width) and labels (n,), followed by those of the test set."""
        place = self.place(folder)
        images, labels, test_images, test_labels = find_all(place, self._list_file_names())
        x, y = self.upright(*_read_split(images, labels))
        test_x, test_y = self.upright(*_read_split(test_images, test_labels))
        if x.shape[1:] != test_x.shape[1:]:
            raise ScenarioError(
                f"data.path: {place}: training images have the size {x.shape[2:]}, but test images have "
                f"{test_x.shape[2:]}"
            )
        return x, y, test_x, test_y

    def load(self, seed: int, folder: str = ".") -> Partitioned:
        """Read the four files. The images stay in bytes until a batch is gathered."""
        x, y, test_x, test_y = self.arrays(folder)
        classes = int(max(y.max(), test_y.max())) + 1
        partitioned = partition_pool(
            x, y, self.partition, self.clients, classes, seed=seed, test=(test_x, test_y), divisor=255.0
        )
        return normalize_data(hold_out_per_client(partitioned, self.test_per_client, seed), self.normalise)

    def _list_file_names(self) -> dict[str, list[str]]:
        """Return the accepted spellings of each file's name."""
        kinds = {f"{stem} {part}": (stem, part) for stem in self.stems for part in ("images", "labels")}
        return {
            what: [f"{stem}-{part}{dash}idx{3 if part == 'images' else 1}-ubyte{end}" for dash in "-." for end in _ENDS]
            for what, (stem, part) in kinds.items()
        }


@dataclass(frozen=True, kw_only=True)
class Idx(IdxFiles):
    """A folder of images in MNIST's IDX format, such as KMNIST, scaled to [0, 1].

    The folder holds train-images-idx3-ubyte, train-labels-idx1-ubyte, t10k-images-idx3-ubyte, t10k-labels-idx1-ubyte,
    each with or without .gz. An image has the shape (1, height, width). The classes are 0 to the largest label.
    """

    dataset: Literal["idx"] = "idx"
    path: InputPath
    """The folder with the four files, relative to the scenario file."""
    clients: Annotated[int, Ge(1)]
    """The number of clients."""
    partition: AnyPoolPartition = IID
    """How the training images are divided among the clients."""
    train: str = "train"
    """The prefix of the training files' names, such as emnist-digits-train."""
    test: str = "t10k"
    """The prefix of the test files' names, such as emnist-digits-test."""
    normalise: Normalise = field(default=None, metadata=LATER)
    """{mean: [...], std: [...]} per channel; `channel` to measure them on the training set; null for no change."""
    test_per_client: Annotated[float, Gt(0), Lt(1)] | None = field(default=None, metadata=LATER)
    """The share of its examples that each client holds out for `evaluate.clients`; null holds out none."""

    @property
    def stems(self) -> tuple[str, str]:
        """The prefixes of the files' names."""
        return self.train, self.test

    def place(self, folder: str) -> Path:
        """Return the folder with the files."""
        return place_of(self.path, folder)


def _read_split(images: Path, labels: Path) -> tuple[npt.NDArray[np.uint8], Ints]:
    x, y = read_idx(images, _IMAGES), read_idx(labels, _LABELS)
    if len(x) != len(y):
        raise ScenarioError(f"data.path: {images} holds {len(x)} images, but {labels} holds {len(y)} labels")
    return x[:, None], y.astype(np.int64)


def read_idx(path: Path, magic: int) -> npt.NDArray[np.uint8]:
    """Return the array of an IDX file of unsigned bytes: magic number, sizes (all big-endian uint32), bytes.

    Raises
    ------
    ScenarioError : the magic number is wrong, the array is empty, or the file's length does not fit its header.
    """
    content = read(path)
    rank = magic & 0xFF
    if len(content) < 4 * (1 + rank):
        raise ScenarioError(
            f"data.path: {path} has {len(content)} bytes, too few for an IDX header of {4 * (1 + rank)} bytes"
        )
    found, *shape = np.frombuffer(content, ">u4", count=1 + rank).tolist()
    if found != magic:
        raise ScenarioError(
            f"data.path: {path} begins with {found:#010x}, but an IDX file of this kind must begin with {magic:#010x}"
        )
    size = int(np.prod(shape, dtype=object))  # The sizes in a damaged header could overflow 64 bits.
    given = len(content) - 4 * (1 + rank)
    if size != given:
        sizes = " x ".join(map(str, shape))
        raise ScenarioError(f"data.path: {path} is damaged: its header declares {sizes} bytes, but it holds {given}")
    if size == 0:
        raise ScenarioError(f"data.path: {path} is empty: its header declares {' x '.join(map(str, shape))} bytes")
    return np.frombuffer(content, np.uint8, offset=4 * (1 + rank)).reshape(shape)
