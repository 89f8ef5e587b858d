"""The kernel interface: train a lane of clients from given parameters, and return their updates."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt

from fedsim.core.client_hooks import PLAIN, Given
from fedsim.core.contracts import Ids, Parameters

AT_ONCE = 1024
"""The maximum number of one client's examples in a backward pass. Larger batches are split and accumulated."""


@dataclass(frozen=True)
class LaneResult:
    """The results of local training for C clients. Row c belongs to `clients[c]`.

    The arrays with d columns are the kernel's own buffers, and are valid only until its next `train`.

    Attributes
    ----------
    clients : (C,) the client ids, in the order in which they were given.
    deltas : (C, d) float32, the trained parameters minus the starting parameters.
    losses : (C,) float64, the mean over the local steps of each batch's loss before the step. NaN if custom training
        code reports no loss.
    steps : (C,) the number of local steps.
    examples : (C,) the number of examples processed, counting repetitions.
    kept : (C, w) float32, each client's optimizer state after the last step: its slots of d numbers each, then its step
        count if the optimizer uses one. None if the optimizer has no state.
    buffers : (C, b) float32, the module's buffers after the last step. None if it has no buffers.
    states : the state that custom training code keeps for each client's next round, or None.
    metrics : the metrics that custom training code reports for each client, by name, or None.
    scalars : the decoded numbers that each client sent instead of its update. None if clients send updates.
    personal : (C, s) float32, the state that a personalization method keeps for each client's next round, or None.
    """

    clients: Ids
    deltas: npt.NDArray[np.float32]
    losses: npt.NDArray[np.float64]
    steps: npt.NDArray[np.int64]
    examples: npt.NDArray[np.int64]
    kept: npt.NDArray[np.float32] | None = None
    buffers: npt.NDArray[np.float32] | None = None
    states: tuple[bytes | None, ...] | None = None
    metrics: tuple[Mapping[str, float], ...] | None = None
    scalars: tuple[npt.NDArray[np.float32], ...] | None = None
    personal: npt.NDArray[np.float32] | None = None

    def at(self, places: npt.NDArray[np.int64] | slice) -> LaneResult:
        """Return a copy of the rows at `places`, or views of a slice of rows."""

        def select(values: Any) -> Any:
            if isinstance(values, tuple):
                return tuple(values[row] for row in np.arange(len(values))[places])
            return None if values is None else values[places]

        return LaneResult(*(select(getattr(self, name)) for name in self.__dataclass_fields__))


class Kernel(Protocol):
    """An implementation of local training."""

    @property
    def name(self) -> str:
        """The kernel's name in logs and summaries."""

    def train(
        self,
        params: Parameters,
        clients: Ids,
        round: int,
        kept: npt.NDArray[np.float32] | None = None,
        given: Given = PLAIN,
    ) -> LaneResult:
        """Train the clients (C,) of one lane for one round, independently of each other.

        Parameters
        ----------
        params : the common starting parameters (d,), or (C, d) with one row per client, as in gossip. For a kernel that
            updates buffers, the b buffer entries follow the d parameters.
        kept : (C, w) the optimizer states from `LaneResult.kept`, or None to start from zero.
        given : the strategy's corrections to the gradients and the learning rate.
        """
