"""A random choice among the available clients whose chances are known, so that a rule can divide by them."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt


@dataclass(frozen=True, eq=False)
class Draw:
    """Independent coins that decide which of the available clients send an update.

    Attributes
    ----------
    clients : the ascending IDs of the clients that send.
    chances : each one's chance q_i of being drawn, in (0, 1].
    skipped : the ascending IDs of the other available clients. A rule gets only those that would have been in time.

    Examples
    --------
    >>> Draw(np.array([1, 3]), np.array([0.5, 1.0]), skipped=np.array([0])).get_chances(np.array([1])).tolist()
    [0.5]
    """

    clients: npt.NDArray[np.int64]
    chances: npt.NDArray[np.float64]
    skipped: npt.NDArray[np.int64]

    def get_chances(self, clients: npt.NDArray[np.int64]) -> npt.NDArray[np.float64]:
        """Return the chances of some of the drawn clients."""
        return self.chances[self.clients.searchsorted(clients)]
