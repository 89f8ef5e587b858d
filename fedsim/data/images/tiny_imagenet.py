"""The dataset `tiny-imagenet`: 200 classes of ImageNet at 64 x 64 pixels."""

from __future__ import annotations

import io
import re
import zlib
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Literal
from zipfile import BadZipFile, ZipFile

import numpy as np

from fedsim.core import ScenarioError
from fedsim.core.config.input_files import iterate_files_in_folder
from fedsim.data.images.color_images import ColorImages, Split

_NAME = "tiny-imagenet-200"
_ANNOTATIONS = "val/val_annotations.txt"
_SIDE = 64
_TRAINING_IMAGE = re.compile(r"train/([^/]+)/(?:images/)?[^/.][^/]*\.JPEG")
_READ_ERRORS = (OSError, KeyError, ValueError, SyntaxError, BadZipFile, zlib.error)
Read = Callable[[str], bytes]


@dataclass(frozen=True, kw_only=True)
class TinyImageNet(ColorImages):
    """Tiny ImageNet: 100,000 training images of 200 classes, 64 x 64 in color, scaled to [0, 1].

    Download it with `fedsim data get tiny-imagenet`, or set `path` to tiny-imagenet-200.zip or to its unpacked folder.
    The test set is the 10,000 validation images, because the test images have no labels. Classes are numbered in the
    sorted order of their WordNet ids. All images are decoded into memory, where they take 1.7 GB.
    """

    dataset: Literal["tiny-imagenet"] = "tiny-imagenet"

    def find_files(self, root: Path) -> list[Path]:
        """Return the archive, or else the unpacked folder."""
        for path in (root, root / f"{_NAME}.zip", root / _NAME):
            if path.is_file() or (path / _ANNOTATIONS).is_file():
                return [path]
        raise ScenarioError(f"data.path: {root} is not {_NAME}.zip, and holds neither that file nor {_ANNOTATIONS}")

    def read_splits(self, files: list[Path]) -> tuple[Split, Split, int]:
        """Decode the training and validation images."""
        (path,) = files
        if path.is_dir():
            return _read_splits(path, iterate_files_in_folder(str(path)), lambda name: (path / name).read_bytes())
        try:
            archive = ZipFile(path)
        except _READ_ERRORS as error:
            raise ScenarioError(f"data.path: {path} cannot be read: {error}; download it again") from error
        with archive:
            names = (name.removeprefix(f"{_NAME}/") for name in archive.namelist())
            return _read_splits(path, names, lambda name: archive.read(f"{_NAME}/{name}"))


def _read_splits(path: Path, names: Iterable[str], read: Read) -> tuple[Split, Split, int]:
    train = {match[0]: match[1] for match in map(_TRAINING_IMAGE.fullmatch, names) if match}
    classes = {name: label for label, name in enumerate(sorted(set(train.values())))}
    try:
        lines = read(_ANNOTATIONS).decode().splitlines()
    except _READ_ERRORS as error:
        raise ScenarioError(f"data.path: {path}: {_ANNOTATIONS} cannot be read: {error}") from error
    test = {}
    for number, cells in enumerate(map(str.split, lines), 1):
        if len(cells) >= 2 and cells[1] in classes:
            test[f"val/images/{cells[0]}"] = cells[1]
        elif cells:
            problem = f"line {number} of {_ANNOTATIONS} names no class of the folder train"
            raise ScenarioError(f"data.path: {path}: {problem}; download the dataset again")
    if not test:
        raise ScenarioError(f"data.path: {path}: {_ANNOTATIONS} is empty; download the dataset again")
    return _decode(path, train, classes, read), _decode(path, test, classes, read), len(classes)


def _decode(path: Path, class_of: dict[str, str], classes: dict[str, int], read: Read) -> Split:
    from PIL import Image

    names = sorted(class_of)
    x = np.empty((len(names), 3, _SIDE, _SIDE), np.uint8)
    for row, name in enumerate(names):
        try:
            with Image.open(io.BytesIO(read(name))) as image:
                if image.size != (_SIDE, _SIDE):
                    raise ValueError(f"it has {image.width} x {image.height} pixels, not {_SIDE} x {_SIDE}")
                # Some of the images are grayscale.
                x[row] = np.moveaxis(np.asarray(image.convert("RGB")), -1, 0)
        except _READ_ERRORS as error:
            raise ScenarioError(f"data.path: {path}: {name} cannot be read: {error}; download it again") from error
    return x, np.array([classes[class_of[name]] for name in names], np.int64)
