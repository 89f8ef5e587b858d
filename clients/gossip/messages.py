"""What gossip nodes publish for each other. It goes from host to host, and never through the main process."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property

import numpy as np

from fedsim.core.contracts import Ids
from fedsim.strategies.peers.model_averaging import Matrix, Models


@dataclass(frozen=True)
class ModelsSentToNeighbors:
    """The messages of some clients, one row per client.

    Attributes
    ----------
    models : the trained models y_i.
    means, variances : the statistics of each measured tensor of y_i.
    copies : h_i, followed by the buffers of y_i. None without compression.
    gradients : z_i as the neighbors decode it. None without tracking.
    """

    clients: Ids
    models: Models
    means: Matrix
    variances: Matrix
    copies: Models | None = None
    gradients: Models | None = None

    @property
    def decoded(self) -> Models:
        """The models as the neighbors decode them."""
        return self.models if self.copies is None else self.copies

    @cached_property
    def row_of(self) -> dict[int, int]:
        """The row of each client."""
        return {client: row for row, client in enumerate(self.clients.tolist())}

    def select(self, clients: Ids) -> ModelsSentToNeighbors:
        """Return what another node needs of the messages of these clients: with compression, only the copies."""
        rows = np.isin(self.clients, clients)
        gradients = None if self.gradients is None else self.gradients[rows]
        return ModelsSentToNeighbors(
            self.clients[rows], self.decoded[rows], self.means[rows], self.variances[rows], gradients=gradients
        )

    def copy_message(self, client: int) -> ModelsSentToNeighbors:
        """Return one client's message. A view would keep all rows in memory."""
        row = [self.row_of[client]]
        return ModelsSentToNeighbors(self.clients[row], self.models[row], self.means[row], self.variances[row])
