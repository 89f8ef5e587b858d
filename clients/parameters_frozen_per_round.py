"""Handle the parameters that do not train in some rounds (are paused), such as one of RoLoRA's two factors.

A client does not send its paused parameters. In its stored vectors, they keep their values from the last round in which
the client trained them. A linear sum that reads stored vectors treats these values as the client's new ones, so running
means of the stored vectors stay exact. For all other sums, the paused entries of an update are zero.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace

import numpy as np
import numpy.typing as npt

from fedsim.clients.device_arrays import TrainingDevice
from fedsim.clients.storage_formats import Ids, Rows
from fedsim.core.aggregation_requests import DELTA, ClientBatchVectors, LinearSum, NodeRequest, Vector


@dataclass(frozen=True)
class ParametersFrozenThisRound:
    """The parameters that are frozen for one round only. RoLoRA, for example, trains the two LoRA factors in turns.

    `mask` marks these parameters in the flat model vector.
    """

    mask: npt.NDArray[np.bool_]
    device: TrainingDevice

    def fill_untrained_entries(self, rows: Rows, old: Rows | None = None) -> Rows:
        """Return clients' updates, with the entries of the parameters that are frozen in this round replaced.

        `rows` holds one update per client. The replacements come from the earlier updates `old`, or are zero without
        them.
        """
        mask = self.device.move_array(self.mask)
        return np.where(mask, np.float32(0.0) if old is None else self.device.move_array(old), rows)

    def fill_from_stored_updates(self, deltas: Rows, positions: Ids, stored: Rows, factors: Vector | None) -> Rows:
        """Copy the entries of parameters that are frozen in this round from clients' last updates to their new ones.

        Parameters
        ----------
        deltas : the new updates, one row per client.
        positions : the rows of `deltas` whose clients have a stored last update.
        stored : these clients' last updates.
        factors : for each client, the factor that rescales its last update to this round's learning rate, or None.
        """
        old = np.zeros(deltas.shape, np.float32, like=deltas)
        old[positions] = stored if factors is None else stored * factors[positions, None].astype(np.float32)
        return self.fill_untrained_entries(deltas, old)

    def zero_untrained_entries_for_sum(self, request: NodeRequest, terms: ClientBatchVectors) -> ClientBatchVectors:
        """Before clients' updates are summed, zero their entries for the parameters that are frozen in this round.

        Nothing is zeroed if the requested sum also uses the clients' stored last updates, as in FedVARP.
        """
        # The frozen entries of the vectors in `terms` were copied from the clients' last updates.
        if isinstance(request, LinearSum) and request.stale is not None:
            return terms
        memories: Mapping[str, tuple[Ids, Rows]] = {
            name: (positions, self.fill_untrained_entries(rows) if name == DELTA else rows)
            for name, (positions, rows) in terms.memories.items()
        }
        return replace(
            terms,
            vectors={**terms.vectors, DELTA: self.fill_untrained_entries(terms.vectors[DELTA])},
            memories=memories,
        )
