"""The dataset `npz`: a user's own NumPy arrays in an .npz file."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Literal
from zipfile import is_zipfile

import numpy as np
from annotated_types import Ge, Gt, Lt, MaxLen

from fedsim.core import ScenarioError
from fedsim.core.config.input_files import InputPath, resolve_path
from fedsim.core.errors import raise_first_problem
from fedsim.data.config import DatasetConfig, SplitSeed
from fedsim.data.partitioned import Partitioned, hold_out_client_test_sets
from fedsim.data.partitions import IID, AnyPartition
from fedsim.data.partitions.natural import Natural
from fedsim.data.reading.arrays import (
    SERIES_LAYOUTS,
    Array,
    ArrayLayout,
    check_array_shapes_and_dtypes,
    check_image_layout,
    convert_to_channels_first,
    describe_nonfinite_value,
    detect_channels_last,
    find_mixed_types,
    find_unscaled_pixel_problems,
    partition_arrays,
)
from fedsim.data.reading.content_order import ExampleOrder, order_examples
from fedsim.data.reading.likely_codes import find_codes_in_arrays
from fedsim.data.reading.normalization import Normalization, find_blurred_channels, normalize_data
from fedsim.data.reading.npz_headers import FILE_READ_ERRORS, read_array_headers
from fedsim.data.reading.npz_values import find_first_nonfinite, looks_like_pixels
from fedsim.data.reading.targets import describe_invalid_target, drop_masked_labels
from fedsim.data.time_split import SplitBy, find_split_problems


@dataclass(frozen=True, kw_only=True)
class Npz(DatasetConfig):
    """Your own NumPy arrays in an .npz file: `x` and `y`, and optionally `x_test`, `y_test` and the client ids.

    The natural partition reads the client ids from the array `client`, and those of `x_test` from `client_test`.
    x has the shape (n, ...) and holds vectors, tokens, series or images. Unless `layout` says otherwise, images have
    their channels first, and (n, height, width) becomes (n, 1, height, width) if the model can take that. Whole numbers
    in y are classes, and are renumbered from 0 in sorted order. Nothing in the file is unpickled.
    """

    dataset: Literal["npz"] = "npz"
    path: InputPath
    """The .npz file, relative to the scenario file."""
    clients: Annotated[int, Ge(1)] | None = None
    """The number of clients. The natural partition does not need it."""
    partition: AnyPartition = IID
    """How the examples are partitioned among the clients."""
    test_fraction: Annotated[float, Gt(0), Lt(1)] = 0.2
    """The fraction of the examples that is held out as the test set if the file has no `x_test`. The split is
    stratified by label, or by client for the natural partition."""
    test_split_seed: SplitSeed = None
    """The seed that draws `test_fraction`, instead of the run's. A tuned study sets it, to keep one test set."""
    divide_by: Annotated[float, Gt(0)] | None = None
    """Divide the features by this number, e.g. 255 for images. uint8 features need it; 1 leaves them unchanged."""
    normalise: Normalization = None
    """How to standardize each input channel. Give `{mean: [...], std: [...]}`, or write `channel` to compute both from
    the training set. The default leaves the inputs unchanged."""
    test_per_client: Annotated[float, Gt(0), Lt(1)] | None = None
    """The fraction of each client's examples that is held out as its local test set, for `evaluate.clients`."""
    order: ExampleOrder = "file"
    """`content` sorts the training and the test examples, so that copies in any order give the same results."""

    layout: ArrayLayout | None = None
    """The order of the axes. Images are `channels_first`, or `channels_last`, which moves the channels to the front.
    `series` is (examples, time, sensors), and `series_channels_first` is (examples, sensors, time). A series reaches
    the model as it is, and `normalise` scales each sensor."""
    split_by: SplitBy = None
    """`time` takes the test set, `validation` and `test_per_client` from the end of each client's examples, which must
    be stored in order. It is the default if the examples are overlapping windows, and `random` is otherwise.
    To detect overlap, fedsim looks for equal values in the first examples. It misses windows that were scaled or
    transformed one by one, and overlaps of less than a fifth of a window."""
    gap: Annotated[int, Ge(0)] | None = None
    """With `split_by: time`, the number of examples that are left out before each held-out part. By default, it is the
    length of their overlap, or 0."""
    missing_values: Annotated[tuple[float, ...], MaxLen(0)] | None = None
    """`[]` says that a number such as -9999, which recurs far outside all others of its column, is a reading."""

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield a (scenario key, error message) pair for conflicting options of an .npz dataset."""
        yield from find_split_problems(self.split_by, self.gap, self.partition)
        if self.split_by == "time" and self.order == "content":
            yield "order", "`content` loses the order that `split_by: time` needs; remove this key"
        if self.clients is None and not isinstance(self.partition, Natural):
            yield (
                "clients",
                f"is needed by the {self.partition.kind} partition; set the number of clients, or use the natural "
                "partition",
            )

    def find_problems_in(self, folder: str) -> Iterator[tuple[str, str]]:
        """Yield a (scenario key, error message) pair if the file is missing or damaged, and for each invalid array."""
        path = resolve_path(self.path, folder)
        problems = list(self._check_headers(folder)) or list(find_mixed_types(read_array_headers(path), str(path)))
        yield from problems or _find_nonfinite_arrays(path)

    def _check_headers(self, folder: str) -> Iterator[tuple[str, str]]:
        """Yield (scenario key, error message) pairs for wrong names, shapes and dtypes, without loading the arrays."""
        path = resolve_path(self.path, folder)
        if not path.is_file():
            kind = "is a folder" if path.is_dir() else "does not exist"
            yield "path", f"{path} {kind}; expected a .npz file with the arrays x and y"
        elif not is_zipfile(path):
            yield "path", f"{path} is not an .npz file (numpy.savez writes one), or it is truncated"
        else:
            yield from self._check_arrays(path)

    def _check_arrays(self, path: Path) -> Iterator[tuple[str, str]]:
        try:
            headers = read_array_headers(path)
        except FILE_READ_ERRORS as error:
            yield "path", f"{path} cannot be read: {error}"
            return
        yield from check_array_shapes_and_dtypes(headers, str(path), self._client_column, headers)
        if self.layout is not None:
            for name in ("x", "x_test"):
                if name not in headers:
                    continue
                for text in check_image_layout(headers[name], name, self.layout):
                    yield "layout", text
        may_be_tokens = "x" in headers and headers["x"].ndim == 2 and self.normalise is None
        if self.divide_by is None and not may_be_tokens:
            yield from find_unscaled_pixel_problems(headers, str(path))

    def find_image_problems_in(self, folder: str) -> Iterator[tuple[str, str]]:
        """Yield a (scenario key, error message) pair if the images seem to have their channels last."""
        path = resolve_path(self.path, folder)
        if not path.is_file() or not is_zipfile(path) or self.layout is not None:
            return
        try:
            headers = read_array_headers(path)
        except FILE_READ_ERRORS:  # `find_problems_in` reports it.
            return
        for name in ("x", "x_test"):
            wanted = detect_channels_last(headers[name].shape[1:]) if name in headers else None
            if wanted is not None:
                shape = f"(n, {', '.join(map(str, wanted))})"
                advice = f"set `layout: channels_last` to convert it to {shape}"
                yield "path", f"{path}: {name} of shape {headers[name].shape} looks like channels last; {advice}"

    def find_scale_problems_in(self, folder: str, *, tokens: bool) -> Iterator[tuple[str, str]]:
        """Yield a (scenario key, error message) pair if the features look like unscaled pixels from 0 to 255.

        Pass `tokens=True` if the model takes token ids, so that rows of integers are not mistaken for pixels.
        """
        if self.divide_by is not None or self.normalise is not None or any(self._check_headers(folder)):
            return
        path = resolve_path(self.path, folder)
        headers = read_array_headers(path)
        if self.layout in SERIES_LAYOUTS or (tokens and headers["x"].ndim == 2 and headers["x"].dtype.kind in "iu"):
            return
        if problems := list(find_unscaled_pixel_problems(headers, str(path))):
            yield from problems
            return
        for name, header in headers.items():
            if name in ("x", "x_test") and not (tokens and header.dtype == np.int64) and looks_like_pixels(path, name):
                text = f"{path}: {name} holds whole numbers from 0 to 255 ({header.dtype}), as images do: write"
                yield (
                    "divide_by",
                    f"{text} `divide_by: 255` to train on [0, 1], or `divide_by: 1` to keep the values unchanged",
                )
                return

    @property
    def _client_column(self) -> str | None:
        return self.partition.id_column

    def load(self, seed: int, folder: str = ".") -> Partitioned:
        """Read the .npz file and partition its examples among the clients."""
        raise_first_problem("data", self._check_headers(folder))
        path = resolve_path(self.path, folder)
        column = [] if self._client_column is None else [self._client_column, f"{self._client_column}_test"]
        arrays, names = _read_arrays(path, ["x", "y", "x_test", "y_test", *column])
        for features, *others in (["x", "y", *column[:1]], ["x_test", "y_test", *column[1:]]):
            if features in arrays:
                # An array of another length is reported below.
                keys = [
                    key for key in (features, *others) if np.shape(arrays.get(key, 0))[:1] == (len(arrays[features]),)
                ]
                arrays.update(zip(keys, order_examples(self.order, *(arrays[key] for key in keys)), strict=True))
        examples = drop_masked_labels(convert_to_channels_first(arrays, self.layout))
        partitioned = partition_arrays(
            examples,
            str(path),
            names=names,
            clients=self.clients,
            partition=self.partition,
            test_fraction=self.test_fraction,
            split_seed=self.test_split_seed,
            divisor=self.divide_by,
            seed=seed,
            allow_token_ids=self.normalise is None and self.layout not in SERIES_LAYOUTS,
            time_gap=(self.gap or 0) if self.split_by == "time" else None,
            is_series=self.layout in SERIES_LAYOUTS,
        )
        if self.missing_values is None:
            partitioned = partitioned.add_ambiguities(find_codes_in_arrays(examples))
        if self.normalise is not None:
            partitioned = partitioned.add_ambiguities(find_blurred_channels(examples["x"], self.layout))
        return normalize_data(
            hold_out_client_test_sets(partitioned, self.test_per_client, seed), self.normalise, self.layout
        )


def _find_nonfinite_arrays(path: Path) -> Iterator[tuple[str, str]]:
    """Yield a (scenario key, error message) pair for each array with a value that is not a finite float32."""
    for name in read_array_headers(path):
        nonfinite = find_first_nonfinite(path, name) if name in ("x", "y", "x_test", "y_test") else None
        if nonfinite is not None:
            text = (
                describe_invalid_target(name, *nonfinite)
                if name.startswith("y")
                else describe_nonfinite_value(name, nonfinite[0])
            )
            yield "path", f"{path}: {text}"


def _read_arrays(path: Path, wanted: list[str]) -> tuple[dict[str, Array], list[str]]:
    """Load the `wanted` arrays that an .npz file has. Return them with the names of all arrays in the file."""
    try:
        with np.load(path, allow_pickle=False) as file:
            return {name: file[name] for name in wanted if name in file.files}, list(file.files)
    except FILE_READ_ERRORS as error:
        raise ScenarioError(f"data.path: {path} cannot be read: {error}") from error
