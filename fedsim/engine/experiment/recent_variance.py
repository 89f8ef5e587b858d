"""Find whether the free estimate overstates the variance of `fedstale_recent`.

A participant without a stored update lengthens the rule's first term, and shortens the second by joining its
denominator. The estimate sees only the first effect. That matters where cohorts are large and the clients agree.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache

import numpy as np

from fedsim.core.contracts import Vector
from fedsim.strategies.fedstale_recent import FedStaleRecent

MAX_EXCESS = 0.25
"""The share of the estimate that the second effect may cancel."""
OVERSTATED = "the estimate is too large, because it leaves out that returning clients dilute the recent updates"


def is_overstated(
    rule: FedStaleRecent, weights: Vector, p: Vector, estimates: Mapping[int, float], norms: Mapping[int, float]
) -> bool:
    """Test the means that tables show, given the estimates and the updates' norms by round."""
    factor = cache(lambda age: _compute_excess(rule, weights, p, age))
    rounds = [round for round in estimates if round in norms]
    variances = np.array([estimates[round] for round in rounds])
    factors = np.array([factor(min(round - 1, rule.max_age)) for round in rounds])
    with np.errstate(over="ignore", invalid="ignore"):
        squared_means = np.square([norms[round] for round in rounds]) - variances
        margins = factors * squared_means - MAX_EXCESS * variances
        return bool(margins.sum() > 0 or margins[len(margins) // 2 :].sum() > 0)


def _compute_excess(rule: FedStaleRecent, a: Vector, p: Vector, age: int) -> float:
    """Return the excess to first order, if all clients send one update of norm 1."""
    # The expected coefficient of each client in the first term, with FedAU's weights at their limits.
    shares = a * (p > 0) if rule.cutoff is None else a * (1 - (1 - p) ** rule.cutoff)
    shares = shares / shares.sum()
    forgotten = (1 - p) ** age
    dilution = a * (a @ (1 - forgotten)) / (a @ (1 - forgotten * (1 - p))) ** 2
    gain = shares * (1 - shares @ forgotten)
    return float(rule.beta**2 * np.sum((1 - p) * forgotten * dilution * (2 * gain - p * dilution)))
