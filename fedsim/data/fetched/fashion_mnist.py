"""The dataset `fashion-mnist`: grayscale images of clothing in 10 classes."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from fedsim.data.fetched.images import DownloadedImages


@dataclass(frozen=True, kw_only=True)
class FashionMnist(DownloadedImages):
    """Fashion-MNIST: 28 x 28 images of clothing, scaled to [0, 1]. Download it with `fedsim data get fashion-mnist`.

    It has 60,000 training images and 10,000 test images.

    Xiao, Rasul and Vollgraf, "Fashion-MNIST: a novel image dataset for benchmarking machine learning algorithms",
    2017.
    """

    dataset: Literal["fashion-mnist"] = "fashion-mnist"
