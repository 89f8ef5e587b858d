"""Statistics of a partition: client sizes, labels per client, and each client's distance from the overall data."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from fedsim.core import ClientData
from fedsim.data.partitions.assignment import Ints
from fedsim.data.synthetic import SyntheticData

Floats = npt.NDArray[np.float64]

_SAMPLED_CLIENTS = 1000
"""The number of clients whose labels are counted if the data is generated on demand."""


@dataclass(frozen=True)
class DataSummary:
    """Statistics of a partition. Labels are counted for M clients: all, or a sample if data is generated on demand.

    Attributes
    ----------
    num_examples : (N,) the number of training examples of each client.
    looked_at : (M,) the clients whose labels were counted.
    labels : (M, C) the number of examples of each label at these clients.
    """

    num_examples: Ints
    looked_at: Ints
    labels: Ints

    @property
    def label_shares(self) -> Floats:
        """Each client's label distribution, (M, C)."""
        shares: Floats = self.labels / np.maximum(self.labels.sum(axis=1, keepdims=True), 1)
        return shares

    @property
    def overall_label_shares(self) -> Floats:
        """The label distribution over all examples of the M clients, (C,)."""
        overall: Floats = self.labels.sum(axis=0) / max(int(self.labels.sum()), 1)
        return overall

    @property
    def labels_held(self) -> Ints:
        """How many different labels each client has, (M,)."""
        held: Ints = np.count_nonzero(self.labels, axis=1)
        return held

    @property
    def entropy(self) -> Floats:
        """The entropy of each client's label distribution in bits, (M,): 0 for one label, log2 C for uniform.

        >>> DataSummary(np.array([4, 3]), np.arange(2), np.array([[2, 2], [3, 0]])).entropy.tolist()
        [1.0, 0.0]
        """
        shares = self.label_shares
        logs = np.log2(shares, out=np.zeros_like(shares), where=shares > 0)
        entropy: Floats = np.abs((shares * logs).sum(axis=1))  # Negating would give -0.0 for a single label.
        return entropy

    @property
    def distance(self) -> Floats:
        """The total variation distance of each client's label distribution from the overall one, (M,), in [0, 1].

        >>> DataSummary(np.array([2, 2]), np.arange(2), np.array([[2, 0], [0, 2]])).distance.tolist()
        [0.5, 0.5]
        """
        distance: Floats = 0.5 * np.abs(self.label_shares - self.overall_label_shares).sum(axis=1)
        return distance


def summarize_labels(data: ClientData) -> DataSummary:
    """Count the labels of every client, or of 1,000 evenly spaced clients if the data is generated on demand."""
    everyone = np.arange(data.num_clients)
    if not isinstance(data, SyntheticData):
        return DataSummary(data.num_examples, everyone, data.label_counts())
    few = min(_SAMPLED_CLIENTS, data.num_clients)
    looked_at = np.arange(few) * data.num_clients // few
    return DataSummary(data.num_examples, looked_at, data.label_counts(looked_at))
