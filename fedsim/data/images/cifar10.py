"""The dataset `cifar10`: color images of 32 x 32 pixels in 10 classes."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from fedsim.data.images.cifar import CifarDataset


@dataclass(frozen=True, kw_only=True)
class Cifar10(CifarDataset):
    """CIFAR-10: 32 x 32 color images, scaled to [0, 1]. Download it with `fedsim data get cifar10`, or set `path`.

    Krizhevsky, "Learning multiple layers of features from tiny images", 2009. The files are data_batch_1 to
    data_batch_5 and test_batch, with .bin in the binary version, and without it in the Python version.
    """

    dataset: Literal["cifar10"] = "cifar10"

    @property
    def num_classes(self) -> int:
        """The number of classes, 10."""
        return 10
