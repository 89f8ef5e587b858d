"""The partition `indices`, which reads each client's examples from a file."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, Literal

import numpy as np

from fedsim.core import ScenarioError
from fedsim.core.config.input_files import InputPath, resolve_path
from fedsim.data.partitions.assignment import NO_CLIENT, Ints
from fedsim.data.partitions.config import PooledDataPartition
from fedsim.data.partitions.division import Division, Pool

_KEY = "data.partition.path: "


@dataclass(frozen=True, kw_only=True)
class Indices(PooledDataPartition):
    """A fixed split from a JSON file, which also sets the number of clients.

    An index counts the training examples from 0. If the data have no test set of their own, it counts all examples, and
    those that no client lists are the test set. If every example is listed, `test_fraction` of them are held out.
    """

    kind: Literal["indices"] = "indices"
    path: InputPath
    """A JSON file with a list of indices for each client: `[[0, 3], [1, 2]]` or `{"0": [0, 3], "1": [1, 2]}`. Numeric
    keys are the clients' IDs. Clients with other names are numbered in the order of the file."""
    folder: str = field(default=".", compare=False, repr=False, metadata={"internal": True})

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Check the file, as far as that needs no data."""
        try:
            self._read()
        except ScenarioError as error:
            yield "path", str(error).removeprefix(_KEY)

    def count_clients(self) -> int:
        """Return the number of clients in the file."""
        return len(self._read())

    def read_owners(self, examples: int, clients: int) -> Ints:
        """Return the client of each of a dataset's examples, or -1 if no client lists it."""
        split = self._read()
        if clients != len(split):
            raise ScenarioError(f"data.clients: {clients} given, but {self.path} lists {len(split)}; remove `clients`")
        owners = np.full(examples, NO_CLIENT, np.int64)
        for client, (name, indices) in enumerate(split.items()):
            if max(indices) >= examples:
                raise self._error(f"client {name} has the index {max(indices)}; use indices from 0 to {examples - 1}")
            owners[indices] = client
        return owners

    def assign_clients(self, labels: Ints, clients: int, seed: int) -> Ints:
        """Return the client of each example, or -1 if no client lists it."""
        return self.read_owners(len(labels), clients)

    def divide(self, pool: Pool, clients: int, seed: int) -> Division:
        """Look up the pool's examples by their rows in the dataset."""
        if pool.rows is None:
            return super().divide(pool, clients, seed)
        owners = self.read_owners(pool.num_rows, clients)[pool.rows]
        for client in np.setdiff1d(np.arange(clients), owners)[:1]:
            raise self._error(f"all examples of client {[*self._read()][client]} are held or left out; give it more")
        return Division(owners, pool.labels)

    def _read(self) -> dict[str, list[int]]:
        try:
            return _parse_split(resolve_path(self.path, self.folder).read_bytes())
        except OSError as error:
            raise self._error(f"cannot be read: {error.strerror}") from None
        except (json.JSONDecodeError, UnicodeError, RecursionError) as error:
            raise self._error(f"is not JSON: {error}") from None
        except ValueError as error:
            raise self._error(str(error)) from None

    def _error(self, text: str) -> ScenarioError:
        return ScenarioError(f"{_KEY}{resolve_path(self.path, self.folder)}: {text}")


def find_indices(partition: Any) -> Indices | None:
    """Return the partition `indices` if it is `partition` or is nested in it."""
    innermost = partition.list_partitions()[-1] if isinstance(partition, PooledDataPartition) else None
    return innermost if isinstance(innermost, Indices) else None


@lru_cache(maxsize=1)
def _parse_split(content: bytes) -> dict[str, list[int]]:
    """Return the indices by the clients' names, in the order of their IDs."""
    # Pairs keep a repeated key, which a dict would drop.
    parsed = json.loads(content, object_pairs_hook=tuple)
    if not parsed or not isinstance(parsed, list | tuple):
        raise ValueError('must hold a list of indices for each client, such as {"0": [0, 3], "1": [1, 2]}')
    pairs = [(str(client), indices) for client, indices in enumerate(parsed)] if isinstance(parsed, list) else [*parsed]
    if all(re.fullmatch("-?[0-9]+", name) for name, _ in pairs):
        pairs.sort(key=lambda pair: int(pair[0]))
        for client, (name, _) in enumerate(pairs):
            if int(name) != client:
                raise ValueError(f"has client {name} in place of {client}; number the clients 0 to {len(pairs) - 1}")
    split: dict[str, list[int]] = {}
    owners: dict[int, str] = {}
    for name, indices in pairs:
        if name in split:
            raise ValueError(f"client {name} is listed twice; join its lists")
        if not isinstance(indices, list) or not indices:
            raise ValueError(f"client {name} needs a list of at least one index")
        for index in indices:
            if type(index) not in (int, float) or index % 1 != 0 or index < 0:
                raise ValueError(f"client {name} has the index {json.dumps(index):.40}; use whole numbers from 0")
            if index in owners:
                raise ValueError(f"client {name} repeats the index {index} of client {owners[index]}; list it once")
            owners[index] = name
        split[name] = [int(index) for index in indices]
    return split
