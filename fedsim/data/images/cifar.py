"""The dataset `cifar`: CIFAR-10 and CIFAR-100 in their binary or python versions."""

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
from fedsim.data.reading.batches import read_batch
from fedsim.data.reading.files import check_file_integrity, check_files_exist, find_all, read
from fedsim.data.reading.normalise import Normalise, normalize_data
from fedsim.data.sources import Source, catalogue

_PIXELS = 3 * 32 * 32
_OFFICIAL = {10: "cifar-10-batches-bin", 100: "cifar-100-binary"}
_PYTHON = {10: ("cifar-10-batches-py", "labels"), 100: ("cifar-100-python", "fine_labels")}
_NAMES = {
    10: [*(f"data_batch_{k}.bin" for k in range(1, 6)), "test_batch.bin"],
    100: ["train.bin", "test.bin"],
}


@dataclass(frozen=True, kw_only=True)
class CifarFiles(DatasetConfig, ABC):
    """The base class of CIFAR-10 and CIFAR-100. A subclass sets `dataset` and `labels`."""

    dataset: str
    path: InputPath | None = None
    """The folder with the files, or its parent, relative to the scenario file. The default is the copy that
    `fedsim data get cifar10` or `cifar100` downloads."""
    clients: Annotated[int, Ge(1)]
    """The number of clients."""
    partition: AnyPoolPartition = IID
    """How the training images are divided among the clients."""
    normalise: Normalise = field(default=None, metadata=LATER)
    """{mean: [...], std: [...]} per channel; `channel` to measure them on the training set; null for no change."""
    test_per_client: Annotated[float, Gt(0), Lt(1)] | None = field(default=None, metadata=LATER)
    """The share of its examples that each client holds out for `evaluate.clients`; null holds out none."""
    channels: ClassVar[int] = 3

    @property
    @abstractmethod
    def labels(self) -> int:
        """The number of classes: 10 or 100."""

    def problems_in(self, folder: str) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for missing or damaged files."""
        if self.path is None and not self._download.is_here:
            yield "dataset", f"{self._download.missing()}; or set `path`"
            return
        place, files = self._find_files(folder)
        wrong = list(check_files_exist(place, files)) or check_file_integrity(self, folder, find_all(place, files))
        yield from (("path", message) for message in wrong)

    def inputs(self, folder: str) -> dict[str, dict[str, Path]]:
        """Return the data files by name, so that the scenario hash can cover their contents."""
        names = (name.removesuffix(".bin") for name in _NAMES[self.labels])
        return {"path": dict(zip(names, find_all(*self._find_files(folder)), strict=True))}

    def arrays(self, folder: str) -> list[tuple[npt.NDArray[np.uint8], Ints]]:
        """Return images (n, 3, 32, 32) and labels (n,) of each file. The test file comes last."""
        return [self._read(path) for path in find_all(*self._find_files(folder))]

    def load(self, seed: int, folder: str = ".") -> Partitioned:
        """Read the files. The images stay in bytes until a batch is gathered."""
        *parts, test = self.arrays(folder)
        x, y = np.concatenate([x for x, _ in parts]), np.concatenate([y for _, y in parts])
        partitioned = partition_pool(
            x, y, self.partition, self.clients, self.labels, seed=seed, test=test, divisor=255.0
        )
        return normalize_data(hold_out_per_client(partitioned, self.test_per_client, seed), self.normalise)

    @property
    def _download(self) -> Source:
        return catalogue()[f"cifar{self.labels}"]

    def _read(self, path: Path) -> tuple[npt.NDArray[np.uint8], Ints]:
        """Return the images and labels of a file in either version. Raises ScenarioError for labels out of range."""
        x, y = _read_records(path, self.labels) if path.suffix else read_batch(path, _PYTHON[self.labels][1])
        if len(y) and not 0 <= y.min() <= y.max() < self.labels:
            wrong = y.max() if y.max() >= self.labels else y.min()
            raise ScenarioError(
                f"data.path: {path} holds the label {wrong}, but CIFAR-{self.labels} has the labels "
                f"0..{self.labels - 1}"
            )
        return x, y

    def _find_files(self, folder: str) -> tuple[Path, dict[str, list[str]]]:
        """Return the folder with the files, and the names of the training files, then of the test file."""
        version, inner, names = "binary", _OFFICIAL[self.labels], _NAMES[self.labels]
        given = self._download.folder if self.path is None else place_of(self.path, folder)
        place = _prefer_subfolder(given, inner)
        if not any((place / name).is_file() for name in names):
            pickled = [name.removesuffix(".bin") for name in names]
            other = _prefer_subfolder(given, _PYTHON[self.labels][0])
            if any((other / name).is_file() for name in pickled):
                version, place, names = "python", other, pickled
        return place, {f"{name} of CIFAR-{self.labels} ({version} version)": [name] for name in names}


@dataclass(frozen=True, kw_only=True)
class Cifar(CifarFiles):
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
    def labels(self) -> int:
        """The number of classes: 10 or 100."""
        return self.classes


def _prefer_subfolder(place: Path, inner: str) -> Path:
    """Return the subfolder `inner` if it exists, otherwise the folder itself."""
    return place / inner if (place / inner).is_dir() else place


def _read_records(path: Path, classes: int) -> tuple[npt.NDArray[np.uint8], Ints]:
    """Return images (n, 3, 32, 32) and labels (n,). A record holds one or two label bytes, followed by the pixels.

    Raises
    ------
    ScenarioError : the file does not hold a whole number of records.
    """
    content = np.frombuffer(read(path), np.uint8)
    labels = 1 if classes == 10 else 2
    record = labels + _PIXELS
    if not len(content) or len(content) % record:
        raise ScenarioError(
            f"data.path: {path} has {len(content)} bytes, not a whole number of CIFAR-{classes} records of {record} "
            "bytes; the file is truncated or in another format"
        )
    table = content.reshape(-1, record)
    y = table[:, labels - 1].astype(np.int64)  # In CIFAR-100, the coarse label comes before the fine one.
    return table[:, labels:].reshape(-1, 3, 32, 32), y
