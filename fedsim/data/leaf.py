"""The dataset `leaf`: next-character prediction on the JSON files of LEAF's Shakespeare."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, Any, Literal

import numpy as np
from annotated_types import Ge

from fedsim.core import ScenarioError
from fedsim.core.client_names import DataUsers
from fedsim.core.config.input_files import InputPath, resolve_path
from fedsim.core.errors import raise_first_problem
from fedsim.data.config import DatasetConfig
from fedsim.data.partitioned import Partitioned, find_clients_by_id
from fedsim.data.reading.leaf import list_json_files, read_user_records
from fedsim.data.reading.token_windows import (
    LEAF_ALPHABET,
    TokenTargets,
    TokenWindowSplitter,
    encode_leaf_characters,
    warn_about_unknown_characters,
)


@dataclass(frozen=True, kw_only=True)
class Leaf(DatasetConfig):
    """Shakespeare as LEAF's preprocess.sh writes it, with LEAF's own split and its alphabet of 80 characters.

    Each user of the folder `train` is a client. An example is a string, and its target is the next character.

    Caldas et al., "LEAF: a benchmark for federated settings", 2018.
    """

    dataset: Literal["leaf"] = "leaf"
    path: InputPath
    """The folder with the subfolders `train` and `test`, relative to the scenario file."""
    clients: Annotated[int, Ge(1)] | None = None
    """The number of users to use, taken in the order of the files. The default is all."""
    targets: TokenTargets = "last"
    """`last` predicts the character after the window, as in LEAF. `all` predicts the next one at every position."""
    allow_overlap: bool = False
    """Accept test windows that overlap the training windows, as after a random split. The scores are then too good."""

    def find_problems_in(self, folder: str) -> Iterator[tuple[str, str]]:
        """Yield a (scenario key, error message) pair if a subfolder has no files."""
        for part in ("train", "test"):
            directory = resolve_path(self.path, folder) / part
            if not list_json_files(directory):
                yield "path", f"found no .json file in {directory}; LEAF's preprocess.sh writes `train` and `test`"
                return

    def inputs(self, folder: str) -> dict[str, dict[str, Path]]:
        """Return the JSON files, so that the scenario hash covers their content."""
        directory = resolve_path(self.path, folder)
        files = [*list_json_files(directory / "train"), *list_json_files(directory / "test")]
        return {"path": {path.relative_to(directory).as_posix(): path for path in files}}

    def load(self, seed: int, folder: str = ".") -> Partitioned:
        """Read both subfolders. The seed is not used."""
        raise_first_problem("data", self.find_problems_in(folder))
        directory = resolve_path(self.path, folder)
        train, width = _read_users(directory / "train")
        test, _ = _read_users(directory / "test", width)
        if (self.clients or 0) > len(train):
            raise ScenarioError(f"data.clients: {self.clients} given, but {directory} has only {len(train)} users")
        for name in list(train)[self.clients or len(train) :]:
            del train[name]
            test.pop(name, None)
        if not test:
            raise ScenarioError(f"data.clients: the first {self.clients} users have no test examples; use more")
        if not self.allow_overlap:
            _reject_random_split(train, test, width)
        texts = [*train.values(), *test.values()]
        warn_about_unknown_characters(texts, "path")
        tokens = np.concatenate([encode_leaf_characters(text) for text in texts])
        owners = np.repeat(find_clients_by_id([*train, *test], [*train]), [len(text) // width for text in texts])
        starts = np.arange(0, len(tokens), width)
        is_train = starts < sum(map(len, train.values()))
        splitter = TokenWindowSplitter(width - 1, 1, 0.0, self.targets)
        data = splitter.gather_windows(tokens, starts, owners, is_train, len(LEAF_ALPHABET))
        untrained = tuple(name for name in test if name not in train)
        users = DataUsers(tuple(train), untrained) if untrained else None
        return replace(data, names_of_clients=tuple(train), data_users=users)


def _read_users(directory: Path, width: int = 0) -> tuple[dict[str, str], int]:
    """Return each user's examples joined in one string, and the length of an example with its target."""
    users: dict[str, str] = {}
    for path in list_json_files(directory):
        for name, record in read_user_records(path):
            where = f"data.path: {path}: user {name}"
            if name in users:
                raise ScenarioError(f"{where} is listed twice; remove the files of an earlier preprocessing")
            x, y = (record.get(key) if isinstance(record, dict) else None for key in "xy")
            if not isinstance(x, list) or not isinstance(y, list) or len(x) != len(y):
                raise ScenarioError(f"{where}: x and y should be lists of the same length")
            if x:
                width = width or max(2, len(str(x[0])) + 1)
                users[name] = "".join(_join_examples(x, y, width, where))
    if not users:
        raise ScenarioError(f"data.path: no user in {directory} has an example")
    return users, width


def _join_examples(x: list[Any], y: list[Any], width: int, where: str) -> Iterator[str]:
    for index, (text, target) in enumerate(zip(x, y, strict=True)):
        if not isinstance(text, str) or not isinstance(target, str) or len(target) != 1:
            problem = f"example {index} should be a string and its next character, as in LEAF's Shakespeare"
            raise ScenarioError(f"{where}: {problem}; for FEMNIST, use `dataset: femnist`")
        if len(text) != width - 1:
            raise ScenarioError(f"{where}: example {index} has {len(text)} characters instead of {width - 1}")
        yield text + target


def _reject_random_split(train: dict[str, str], test: dict[str, str], width: int) -> None:
    is_known: list[bool] = []
    for name in [name for name in test if name in train][:20]:
        inputs = {train[name][start : start + width - 1] for start in range(0, len(train[name]), width)}
        is_known += (test[name][start + 1 : start + width] in inputs for start in range(0, len(test[name]), width))
    if sum(is_known) > len(is_known) / 3:
        raise ScenarioError(
            "data.path: the test windows overlap the training windows, so the test scores would be too good; "
            "split each user's text by time, or the data by user, or set `data.allow_overlap: true`"
        )
