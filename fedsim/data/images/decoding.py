"""Decode, resize, crop and flip image files with Pillow."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from math import exp, log, sqrt
from random import Random
from typing import ClassVar, Literal

import numpy as np
import numpy.typing as npt
from PIL import Image, ImageOps, UnidentifiedImageError

from fedsim.data.images.pixel_format import MAX_PIXELS, PixelFormat
from fedsim.data.lazy import ExampleError

CropBox = tuple[float, float, float, float]
"""The left, top, right and bottom edges of an image crop, in pixels."""

CENTER_CROP_FRACTION = 224 / 256
"""The share of the shorter side that a center crop keeps, as in the usual evaluation on ImageNet."""

# The parameters of the random crop, which are the defaults of torchvision's `RandomResizedCrop`.
_AREAS = (0.08, 1.0)
_ASPECTS = (3 / 4, 4 / 3)
_ATTEMPTS = 10


@dataclass(frozen=True, eq=False)
class ImageReader:
    """Reads image files one at a time for lazy loading, and returns RGB arrays of shape (3, size, size) in uint8.

    Attributes
    ----------
    folder : an absolute path, which must be valid in every worker process.
    names : each file's path relative to `folder`, as bytes in one array so that worker processes can share it.
    size, crop, flip : the output size in pixels, the kind of crop, and whether training images are randomly flipped.
    pixel_format : how deep and transparent pixels become 8-bit RGB.
    evaluates_whole : whether a random crop leaves images whole in evaluation, instead of cropping their center.
    """

    folder: str
    names: npt.NDArray[np.bytes_]
    size: int
    crop: Literal["random", "center", "none"]
    flip: bool
    pixel_format: PixelFormat
    evaluates_whole: bool = False
    resampling: ClassVar[Image.Resampling] = Image.Resampling.BILINEAR
    uses_global_generators: ClassVar[bool] = False

    @property
    def augments(self) -> bool:
        """Whether training images are cropped or flipped at random."""
        return self.crop == "random" or self.flip

    def batch_reading_context(self) -> AbstractContextManager[None]:
        """Do nothing, because each image is augmented with a generator of its own."""
        return nullcontext()

    def read(self, row: int, key: int, *, training: bool) -> npt.NDArray[np.uint8]:
        """Read and resize the image file with index `row`. In training, `key` seeds its random crop and flip."""
        image = self._decode(row)
        generator = Random(key)
        if self.crop == "random" and training:
            image = image.crop(draw_random_crop(*image.size, generator))
            box = None
        else:
            is_whole = self.crop == "none" or (self.crop == "random" and self.evaluates_whole)
            box = None if is_whole else compute_center_crop(*image.size)
        pixels = np.atleast_3d(np.asarray(image.resize((self.size, self.size), self.resampling, box)))
        if training and self.flip and generator.random() < 0.5:
            pixels = pixels[:, ::-1]
        return pixels.transpose(2, 0, 1)

    def describe_example_location(self, row: int) -> str:
        """Return the scenario key and the path of an image file, as a prefix for error messages."""
        return f"data.path: {self._get_path(row)}"

    def _get_path(self, row: int) -> str:
        return os.path.join(self.folder, os.fsdecode(bytes(self.names[row])))

    def convert(self, image: Image.Image) -> Image.Image:
        """Return the image in the mode in which it is resized."""
        return self.pixel_format.convert_to_rgb(image)

    def _decode(self, row: int) -> Image.Image:
        with self.open(row) as image:
            ImageOps.exif_transpose(image, in_place=True)
            image.load()
            return self.convert(image)

    @contextmanager
    def open(self, row: int) -> Iterator[Image.Image]:
        """Open an image file without decoding it. Any fault of the file becomes an ExampleError."""
        too_large = (
            f"{self.describe_example_location(row)} has more than {MAX_PIXELS:,} pixels; scale it down or remove it"
        )
        try:
            with open(self._get_path(row), "rb") as file:
                image = Image.open(file)
                if image.width * image.height > MAX_PIXELS:
                    raise ExampleError(too_large)
                yield image
        except (Image.DecompressionBombError, Image.DecompressionBombWarning) as error:
            raise ExampleError(too_large) from error
        except (OSError, ValueError, SyntaxError, EOFError) as error:
            unknown = isinstance(error, UnidentifiedImageError)
            reason = "its format is unknown" if unknown else getattr(error, "strerror", None) or error
            text = f"cannot be read as an image: {reason}; replace or remove it"
            raise ExampleError(f"{self.describe_example_location(row)} {text}") from error


def compute_center_crop(width: int, height: int) -> CropBox:
    """Return the box of a center crop: the central square that covers 7/8 of the image's shorter side.

    >>> compute_center_crop(512, 256)
    (144.0, 16.0, 368.0, 240.0)
    """
    side = CENTER_CROP_FRACTION * min(width, height)
    return (width - side) / 2, (height - side) / 2, (width + side) / 2, (height + side) / 2


def draw_random_crop(width: int, height: int, generator: Random) -> CropBox:
    """Return a random crop box with 8% to 100% of the image's area and an aspect ratio between 3/4 and 4/3.

    Szegedy et al., "Going deeper with convolutions", CVPR 2015. If no attempt fits, as in a very narrow image, the
    result is the largest central box with an allowed aspect ratio.
    """
    for _ in range(_ATTEMPTS):
        area = width * height * generator.uniform(*_AREAS)
        aspect = exp(generator.uniform(*map(log, _ASPECTS)))
        wide = round(sqrt(area * aspect))
        high = round(sqrt(area / aspect))
        if 0 < wide <= width and 0 < high <= height:
            left = int(generator.random() * (width - wide + 1))
            top = int(generator.random() * (height - high + 1))
            return left, top, left + wide, top + high
    wide = min(width, round(height * _ASPECTS[1]))
    high = min(height, round(width / _ASPECTS[0]))
    left = (width - wide) // 2
    top = (height - high) // 2
    return left, top, left + wide, top + high
