"""List an image folder, and derive classes and clients from the names of its subfolders."""

from __future__ import annotations

import logging
import os
import re
import unicodedata
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import cache
from itertools import compress
from pathlib import Path

from fedsim.core import ScenarioError
from fedsim.core.config.input_files import iterate_files_in_folder

log = logging.getLogger(__name__)

EXTENSIONS = (".bmp", ".gif", ".jfif", ".jpeg", ".jpg", ".pgm", ".png", ".ppm", ".tif", ".tiff", ".webp")
_LAYOUTS = {2: "class/file", 3: "client/class/file"}
_WRAPPERS = frozenset({"image", "images", "img", "imgs"})
_TRAIN = re.compile(r"(?<![a-z])train(ing)?(?=(set|data|images)?(?![a-z]))")
_TEST = re.compile(r"(?<![a-z])(test(ing)?|val(id|idation)?|dev|eval(uation)?|holdout)(?=(set|data|images)?(?![a-z]))")


@dataclass
class ImageListing:
    """The images of a folder: their paths relative to a root, class folders and client folders (if any)."""

    names: list[bytes] = field(default_factory=list)
    labels: list[str] = field(default_factory=list)
    owners: list[str] = field(default_factory=list)
    splits: list[str] = field(default_factory=list)
    """For the layout domain/split/class, whether each image is for `train`, `val` or `test`."""

    def select(self, split: str) -> ImageListing:
        """Return the images of one split."""
        chosen = [name == split for name in self.splits]
        return ImageListing(
            [*compress(self.names, chosen)], [*compress(self.labels, chosen)], [*compress(self.owners, chosen)]
        )

    def use_val_as_test(self) -> ImageListing:
        """Return the listing with `val` as the test split of each domain that has no other."""
        if not self.splits:
            return self
        pairs = list(zip(self.owners, self.splits, strict=True))
        tested = {owner for owner, split in pairs if split == "test"}
        splits = ["test" if split == "val" and owner not in tested else split for owner, split in pairs]
        return replace(self, splits=splits)

    def describe_layout(self) -> str:
        """Return how the folders were read, for an error message."""
        return f"its folders were read as the layout {_LAYOUTS[3 if self.owners else 2]}"


def find_images(key: str, directory: Path, skipped: list[str] | None = None) -> Iterator[tuple[str, list[str]]]:
    """Yield each image's relative path, and its folders: [class], [client, class] or [client, split, class].

    Files that are not images are added to `skipped`.

    Raises
    ------
    ScenarioError : the folder cannot be listed, holds no images, or has another layout.
    """
    first = ""
    try:
        has_wrappers = _has_wrapper_folders(directory)
        for name in iterate_image_names(directory, skipped):
            first = first or name
            folders = name.split("/")[: -2 if has_wrappers else -1]
            if name.count("/") != first.count("/"):
                raise ScenarioError(
                    f"data.{key}: {directory / name} does not fit the layout of {first}; move or remove it"
                )
            if len(folders) == 3 and (split := name_split(folders[1])):
                folders[1] = split
            elif len(folders) + 1 not in _LAYOUTS:
                wanted = f"{' or '.join(_LAYOUTS.values())}, or client/{{images,train,val,test}}/class/file"
                raise ScenarioError(
                    f"data.{key}: {directory / name} does not fit the layout {wanted}; move it, or name another folder"
                )
            yield name, folders
    except OSError as error:
        raise ScenarioError(f"data.{key}: {error.filename} cannot be listed: {error.strerror}") from error
    if not first:
        raise ScenarioError(f"data.{key}: {directory} holds no images ({', '.join(EXTENSIONS)})")


@cache
def name_split(folder: str) -> str | None:
    """Return `train`, `val` or `test` if a folder's name means that."""
    name = folder.lower()
    if name in _WRAPPERS or _TRAIN.search(name):
        return "train"
    if _TEST.search(name):
        return "test" if "test" in name else "val"
    return None


def separate_splits(main: ImageListing, given_test: ImageListing | None = None) -> list[ImageListing]:
    """Return the training images and any test images, given the listings of `path` and `test_path`."""
    source = (given_test or main).use_val_as_test()
    test = source.select("test") if "test" in source.splits else given_test
    train = main.select("train") if main.splits else main
    if not train.names:
        raise ScenarioError("data.path: the domains have only test folders; add the folders domain/train/class")
    unused = set(main.splits) - {"train"} if given_test else set(source.splits) & {"val"}
    if unused:
        log.warning("data.path: the domains' %s folders are not used", " and ".join(sorted(unused)))
    return [train] if test is None else [train, test]


def iterate_image_names(directory: Path, skipped: list[str] | None = None) -> Iterator[str]:
    """Yield the relative paths of the images below a folder. Other files are added to `skipped`."""
    for name in iterate_files_in_folder(str(directory)):
        if name.lower().endswith(EXTENSIONS):
            yield name
        elif skipped is not None and "/" in name:
            skipped.append(name)


def _has_wrapper_folders(directory: Path) -> bool:
    """Return whether all images lie in folders called `images` below their class, as in Tiny ImageNet."""
    paths = (name.lower().split("/") for name in iterate_image_names(directory))
    return all(len(parts) > 2 and parts[-2] in _WRAPPERS for parts in paths)


def list_images(key: str, directory: Path, root: str) -> ImageListing:
    """List a folder's images, with paths relative to `root`. Log how many other files are skipped."""
    prefix = b"" if str(directory) == root else os.fsencode(os.path.relpath(directory, root) + "/")
    skipped: list[str] = []
    listing = ImageListing()
    shared: dict[str, str] = {}  # One string per folder name, because there may be millions of files.
    for name, folders in find_images(key, directory, skipped):
        listing.names.append(prefix + os.fsencode(name))
        listing.labels.append(shared.setdefault(folders[-1], folders[-1]))
        listing.splits += folders[1:-1]
        if len(folders) > 1:
            listing.owners.append(shared.setdefault(folders[0], folders[0]))
    if skipped:
        log.warning(
            "data.%s: skipped %d files that are not images, such as %s", key, len(skipped), directory / skipped[0]
        )
    return listing


def find_split_folders(names: Iterable[str]) -> tuple[str, str, bool] | None:
    """Return a training folder and a test folder among `names`, and whether they differ only in that word.

    >>> find_split_folders(["seg_pred", "seg_test", "seg_train"]), find_split_folders(["testLab", "train station"])
    (('seg_train', 'seg_test', True), ('train station', 'testLab', False))
    """
    words = {name: re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name).lower() for name in sorted(names)}
    trains = {name: _TRAIN.sub("", text) for name, text in words.items() if _TRAIN.search(text)}
    tests = {name: _TEST.sub("", text) for name, text in words.items() if _TEST.search(text)}
    pairs = [(train, test, trains[train] == tests[test]) for train in trains for test in tests]
    return max(pairs, key=lambda pair: pair[2], default=None)


def name_classes(listings: Iterable[ImageListing], renamed: Mapping[str, str]) -> dict[str, str]:
    """Return the class of each folder name.

    Names that differ only in case are one class, unless they lie side by side or are single letters.
    """
    parents: defaultdict[str, set[tuple[int, str]]] = defaultdict(set)
    for index, listing in enumerate(listings):
        for label, owner in set(zip(listing.labels, listing.owners or [""] * len(listing.labels), strict=True)):
            parents[label].add((index, owner))
    for name in renamed.keys() - parents.keys():
        log.warning("data.rename_labels: there is no class folder %r", name)
    classes = {name: renamed.get(name, name) for name in parents}
    groups = defaultdict(list)
    for name in sorted(parents.keys() - renamed.keys()):
        groups[unicodedata.normalize("NFKC", name).strip().casefold()].append(name)
    merged = []
    separate = []
    for folded, names in groups.items():
        if len(names) == 1 or len(folded) == 1:
            continue
        places = [place for name in names for place in parents[name]]
        if len(set(places)) < len(places):
            separate.append(names)
        else:
            merged.append(names)
            # Prefer the spelling of the first training folder.
            classes |= dict.fromkeys(names, min(names, key=lambda name: min(parents[name])))
    for alike, outcome, remedy in (
        (merged, "one class", "keeps them apart"),
        (separate, "separate classes", "merges them"),
    ):
        if alike:
            shown = ", ".join(" and ".join(map(repr, names)) for names in alike[:12])
            message = "data.path: the folders %s differ only in case, and are %s; `data.rename_labels` %s"
            log.warning(message, shown, outcome, remedy)
    return classes


def sort_naturally(names: Iterable[str]) -> list[str]:
    """Sort distinct names, comparing the numbers in them by value.

    >>> sort_naturally(["site10", "site2", "10", "9"])
    ['9', '10', 'site2', 'site10']
    """
    return sorted(set(names), key=lambda name: (re.sub(r"[0-9]+", lambda number: number[0].zfill(255), name), name))
