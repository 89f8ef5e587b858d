"""Find the pairs of images and masks in a folder.

One folder in each path says whether the file is an image or a mask. The other folders name a client, a split, or both.
"""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from fedsim.core import ScenarioError
from fedsim.data.images.folder_layout import ImageListing, iterate_image_names, name_split

log = logging.getLogger(__name__)

_IMAGES = re.compile(r"(jpeg)?images?(tr)?|imgs?|inputs?", re.IGNORECASE)
_MASKS = re.compile(
    r"masks?|labels?(tr)?|annotations?|targets?|trimaps|gts?|ground[ _-]?truths?|seg(mentation)?s?(class)?",
    re.IGNORECASE,
)
_SUFFIX = re.compile(r"[_. -](mask|label|gt|seg|segmentation)$", re.IGNORECASE)
_LAYOUT = "{images,masks}/file or client/{images,masks}/file"

_Place = tuple[tuple[str, ...], str]
"""A file's other folders, and its name without the extension."""


def has_mask_folders(directory: Path) -> bool:
    """Return whether the first file lies in a folder of images beside one of masks, or the other way round."""
    with suppress(OSError):  # Listing the images reports it.
        *folders, _ = next(iterate_image_names(directory), "").split("/")
        for depth, folder in enumerate(folders):
            for own, other in ((_IMAGES, _MASKS), (_MASKS, _IMAGES)):
                siblings = directory.joinpath(*folders[:depth]).iterdir() if own.fullmatch(folder) else ()
                # Beside the images of a class, a folder `labels` may hold text files.
                if any(
                    other.fullmatch(one.name) and one.is_dir() and any(iterate_image_names(one)) for one in siblings
                ):
                    return True
    return False


def list_pairs(key: str, directory: Path, root: str, mask_of: dict[bytes, bytes]) -> ImageListing:
    """List the images that have a mask, and add their masks to `mask_of`. Paths are relative to `root`.

    Raises
    ------
    ScenarioError : no image has a mask, two files have one name, or the folders are nested in another way.
    """
    images, masks, others = _sort_files(key, directory)
    prefix = "" if str(directory) == root else os.path.relpath(directory, root) + "/"
    listing = ImageListing()
    for (folders, _), image, mask in _match(images, masks):
        listing.names.append(os.fsencode(prefix + image))
        mask_of[listing.names[-1]] = os.fsencode(prefix + mask)
        listing.labels.append("")
        split = name_split(folders[1]) if len(folders) == 2 else None
        if len(folders) > 1 and split is None:
            raise ScenarioError(f"data.{key}: {directory / image} does not fit the layout {_LAYOUT}; move it")
        listing.owners += folders[:1]
        listing.splits += filter(None, [split])
    if not listing.names:
        advice = "give each mask its image's name, or set `masks: false` if the folders are classes"
        raise ScenarioError(f"data.{key}: {directory} has no image with a mask in the layout {_LAYOUT}; {advice}")
    if any(0 < len(column) < len(listing.names) for column in (listing.owners, listing.splits)):
        raise ScenarioError(f"data.{key}: the pairs in {directory} lie at different depths; give them one layout")
    for what, names in (("images without a mask", images), ("masks without an image", masks), ("other images", others)):
        if names:
            example = directory / next(iter(names.values()))
            log.warning("data.%s: warning: skipped %d %s, such as %s", key, len(names), what, example)
    return listing


def _sort_files(key: str, directory: Path) -> tuple[dict[_Place, str], dict[_Place, str], dict[_Place, str]]:
    """Return the images, the masks and the files that are neither."""
    images: dict[_Place, str] = {}
    masks: dict[_Place, str] = {}
    others: dict[_Place, str] = {}
    try:
        for name in iterate_image_names(directory):
            *folders, file = name.split("/")
            roles = [depth for depth, one in enumerate(folders) if _IMAGES.fullmatch(one) or _MASKS.fullmatch(one)]
            if not roles:
                others[(), name] = name
                continue
            found = images if _IMAGES.fullmatch(folders.pop(roles[-1])) else masks
            place = tuple(folders), file.rpartition(".")[0]
            if found.setdefault(place, name) != name:
                raise ScenarioError(f"data.{key}: {directory / name} has the name of {found[place]}; remove one")
    except OSError as error:
        raise ScenarioError(f"data.{key}: {error.filename} cannot be listed: {error.strerror}") from error
    return images, masks, others


def _match(images: dict[_Place, str], masks: dict[_Place, str]) -> Iterator[tuple[_Place, str, str]]:
    """Yield each pair, and remove it from the dicts. A mask's name may end in a word such as `_mask`."""
    shortened = {(folders, _SUFFIX.sub("", stem)): (folders, stem) for folders, stem in masks}
    for place in list(images):
        mask_place = place if place in masks else shortened.get(place, place)
        if mask_place in masks:
            yield place, images.pop(place), masks.pop(mask_place)
