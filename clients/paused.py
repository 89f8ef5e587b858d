"""Handle the parameters that do not train in some rounds (are paused), such as one of RoLoRA's two factors.

A paused entry is not sent. In each memory it keeps its value from the last round in which the client trained it, so
that a memory holds one part for each factor. A linear sum that reads a memory sees that value as the client's new one.
Running means of the memories then stay exact. All other requests see zero.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace

import numpy as np
import numpy.typing as npt

from fedsim.clients.device import ArrayDevice
from fedsim.clients.formats import Ids, Rows
from fedsim.core.sums import DELTA, BatchContribution, LinearSum, Sent, Vector


@dataclass(frozen=True)
class PausedEntries:
    """The entries that do not train in a round: `mask` (d,) is true for them. Results are put on `device`."""

    mask: npt.NDArray[np.bool_]
    device: ArrayDevice

    def fill(self, rows: Rows, old: Rows | None = None) -> Rows:
        """Return vectors (C, d) with the paused entries taken from `old` (C, d), or set to zero."""
        mask = self.device.put(self.mask)
        return np.where(mask, np.float32(0.0) if old is None else self.device.put(old), rows)

    def carry(self, deltas: Rows, places: Ids, stored: Rows, factors: Vector | None) -> Rows:
        """Return the updates (C, d) as they are stored, given the memories (k, d) of the clients at `places` (k,).

        `factors` (C,) rescale the memories to this round's learning rate.
        """
        old = np.zeros(deltas.shape, np.float32, like=deltas)
        old[places] = stored if factors is None else stored * factors[places, None].astype(np.float32)
        return self.fill(deltas, old)

    def select_terms(self, request: Sent, terms: BatchContribution) -> BatchContribution:
        """Return the vectors that a request sums, given those in which paused entries hold their stored values.

        Only a linear sum that reads a memory sees the stored values. All other requests see zero there.
        """
        if isinstance(request, LinearSum) and request.stale is not None:
            return terms
        memories: Mapping[str, tuple[Ids, Rows]] = {
            name: (places, self.fill(rows) if name == DELTA else rows)
            for name, (places, rows) in terms.memories.items()
        }
        return replace(terms, vectors={**terms.vectors, DELTA: self.fill(terms.vectors[DELTA])}, memories=memories)
