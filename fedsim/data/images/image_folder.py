"""The dataset `image_folder`: image files in one folder per class or beside their masks, read batch by batch."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Annotated, ClassVar, Literal

import numpy as np
from annotated_types import Ge, Gt, Le, Lt

from fedsim.core import ScenarioError
from fedsim.core.config.input_files import FOLDER_SUFFIX, InputPath, resolve_path
from fedsim.core.errors import raise_first_problem
from fedsim.data.config import DatasetConfig, SplitSeed
from fedsim.data.images.folder_layout import (
    ImageListing,
    find_images,
    find_split_folders,
    list_images,
    name_classes,
    separate_splits,
    sort_naturally,
)
from fedsim.data.images.mask_layout import has_mask_folders, list_pairs
from fedsim.data.lazy import (
    Array,
    LazyData,
    attach_lazy_example_reader,
    attach_lazy_masks,
    create_row_number_placeholders,
)
from fedsim.data.partitioned import Partitioned, hold_out_client_test_sets
from fedsim.data.partitions import IID, AnyPartition
from fedsim.data.partitions.domains import find_domains
from fedsim.data.partitions.iid import Iid
from fedsim.data.partitions.natural import Natural
from fedsim.data.reading.arrays import partition_arrays
from fedsim.data.reading.normalization import ChannelStatistics, Normalization

log = logging.getLogger(__name__)

IMAGENET_STATISTICS = ChannelStatistics(mean=(0.485, 0.456, 0.406), std=(0.229, 0.224, 0.225))


@dataclass(frozen=True, kw_only=True)
class ImageFolder(DatasetConfig):
    """Image files laid out as `class/file` or `client/class/file`, read batch by batch as RGB.

    The files may also lie in a folder `images` below each class. Classes and clients are numbered in the order of their
    folder names, with 2 before 10. The defaults are the usual preprocessing of ImageNet.
    A client's or domain's classes may lie in a folder `images` or `train`. A folder `test` beside it, or else `val`,
    holds the test set.
    For segmentation, the layout is `images/file` and `masks/file` with equal names, or the same in a folder per client.
    Every worker process must be able to read the folder at the same path.
    """

    dataset: Literal["image_folder"] = "image_folder"
    path: InputPath
    """The folder with the training images, relative to the scenario file."""
    size: Annotated[int, Ge(1), Le(1024)]
    """The height and width, in pixels, to which images are resized."""
    test_path: InputPath | None = None
    """A folder with the test images, laid out as `class/file` or `client/class/file`. If null, `test_fraction` of the
    images is held out. A client is evaluated on the test images in the folder of its name."""
    clients: Annotated[int, Ge(1)] | None = None
    """The number of clients. The layout `class/file` requires it, whereas `client/class/file` has one client per
    folder."""
    partition: AnyPartition = IID
    """How the images are divided among the clients if there is no folder per client. With `domains`, the layout is
    `domain/class/file`."""
    test_fraction: Annotated[float, Gt(0), Lt(1)] = 0.2
    """The share of each class (or of each client's folder) that is held out if there is no `test_path`."""
    test_split_seed: SplitSeed = None
    """The seed that draws `test_fraction`, instead of the run's. A tuned study sets it, to keep one test set."""
    crop: Literal["random", "center", "none"] = "random"
    """`center` keeps the central square with 7/8 of the shorter side. `random` takes a random resized crop in training
    and the center crop (with masks, the whole image) in evaluation. `none` resizes the whole image."""
    flip: bool = True
    """Whether training images are flipped horizontally with probability 1/2."""
    normalise: Normalization = IMAGENET_STATISTICS
    """How to standardize the color channels. Give `{mean: [...], std: [...]}`, write `channel` to compute both from the
    training set, or write null to keep the pixels in [0, 1]. The default is ImageNet's statistics."""
    test_per_client: Annotated[float, Gt(0), Lt(1)] | None = None
    """The fraction of each client's examples that is held out as its local test set, for `evaluate.clients`."""
    lazy: bool = True
    """Image folders are always read batch by batch, so only `true` is accepted."""
    bit_depth: Annotated[int, Ge(8), Le(16)] | None = None
    """The number of bits that 16-bit grayscale files use, such as 10 or 12. The default is the smallest number that
    fits all files."""
    background: Literal["white", "black"] | None = None
    """The color behind transparent pixels. The default is white, or black if the drawings are white."""
    rename_labels: Mapping[str, str] | None = None
    """Class names for folders, e.g. {Cat: cat}. Folders with the same class name become one class. By default, `Cat` in
    one client's folder and `cat` in another's are one class, and {Cat: Cat} keeps them apart. They are two classes if
    they lie in the same folder, and so are single letters such as `A` and `a`."""
    masks: bool | None = None
    """Whether the targets are segmentation masks. By default they are if a folder such as `masks` or `labels` lies
    beside `images`. In a mask, a palette index or a small number is the class. Gray levels at least 16 apart, colors,
    and palettes that differ between files are sorted and numbered from 0, so the levels 0, 128 and 255 become the
    classes 0, 1 and 2. `task.ignore_index` refers to these new numbers. In black and white masks with blurred edges, as
    in a JPEG file, levels of 128 and above are class 1."""
    channels: ClassVar[int] = 3

    def find_problems_in(self, folder: str) -> Iterator[tuple[str, str]]:
        """Yield a (scenario key, error message) pair for a missing folder, or options that do not fit its layout."""
        directory = self._resolve_folders(folder)["path"]
        with suppress(ScenarioError):
            has_owners = not self.has_masks(folder) and len(next(find_images("path", directory))[1]) > 1
            # The other problems of the layout would follow from this one.
            if has_owners and (found := list(self._find_splits_as_clients(directory))):
                yield from found
                return
        yield from self._find_reading_problems(folder)

    def _find_reading_problems(self, folder: str) -> Iterator[tuple[str, str]]:
        if not self.lazy:
            yield "lazy", "an image folder is always read lazily; remove this key"
        folders = self._resolve_folders(folder)
        if self.has_masks(folder):
            yield from ((key, f"{path} is not a folder") for key, path in folders.items() if not path.is_dir())
            if getattr(self.partition, "needs_class_labels", False):
                yield "partition", f"{self.partition.kind} needs class labels, but the targets are masks; use iid"
            if self.rename_labels is not None:
                yield "rename_labels", "applies to class folders, but the targets are masks; remove this key"
            return
        for key, directory in folders.items():
            try:
                _, first = next(find_images(key, directory))
            except ScenarioError as error:
                yield key, str(error).removeprefix(f"data.{key}: ")
            else:
                yield from self._find_layout_problems(directory, has_owners=len(first) > 1) if key == "path" else ()

    def has_masks(self, folder: str) -> bool:
        """Return whether the targets are masks."""
        if self.masks is not None:
            return self.masks
        return has_mask_folders(self._resolve_folders(folder)["path"])

    def inputs(self, folder: str) -> dict[str, dict[str, Path]]:
        """Return the training and test folders, so that their content becomes part of the scenario hash."""
        return {key: {f"images{FOLDER_SUFFIX}": directory} for key, directory in self._resolve_folders(folder).items()}

    def load(self, seed: int, folder: str = ".") -> LazyData:
        """List the files and partition them among the clients. Each mask and a few images are decoded, but not kept."""
        # Validating a scenario does not need Pillow.
        from fedsim.data.images.decoding import ImageReader
        from fedsim.data.images.mask_decoding import MaskReader, scan_masks
        from fedsim.data.images.pixel_format import detect_pixel_format

        raise_first_problem("data", self._find_reading_problems(folder))
        folders = self._resolve_folders(folder)
        has_masks = self.has_masks(folder)
        root = os.path.commonpath(list(folders.values()))
        mask_of: dict[bytes, bytes] = {}
        list_files = partial(list_pairs, mask_of=mask_of) if has_masks else list_images
        listings = separate_splits(*(list_files(key, directory, root) for key, directory in folders.items()))
        train = listings[0]
        if has_masks:
            raise_first_problem("data", self._find_owner_problems(folders["path"], train.owners))
        self._warn_about_split_folders(train.owners or train.labels)
        # Until the masks are attached, all images have one class.
        classes, class_of = ([""], {"": ""}) if has_masks else self._name_classes(listings, folders)
        numbered = self._partition_rows(listings, classes, class_of, str(folders["path"]), seed)
        if train.owners:
            numbered = numbered.add_ambiguities(self._find_splits_as_clients(folders["path"]))
        names = [name for listing in listings for name in listing.names]
        pixels = detect_pixel_format(root, names, self.bit_depth, self.background)
        reader = ImageReader(root, np.array(names), self.size, self.crop, self.flip, pixels, has_masks)
        data = attach_lazy_example_reader(numbered, reader, seed, divisor=255.0, normalise=self.normalise)
        if not has_masks:
            return data
        masks = MaskReader(**vars(reader) | {"names": np.array([mask_of[name] for name in names])})
        return attach_lazy_masks(data, *scan_masks(reader, masks, is_confirmed=bool(self.masks)))

    def _name_classes(
        self, listings: Sequence[ImageListing], folders: Mapping[str, Path]
    ) -> tuple[list[str], dict[str, str]]:
        """Return the classes in order, and the class of each folder name."""
        train, *tests = listings
        class_of = name_classes(listings, self.rename_labels or {})
        classes = sorted({class_of[label] for label in train.labels})
        if all(map(str.isdecimal, classes)):  # Other names keep torchvision's order, which trained heads expect.
            classes = sort_naturally(classes)
        if len(classes) < 2:
            problem = f"{folders['path']} has only the class {classes[0]}"
            raise ScenarioError(f"data.path: {problem}; {train.describe_layout()}; add a second class")
        for test in tests:
            if unknown := {class_of[label] for label in test.labels} - set(classes):
                problem = f"the class {min(unknown)} has no training images in {self.path}"
                raise ScenarioError(f"data.{[*folders][-1]}: {problem}; {test.describe_layout()}")
        return classes, class_of

    def _partition_rows(
        self, listings: Sequence[ImageListing], classes: list[str], class_of: Mapping[str, str], source: str, seed: int
    ) -> Partitioned:
        """Divide the files' row numbers among the clients and the test sets."""
        by_domain = find_domains(self.partition)
        clients = sort_naturally(listings[0].owners) if by_domain is None else []
        arrays = {}
        start = 0
        for suffix, listing in zip(("", "_test"), listings, strict=False):
            arrays[f"x{suffix}"] = create_row_number_placeholders(start, start + len(listing.names))
            arrays[f"y{suffix}"] = _number(map(class_of.__getitem__, listing.labels), classes)
            start += len(listing.names)
            if listing.owners and by_domain is not None:
                arrays[by_domain.column + suffix] = np.array(listing.owners)
            elif listing.owners:
                arrays[f"client{suffix}"] = _number(listing.owners, clients)
        numbered = partition_arrays(
            arrays,
            source,
            clients=self.clients,
            partition=Natural() if clients else self.partition,
            test_fraction=self.test_fraction,
            split_seed=self.test_split_seed,
            divisor=1.0,
            seed=seed,
            class_names=np.array(classes),
        )
        if clients:
            numbered = replace(numbered, names_of_clients=tuple(clients))
        return hold_out_client_test_sets(numbered, self.test_per_client, seed)

    def _warn_about_split_folders(self, names: Iterable[str]) -> None:
        if split := find_split_folders(set(names)):
            message = "data.path: %s and %s are both used for training; if the second is a test folder, set `test_path`"
            log.warning(message, *split[:2])

    def _resolve_folders(self, folder: str) -> dict[str, Path]:
        paths = {"path": self.path, "test_path": self.test_path}
        return {
            key: Path(os.path.abspath(resolve_path(path, folder))) for key, path in paths.items() if path is not None
        }

    def _find_owner_problems(self, directory: Path, owners: Sequence[str]) -> Iterator[tuple[str, str]]:
        if (split := find_split_folders(set(owners))) and split[2] and not (directory / split[0]).is_dir():
            advice = f"arrange them as {split[0]}/images and {split[0]}/masks, and name `path` and `test_path`"
            yield "path", f"the folders {split[0]} and {split[1]} in {directory} are not clients; {advice}"
        yield from self._find_layout_problems(directory, has_owners=bool(owners))

    def _find_splits_as_clients(self, directory: Path) -> Iterator[tuple[str, str]]:
        split = find_split_folders(entry.name for entry in directory.iterdir() if entry.is_dir())
        if split and split[2]:
            problem = f"{directory} holds a training folder and a test folder, not one folder per client"
            yield "path", f"{problem}; write `path: {self.path}/{split[0]}` and `test_path: {self.path}/{split[1]}`"

    def _find_layout_problems(self, directory: Path, *, has_owners: bool) -> Iterator[tuple[str, str]]:
        if not has_owners:
            if isinstance(self.partition, Natural):
                yield (
                    "partition",
                    f"the natural partition needs the folder layout client/class/file, but {directory} has class/file",
                )
            elif find_domains(self.partition):
                yield "partition", f"domains needs the folder layout domain/class/file, but {directory} has class/file"
            elif self.clients is None:
                yield "clients", f"is required, because {directory} has no folder per client; set the number of clients"
            return
        if find_domains(self.partition):
            if self.clients is None:
                yield "clients", "is required by the partition domains; set the number of clients"
        elif not isinstance(self.partition, Iid | Natural):
            advice = "remove this key, or write {kind: domains, of: ...} if the folders are domains"
            yield "partition", f"{directory} has one folder per client, so it is already partitioned; {advice}"


def _number(names: Iterable[str], ordered: Sequence[str]) -> Array:
    """Return each name's position in `ordered`. Other names get a number that no position has."""
    index = {name: position for position, name in enumerate(ordered)}
    return np.array([index.get(name, len(ordered)) for name in names], np.int64)
