"""The dataset `femnist`: handwritten characters with one client per writer, read from the LEAF benchmark's JSON."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, ClassVar, Literal

import numpy as np
from annotated_types import Ge, Gt, Lt

from fedsim.core import ScenarioError
from fedsim.core.config.input_files import InputPath, resolve_path
from fedsim.core.errors import raise_first_problem
from fedsim.data.config import DatasetConfig, SplitSeed
from fedsim.data.partitioned import (
    Partitioned,
    assign_test_examples,
    build_partitioned_dataset,
    find_clients_by_id,
    hold_out_client_test_sets,
    select_train_indices_per_client,
)
from fedsim.data.reading.files import check_file_integrity
from fedsim.data.reading.leaf import LeafUsers, list_json_files, read_leaf_users
from fedsim.data.reading.normalization import Normalization, normalize_data

_SIDE = 28
_CLASSES = 62
_MAX_CHECKED_BYTES = 1 << 24
"""Scenario validation checks the FEMNIST files for damage only if they have at most this many bytes in total."""


@dataclass(frozen=True, kw_only=True)
class Femnist(DatasetConfig):
    """FEMNIST in LEAF's format: 28 x 28 handwritten digits and letters in 62 classes, one client per writer.

    `path` is a folder of JSON files with the keys `users` and `user_data`. The files may also be in the subfolders
    `train` and `test`, where LEAF's script preprocess.sh puts them. If there is no subfolder `test`, a share of each
    writer's images is held out for testing.

    Caldas et al., "LEAF: a benchmark for federated settings", 2018.
    """

    dataset: Literal["femnist"] = "femnist"
    path: InputPath
    """The folder with LEAF's .json files, or with its subfolders `train` and `test`, relative to the scenario file."""
    clients: Annotated[int, Ge(1)] | None = None
    """The number of writers to use, taken in the order of the files. The default is all."""
    test_fraction: Annotated[float, Gt(0), Lt(1)] = 0.2
    """The share of each writer's images that is held out as the global test set if there is no folder `test`."""
    test_split_seed: SplitSeed = None
    """The seed that draws `test_fraction`, instead of the run's. A tuned study sets it, to keep one test set."""
    normalise: Normalization = None
    """How to standardize each input channel. Give `{mean: [...], std: [...]}`, or write `channel` to compute both from
    the training set. The default leaves the inputs unchanged."""
    test_per_client: Annotated[float, Gt(0), Lt(1)] | None = None
    """The fraction of each client's examples that is held out as its local test set, for `evaluate.clients`."""
    channels: ClassVar[int] = 1

    def find_problems_in(self, folder: str) -> Iterator[tuple[str, str]]:
        """Yield a (scenario key, error message) pair for each missing or damaged data file."""
        directory = resolve_path(self.path, folder)
        if not directory.is_dir():
            kind = "is a file, not a folder" if directory.exists() else "does not exist"
            yield (
                "path",
                f"{directory} {kind}; expected a folder with LEAF's .json files, or with the subfolders train and test",
            )
        elif not list_json_files(self._find_train_folder(folder)):
            yield "path", f"{self._find_train_folder(folder)} holds no .json file; LEAF's preprocess.sh writes them"
        else:
            files = [*list_json_files(self._find_train_folder(folder)), *list_json_files(directory / "test")]
            yield from (("path", message) for message in check_file_integrity(self, folder, files, _MAX_CHECKED_BYTES))

    def inputs(self, folder: str) -> dict[str, dict[str, Path]]:
        """Return all JSON files of the dataset by relative path, so that the scenario hash covers their content."""
        directory = resolve_path(self.path, folder)
        files = [*list_json_files(self._find_train_folder(folder)), *list_json_files(directory / "test")]
        return {"path": {path.relative_to(directory).as_posix(): path for path in dict.fromkeys(files)}}

    def read_arrays(self, folder: str) -> tuple[LeafUsers, LeafUsers | None]:
        """Read the selected writers' training examples, and the test examples if the subfolder `test` exists."""
        files = list_json_files(resolve_path(self.path, folder) / "test")
        users = read_leaf_users(list_json_files(self._find_train_folder(folder)), _SIDE * _SIDE, _CLASSES, self.clients)
        return users, read_leaf_users(files, _SIDE * _SIDE, _CLASSES) if files else None

    def load(self, seed: int, folder: str = ".") -> Partitioned:
        """Read the JSON files and make each writer a client. The subfolder `test` becomes the global test set."""
        raise_first_problem("data", self.find_problems_in(folder))
        directory = resolve_path(self.path, folder)
        users, test_users = self.read_arrays(folder)
        if self.clients is not None and self.clients > len(users.names):
            raise ScenarioError(
                f"data.clients: {self.clients} given, but {directory} has only {len(users.names)} writers"
            )
        x = users.x.reshape(-1, 1, _SIDE, _SIDE)
        test = None
        owners = users.user_indices
        train = None
        if test_users is not None:
            test = test_users.x.reshape(-1, 1, _SIDE, _SIDE), test_users.y
            test_owners = find_clients_by_id(test_users.names, users.names)[test_users.user_indices]
        else:
            split_seed = seed if self.test_split_seed is None else self.test_split_seed
            train = select_train_indices_per_client(owners, self.test_fraction, split_seed)
            test_owners = np.delete(owners, train)
            owners = owners[train]
        pooled = build_partitioned_dataset(x, users.y, owners, len(users.names), _CLASSES, train=train, test=test)
        pooled = replace(assign_test_examples(pooled, test_owners), names_of_clients=tuple(users.names))
        return normalize_data(hold_out_client_test_sets(pooled, self.test_per_client, seed), self.normalise)

    def _find_train_folder(self, folder: str) -> Path:
        directory = resolve_path(self.path, folder)
        inner = directory / "train"
        return inner if inner.is_dir() else directory
