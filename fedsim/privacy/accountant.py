"""Privacy accounting for the subsampled Gaussian mechanism, with Renyi differential privacy (RDP).

Let q be the sampling rate, and s the noise's standard deviation divided by the sensitivity of the sum. Without sampling
the RDP of one round at order a is r(a) = a / (2 s^2). With sampling it is the smaller of r(a) and the following bound.

Poisson sampling, where neighboring datasets differ by adding or removing one client (Mironov, Talwar and Zhang, arXiv
1908.10530, section 3):

    (1/(a-1)) log E[((1-q) + q exp((2z - 1) / (2 s^2)))^a],      z ~ N(0, s^2)

Integer orders use the binomial expansion, sum_k C(a,k) (1-q)^(a-k) q^k exp((k^2 - k) / (2 s^2)). Fractional orders use
numerical integration.

Sampling a fixed number without replacement, where neighboring datasets differ by replacing one client (Wang, Balle and
Kasiviswanathan, AISTATS 2019, arXiv 1808.00087, theorem 27):

    (1/(a-1)) log (1 + q^2 C(a,2) min(4 (e^r(2) - 1), 2 e^r(2))
                     + sum_{j=3..a} q^j C(a,j) min(2 e^((j-1) r(j)), 4 sqrt(B(j-) B(j+))))

Here j- and j+ are the even numbers around j, and B(l) = sum_i (-1)^i C(l,i) e^((i-1) r(i)). For j > 64 only the first
argument of the second min is used, which is also an upper bound. Fractional orders interpolate (a-1) RDP linearly
between integers, which is an upper bound because that function is convex.

RDP adds up over rounds. Epsilon is the minimum over a of RDP + log(1 - 1/a) - log(a delta) / (a - 1) (Canonne, Kamath
and Steinke, NeurIPS 2020, proposition 12).
"""

from __future__ import annotations

from bisect import bisect_left
from decimal import Decimal, localcontext
from functools import cache, lru_cache
from math import comb, exp, floor, inf, log, log1p
from typing import Literal

import numpy as np

from fedsim.core.aggregation_requests import Vector
from fedsim.privacy.noise import MAX_NOISE, MIN_NOISE

Sampling = Literal["poisson", "fixed size"]
RDP_ORDERS: tuple[float, ...] = (
    *(tenths / 10 for tenths in range(11, 110)),
    *range(11, 65),
    80,
    96,
    128,
    192,
    256,
    512,
    1024,
)
"""The Renyi orders over which epsilon is minimized. With little noise, the best order is between 1 and 2."""
MAX_TIGHT_TERM = 64
"""The largest index j in the bound for fixed-size sampling for which the tighter term is computed."""


@lru_cache(maxsize=1024)
def compute_rdp(sampling: Sampling, rate: float, multiplier: float) -> tuple[float, ...]:
    """Return the Renyi divergence of one run of a mechanism at each order."""
    return tuple(_compute_rdp_at(sampling, order, rate, multiplier) for order in RDP_ORDERS)


def _compute_rdp_at(sampling: Sampling, order: float, rate: float, multiplier: float) -> float:
    unsampled = order / (2 * multiplier**2)
    if rate == 1.0:
        return unsampled
    bound = _compute_renyi_dp_for_poisson_sampling if sampling == "poisson" else _compute_renyi_dp_for_fixed_cohort
    # Both bounds are valid, so use the smaller one.
    return min(bound(order, rate, multiplier), unsampled)


def _log_binomial(order: int, k: Vector) -> Vector:
    """Return the logarithm of the binomial coefficient "order choose k"."""
    from scipy.special import gammaln

    logarithm: Vector = gammaln(order + 1) - gammaln(k + 1) - gammaln(order - k + 1)
    return logarithm


def _compute_renyi_dp_for_poisson_sampling(order: float, share: float, ratio: float) -> float:
    """Return the Renyi privacy cost of one round with Poisson sampling.

    Terms are added in log space to avoid overflow.
    """
    if order == int(order):
        k = np.arange(order + 1, dtype=np.float64)
        terms = (
            _log_binomial(int(order), k) + (order - k) * log1p(-share) + k * log(share) + (k * k - k) / (2 * ratio**2)
        )
        return _add_logarithms(terms) / (order - 1)
    # Trapezoid rule in u = z / s. The integrand has its peaks between 0 and a / s and is analytic in a strip of half
    # width pi s, so the error at this spacing is far below float64 rounding.
    spacing = min(ratio, 1.0) / 4
    u = np.arange(-40.0, order / ratio + 40.0, spacing)
    density = -(u**2) / 2
    likelihood = np.logaddexp(log1p(-share), log(share) + u / ratio - 1 / (2 * ratio**2))
    return max(0.0, _add_logarithms(density + order * likelihood) - _add_logarithms(density)) / (order - 1)


def _compute_renyi_dp_for_fixed_cohort(order: float, share: float, ratio: float) -> float:
    """Return the Renyi privacy cost of one round in which a fixed number of clients is sampled without replacement."""
    below = int(order)
    fraction = order - int(order)
    moment = _bound_privacy_loss_for_fixed_cohort(below, share, ratio)
    if fraction:
        moment = (1 - fraction) * moment + fraction * _bound_privacy_loss_for_fixed_cohort(below + 1, share, ratio)
    return moment / (order - 1)


def _bound_privacy_loss_for_fixed_cohort(order: int, share: float, ratio: float) -> float:
    """Return an upper bound on the privacy loss of one round that samples a fixed number of clients.

    The result is (order - 1) times the Renyi differential privacy cost at the integer Renyi order `order`. This
    quantity is also called the log moment of the privacy loss.
    """
    if order == 1:
        return 0.0
    j = np.arange(2, order + 1, dtype=np.float64)
    terms = _log_binomial(order, j) + j * log(share) + j * (j - 1) / (2 * ratio**2) + log(2)
    alternating = _compute_log_sums_for_privacy_bound(ratio)
    for index, term in enumerate(range(3, min(order, MAX_TIGHT_TERM) + 1), start=1):  # terms[0] belongs to j = 2
        other = log(4) + (alternating[term // 2] + alternating[(term + 1) // 2]) / 2
        terms[index] -= max(0.0, log(2) + term * (term - 1) / (2 * ratio**2) - other)
    if (second := 1 / ratio**2) < log(2):  # 4 (e^r - 1) is below 2 e^r
        terms[0] += log(2) + np.log(np.expm1(second)) - second
    return _add_logarithms(np.append(terms, 0.0))  # 0.0 is log 1, the first term of the bound


@lru_cache(maxsize=16)
def _compute_log_sums_for_privacy_bound(ratio: float) -> tuple[float, ...]:
    """Precompute terms of the differential privacy bound for sampling clients without replacement (Wang et al. 2019).

    The result holds log B(l) for l = 0, 2, ..., 64, where B(l) = sum_i (-1)^i C(l, i) exp((i - 1) r(i)). C is the
    binomial coefficient, and r(i) is the Renyi privacy cost of the Gaussian noise at order i.
    """
    with localcontext() as context:
        context.prec = 1000  # The terms nearly cancel, so they need many digits.
        moments = [(Decimal(i * (i - 1)) / (2 * Decimal(ratio) ** 2)).exp() for i in range(MAX_TIGHT_TERM + 1)]
        log_sums = [0.0]
        for length in range(2, MAX_TIGHT_TERM + 1, 2):
            # the first factor is (-1)^i
            total = sum((1 - i % 2 * 2) * comb(length, i) * moments[i] for i in range(length + 1))
            log_sums.append(float(Decimal(total).ln()))
        return tuple(log_sums)


def compute_epsilon(
    sampling: Sampling, sampling_rate: float, noise_multiplier: float, rounds: int, delta: float
) -> float:
    """Return an upper bound on the differential privacy parameter epsilon after a number of rounds.

    Parameters
    ----------
    sampling : how the clients of a round are sampled.
    sampling_rate : the probability that a client takes part in a round, in (0, 1].
    noise_multiplier : the standard deviation of the noise divided by the sensitivity of the sum.
    rounds : the number of rounds.
    delta : the delta of (epsilon, delta) differential privacy.

    Examples
    --------
    >>> compute_epsilon("poisson", 0.1, 1.0, 0, 1e-5)
    0.0
    >>> compute_epsilon("poisson", 1.0, 2.0, 1, 1e-5) < compute_epsilon("poisson", 1.0, 1.0, 1, 1e-5)
    True
    """
    if rounds == 0:
        return 0.0
    return float(convert_to_epsilon(rounds * np.array(compute_rdp(sampling, sampling_rate, noise_multiplier)), delta))


def convert_to_epsilon(rdp: Vector, delta: float) -> Vector:
    """Return the epsilon of total divergences (..., orders)."""
    gain, cost = _list_conversion_terms(delta)
    epsilons: Vector = np.maximum(0.0, (rdp + gain - cost).min(axis=-1))
    return epsilons


@lru_cache(maxsize=16)
def _list_conversion_terms(delta: float) -> tuple[Vector, Vector]:
    gain = np.array([log1p(-1 / order) for order in RDP_ORDERS])
    return gain, np.array([log(order * delta) / (order - 1) for order in RDP_ORDERS])


def count_affordable_uses(rdp: Vector, budget: float, delta: float) -> Vector:
    """Return how often mechanisms with the divergences (..., orders) can run within `budget`, before rounding down."""
    gain, cost = _list_conversion_terms(delta)
    uses: Vector = np.maximum(0.0, ((budget - gain + cost) / np.maximum(rdp, 1e-100)).max(axis=-1))
    return uses


def find_least_noise(rate: float, multiplier: float, uses: float, budget: float, delta: float) -> float:
    """Return the least sigma from 0.1, rounded up to four decimals, with which `uses` runs stay within `budget`.

    The mechanism has Poisson sampling at `rate`, and the noise multiplier sigma * `multiplier`. The result is infinite
    if 1e6 does not suffice.

    >>> find_least_noise(0.1, 1.0, 100, 8.0, 1e-5)
    0.9935
    """

    def compute_excess(log_sigma: float) -> float:
        return _search_epsilon(rate, exp(log_sigma) * multiplier, uses, delta) - budget

    low = log(MIN_NOISE)
    high = log(MAX_NOISE)
    if compute_excess(high) > 0:
        return inf
    from scipy.optimize import brentq

    root = low if compute_excess(low) <= 0 else brentq(compute_excess, low, high, xtol=1e-9)
    steps = floor(exp(root) * 1e4 + 1e-6)
    while compute_epsilon("poisson", rate, steps / 1e4 * multiplier, int(uses), delta) > budget:
        steps += 1 + steps // 10**8
    return steps / 1e4


def _search_epsilon(rate: float, multiplier: float, uses: float, delta: float) -> float:
    """Return the epsilon at the order that bisection finds. Epsilon falls and then rises with the order."""
    gain, cost = _list_conversion_terms(delta)

    @cache
    def compute_at(index: int) -> float:
        return float(uses * _compute_rdp_at("poisson", RDP_ORDERS[index], rate, multiplier) + gain[index] - cost[index])

    return compute_at(bisect_left(range(len(RDP_ORDERS) - 1), True, key=lambda k: compute_at(k) <= compute_at(k + 1)))


def _add_logarithms(terms: Vector) -> float:
    # Validating any scenario imports this module, and SciPy takes 40 MB.
    from scipy.special import logsumexp

    return float(logsumexp(terms))
