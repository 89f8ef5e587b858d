"""The interface of a kernel (an implementation of local training), and the result that it returns."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt

from fedsim.core.aggregation_requests import (
    AddLane,
    AddRows,
    AddVectors,
    MultiplyAndSquare,
    MultiplyRows,
    add_weighted_rows,
    compute_inner_products,
)
from fedsim.core.client_hooks import NO_ADJUSTMENTS, TrainingAdjustments
from fedsim.core.contracts import Ids, Parameters

MAX_EXAMPLES_PER_PASS = 1024
"""The maximum number of one client's examples in a backward pass. Larger batches are split and accumulated."""


@dataclass(frozen=True)
class LaneResult:
    """The results of local training for a group of clients that trained together (a lane).

    Each array has one row per client. The next local training may overwrite the updates (`deltas`) and the optimizer
    states, so copy them if you need them longer. A GPU's losses and buffers stay there until the updates are validated.

    Attributes
    ----------
    clients : the client IDs, in the order in which they were given.
    deltas : float32 (clients, parameters), the trained parameters minus the starting parameters.
    losses : each client's mean batch loss over its local steps, measured before each step. It is NaN if custom training
        code reports no loss.
    steps : the number of local steps that each client took.
    examples : the number of examples that each client processed, including repeats.
    optimizer_state : one float32 row per client with the optimizer's state vectors, such as momentum, followed by its
        step count if it uses one. None if the optimizer has no state.
    buffers : one float32 row per client with the module's buffers after training. None if the module has no buffers.
    states : the serialized state that custom training code keeps for each client's next round, or None.
    metrics : the metrics that custom training code reports for each client, by name, or None.
    scalars : the decoded numbers that each client sent instead of its update. None if clients send updates.
    personal_state : one float32 row per client with the state of a personalization method, or None.
    reports : the arrays that step hooks or custom training code report, by name, or None.

    Examples
    --------
    >>> ones = np.ones(2, np.int64)
    >>> result = LaneResult(np.array([4, 7]), np.eye(2, dtype=np.float32), np.zeros(2), steps=ones, examples=ones)
    >>> result.select_clients(np.array([1])).deltas.tolist()
    [[0.0, 1.0]]
    """

    clients: Ids
    deltas: npt.NDArray[np.float32]
    losses: npt.NDArray[np.float64]
    steps: npt.NDArray[np.int64]
    examples: npt.NDArray[np.int64]
    optimizer_state: npt.NDArray[np.float32] | None = None
    buffers: npt.NDArray[np.float32] | None = None
    states: tuple[bytes | None, ...] | None = None
    metrics: tuple[Mapping[str, float], ...] | None = None
    scalars: tuple[npt.NDArray[np.float32], ...] | None = None
    personal_state: npt.NDArray[np.float32] | None = None
    reports: Mapping[str, npt.NDArray[Any]] | None = None

    def select_clients(self, indices: npt.NDArray[np.int64] | slice) -> LaneResult:
        """Return the training results of only some clients. An index array gives copies, and a slice gives views."""

        def select(values: Any) -> Any:
            if isinstance(values, tuple):
                return tuple(values[row] for row in np.arange(len(values))[indices])
            if isinstance(values, Mapping):
                return {name: rows[indices] for name, rows in values.items()}
            return None if values is None else values[indices]

        return LaneResult(*(select(getattr(self, name)) for name in self.__dataclass_fields__))


@dataclass(frozen=True)
class Float64Sums:
    """How a kernel's float32 updates (C, d) are summed in float64. The defaults use NumPy, or its interface on a GPU.

    Attributes
    ----------
    add_rows : adds weighted updates to a total, as `add_weighted_rows` does.
    multiply_rows : returns the inner product of each pair of rows.
    multiply_and_square : also returns the squared norms of the second rows, if one pass can give both.
    add_lane : adds a lane to several requested sums at once, and returns the new totals of those that it can serve.
    add_vectors : gives the bits of `add_weighted_rows` for separate vectors, without stacking them.
    """

    add_rows: AddRows = add_weighted_rows
    multiply_rows: MultiplyRows = compute_inner_products
    multiply_and_square: MultiplyAndSquare | None = None
    add_lane: AddLane | None = None
    add_vectors: AddVectors | None = None


class Kernel(Protocol):
    """An implementation of the clients' local training, such as a plain loop or `torch.func.vmap` over clients.

    `Trainer` chooses and builds the kernel of a run.

    Examples
    --------
    >>> from fedsim.clients.kernels.quadratic import QuadraticKernel
    >>> from fedsim.core import LocalTrainingConfig
    >>> from fedsim.data.quadratic import Quadratic
    >>> data = Quadratic(centers=((2.0,), (4.0,))).load(seed=0)
    >>> kernel: Kernel = QuadraticKernel(data, LocalTrainingConfig(local_steps=1, lr=0.5), seed=0)
    >>> kernel.train(np.zeros(1, np.float32), np.array([0, 1]), round=1).deltas.tolist()
    [[1.0], [2.0]]
    """

    @property
    def name(self) -> str:
        """The name of this implementation of local training, as shown in logs and summaries."""

    def train(
        self,
        params: Parameters,
        clients: Ids,
        round: int,
        optimizer_state: npt.NDArray[np.float32] | None = None,
        adjustments: TrainingAdjustments = NO_ADJUSTMENTS,
    ) -> LaneResult:
        """Train a group of clients for one round, independently of each other.

        Parameters
        ----------
        params : the flat starting model of all clients, or one row per client, as in gossip. If training changes the
            model's buffers, each vector holds them after the parameters.
        clients : the client IDs.
        round : the round number, which seeds the batches and selects the learning rate.
        optimizer_state : the clients' `LaneResult.optimizer_state` of an earlier round, or None for a new optimizer.
        adjustments : the strategy's changes to the gradients and the learning rate.

        Returns
        -------
        The clients' updates, losses and new optimizer states.

        Raises
        ------
        Exception : any error of the model or the loss is passed on to the caller.
        """
