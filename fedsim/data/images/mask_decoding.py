"""Decode mask files, and decide for a whole dataset which pixel value is which class.

A pixel's code is its palette index, its gray level, or its color as 0xRRGGBB.
"""

from __future__ import annotations

import logging
from collections import Counter
from dataclasses import dataclass, replace
from typing import Any, ClassVar

import numpy as np
import numpy.typing as npt
from PIL import ExifTags, Image

from fedsim.core import ScenarioError
from fedsim.data.images.decoding import ImageReader
from fedsim.data.partitions.assignment import Ints

log = logging.getLogger(__name__)

MAX_COLORS = 256
MIN_LEVEL_GAP = 16
"""Gray levels that lie this far apart were chosen to be visible, and are not the classes' numbers."""
MANY_LEVELS = 40
"""A binary mask with smoothed edges has more gray levels than this."""
_GRAY = 0x010101


@dataclass(frozen=True, eq=False)
class MaskReader(ImageReader):
    """Reads the codes of a mask, (1, size, size), with the crop and flip that the same key gives its image."""

    reads_colors: bool = False
    resampling: ClassVar[Image.Resampling] = Image.Resampling.NEAREST

    def convert(self, image: Image.Image) -> Image.Image:
        """Return the codes as an image of 32-bit integers."""
        return Image.fromarray(_read_codes(image, as_colors=self.reads_colors))


def _read_codes(image: Image.Image, *, as_colors: bool) -> npt.NDArray[np.int32]:
    if as_colors:
        image = image.convert("RGBA") if image.has_transparency_data else image
        red, green, blue = np.asarray(image.convert("RGB"), np.int32).transpose(2, 0, 1)
        return np.asarray(red << 16 | green << 8 | blue)
    pixels = np.asarray(image.convert("L") if image.mode == "1" else image)
    codes = (pixels if pixels.ndim == 2 else pixels[..., 0]).astype(np.int32)
    if pixels.dtype.kind == "f" and not np.array_equal(codes, pixels):
        raise ValueError("a mask needs whole numbers")
    return codes


def scan_masks(images: ImageReader, masks: MaskReader, *, is_confirmed: bool) -> tuple[MaskReader, Ints, Ints]:
    """Read every mask once. Return the reader to use, the sorted codes that occur, and the class of each.

    Raises
    ------
    ScenarioError : a mask has another size than its image, or its values cannot be classes.
    """
    counts, is_lossy = _count_codes(images, masks)
    if counts is None:
        masks = replace(masks, reads_colors=True)
        counts, is_lossy = _count_codes(images, masks)
    assert counts is not None
    codes = np.array(sorted(counts), np.int64)
    is_gray = not masks.reads_colors or not (codes % _GRAY).any()
    levels = codes // _GRAY if masks.reads_colors else codes
    pixels = np.array([counts[code] for code in codes.tolist()])
    where = masks.describe_example_location(0)
    if len(codes) < 2:
        raise ScenarioError(f"{where} and all other masks hold only one value; save the classes as gray levels")
    is_two_tone = 240 <= levels[-1] <= 255 and pixels[(levels > 31) & (levels < 224)].sum() < 0.1 * pixels.sum()
    if is_gray and is_two_tone and (is_lossy or _has_smoothed_edges(levels)):
        classes = (levels > 127).astype(np.int64)
        reading = "blurred edges; levels from 128 are class 1, the others 0"
    elif is_lossy:
        raise ScenarioError(f"{where}: JPEG has changed the masks' values; save them as PNG")
    elif is_gray and np.diff(levels).min() < MIN_LEVEL_GAP:
        return masks, codes, levels
    else:
        classes = np.arange(len(codes))
        shown = [str(level) for level in levels[:12]] if is_gray else [f"#{code:06x}" for code in codes[:12]]
        ellipsis = ", ..." if len(codes) > 12 else ""
        reading = f"the values {', '.join(shown)}{ellipsis}, read as the classes 0 to {classes[-1]}"
    if not is_confirmed:
        log.warning("data.path: warning: the masks have %s; set `data.masks: true` to confirm", reading)
    return masks, codes, classes


def _has_smoothed_edges(levels: Ints) -> bool:
    """Many classes with 255 for unknown pixels leave the levels just below 255 unused."""
    return len(levels) > MANY_LEVELS and levels[-2] >= 224


def _count_codes(images: ImageReader, masks: MaskReader) -> tuple[Counter[int] | None, bool]:
    """Count the pixels of each code, and tell whether a file is a JPEG. None says that colors must be read instead."""
    counts: Counter[int] = Counter()
    colors: dict[int, Any] = {}
    is_lossy = False
    for row in range(len(masks.names)):
        with masks.open(row) as mask:
            is_lossy |= mask.format == "JPEG"
            codes, pixels = np.unique(_read_codes(mask, as_colors=masks.reads_colors), return_counts=True)
            if not masks.reads_colors and not _keeps_meaning(mask, codes.tolist(), colors):
                return None, is_lossy
            size = _measure_upright(mask)
        with images.open(row) as image:
            if _measure_upright(image) != size:
                sizes = "has {} x {} pixels, but its image has {} x {}".format(*size, *_measure_upright(image))
                raise ScenarioError(f"{masks.describe_example_location(row)} {sizes}; give them one size")
        counts.update(dict(zip(codes.tolist(), pixels.tolist(), strict=True)))
        if masks.reads_colors and len(counts) > MAX_COLORS:
            problem = f"brings the masks' colors to more than {MAX_COLORS}; save them as PNG, without smoothing"
            raise ScenarioError(f"{masks.describe_example_location(row)} {problem}")
    return counts, is_lossy


def _measure_upright(image: Image.Image) -> tuple[int, int]:
    # `getexif` would decode a PNG file that has no EXIF data in its header.
    is_sideways = "exif" in image.info and image.getexif().get(ExifTags.Base.Orientation) in (5, 6, 7, 8)
    return (image.height, image.width) if is_sideways else image.size


def _keeps_meaning(mask: Image.Image, codes: list[int], colors: dict[int, Any]) -> bool:
    """Return whether a mask's indices or gray levels stand for the same colors as in the masks before it."""
    if mask.mode not in ("P", "PA") and Image.getmodebase(mask.mode) != "L":
        return False
    palette = mask.getpalette() if mask.mode in ("P", "PA") else None
    own = {code: [code] * 3 if palette is None else palette[3 * code : 3 * code + 3] for code in codes}
    return all(colors.setdefault(code, color) == color for code, color in own.items())
