"""The base class of the image datasets that `fedsim data get` downloads."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, ClassVar

from annotated_types import Ge, Gt, Lt

from fedsim.core.config.plain import LATER
from fedsim.data.config import DownloadedDataset
from fedsim.data.images.idx import IdxFiles
from fedsim.data.partitions import IID, AnyPoolPartition
from fedsim.data.reading.normalise import Normalise


@dataclass(frozen=True, kw_only=True)
class FetchedImages(DownloadedDataset, IdxFiles):
    """Downloaded images in IDX files. A subclass sets `dataset` to its name."""

    dataset: str
    clients: Annotated[int, Ge(1)]
    """The number of clients."""
    partition: AnyPoolPartition = IID
    """How the training images are divided among the clients."""
    normalise: Normalise = field(default=None, metadata=LATER)
    """{mean: [...], std: [...]} per channel; `channel` to measure them on the training set; null for no change."""
    test_per_client: Annotated[float, Gt(0), Lt(1)] | None = field(default=None, metadata=LATER)
    """The share of its examples that each client holds out for `evaluate.clients`; null holds out none."""
    key: ClassVar[str] = "dataset"

    def place(self, folder: str) -> Path:
        """Return the dataset's folder in the cache, which does not depend on the scenario's `folder`."""
        return self._require_download().folder
