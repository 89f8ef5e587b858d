"""The dataset `emnist`, in its IDX files."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Literal

import numpy as np
import numpy.typing as npt
from annotated_types import Ge, Gt, Lt

from fedsim.core.config.inputs import InputPath, place_of
from fedsim.data.images.idx import IdxFiles
from fedsim.data.partitions import IID, AnyDealing
from fedsim.data.partitions.assignment import Ints
from fedsim.data.reading.normalise import Normalise


@dataclass(frozen=True, kw_only=True)
class Emnist(IdxFiles):
    """EMNIST: handwritten digits and letters, 28 x 28 in [0, 1], read from the archive's IDX files (gzip.zip).

    Cohen, Afshar, Tapson and van Schaik, "EMNIST: extending MNIST to handwritten letters", 2017. The files hold each
    image mirrored at its diagonal, and the letters counted from 1; here they are upright, as MNIST's, and counted
    from 0.
    """

    dataset: Literal["emnist"] = "emnist"
    path: InputPath
    """The folder with emnist-<split>-train-images-idx3-ubyte and the like, raw or gzipped, relative to the scenario."""
    split: Literal["balanced", "byclass", "bymerge", "digits", "letters", "mnist"] = "balanced"
    """Which of the six: balanced has 47 classes, byclass 62, bymerge 47, digits and mnist 10, letters 26."""
    clients: Annotated[int, Ge(1)]
    """How many clients share the training images."""
    partition: AnyDealing = IID
    """How the training images are dealt to them."""
    normalise: Normalise = None
    """{mean: [...], std: [...]}, one number a channel, or `channel` for those of the training examples; null: as is."""
    test_per_client: Annotated[float, Gt(0), Lt(1)] | None = None
    """Share of its examples that each client holds out for itself, by key, on which `evaluate.clients` judges; null:
    none."""

    @property
    def stems(self) -> tuple[str, str]:
        """What the names of the files begin with."""
        return f"emnist-{self.split}-train", f"emnist-{self.split}-test"

    def place(self, folder: str) -> Path:
        """Return the folder with the files."""
        return place_of(self.path, folder)

    def upright(self, x: npt.NDArray[np.uint8], y: Ints) -> tuple[npt.NDArray[np.uint8], Ints]:
        """Return the images mirrored back, and labels from 0."""
        return np.ascontiguousarray(x.swapaxes(2, 3)), y - (self.split == "letters")
