"""The dataset `mnist`: grayscale images of handwritten digits."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from fedsim.data.fetched.images import DownloadedImages


@dataclass(frozen=True, kw_only=True)
class Mnist(DownloadedImages):
    """MNIST: 28 x 28 handwritten digits, scaled to [0, 1]. Download it with `fedsim data get mnist`.

    It has 60,000 training images and 10,000 test images.

    LeCun, Bottou, Bengio and Haffner, "Gradient-based learning applied to document recognition", 1998.
    """

    dataset: Literal["mnist"] = "mnist"
