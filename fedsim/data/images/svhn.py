"""The dataset `svhn`: color images of the digits in house numbers."""

from __future__ import annotations

import zlib
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import numpy as np

from fedsim.core import ScenarioError
from fedsim.data.images.color_images import ColorImages, Split
from fedsim.data.reading.files import find_required_files


@dataclass(frozen=True, kw_only=True)
class Svhn(ColorImages):
    """SVHN: 73,257 training and 26,032 test images of digits, 32 x 32 in color, scaled to [0, 1].

    Netzer et al., "Reading digits in natural images with unsupervised feature learning", 2011. Download it with
    `fedsim data get svhn`, or set `path` to a folder with train_32x32.mat and test_32x32.mat. Each label is its digit,
    although the files write 10 for 0.
    """

    dataset: Literal["svhn"] = "svhn"

    def find_files(self, root: Path) -> list[Path]:
        """Return the training file and the test file."""
        return find_required_files(root, {f"SVHN's {part} set": [f"{part}_32x32.mat"] for part in ("train", "test")})

    def read_splits(self, files: list[Path]) -> tuple[Split, Split, int]:
        """Read both files."""
        train, test = map(_read_mat_file, files)
        return train, test, 10


def _read_mat_file(path: Path) -> Split:
    from scipy.io import loadmat
    from scipy.io.matlab import MatReadError

    try:
        arrays = loadmat(path, variable_names=("X", "y"))
    except (OSError, ValueError, TypeError, IndexError, NotImplementedError, MatReadError, zlib.error) as error:
        raise ScenarioError(f"data.path: {path} cannot be read: {error}; download it again") from error
    x = np.asarray(arrays.get("X", ()))
    y = np.ravel(arrays.get("y", ()))
    if x.dtype != np.uint8 or x.shape != (32, 32, 3, len(y)) or not np.isin(y, range(11)).all():
        raise ScenarioError(
            f"data.path: {path} must hold the bytes X (32, 32, 3, n) and n labels y from 1 to 10, got X of shape "
            f"{x.shape} and {len(y)} labels; use the files of the cropped digits"
        )
    return np.ascontiguousarray(x.transpose(3, 2, 0, 1)), y.astype(np.int64) % 10
