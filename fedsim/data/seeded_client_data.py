"""Make the random draws inside a custom `ClientData.rows()` reproducible.

fedsim gathers examples in groups whose size depends on how many clients train together. If `rows()` uses the global
generators of Python, NumPy or PyTorch, fedsim calls it again in fixed units and seeds the generators for each unit:

- for training, one batch of one client, seeded by (seed, round, client, step);
- for anything else, such as per-client evaluation, one example, seeded by (seed, client, position).
"""

from __future__ import annotations

from typing import Any, cast

import numpy as np
import numpy.typing as npt

from fedsim.core import ClientData, Examples, rng
from fedsim.core.data import get_own_test
from fedsim.plugins.dataset_hash import as_array
from fedsim.plugins.errors import format_error
from fedsim.plugins.randomness import (
    UnseededError,
    get_random_generator_states,
    rejecting_unseeded_generators,
    seeding_global_generators,
)
from fedsim.plugins.reference import attach_class_source_code

Integers = npt.NDArray[np.int64]
_NUM_CHECKED_CLIENTS = 16
"""The number of clients on which fedsim tests that custom client data is reproducible."""


class SeededClientData:
    """A wrapper that makes the random data augmentation of a custom federated dataset reproducible.

    It seeds the global random generators whenever it calls the dataset's method `rows()`, which reads examples. Other
    attributes are forwarded to the wrapped dataset.
    """

    def __init__(self, data: ClientData, seed: int, part: str = "train") -> None:
        self._data = data
        self._key = rng.derive_rng_key(seed, f"rows.{part}")
        # These may be properties that draw random numbers, so they are read once, while the data are loaded.
        test = getattr(data, "test", None)
        self.test = None if test is None else _as_examples(test, "test")
        own = get_own_test(data) if part == "train" else None
        self.own_test = None if own is None else SeededClientData(own, seed, "test")

    def __getattr__(self, name: str) -> Any:
        if name == "_data" or name.startswith("__"):  # Pickle looks for attributes before the object has any.
            raise AttributeError(name)
        return getattr(self._data, name)

    def __getstate__(self) -> dict[str, Any]:
        # A worker process needs the source of the user's class before it can unpickle the data.
        return {**vars(self), "_data": attach_class_source_code(self._data)}

    def rows(self, clients: Integers, positions: Integers) -> Examples:
        """Return a batch of examples for each given client. An example always gets the same random augmentation."""
        examples, used_randomness = self.read_and_detect_randomness(clients, positions)
        if not used_randomness:
            return examples
        x, y = _copy_examples(examples)
        for (row, column), position in np.ndenumerate(positions):
            with seeding_global_generators(self._key, 1, int(clients[row]), int(position)):
                example = self._read_examples_from_user_data(clients[row : row + 1], np.array([[position]]))
            x[row, column] = example.x[0, 0]
            y[row, column] = example.y[0, 0]
        return Examples(x, y)

    def batches(self, clients: Integers, positions: Integers, sizes: Integers, round: int, first: int) -> Examples:
        """Return the training batches of several clients and local steps. Each batch's augmentation has its own seed.

        Parameters
        ----------
        positions : indices into each client's own examples, with shape (clients, steps, batch).
        sizes : the number of examples in each batch, not counting padding, with shape (clients, steps).
        round : the round number, which is part of each seed.
        first : the number of the first local step. The step number is also part of each seed.

        Returns
        -------
        The features and targets, with shape (clients, steps * batch, ...).
        """
        examples, used_randomness = self.read_and_detect_randomness(clients, positions.reshape(len(clients), -1))
        if not used_randomness:
            return examples
        x, y = _copy_examples(examples)
        width = positions.shape[2]
        for row, step in np.argwhere(sizes).tolist():
            size = sizes[row, step]
            with seeding_global_generators(self._key, 2, round, int(clients[row]), first + step):
                batch = self._read_examples_from_user_data(clients[row : row + 1], positions[row, step, :size][None])
            padded = np.minimum(np.arange(width), size - 1)
            columns = slice(step * width, (step + 1) * width)
            x[row, columns] = batch.x[0, padded]
            y[row, columns] = batch.y[0, padded]
        return Examples(x, y)

    def _read_examples_from_user_data(self, clients: Integers, positions: Integers) -> Examples:
        return _as_examples(self._data.rows(clients, positions), "rows()")

    def read_and_detect_randomness(self, clients: Integers, positions: Integers) -> tuple[Examples, bool]:
        """Read examples from a custom dataset. Return them, and whether reading used a global random generator."""
        with seeding_global_generators(self._key, 0):
            before = get_random_generator_states()
            examples = self._read_examples_from_user_data(clients, positions)
            return examples, get_random_generator_states() != before

    def explain_unrepeatable(self) -> str | None:
        """Return the problem if `rows()` does not give the same examples when it is called twice."""
        remedy = "draw from the global generators (np.random, random, torch), which fedsim seeds for each batch"
        counts = np.asarray(self._data.num_examples)
        clients = np.unique(np.linspace(0, len(counts) - 1, _NUM_CHECKED_CLIENTS).astype(np.int64))
        clients = clients[counts[clients] > 0]
        positions = np.zeros((len(clients), 1), np.int64)
        try:
            with rejecting_unseeded_generators():
                # The first call may import torch, whose generator cannot be seeded before that.
                _, first, second = (
                    _convert_examples_to_bytes(self.read_and_detect_randomness(clients, positions)[0]) for _ in range(3)
                )
        except UnseededError as error:
            return f"{format_error(error)}; in rows(), {remedy}"
        except _NoExamplesError as error:
            return str(error)
        except Exception:  # Training reports this error for the client that causes it.
            return None
        if first != second:
            return (
                "rows() returns different examples for the same request, so the run could "
                f"not be reproduced or resumed; do not keep a generator or a counter in the data, but {remedy}"
            )
        return None


class _NoExamplesError(TypeError):
    """A custom dataset gave a value that is neither a tuple (x, y) nor `Examples` where examples were expected."""


def _as_examples(value: Any, name: str) -> Examples:
    """Convert a tuple (x, y) of arrays or tensors to `Examples`. `name` says where the value came from."""
    if hasattr(value, "x") and hasattr(value, "y"):
        return cast("Examples", value)
    if not isinstance(value, tuple | list) or len(value) != 2:
        raise _NoExamplesError(f"{name} must give a tuple (x, y) or fedsim.core.Examples, got {type(value).__name__}")
    x, y = map(as_array, value)
    x = x if x.dtype == np.int64 else x.astype(np.float32, copy=False)
    y = y.astype(np.float32 if y.dtype.kind == "f" else np.int64, copy=False)
    return Examples(x, y)


def _copy_examples(examples: Examples) -> tuple[npt.NDArray[Any], npt.NDArray[Any]]:
    return np.array(examples.x), np.array(examples.y)


def _convert_examples_to_bytes(examples: Examples) -> tuple[bytes, bytes]:
    return np.asarray(examples.x).tobytes(), np.asarray(examples.y).tobytes()
