"""The key `server.examples`: take training examples from the clients, for the server to hold."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from fedsim.core import ClientData, Examples, ScenarioError, rng
from fedsim.data.partitioned import Partitioned
from fedsim.data.reading.validation_set import load_into_memory


def take_server_examples(
    data: ClientData, count: int, seed: int, held_out: rng.Mask | None = None, key: str = "server.examples"
) -> tuple[Partitioned, Examples]:
    """Return the data without `count` random training examples, and those examples. Each client keeps at least one.

    None is taken from the clients that the mask `held_out` marks.

    Raises
    ------
    ScenarioError : the clients have too few examples.

    Examples
    --------
    >>> data = Partitioned(np.zeros((5, 1), np.float32), np.arange(5), np.arange(5), np.array([0, 1, 5]), 5, None)
    >>> rest, examples = take_server_examples(data, 3, seed=0)
    >>> rest.num_examples.tolist(), len(examples)
    ([1, 1], 3)
    """
    if not isinstance(data, Partitioned):
        data = replace(load_into_memory(data, key), test=data.test)
    owners = np.repeat(np.arange(data.num_clients), data.num_examples)
    shuffled = rng.create_generator(seed, "server.examples").permutation(len(owners))
    _, kept = np.unique(owners[shuffled], return_index=True)
    spare = np.delete(shuffled, kept)
    if held_out is not None:
        spare = spare[~held_out[owners[spare]]]
    if count > len(spare):
        raise ScenarioError(f"{key}: must be at most {len(spare)}, so that each client keeps an example, got {count}")
    taken = spare[:count]
    examples = data.restore_labels(data.order[taken]).select_examples(data.order[taken])
    examples = Examples(examples.x[:], examples.y[:])  # Lazy data are read now.
    sizes = data.num_examples - np.bincount(owners[taken], minlength=data.num_clients)
    order = np.delete(data.order, taken)
    offsets = np.concatenate([[0], np.cumsum(sizes)])
    for array in (examples.x, examples.y, order, offsets):
        array.setflags(write=False)
    if data.label_scale is not None:
        data = replace(data, label_scale=replace(data.label_scale, server=data.label_scale.rows[data.order[taken]]))
    return replace(data, order=order, offsets=offsets), examples
