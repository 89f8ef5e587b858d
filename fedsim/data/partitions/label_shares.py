"""The non-IID partition `label_shares`: Dirichlet label skew with nearly equal client sizes."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Annotated, Literal

import numpy as np
from annotated_types import Ge, Gt

from fedsim.core.contracts import Vector
from fedsim.core.rng import create_generator
from fedsim.data.partitions.assignment import (
    Ints,
    check_enough_examples,
    fill_clients_to_minimum_size,
    sort_examples_by_label,
    split_clients_into_blocks,
)
from fedsim.data.partitions.config import PooledDataPartition


@dataclass(frozen=True, kw_only=True)
class LabelShares(PooledDataPartition):
    """Label skew with nearly equal client sizes: each client draws its label proportions from a Dirichlet.

    Wang and Ji, "A lightweight method for tackling unknown participation statistics in federated averaging", ICLR 2024,
    and their code. With N clients and C classes, client i draws kappa_i ~ Dirichlet(alpha 1_C). Of the n_c examples of
    label c, in random order, clients 1..i get
    the first round(n_c (kappa_1c + ... + kappa_ic) / (kappa_1c + ... + kappa_Nc)).

    Each kappa_i sums to 1, so the sizes are close to n / N. On CIFAR-10 with N = 250 and alpha = 0.1 they range from
    about 150 to 280, whereas `dirichlet` gives 1 to about 1,500.

    >>> shares = np.array([[1.0, 0.0], [0.5, 0.5], [0.5, 0.5]])
    >>> labels = np.array([0, 1, 0, 1, 0, 0])
    >>> assign_examples_by_label_shares(labels, lambda: [shares], order=np.array([0, 2, 4, 5, 1, 3])).tolist()
    [0, 1, 0, 2, 1, 2]
    """

    kind: Literal["label_shares"] = "label_shares"
    alpha: Annotated[float, Gt(0)]
    """The Dirichlet concentration: 0.1 gives most clients one or two labels, and 100 is close to IID."""
    min_examples: Annotated[int, Ge(1)] = 1
    """The minimum number of examples per client. A smaller client receives random examples from the largest ones."""

    needs_class_labels = True

    def assign_clients(self, labels: Ints, clients: int, seed: int) -> Ints:
        """Return the index of the client that gets each training example."""
        check_enough_examples(len(labels), clients, self.min_examples)
        classes = int(labels.max()) + 1

        def draw_shares() -> Iterator[Vector]:
            generator = create_generator(seed, "partition.label_shares")
            for ids in split_clients_into_blocks(clients, classes):
                yield generator.dirichlet(np.full(classes, self.alpha), len(ids))

        return fill_clients_to_minimum_size(
            assign_examples_by_label_shares(labels, draw_shares, sort_examples_by_label(labels, seed)),
            clients,
            self.min_examples,
            seed,
        )

    @property
    def required_examples_per_client(self) -> int:
        """The minimum number of examples per client."""
        return self.min_examples


def assign_examples_by_label_shares(labels: Ints, list_shares: Callable[[], Iterable[Vector]], order: Ints) -> Ints:
    """Divide each label's examples among the clients in given proportions, and return each example's client.

    Parameters
    ----------
    list_shares : returns the shares in blocks of clients, the same in each call. The entry [i, c] is proportional to
        the number of examples with label c that client i gets.
    order : the example indices, sorted by label.
    """
    counts = np.bincount(labels)
    totals = np.zeros(len(counts))
    clients = 0
    for shares in list_shares():
        totals = _accumulate(totals, shares)[-1]
        clients += len(shares)
    # If all shares of a label have underflowed to zero, its examples are divided evenly.
    has_shares = totals > 0
    totals = np.where(has_shares, totals, clients)
    sums = np.zeros(len(counts))
    cells = []
    first = 0
    for shares in list_shares():
        cumulative = _accumulate(sums, np.where(has_shares, shares, 1.0))
        sizes = np.diff(np.rint(counts * (cumulative / totals)).astype(np.int64), axis=0)
        rows, columns = sizes.nonzero()
        cells.append((first + rows, columns, sizes[rows, columns]))
        sums = cumulative[-1]
        first += len(shares)
    holders, held, repeats = map(np.concatenate, zip(*cells, strict=True))
    by_label = np.argsort(held, kind="stable")
    owners = np.empty(len(labels), np.int64)
    owners[order] = np.repeat(holders[by_label], repeats[by_label])
    return owners


def _accumulate(start: Vector, rows: Vector) -> Vector:
    """Return `start`, and the running sum after each row."""
    return np.vstack([start, rows]).cumsum(axis=0)
