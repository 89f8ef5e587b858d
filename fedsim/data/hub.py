"""The dataset `hub`: any dataset on the Hugging Face Hub, loaded with the optional package flwr-datasets."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, Any, Literal

import numpy as np
from annotated_types import Ge, Gt, Lt

from fedsim.core import ScenarioError
from fedsim.core.config.input_files import InputPathMarker, resolve_path
from fedsim.core.errors import raise_first_problem
from fedsim.data.config import DatasetConfig, SplitSeed
from fedsim.data.lazy import attach_lazy_example_reader
from fedsim.data.lazy_datasets import prepare_datasets_for_lazy_loading
from fedsim.data.partitioned import Partitioned, hold_out_client_test_sets
from fedsim.data.partitions import IID, AnyPartition
from fedsim.data.partitions.natural import Natural
from fedsim.data.reading.arrays import Array, ColumnNames, partition_arrays
from fedsim.data.reading.dataset_to_arrays import warn_if_decoded_dataset_is_large
from fedsim.data.reading.normalization import Normalization, normalize_data
from fedsim.plugins.dataset_cache import tracking_dataset_memory_use
from fedsim.plugins.errors import InvalidPluginError


@dataclass(frozen=True, kw_only=True)
class Hub(DatasetConfig):
    """A dataset from the Hugging Face Hub, or a local copy of one, loaded with the package flwr-datasets.

    Images are converted to channels first and scaled to [0, 1]. fedsim partitions the examples itself.
    """

    dataset: Literal["hub"] = "hub"
    path: Annotated[str, InputPathMarker(or_name=True)]
    """The dataset's name on the Hub, such as ylecun/mnist, or a folder relative to the scenario file."""
    subset: str | None = None
    """The name of the dataset's configuration on the Hub, if it has several."""
    features: str = "image"
    """The name of the column that holds the model's inputs."""
    labels: str = "label"
    """The name of the column that holds the integer labels."""
    train: str = "train"
    """The name of the dataset split that is divided among the clients for training."""
    test: str | None = "test"
    """The name of the dataset split for global evaluation. If null, `test_fraction` of the training split is held
    out."""
    clients: Annotated[int, Ge(1)] | None = None
    """The number of clients. It is optional with the natural partition."""
    partition: AnyPartition = IID
    """How the examples are divided among the clients."""
    test_fraction: Annotated[float, Gt(0), Lt(1)] = 0.2
    """The fraction of the examples that is held out as the test set if `test` is null. The split is stratified by
    label, or by client for the natural partition."""
    test_split_seed: SplitSeed = None
    """The seed that draws `test_fraction`, instead of the run's. A tuned study sets it, to keep one test set."""
    normalise: Normalization = None
    """How to standardize each input channel. Give `{mean: [...], std: [...]}`, or write `channel` to compute both from
    the training set. The default leaves the inputs unchanged."""
    test_per_client: Annotated[float, Gt(0), Lt(1)] | None = None
    """The fraction of each client's examples that is held out as its local test set, for `evaluate.clients`."""
    lazy: bool = False
    """Read the features batch by batch, instead of loading them into memory."""

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield a (scenario key, error message) pair for conflicting options of a Hugging Face dataset."""
        if self.clients is None and not isinstance(self.partition, Natural):
            yield "clients", f"is required by the {self.partition.kind} partition; set the number of clients"

    def find_problems_in(self, folder: str) -> Iterator[tuple[str, str]]:
        """Yield a (scenario key, error message) pair if the package flwr-datasets is not installed."""
        if find_spec("flwr_datasets") is None:
            yield "dataset", "hub needs the package flwr-datasets; run pip install flwr-datasets"

    def inputs(self, folder: str) -> dict[str, dict[str, Path]]:
        """Return the files of a local dataset folder, for the scenario hash. A dataset on the Hub has none."""
        local = resolve_path(self.path, folder)
        files = sorted(file for file in local.rglob("*") if file.is_file()) if local.is_dir() else []
        names = {file.relative_to(local).as_posix(): file for file in files}
        # Hidden files are not part of the data.
        return {"path": {name: file for name, file in names.items() if "/." not in f"/{name}"}}

    def load(self, seed: int, folder: str = ".") -> Partitioned:
        """Load the training and test splits, downloading them if needed, and partition the training examples."""
        raise_first_problem("data", self.find_problems_in(folder))
        from flwr_datasets import FederatedDataset

        local = resolve_path(self.path, folder)
        name = str(local) if local.is_dir() else self.path
        # Shuffling would make the partition depend on a seed of flwr-datasets.
        source = FederatedDataset(dataset=name, subset=self.subset, partitioners={}, shuffle=False)
        client_column = self.partition.id_column
        columns = {"x": self.features, "y": self.labels} | (
            {} if client_column is None else {client_column: client_column}
        )
        splits = {"train": _load_split(source, name, self.train, columns.values())}
        if self.test is not None:
            splits["test"] = _load_split(source, name, self.test, (self.features, self.labels))
        divisor = 255.0 if _is_image(splits["train"], self.features) else 1.0
        partition = partial(
            partition_arrays,
            clients=self.clients,
            partition=self.partition,
            test_fraction=self.test_fraction,
            split_seed=self.test_split_seed,
            seed=seed,
        )
        if self.lazy:
            column_names = ColumnNames(label=self.labels, features=(self.features,))
            try:
                rows, reader = prepare_datasets_for_lazy_loading(
                    splits, column_names, client_column, f"data.path: {name}"
                )
            except InvalidPluginError as error:
                raise ScenarioError(f"data.path: {name}: {error}") from error
            data = hold_out_client_test_sets(
                partition(rows.arrays, name, divisor=1.0, class_names=rows.class_names), self.test_per_client, seed
            )
            data = data.add_ambiguities((key, f"{name}: {text}") for key, text in rows.ambiguities)
            return attach_lazy_example_reader(data, reader, seed, divisor=divisor, normalise=self.normalise)
        with tracking_dataset_memory_use():
            arrays = _load_columns(splits["train"], columns)
            if "test" in splits:
                present = splits["test"].column_names
                test_columns = {f"{key}_test": column for key, column in columns.items() if column in present}
                arrays |= _load_columns(splits["test"], test_columns)
        data = partition(arrays, name, divisor=divisor, allow_token_ids=self.normalise is None)
        return normalize_data(hold_out_client_test_sets(data, self.test_per_client, seed), self.normalise)


def _load_split(source: Any, name: str, split: str, columns: Iterable[str]) -> Any:
    """Return one split of a Hugging Face dataset. Raise ScenarioError if it lacks one of the `columns`."""
    try:
        table = source.load_split(split)
    except (OSError, ValueError) as error:
        raise ScenarioError(f"data.path: {name} cannot be loaded: {error}") from error
    absent = [column for column in columns if column not in table.column_names]
    if absent:
        raise ScenarioError(
            f"data.path: split {split} of {name} lacks {' and '.join(absent)}; it holds {', '.join(table.column_names)}"
        )
    return table


def _load_columns(table: Any, columns: dict[str, str]) -> dict[str, Array]:
    """Load columns of a Hugging Face dataset as NumPy arrays. `columns` maps each array's name to its column."""
    arrays = {}
    table = table.with_format("numpy")
    warn_if_decoded_dataset_is_large(table.select_columns(list(dict.fromkeys(columns.values()))))
    for key, column in columns.items():
        arrays[key] = np.asarray(table[column][:])
        if _is_image(table, column) and arrays[key].ndim == 4:
            arrays[key] = np.ascontiguousarray(np.moveaxis(arrays[key], -1, 1))
    return arrays


def _is_image(table: Any, column: str) -> bool:
    return type(table.features[column]).__name__ == "Image"
