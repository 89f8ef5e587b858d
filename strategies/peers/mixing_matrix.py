"""Mixing weights for gossip averaging, and the spectral gap that measures how fast clients reach consensus.

Client i has the weight a_i. In the graph of a round, A_i is a_i plus the weights of the models that i receives, and A_j
is a_j plus the weights of the clients that j sends to:

    metropolis   m_ij = a_j / max(A_i, A_j)    (Hastings 1970; Xiao and Boyd 2004)
    uniform      m_ij = a_j / A_i
    self_weight  m_ij = (1 - beta) a_j / (A_i - a_i); overrides both of the above

These are multiplied by `consensus_lr`, and m_ii is the rest. On an undirected graph, Metropolis-Hastings weights have
a_i m_ij = a_j m_ji, so they keep the mean model sum_i a_i x_i.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal

import numpy as np
import numpy.typing as npt

from fedsim.core.contracts import Ids, Vector

MixingMethod = Literal["metropolis", "uniform"]
VarianceTarget = Literal["all", "neighbours", "self"]
DENSE = 256
"""Up to this many clients, the spectral gap uses a full eigendecomposition. Larger graphs use sparse solvers."""


@dataclass(frozen=True)
class SparseMixingMatrix:
    """A gossip mixing matrix in compressed sparse row (CSR) format.

    It has one row for each of the M clients that average models in a round. All other clients keep their model. Each of
    the K entries stands for one model that a client includes in its average.

    Attributes
    ----------
    clients : (M,) the ascending ids of the clients that average models.
    starts : (M + 1,) the row offsets. Row k has the entries from starts[k] up to starts[k + 1].
    senders, sent : (K,) each model's sender and the round in which it was sent, ascending within a row. A client's own
        model counts as sent in this round.
    weights : (K,) the mixing weights, summing to 1 in each row.
    targets : (K,) weights that sum to 1 per row, for variance correction. This correction rescales an averaged model so
        that its parameter variance equals the weighted mean of the input models' variances.
    """

    clients: Ids
    starts: Ids
    senders: Ids
    sent: Ids
    weights: Vector
    targets: Vector

    @staticmethod
    def empty() -> SparseMixingMatrix:
        """Return a mixing matrix without rows, for a round in which no client averages models."""
        none = np.zeros(0, np.int64)
        nothing = np.zeros(0)
        return SparseMixingMatrix(none, np.zeros(1, np.int64), none, none, nothing, nothing)

    @property
    def receivers(self) -> Ids:
        """For each nonzero entry of the gossip mixing matrix, the id of the client that receives the model."""
        return np.repeat(self.clients, np.diff(self.starts))

    def select_rows(self, chosen: npt.NDArray[np.bool_]) -> SparseMixingMatrix:
        """Return the rows of the mixing matrix that a boolean mask selects."""
        entries = np.repeat(chosen, np.diff(self.starts))
        lengths = np.diff(self.starts)[chosen]
        return SparseMixingMatrix(
            self.clients[chosen],
            np.concatenate([[0], np.cumsum(lengths)]).astype(np.int64),
            self.senders[entries],
            self.sent[entries],
            self.weights[entries],
            self.targets[entries],
        )

    def to_dense(self, num_clients: int) -> npt.NDArray[np.float64]:
        """Return the dense gossip mixing matrix (N, N). A client that keeps its model has an identity row."""
        dense = np.eye(num_clients)
        dense[self.clients, self.clients] = 0.0  # the entries below include each client's own weight
        # `+=` would drop a second model from the same sender
        np.add.at(dense, (self.receivers, self.senders), self.weights)
        return dense

    def to_sparse(self, num_clients: int) -> Any:
        """Return `to_dense` as a SciPy matrix."""
        from scipy.sparse import csr_matrix

        idle = np.setdiff1d(np.arange(num_clients), self.clients)
        entries = np.append(self.receivers, idle), np.append(self.senders, idle)
        return csr_matrix((np.append(self.weights, np.ones(len(idle))), entries), (num_clients, num_clients))

    def apply(self, values: Vector) -> Vector:
        """Multiply the gossip mixing matrix by a vector (N,) that has one value per client."""
        mixed: Vector = self.to_sparse(len(values)) @ values
        return mixed


def build_mixing_matrix(
    receivers: Ids,
    senders: Ids,
    sent: Ids,
    out_degrees: Ids | Vector,
    now: int,
    *,
    method: MixingMethod = "metropolis",
    self_weight: float | None = None,
    target: VarianceTarget = "all",
    client_weights: Vector | None = None,
    consensus_lr: float = 1.0,
) -> SparseMixingMatrix:
    """Build a round's gossip mixing matrix from the K models that clients have received, given in any order.

    Parameters
    ----------
    receivers, senders : (K,) the client that received each model, and the client that sent it.
    sent : (K,) the round in which each model was sent.
    out_degrees : (K,) the summed weights of the clients that each model was sent to.
    now : the current round number. It is recorded as the sending round of each client's own model.
    client_weights : (N,) a_i. By default, all are 1.
    """
    clients, row_indices, counts = np.unique(receivers, return_inverse=True, return_counts=True)
    a_i = np.ones(len(clients)) if client_weights is None else client_weights[clients]
    a_j = np.ones(len(senders)) if client_weights is None else client_weights[senders]
    received = np.bincount(row_indices, a_j, len(clients))
    if self_weight is not None:
        weights = _divide((1.0 - self_weight) * a_j, received[row_indices])
        own = np.full(len(clients), float(self_weight))
    elif method == "uniform":
        weights = _divide(a_j, (received + a_i)[row_indices])
        own = _divide(a_i, received + a_i)
    else:
        weights = _divide(a_j, np.maximum((received + a_i)[row_indices], out_degrees + a_j))
        own = 1.0 - np.bincount(row_indices, weights, len(clients))
    own[received == 0] = 1.0
    if consensus_lr != 1:
        weights = consensus_lr * weights
        own = 1.0 - np.bincount(row_indices, weights, len(clients))
    row_clients = np.concatenate([receivers, clients])
    column_clients = np.concatenate([senders, clients])
    sent_rounds = np.concatenate([sent, np.full(len(clients), now)])
    order = np.lexsort(
        (sent_rounds, column_clients, row_clients)
    )  # a fixed order, so that sums do not depend on the order of arrival
    mixed = np.concatenate([weights, own])[order]
    starts = np.concatenate([[0], np.cumsum(counts + 1)]).astype(np.int64)
    rows = SparseMixingMatrix(
        clients.astype(np.int64), starts, column_clients[order], sent_rounds[order].astype(np.int64), mixed, mixed
    )
    return rows if target == "all" else _add_variance_correction_weights(rows, target)


def _divide(weights: Vector, totals: npt.NDArray[Any]) -> Vector:
    """Return 0 where the total is 0, as among clients without examples."""
    quotients: Vector = np.divide(weights, totals, out=np.zeros(len(weights)), where=totals > 0)
    return quotients


def _add_variance_correction_weights(rows: SparseMixingMatrix, target: VarianceTarget) -> SparseMixingMatrix:
    """Add the weights of the target variance, which select the client's own model or its neighbors'."""
    is_own = rows.receivers == rows.senders
    if target == "self":
        targets = is_own.astype(np.float64)
    else:
        others = np.where(is_own, 0.0, rows.weights)
        sums = np.add.reduceat(others, rows.starts[:-1]) if len(others) else others
        spread = np.repeat(sums, np.diff(rows.starts))
        # With self_weight 1, the neighbors have no weight to renormalize.
        targets = np.where(spread > 0, others / np.where(spread > 0, spread, 1.0), rows.weights)
    return replace(rows, targets=targets)


def compute_spectral_gap(window: Sequence[SparseMixingMatrix], num_clients: int) -> float:
    """Return 1 - |lambda_2|^(1/T) for the product of T mixing matrices; 0 for none, or a disconnected graph."""
    if not window or num_clients < 2:
        return 0.0 if num_clients > 1 else 1.0
    if num_clients <= DENSE:
        gap = 1.0 - _compute_dense_mixing_rate(window, num_clients)
        return 0.0 if gap < 1e-13 else gap
    from fedsim.strategies.peers.spectral_gap import compute_mixing_rate

    gap = 1.0 - compute_mixing_rate([step.to_sparse(num_clients) for step in window])
    # The last digits of an iterative solver depend on the number of threads.
    return 0.0 if gap < 1e-13 else float(f"{gap:.5g}")


def _compute_dense_mixing_rate(window: Sequence[SparseMixingMatrix], num_clients: int) -> float:
    """Return |lambda_2|^(1/T). Centering and rescaling after each step keep the disagreement above rounding errors."""
    product = np.eye(num_clients)
    rate = 1.0
    for step in window:
        product = step.to_dense(num_clients) @ product
        product -= product.mean(axis=0)
        scale = float(np.abs(product).max())
        # This step has reached exact consensus.
        if scale < 1e-12:
            return 0.0
        product /= scale
        rate *= scale ** (1 / len(window))
    return rate * float(np.abs(np.linalg.eigvals(product)).max() ** (1 / len(window)))
