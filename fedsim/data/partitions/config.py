"""The base classes of partitions, which a scenario selects with `data.partition`."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass

from fedsim.data.partitions.assignment import Ints
from fedsim.data.partitions.division import Division, Pool


@dataclass(frozen=True, kw_only=True)
class Partition(ABC):
    """The base class of partitions, which decide which client gets each training example.

    A subclass declares its name in a scenario as `kind: Literal["..."]`.
    """

    kind: str
    """The name that selects this partition."""

    def list_partitions(self) -> list[Partition]:
        """Return this partition and those nested in it under `of`, from the outside in."""
        inner = getattr(self, "of", None)
        return [self, *inner.list_partitions()] if isinstance(inner, Partition) else [self]

    @property
    def id_column(self) -> str | None:
        """The column of client ids or domains that the partition reads, if any."""
        inner = getattr(self, "of", None)
        return inner.id_column if isinstance(inner, Partition) else None


@dataclass(frozen=True, kw_only=True)
class PooledDataPartition(Partition):
    """The base class of partitions that divide one pool of examples among the clients, such as IID or Dirichlet.

    Each example goes to at most one client, and the seed determines the result.
    """

    @property
    def needs_class_labels(self) -> bool:
        """Whether the partition uses class labels, and therefore cannot be used with regression targets."""
        return False

    @abstractmethod
    def assign_clients(self, labels: Ints, clients: int, seed: int) -> Ints:
        """Return the index of the client that gets each training example, or -1 for an example that is left out.

        Parameters
        ----------
        labels : the label of each example. If the targets are not class labels, these are the targets themselves.
        clients : the number of clients.
        seed : the run's seed.

        Raises
        ------
        ScenarioError : there are fewer examples than the clients need.
        """

    def apply_label_changes(self, labels: Ints, owners: Ints, clients: int, seed: int) -> Ints:
        """Return the labels that the clients train on, which a partition may change to simulate concept shift.

        `owners` holds the client of each example. By default, no label changes.
        """
        return labels

    def divide(self, pool: Pool, clients: int, seed: int) -> Division:
        """Return the client of each example, and how that client sees it. By default, the two methods above decide."""
        owners = self.assign_clients(pool.labels, clients, seed)
        return Division(owners, self.apply_label_changes(pool.labels, owners, clients, seed))

    @property
    def required_examples_per_client(self) -> int:
        """The minimum number of examples per client."""
        return 1
