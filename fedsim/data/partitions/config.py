"""The base classes of the configurations under `data.partition`."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass

from fedsim.data.partitions.assignment import Ints


@dataclass(frozen=True, kw_only=True)
class Partition(ABC):
    """Determines which client owns each example. Subclasses set `kind: Literal["..."]` to their name in a scenario."""

    kind: str
    """The name that selects this partition."""


@dataclass(frozen=True, kw_only=True)
class Dealing(Partition):
    """A partition that divides a pool of examples. Each goes to at most one client, and the seed fixes the result."""

    @property
    def by_label(self) -> bool:
        """Whether the partition uses class labels, and therefore cannot be used with regression targets."""
        return False

    @abstractmethod
    def owners(self, labels: Ints, clients: int, seed: int) -> Ints:
        """Return the client of each example, (n,), or NOBODY (-1) for an example that is left out.

        Parameters
        ----------
        labels : (n,) the label of each example. If the targets are not labels, the targets themselves, (n, ...).
        clients : the number of clients.
        seed : the run's seed.

        Raises
        ------
        ScenarioError : there are fewer examples than the clients need.
        """

    def relabelled(self, labels: Ints, owners: Ints, clients: int, seed: int) -> Ints:
        """Return the labels (n,) that the clients train on, given each example's owner. By default none changes."""
        return labels

    @property
    def least(self) -> int:
        """The minimum number of examples per client."""
        return 1
