"""Convert 16-bit and transparent images to 8-bit RGB, in one way for a whole dataset.

A conversion that depended on each image would erase differences in brightness between the images.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Literal

import numpy as np
from PIL import Image, ImageFile

log = logging.getLogger(__name__)

MAX_PIXELS = 80_000_000
"""The maximum number of pixels in an image file. It is checked before the file is decoded."""
SAMPLE_IMAGES = 64
"""The number of evenly spaced files that are inspected, besides the first file of as many as 1,024 folders."""
_DARK = 16
"""An image whose 8-bit values all lie below this looks black."""
_LIGHT = 224
"""Strokes of at least this brightness are hard to see on white."""


@dataclass(frozen=True)
class PixelFormat:
    """How pixels are converted.

    Attributes
    ----------
    bit_depth : the number of bits that 16-bit grayscale files use.
    background : the color behind transparent pixels.
    """

    bit_depth: int
    background: Literal["white", "black"]

    def convert_to_rgb(self, image: Image.Image) -> Image.Image:
        """Return an image in the mode RGB. Raise ValueError if its values have no known range."""
        if _is_16_bit_gray(image):  # Pillow would clip these values at 255.
            pixels = np.asarray(image) >> (self.bit_depth - 8)
            if pixels.max() > 255:
                raise ValueError(f"it has values of more than {self.bit_depth} bits; raise `data.bit_depth`")
            image = Image.fromarray(pixels.astype(np.uint8))
        elif image.mode in ("I", "F"):
            raise ValueError("its pixels are signed, 32-bit or floating-point numbers, which have no fixed range")
        if image.has_transparency_data:
            image = Image.alpha_composite(Image.new("RGBA", image.size, self.background), image.convert("RGBA"))
        return image if image.mode == "RGB" else image.convert("RGB")


def detect_pixel_format(
    folder: str, names: Sequence[bytes], bit_depth: int | None, background: Literal["white", "black"] | None
) -> PixelFormat:
    """Inspect a sample of the files for the settings that are None, and log the choices that matter."""
    firsts = list({name.rpartition(b"/")[0]: name for name in reversed(names)}.values())
    sample = sorted({*_spread(names, SAMPLE_IMAGES), *_spread(firsts, 1024)})
    peaks: dict[str, int] = {}
    dark: list[str] = []
    strokes: list[float] = []
    for path, image in _open_images(folder, sample):
        with suppress(OSError, ValueError, SyntaxError, EOFError):  # The reader reports a damaged file.
            if _is_16_bit_gray(image):
                peaks[path] = int(np.asarray(image).max())
            elif ";16" in str(image.tile) and np.asarray(image.convert("RGB")).max() < _DARK:
                dark.append(path)
            elif background is None and image.has_transparency_data and len(strokes) < 4 * SAMPLE_IMAGES:
                strokes += _measure_visible_brightness(image)
    if dark:
        advice = "only the upper 8 bits of color files are read, so scale their values up"
        log.warning("data.path: 16-bit color images such as %s are nearly black; %s", dark[0], advice)
    if bit_depth is None and peaks:
        bit_depth = _detect_bit_depth(folder, names, peaks)
    if background is None and strokes:
        background = "black" if np.median(strokes) >= _LIGHT else "white"
        log.warning("data.background: transparent pixels are read as %s; set this key to choose", background)
    return PixelFormat(bit_depth or 16, background or "white")


def _detect_bit_depth(folder: str, names: Sequence[bytes], peaks: dict[str, int]) -> int:
    """Return the number of bits that the brightest pixel needs. `peaks` holds that pixel for a sample of the files."""
    depth = max(8, max(peaks.values()).bit_length())
    for _, image in _open_images(folder, names):
        if depth == 16:
            break
        with suppress(OSError, ValueError, SyntaxError, EOFError):
            if _is_16_bit_gray(image):
                depth = max(depth, int(np.asarray(image).max()).bit_length())
    if depth < 16:
        message = "data.bit_depth: the 16-bit images use only %d bits, so %d is read as white; set this key to choose"
        log.warning(message, depth, 2**depth - 1)
    if dark := [path for path, peak in peaks.items() if 0 < peak < _DARK << (depth - 8)]:
        message = "data.bit_depth: at %d bits, images such as %s are nearly black; give all images one range of values"
        log.warning(message, depth, dark[0])
    return depth


def _measure_visible_brightness(image: Image.Image) -> list[float]:
    """Return the mean brightness of what an image shows, or nothing if it is opaque or empty."""
    gray, alpha = map(np.asarray, image.convert("RGBA").convert("LA").split())
    return [float(np.average(gray, weights=alpha))] if alpha.min() < 255 and alpha.any() else []


def _is_16_bit_gray(image: Image.Image) -> bool:
    # Pillow opens a 16-bit PGM file in its 32-bit mode, with values up to 65,535.
    return image.mode.startswith("I;16") or (image.mode == "I" and image.format == "PPM")


def _spread(names: Sequence[bytes], count: int) -> Sequence[bytes]:
    return names[:: -(-len(names) // count)]


def _open_images(folder: str, names: Iterable[bytes]) -> Iterator[tuple[str, ImageFile.ImageFile]]:
    """Yield the files that have a readable header. Their pixels are not yet decoded."""
    errors = (OSError, ValueError, SyntaxError, EOFError, Image.DecompressionBombError, Image.DecompressionBombWarning)
    for name in names:
        path = os.path.join(folder, os.fsdecode(name))
        with suppress(*errors), Image.open(path) as image:
            if image.width * image.height <= MAX_PIXELS:
                yield path, image
