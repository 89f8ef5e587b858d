"""Estimate each client's inverse participation probability from the intervals between its participations.

Wang and Ji, "A lightweight method for tackling unknown participation statistics in federated averaging", ICLR 2024,
arXiv 2306.03401, Algorithm 2. Each client has a number of closed intervals M, an open interval length s, and a weight
w. The weight is the mean length of the closed intervals, and starts at 1. Each round, with the cutoff K:

    use w;   s <- s + 1
    if the client participated or s = K:   w <- (M w + s) / (M + 1);   M <- M + 1;   s <- 0

The first interval includes round 1, and replaces the initial weight instead of being averaged with it. Intervals also
advance for absent clients and in empty rounds.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from fedsim.core.contracts import CUTOFF, WEIGHT, Cohort, Diagnostics, Ids, Vector


@dataclass(frozen=True)
class IntervalEstimatorState:
    """The state of FedAU's estimate of the inverse participation probabilities, with one entry per client.

    Attributes
    ----------
    closed : the number of completed intervals between participations.
    open : the length of the current interval.
    weight : the mean length of the completed intervals, which is the estimate.
    """

    closed: npt.NDArray[np.int64]
    open: npt.NDArray[np.int64]
    weight: Vector


def create_interval_estimator(num_clients: int) -> IntervalEstimatorState:
    """Return the initial estimate of the inverse participation probabilities, which is 1 for every client."""
    return IntervalEstimatorState(
        np.zeros(num_clients, np.int64), np.zeros(num_clients, np.int64), np.ones(num_clients)
    )


def resize_interval_estimator(intervals: IntervalEstimatorState, num_clients: int) -> IntervalEstimatorState:
    """Return the estimate for the first `num_clients` clients. New ones start as in round 1."""
    new = create_interval_estimator(max(0, num_clients - len(intervals.weight)))
    return IntervalEstimatorState(
        np.append(intervals.closed[:num_clients], new.closed),
        np.append(intervals.open[:num_clients], new.open),
        np.append(intervals.weight[:num_clients], new.weight),
    )


def update_interval_estimator(
    intervals: IntervalEstimatorState, clients: Ids, cutoff: int | None
) -> IntervalEstimatorState:
    """Update each client's mean number of rounds between participations, given one round's participants.

    If a client has been absent for `cutoff` rounds, the gap is recorded as if the client had taken part. This limits
    the length of a gap, as in FedAU.

    >>> state = create_interval_estimator(1)
    >>> for took_part in (0, 1, 0, 0):
    ...     state = update_interval_estimator(state, np.flatnonzero([took_part]), cutoff=3)
    >>> state.weight.tolist(), state.open.tolist()
    ([2.0], [2])
    """
    length = intervals.open + 1  # s
    closes = np.zeros(len(length), bool)
    closes[clients] = True
    if cutoff is not None:
        # A branch may have lowered the cutoff below the length of an open interval.
        closes |= length >= cutoff
    done = intervals.closed  # M
    # With M = 0, the first interval replaces the initial weight.
    weight = np.where(closes, (done * intervals.weight + length) / (done + 1), intervals.weight)
    return IntervalEstimatorState(done + closes, np.where(closes, 0, length), weight)


def build_diagnostics(used: IntervalEstimatorState, cohort: Cohort, cutoff: int | None) -> Diagnostics:
    """Report the estimated inverse participation probabilities, and which clients were absent for `cutoff` rounds."""
    if cutoff is None:
        return Diagnostics({}, {WEIGHT: used.weight, CUTOFF: np.zeros(len(used.open), bool)})
    capped = used.open + 1 >= cutoff
    capped[cohort.clients] = False
    return Diagnostics({"num_cutoffs": float(np.count_nonzero(capped))}, {WEIGHT: used.weight, CUTOFF: capped})
