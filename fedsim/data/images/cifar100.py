"""The dataset `cifar100`: color images of 32 x 32 pixels in 100 classes."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from fedsim.data.images.cifar import CifarDataset


@dataclass(frozen=True, kw_only=True)
class Cifar100(CifarDataset):
    """CIFAR-100 with fine labels, scaled to [0, 1]. Download it with `fedsim data get cifar100`, or set `path`.

    Krizhevsky, "Learning multiple layers of features from tiny images", 2009. The files are train and test,
    with .bin in the binary version, and without it in the Python version.
    """

    dataset: Literal["cifar100"] = "cifar100"

    @property
    def num_classes(self) -> int:
        """The number of classes, 100."""
        return 100
