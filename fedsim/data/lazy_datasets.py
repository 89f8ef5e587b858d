"""Read map-style PyTorch datasets and Hugging Face datasets lazily (`data.lazy: true`)."""

from __future__ import annotations

import logging
from bisect import bisect_right
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar

import numpy as np

from fedsim.core import FedsimError
from fedsim.data.lazy import Array, ExampleError, create_row_number_placeholders
from fedsim.data.reading.arrays import CLIENT_ID_ARRAY, ColumnNames
from fedsim.data.reading.dataset_to_arrays import (
    DatasetArrays,
    convert_custom_dataset_to_arrays,
    resolve_column_names,
    select_feature_columns,
    split_features_and_target,
)
from fedsim.plugins.dataset_hash import as_array, is_huggingface_dataset, is_map_style_dataset
from fedsim.plugins.errors import InvalidPluginError, format_error
from fedsim.plugins.loader import ModuleSource
from fedsim.plugins.randomness import (
    rejecting_unseeded_generators,
    restoring_global_generators,
    seed_global_random_generators,
)
from fedsim.plugins.reference import TransferredSourceCode, build_plugin_ref_from_object

log = logging.getLogger(__name__)

_SEARCHED_ROWS = 10_000
_MAX_SILENT_SCAN = 1000
"""fedsim warns if it must read more than this many items of a dataset only to find their targets."""


class HuggingFaceRowReader:
    """Gives the features of a Hugging Face dataset row by row. A transform set with `with_transform` is applied.

    Attributes
    ----------
    names : the columns that make up the features.
    image : whether the features are an `Image` column, which is returned with channels first.
    """

    def __init__(self, table: Any, columns: ColumnNames) -> None:
        self.transformed = table.format["type"] == "custom"
        if not self.transformed:
            table = table.select_columns(list(columns.features or table.column_names)).with_format("numpy")
        first = {name: as_array(value)[None] for name, value in table[0].items()}
        self.names = select_feature_columns(first, columns)
        self.image = not self.transformed and type(table.features[self.names[0]]).__name__ == "Image"
        self._table = table if self.transformed else table.select_columns(self.names)

    def __getitem__(self, index: int) -> Array:
        row = self._table[index]
        if len(self.names) > 1:
            return np.array([row[name] for name in self.names], np.float32)
        x = as_array(row[self.names[0]])
        return np.moveaxis(x, -1, 0) if self.image and x.ndim == 3 else x


@dataclass
class LazyDatasetReader:
    """Reads single examples on demand from a list of PyTorch or Hugging Face datasets.

    The examples (rows) of all datasets are numbered consecutively, as in `ConcatDataset`.

    Attributes
    ----------
    source : the text with which error messages start. It names the scenario key and the user's dataset plugin.
    starts : the row number at which each dataset starts. The last entry is the total number of rows.
    targets : each dataset's labels, collected before training. An example that is read later must have the same label.
    code : the source files of the plugin that built the datasets, which may also define their transforms.
    ambiguities : as in `Partitioned`.
    """

    source: str
    datasets: list[Any] = field(default_factory=list)
    targets: list[Array] = field(default_factory=list)
    starts: list[int] = field(default_factory=lambda: [0])
    uses_global_generators: bool = False
    code: Mapping[str, ModuleSource] = field(default_factory=dict)
    ambiguities: list[tuple[str, str]] = field(default_factory=list)
    augments: ClassVar[bool] = False

    def __getstate__(self) -> dict[str, Any]:
        # A worker process needs the source files of the user's classes before it can unpickle the datasets.
        code = TransferredSourceCode(self.code)
        for kind in dict.fromkeys(
            type(part) for dataset in self.datasets for part in _iterate_nested_datasets(dataset)
        ):
            code.update(
                build_plugin_ref_from_object(kind).collect_source_code() if kind is not HuggingFaceRowReader else {}
            )
        return {"_code": code, **vars(self), "code": {}}  # Entries are unpickled in this order.

    def __len__(self) -> int:
        return self.starts[-1]

    def add_dataset(self, dataset: Any, targets: Array) -> dict[str, Array]:
        """Add a user's dataset to those that are read lazily, and return placeholder arrays for partitioning it.

        In the returned dict, `x` holds the row numbers of the dataset's examples, and `y` holds their targets.
        """
        self.datasets.append(dataset)
        self.targets.append(targets)
        self.starts.append(self.starts[-1] + len(targets))
        self.uses_global_generators |= not isinstance(dataset, HuggingFaceRowReader) or dataset.transformed
        return {"x": create_row_number_placeholders(*self.starts[-2:]), "y": targets}

    @contextmanager
    def batch_reading_context(self) -> Iterator[None]:
        """Save the global random generators while a batch is read with user code, and restore them afterward."""
        if not self.uses_global_generators:
            yield
            return
        with restoring_global_generators(), rejecting_unseeded_generators():
            yield

    def read(self, row: int, key: int, *, training: bool) -> Array:
        """Return the features of one example. The dataset's transforms apply in both training and evaluation."""
        number, index = self._find_dataset_and_index(row)
        dataset = self.datasets[number]
        if self.uses_global_generators:
            seed_global_random_generators(key)
        try:
            if isinstance(dataset, HuggingFaceRowReader):
                return dataset[index]
            x, y = split_features_and_target(dataset[index], index)
        except (FedsimError, MemoryError):
            raise
        except InvalidPluginError as error:
            raise ExampleError(f"{self.source}: {error}") from error
        except Exception as error:
            raise ExampleError(
                f"{self.describe_example_location(row)} cannot be read: {format_error(error)}"
            ) from error
        expected = self.targets[number][index]
        if not _are_targets_equal(y, np.asarray(expected)):
            raise ExampleError(
                f"{self.describe_example_location(row)} now has the target {y!s:.60}, but had {expected!s:.60} before "
                "training; make the dataset's `targets` match its items, and do not randomize the targets"
            )
        return x

    def describe_example_location(self, row: int) -> str:
        """Return the name of a user's dataset and the index of one example in it, as a prefix for error messages."""
        number, index = self._find_dataset_and_index(row)
        which = f" of dataset {number + 1} of {len(self.datasets)}" if len(self.datasets) > 1 else ""
        return f"{self.source}: item {index}{which}"

    def _find_dataset_and_index(self, row: int) -> tuple[int, int]:
        number = bisect_right(self.starts, row) - 1
        return number, row - self.starts[number]


def prepare_datasets_for_lazy_loading(
    datasets: Any, columns: ColumnNames, client_column: str | None, source: str
) -> tuple[DatasetArrays, LazyDatasetReader]:
    """Prepare a user's datasets so that their features are read on demand instead of loaded into memory.

    Parameters
    ----------
    datasets : a dataset, (train, test), {train: ..., test: ...}, or a list of these with one entry per client.
    client_column : the column or attribute that holds the client IDs, if the data's own client IDs are used.
    source : the text with which error messages start.

    Returns
    -------
    Arrays with each example's target and row number, and an object that reads the features of a given row.

    Raises
    ------
    InvalidPluginError : `datasets` holds something else, or a dataset lacks the targets or columns.
    """
    reader = LazyDatasetReader(source)

    def replace_with_row_numbers(value: Any) -> Any:
        if isinstance(value, Mapping) and "train" in value:
            return {
                name: replace_with_row_numbers(value[name]) for name in ("train", "test") if value.get(name) is not None
            }
        if isinstance(value, list | tuple):
            parts = [replace_with_row_numbers(part) for part in value]
            return parts if isinstance(value, list) else tuple(parts)
        if not is_map_style_dataset(value):
            text = f"`lazy` needs a map-style Dataset or a Hugging Face dataset, got {type(value).__name__}"
            raise InvalidPluginError(f"{text}; remove `lazy`")
        if not len(value):
            raise InvalidPluginError(f"the Dataset {type(value).__name__} is empty")
        return (
            _add_huggingface_dataset(reader, value, columns, client_column)
            if is_huggingface_dataset(value)
            else _add_torch_dataset(reader, value, columns, client_column)
        )

    arrays = convert_custom_dataset_to_arrays(
        replace_with_row_numbers(datasets), ColumnNames(), client_column or CLIENT_ID_ARRAY
    )
    has_client_ids = arrays.has_client_ids or columns.client is not None
    return replace(
        arrays, has_client_ids=has_client_ids, ambiguities=(*reader.ambiguities, *arrays.ambiguities)
    ), reader


def _add_huggingface_dataset(
    reader: LazyDatasetReader, table: Any, columns: ColumnNames, client_column: str | None
) -> dict[str, Array]:
    client = columns.client or client_column
    if reader.datasets and client not in table.column_names:  # A test split needs no client IDs.
        client = None
    # A transform may create the feature columns, so they are looked up in a row.
    columns = replace(
        resolve_column_names(replace(columns, features=None, client=client), table.column_names, "a dataset"),
        features=columns.features,
    )
    if table.format["type"] != "custom":
        resolve_column_names(columns, table.column_names, "a dataset")
    rows = HuggingFaceRowReader(table, columns)
    if reader.datasets and isinstance(first := reader.datasets[0], HuggingFaceRowReader):
        if set(rows.names) != set(first.names):
            raise InvalidPluginError(
                f"the datasets have different columns, {first.names} and {rows.names}; list the columns to use in "
                "`features`"
            )
        rows.names = first.names
    elif columns.features is None and len(rows.names) > 1 and not rows.transformed:
        reader.ambiguities += _find_revealing_columns(table, rows.names, str(columns.label))
    wanted = list(dict.fromkeys(name for name in (columns.label, client) if name is not None))
    read = table.with_format("numpy").select_columns(wanted)[:]
    arrays = reader.add_dataset(rows, np.asarray(read[columns.label]))
    return arrays if client is None else arrays | {client_column or CLIENT_ID_ARRAY: np.asarray(read[client])}


def _find_revealing_columns(table: Any, names: list[str], label: str) -> Iterator[tuple[str, str]]:
    """The first rows are no proof, so the user decides whether such a column is left out."""
    from fedsim.data.reading.revealed_labels import find_revealing_columns

    head = table.with_format("numpy").select_columns([*names, label])[:_SEARCHED_ROWS]
    columns = {name: np.asarray(head[name], np.float64) for name in names}
    for name, reason in find_revealing_columns(columns, np.asarray(head[label]), label).items():
        yield "features", f"{name!r} ({reason}) could reveal the label; list the columns to use"


def _add_torch_dataset(
    reader: LazyDatasetReader, dataset: Any, columns: ColumnNames, client_column: str | None
) -> dict[str, Array]:
    if columns != ColumnNames():
        raise InvalidPluginError(
            "`label`, `features` and `client` apply only to data with columns, which a PyTorch Dataset lacks; "
            "remove these keys from `data`"
        )
    targets = _find_per_example_attribute(dataset, "targets")
    if targets is None:
        if len(dataset) > _MAX_SILENT_SCAN:
            text = "%s: %s has no attribute `targets`, so fedsim reads all %d items once to find them"
            log.warning(text, reader.source, type(dataset).__name__, len(dataset))
        targets = np.stack(
            [split_features_and_target(dataset[index], index)[1].copy() for index in range(len(dataset))]
        )
    arrays = reader.add_dataset(dataset, targets)
    if client_column is not None and (clients := _find_per_example_attribute(dataset, client_column)) is not None:
        arrays[client_column] = clients
    return arrays


def _find_per_example_attribute(dataset: Any, name: str) -> Array | None:
    """Return a dataset's per-item attribute, such as `targets`, or None. Looks inside `Subset` and `ConcatDataset`."""
    if (values := getattr(dataset, name, None)) is not None:
        array = as_array(values)
        if array.shape[:1] != (len(dataset),):
            raise InvalidPluginError(f"`{name}` has shape {array.shape}, but the Dataset has {len(dataset)} items")
        return array
    kind = type(dataset).__name__ if type(dataset).__module__.startswith("torch.") else ""
    if kind == "TensorDataset" and name == "targets" and len(dataset.tensors) == 2:
        return as_array(dataset.tensors[1])
    if kind == "Subset":
        inner = _find_per_example_attribute(dataset.dataset, name)
        return None if inner is None else inner[as_array(dataset.indices)]
    if kind == "ConcatDataset":
        known = [values for part in dataset.datasets if (values := _find_per_example_attribute(part, name)) is not None]
        return np.concatenate(known) if len(known) == len(dataset.datasets) else None
    return None


def _iterate_nested_datasets(dataset: Any) -> Iterator[Any]:
    """Yield a PyTorch dataset and all datasets inside it, such as the one that a `Subset` wraps."""
    yield dataset
    attributes = getattr(dataset, "__dict__", {})
    for inner in (attributes.get("dataset"), *(many if isinstance(many := attributes.get("datasets"), list) else ())):
        if is_map_style_dataset(inner):
            yield from _iterate_nested_datasets(inner)


def _are_targets_equal(actual: Array, expected: Array) -> bool:
    if actual.size != expected.size:
        return False
    if "f" in (actual.dtype.kind, expected.dtype.kind):  # Numbers are trained on as float32.
        actual = actual.astype(np.float32)
        expected = expected.astype(np.float32)
    return bool(actual.ravel().tolist() == expected.ravel().tolist())
