"""Statistics of a partition: client sizes, labels per client, and how far each client is from IID."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from fedsim.core import ClientData
from fedsim.data.client_labels import count_fitting_clients
from fedsim.data.partitions.assignment import Ints
from fedsim.data.synthetic import SyntheticData

Floats = npt.NDArray[np.float64]

_SAMPLED_CLIENTS = 1000
"""The number of clients whose labels are counted if the data is generated on demand."""


@dataclass(frozen=True)
class PartitionSummary:
    """The sizes and label counts of the clients, which show how non-IID a partition is.

    Labels are counted for all clients, or for a sample of them if the data is generated on demand or has very
    many classes.

    Attributes
    ----------
    num_examples : the number of training examples of each client.
    sampled_clients : the clients whose labels were counted.
    label_counts : the number of examples per counted client and label, with shape (clients, classes).
    """

    num_examples: Ints
    sampled_clients: Ints
    label_counts: Ints

    @property
    def label_shares(self) -> Floats:
        """Each client's label distribution, with shape (clients, classes)."""
        shares: Floats = self.label_counts / np.maximum(self.label_counts.sum(axis=1, keepdims=True), 1)
        return shares

    @property
    def overall_label_shares(self) -> Floats:
        """The label distribution over the examples of all counted clients, with one entry per class."""
        overall: Floats = self.label_counts.sum(axis=0) / max(int(self.label_counts.sum()), 1)
        return overall

    @property
    def num_distinct_labels(self) -> Ints:
        """The number of different labels that each client has."""
        counts: Ints = np.count_nonzero(self.label_counts, axis=1)
        return counts

    @property
    def label_entropy(self) -> Floats:
        """The entropy of each client's label distribution in bits: 0 for one label, log2(classes) for uniform.

        >>> PartitionSummary(np.array([4, 3]), np.arange(2), np.array([[2, 2], [3, 0]])).label_entropy.tolist()
        [1.0, 0.0]
        """
        shares = self.label_shares
        logs = np.log2(shares, out=np.zeros_like(shares), where=shares > 0)
        entropy: Floats = np.abs((shares * logs).sum(axis=1))  # Negating would give -0.0 for a single label.
        return entropy

    @property
    def total_variation_distance(self) -> Floats:
        """The total variation distance, from 0 to 1, between each client's label distribution and the overall one.

        >>> summary = PartitionSummary(np.array([2, 2]), np.arange(2), np.array([[2, 0], [0, 2]]))
        >>> summary.total_variation_distance.tolist()
        [0.5, 0.5]
        """
        distance: Floats = 0.5 * np.abs(self.label_shares - self.overall_label_shares).sum(axis=1)
        return distance


def summarize_labels(data: ClientData) -> PartitionSummary:
    """Count the labels of every client, or of a sample if the data are generated or have very many classes."""
    limit = _SAMPLED_CLIENTS if isinstance(data, SyntheticData) else count_fitting_clients(data)
    if data.num_clients <= limit:
        return PartitionSummary(data.num_examples, np.arange(data.num_clients), data.label_counts())
    sample = np.arange(limit) * data.num_clients // limit
    return PartitionSummary(data.num_examples, sample, data.label_counts(sample))
