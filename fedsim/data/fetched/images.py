"""The base class of the image datasets that `fedsim data get` downloads."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, ClassVar

from annotated_types import Ge, Gt, Lt

from fedsim.data.config import DownloadedDataset
from fedsim.data.images.idx import IdxDataset
from fedsim.data.partitions import IID, AnyPoolPartition
from fedsim.data.reading.content_order import ExampleOrder
from fedsim.data.reading.normalization import Normalization


@dataclass(frozen=True, kw_only=True)
class DownloadedImages(DownloadedDataset, IdxDataset):
    """The base class of downloadable image datasets in MNIST's IDX format. A subclass sets `dataset` to its name."""

    dataset: str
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
    error_key: ClassVar[str] = "dataset"

    def find_folder(self, folder: str) -> Path:
        """Return the dataset's folder in the download cache. The argument `folder` is not used."""
        return self._require_download().folder
