"""What a partition is given (`Pool`), and what it decides (`Division`)."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.data.partitions.assignment import NO_CLIENT, Ints


@dataclass(frozen=True)
class Pool:
    """The training examples, without their features.

    Attributes
    ----------
    labels : the label of each example, or its target if there are no classes.
    num_classes : the number of classes of the dataset, some of which the pool may lack.
    domains : the domain of each example, as an index into `domain_names`.
    rows : the position of each example in the dataset, which has `num_rows`. None if the pool is the whole dataset.
    """

    labels: Ints
    num_classes: int
    domains: Ints | None = None
    domain_names: tuple[str, ...] = ()
    rows: Ints | None = None
    num_rows: int = 0

    def select(self, index: Ints) -> Pool:
        """Return a pool of some of the examples."""
        return replace(
            self,
            labels=self.labels[index],
            domains=None if self.domains is None else self.domains[index],
            rows=index if self.rows is None else self.rows[index],
            num_rows=self.num_rows or len(self.labels),
        )


@dataclass(frozen=True)
class Division:
    """The client of each example of a pool, and how that client sees it.

    Attributes
    ----------
    owners : the client of each example, or `NO_CLIENT`.
    labels : the labels that are right for these clients.
    noisy_labels : the labels that they train on, if some are wrong.
    turns : the number of counterclockwise quarter turns of each image.
    noise_sd : the standard deviation of the noise on each example's features.
    test_turns : the quarter turns that the images of the global test set take in turn.
    """

    owners: Ints
    labels: Ints
    noisy_labels: Ints | None = None
    turns: Ints | None = None
    noise_sd: npt.NDArray[np.float64] | None = None
    test_turns: tuple[int, ...] = (0,)

    @property
    def training_labels(self) -> Ints:
        """The labels that the clients train on."""
        return self.labels if self.noisy_labels is None else self.noisy_labels

    def spread(self, per_client: npt.NDArray[Any]) -> npt.NDArray[Any]:
        """Give each example the value of its client, or 0 if it has none."""
        return np.where(self.owners == NO_CLIENT, 0, per_client[self.owners])


def merge_divisions(pool: Pool, parts: list[tuple[Ints, Division]]) -> Division:
    """Combine the divisions of disjoint parts of a pool, each given with its indices. The rest gets no client."""

    def merge(name: str, rest: Any) -> Any:
        merged = rest.copy()
        for index, part in parts:
            merged[index] = getattr(part, name)
        return merged

    count = len(pool.labels)
    first = parts[0][1]
    return Division(
        merge("owners", np.full(count, NO_CLIENT, np.int64)),
        merge("labels", pool.labels),
        None if first.noisy_labels is None else merge("noisy_labels", pool.labels),
        None if first.turns is None else merge("turns", np.zeros(count, np.int64)),
        None if first.noise_sd is None else merge("noise_sd", np.zeros(count)),
        first.test_turns,
    )
