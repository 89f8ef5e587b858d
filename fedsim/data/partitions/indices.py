"""The partition `indices`, which reads each client's examples from a file."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

import numpy as np

from fedsim.core import ScenarioError
from fedsim.core.config.input_files import InputPath, resolve_path
from fedsim.core.rng import Mask
from fedsim.data.partitions.assignment import NO_CLIENT, Ints
from fedsim.data.partitions.config import PooledDataPartition
from fedsim.data.partitions.division import Division, Pool
from fedsim.data.partitions.split_file import Split, parse_split
from fedsim.tabular.errors import ReadError
from fedsim.tabular.skipped_rows import warn_about_reading

_KEY = "data.partition.path: "


@dataclass(frozen=True)
class SplitRoles:
    """What a split file makes of a dataset's examples.

    Attributes
    ----------
    listed : which of them belong to a client, for training or as its own test examples.
    own_test : which of them are a client's own test examples.
    test : which of them form the global test set. None if the file leaves that to the dataset.
    test_owners : the client of each example of the dataset's separate test set, if the file divides that.
    """

    listed: Mask
    own_test: Mask
    test: Mask | None = None
    test_owners: Ints | None = None


@dataclass(frozen=True, kw_only=True)
class Indices(PooledDataPartition):
    """A fixed split from a file, which also sets the number of clients and their names.

    An index counts the training examples from 0, as they were saved. If the data have no test set of their own, it
    counts all examples. The test set is then the file's `test` lists, or else the examples that no client lists. If
    every example is listed, `test_fraction` of them are held out.
    """

    kind: Literal["indices"] = "indices"
    path: InputPath
    """A JSON file or a printed Python dict with a list of indices for each client: `[[0, 3], [1, 2]]` or
    `{"0": [0, 3], "1": [1, 2]}`. A client may have `{"train": [0], "test": [3]}` instead. Clients are numbered in the
    order of numeric keys, or else of the file. The keys are their names. `{"train": [[0]], "test": [[3]]}` works too,
    and lists under `val` are not used. An index is a position in the saved training data, in which rows that
    `missing: drop` removes still count. If any index is in both a `train` and a `test` list, all `test` indices refer
    to the dataset's separate test set. Without a separate test set, an index is a position among all examples. The
    global test set is then the `test` lists, or else the examples that no client lists, with a warning, or else
    `test_fraction` of the examples."""
    encoding: str | None = None
    """The text encoding of `path`, such as cp1252 or utf-16, if it is not UTF-8."""
    folder: str = field(default=".", compare=False, repr=False, metadata={"internal": True})

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Check the file, as far as that needs no data."""
        try:
            self._read()
        except ScenarioError as error:
            yield "path", str(error).removeprefix(_KEY)

    def count_clients(self) -> int:
        """Return the number of clients in the file."""
        return len(self._read().train)

    def list_client_names(self) -> tuple[str, ...]:
        """Return the clients' keys in the order of their IDs."""
        return tuple(self._read().train)

    def read_owners(self, examples: int, clients: int) -> Ints:
        """Return the client of each of a dataset's examples, or -1 if no client lists it."""
        split = self._read()
        if clients != len(split.train):
            count = len(split.train)
            raise ScenarioError(f"data.clients: {clients} given, but {self.path} lists {count}; remove `clients`")
        owners = self._mark_owners(split.train, examples)
        return owners if _reuses_indices(split) else np.maximum(owners, self._mark_owners(split.test, examples))

    def assign_roles(self, kept: Mask, kept_test: Mask | None, clients: int) -> SplitRoles:
        """Return the roles of the examples that remain.

        The masks tell which of the saved examples remain, and which of a separate test set, if there is one.
        """
        split = self._read()
        listed = self.read_owners(len(kept), clients)[kept] != NO_CLIENT
        if split.unused:
            self._warn(
                f"its {len(split.unused):,} `val` examples are not used; `validation` holds out training examples"
            )
        if _reuses_indices(split):
            if kept_test is None:
                raise self._error("lists examples both for training and for testing; list each once")
            if split.shared_test:
                raise self._error("has `test` indices that are also a client's; remove them, or divide them by client")
            owners = self._mark_owners(split.test, len(kept_test))[kept_test]
            return SplitRoles(listed, np.zeros_like(listed), test_owners=owners)
        own_test = self._mark_owners(split.test, len(kept))[kept] != NO_CLIENT
        if kept_test is not None:
            if split.shared_test:
                self._warn("its key `test` is not used, because the data have a test set of their own")
            return SplitRoles(listed, own_test)
        test = own_test | self._mark(split.shared_test, "the key test", len(kept))[kept]
        leftover = ~listed & ~self._mark(split.unused, "the key val", len(kept))[kept]
        if not test.any() and leftover.any():
            test = leftover
            fact = f"the {test.sum():,} of {len(test):,} examples that no client lists are the test set"
            self._warn(f"{fact}, and test_fraction is not used; list them under `test` to confirm")
        return SplitRoles(listed, own_test, test if test.any() else None)

    def assign_clients(self, labels: Ints, clients: int, seed: int) -> Ints:
        """Return the client of each example, or -1 if no client lists it."""
        return self.read_owners(len(labels), clients)

    def divide(self, pool: Pool, clients: int, seed: int) -> Division:
        """Look up the pool's examples by their rows in the dataset."""
        if pool.rows is None:
            return super().divide(pool, clients, seed)
        owners = self.read_owners(pool.num_rows, clients)[pool.rows]
        training = self._mark_owners(self._read().train, pool.num_rows)[pool.rows]
        empty_clients = np.setdiff1d(np.arange(clients), training)
        if len(empty_clients):
            name = self.list_client_names()[empty_clients[0]]
            raise self._error(f"all examples of client {name} are dropped, held out or left out; give it more")
        return Division(owners, pool.labels)

    def _mark_owners(self, lists: Mapping[str, list[int]], examples: int) -> Ints:
        owners = np.full(examples, NO_CLIENT, np.int64)
        for client, name in enumerate(self.list_client_names()):
            owners[self._check_range(lists.get(name, []), f"client {name}", examples)] = client
        return owners

    def _mark(self, indices: list[int], owner: str, examples: int) -> Mask:
        marked = np.zeros(examples, bool)
        marked[self._check_range(indices, owner, examples)] = True
        return marked

    def _check_range(self, indices: list[int], owner: str, examples: int) -> list[int]:
        if max(indices, default=0) >= examples:
            raise self._error(f"{owner} has the index {max(indices)}; use indices from 0 to {examples - 1}")
        return indices

    def _read(self) -> Split:
        path = resolve_path(self.path, self.folder)
        try:
            return parse_split(path.read_bytes(), path, self.encoding)
        except ReadError as error:
            raise ScenarioError(f"{_KEY}{error}") from None
        except OSError as error:
            raise self._error(f"cannot be read: {error.strerror}") from None
        except ValueError as error:
            raise self._error(str(error)) from None

    def _warn(self, text: str) -> None:
        warn_about_reading(resolve_path(self.path, self.folder), text)

    def _error(self, text: str) -> ScenarioError:
        return ScenarioError(f"{_KEY}{resolve_path(self.path, self.folder)}: {text}")


def find_indices(partition: Any) -> Indices | None:
    """Return the partition `indices` if it is `partition` or is nested in it."""
    innermost = partition.list_partitions()[-1] if isinstance(partition, PooledDataPartition) else None
    return innermost if isinstance(innermost, Indices) else None


def _reuses_indices(split: Split) -> bool:
    """Return whether a number is both a training and a test index, so that the latter counts a separate test set."""
    test = {*split.shared_test}.union(*split.test.values())
    return bool(test) and any(not test.isdisjoint(indices) for indices in split.train.values())
