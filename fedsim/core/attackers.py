"""Which clients of a run attack, and when."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt


@dataclass(frozen=True, eq=False)
class Attackers:
    """The attackers among N clients.

    Attributes
    ----------
    mask : (N,) whether each client is an attacker.
    rounds : the first and the last round of the attack, or None for all. In other rounds, attackers are honest.
    are_always_present : whether they are in every cohort.
    poison_batches : whether they train on false data.

    Examples
    --------
    >>> attackers = Attackers(np.array([False, True]), rounds=(2, 3))
    >>> attackers.mark(np.array([0, 1]), 1).tolist(), attackers.mark(np.array([0, 1]), 2).tolist()
    ([False, False], [False, True])
    """

    mask: npt.NDArray[np.bool_]
    rounds: tuple[int, int] | None = None
    are_always_present: bool = False
    poison_batches: bool = False

    @property
    def always_present(self) -> npt.NDArray[np.int64]:
        """The ascending IDs of the clients that are added to every cohort."""
        return np.flatnonzero(self.mask & self.are_always_present)

    def is_active(self, round: int) -> bool:
        """Return whether the attack runs in a round. Under a buffered server, it is the step of an update's arrival."""
        return self.rounds is None or self.rounds[0] <= round <= self.rounds[1]

    def mark(self, clients: npt.NDArray[np.int64], round: int) -> npt.NDArray[np.bool_]:
        """Return which of the clients attack in a round."""
        return self.mask[clients] & self.is_active(round)
