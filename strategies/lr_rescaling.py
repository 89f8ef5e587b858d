"""Rescale the clients' stored updates when the learning rate changes.

An update h_i that was computed at the learning rate lr_i is used at the current rate lr_t as h_i lr_t / lr_i. A local
step is the learning rate times a gradient, so h_i / lr_i is the sum of the client's gradients at any rate. MIFA's
Algorithm 1 and FedVARP's Algorithm 2 store that quotient. fedsim stores the update itself and rescales it on use. At a
constant learning rate the factor is exactly 1.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from fedsim.core.contracts import Ids, Vector

Rates = Callable[[int], float]
"""The learning rate of a round (1-based)."""


def compute_lr_ratio(now: float, before: float) -> float:
    """Return the factor `now / before` that rescales an update stored at an earlier learning rate to the current one.

    If `before` is 0, the result is 0, or 1 if `now` is 0 too.

    >>> compute_lr_ratio(0.05, 0.1)
    0.5
    >>> compute_lr_ratio(0.1, 0.1)
    1.0
    >>> compute_lr_ratio(0.0, 0.0)
    1.0
    >>> compute_lr_ratio(0.1, 0.0)
    0.0
    """
    if now == before:
        return 1.0
    return now / before if before else 0.0


def compute_rescaling_factors(rates: Rates, written: Ids, round: int) -> Vector:
    """Return the factor that rescales each client's stored update to the learning rate of the current round.

    `written` holds the round in which each update was stored. A client that has stored none (round 0) gets 1.

    >>> compute_rescaling_factors(lambda round: 0.5**round, np.array([3, 0, 1, 2]), 3).tolist()
    [1.0, 1.0, 0.25, 0.5]
    """
    rounds, indices = np.unique(written, return_inverse=True)
    ratios = [
        compute_lr_ratio(rates(round), rates(stored_round)) if stored_round else 1.0 for stored_round in rounds.tolist()
    ]
    return np.array(ratios, np.float64)[indices]
