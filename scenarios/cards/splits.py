"""The splits of published experiments, computed from their authors' seeds.

The draws must come from the authors' generators in the authors' order. They do not depend on the run's seed.
"""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import Annotated, Any

import numpy as np
import numpy.typing as npt
from annotated_types import Gt

from fedsim.core import ScenarioError
from fedsim.data import get_catalog
from fedsim.data.partitions.assignment import Ints

Arrays = dict[str, npt.NDArray[Any]]
_CLASSES = 10
_ALPHA = 0.1


def fedstale_mnist(clients: int) -> Arrays:
    """Divide a fifth of all images by label. Those from MNIST's test set stay test images."""
    x, y, first_test = _pool("mnist")
    shuffler = Random(12345)
    generator = np.random.RandomState(12345)
    labels = list(range(_CLASSES))
    shuffler.shuffle(labels)
    sample = np.array(shuffler.sample(range(len(y)), len(y) // 5))
    owners = np.full(len(y), -1)
    for label in labels:
        rows = sample[y[sample] == label].tolist()
        shuffler.shuffle(rows)
        counts = generator.multinomial(len(rows), generator.dirichlet([_ALPHA] * clients))
        owners[rows] = np.repeat(np.arange(clients), counts)
    parts = [np.flatnonzero(owners == client) for client in range(clients)]
    train = _gather(x, y, [part[part < first_test] for part in parts])
    return train | _gather(x, y, [part[part >= first_test] for part in parts], "_test")


def fedvls_mnist(clients: int) -> Arrays:
    """Hold out a quarter of all images, and divide the others by label with Dirichlet(0.1)."""
    # An option here would change the hash of stored runs.
    return fedvls_dirichlet(clients, _ALPHA)


def fedvls_dirichlet(clients: int, alpha: Annotated[float, Gt(0)]) -> Arrays:
    """Return the split of `fedvls_mnist` for any concentration."""
    x, y, _ = _pool("mnist")
    generator = np.random.RandomState(1)
    train, test = _hold_out_quarter(np.arange(len(y)), generator)
    parts = _divide_with_cap(y[train], clients, 256, alpha, generator)
    return _gather(x, y, [train[part] for part in parts]) | {"x_test": x[test], "y_test": y[test]}


def pfllib(clients: int) -> Arrays:
    """Divide all of Fashion-MNIST by label, and hold out a quarter at each client."""
    x, y, _ = _pool("fashion-mnist")
    generator = np.random.RandomState(1)
    parts = _divide_with_cap(y, clients, 40, _ALPHA, generator)
    train, test = zip(*(_hold_out_quarter(part, generator) for part in parts), strict=True)
    return _gather(x, y, train) | _gather(x, y, test, "_test")


def sorted_among_honest(labels: Ints, clients: int, attackers: int) -> Ints:
    """Give the honest clients equal blocks of the sorted examples, and each attacker the one that a client needs."""
    honest = clients - attackers
    owners = np.empty(len(labels), np.int64)
    owners[np.argsort(labels, kind="stable")] = np.arange(len(labels)) * honest // len(labels)
    owners[:attackers] = np.arange(honest, clients)
    return owners


def _pool(dataset: str) -> tuple[npt.NDArray[np.uint8], Ints, int]:
    x, y, test_x, test_y = get_catalog()[dataset](clients=1).read_arrays(".")
    return np.concatenate([x, test_x]), np.concatenate([y, test_y]), len(y)


def _gather(x: npt.NDArray[np.uint8], y: Ints, parts: Sequence[Ints], suffix: str = "") -> Arrays:
    rows = np.concatenate(parts)
    owners = np.repeat(np.arange(len(parts)), [len(part) for part in parts])
    return {f"x{suffix}": x[rows], f"y{suffix}": y[rows], f"client{suffix}": owners}


def _hold_out_quarter(rows: Ints, generator: np.random.RandomState) -> tuple[Ints, Ints]:
    test, train = np.split(generator.permutation(rows), [len(rows) - 3 * len(rows) // 4])
    return train, test


def _divide_with_cap(
    labels: Ints, clients: int, least: int, alpha: float, generator: np.random.RandomState
) -> list[Ints]:
    """Draw NIID-Bench's capped Dirichlet split until each client has `least` examples."""
    # With little data, the authors' minimum might never be met.
    least = min(least, len(labels) // (10 * clients))
    for _ in range(1000):
        parts: list[Ints] = [np.empty(0, np.int64)] * clients
        for label in range(_CLASSES):
            rows = generator.permutation(np.flatnonzero(labels == label))
            shares = generator.dirichlet([alpha] * clients) * [len(part) < len(labels) / clients for part in parts]
            cuts = (np.cumsum(shares / shares.sum()) * len(rows)).astype(int)
            parts = [np.concatenate(pair) for pair in zip(parts, np.split(rows, cuts[:-1]), strict=True)]
        if min(map(len, parts)) >= least:
            return parts
    raise ScenarioError(f"data.clients: no draw gives each of {clients} clients {least} examples; use fewer clients")
