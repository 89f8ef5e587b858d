"""`accountant: pld`: tight epsilons from privacy loss distributions, which Google's dp-accounting computes.

Without sampling, k runs of a Gaussian mechanism with multiplier s are one run with s / sqrt(k), whose epsilon is known
exactly. With Poisson sampling, the library composes a pessimistic discretization of the privacy loss.

One epsilon takes about 20 ms, and a run needs one for every client at every evaluation. So rates and counts are rounded
up, and multipliers down, onto a grid whose epsilons are cached. The grid depends only on the clients' mechanisms, so a
resumed run reports the same values. A client gets the Renyi bound wherever that is smaller.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property, lru_cache
from importlib import metadata
from math import ceil, exp, expm1, inf, log, log1p, sqrt
from typing import Any

import numpy as np

from fedsim.core import ScenarioError
from fedsim.core.contracts import Ids, Vector
from fedsim.privacy.ledger import Mechanisms
from fedsim.privacy.noise import MAX_NOISE, MIN_NOISE

GRID_MECHANISMS = 96
"""The most subsampled mechanisms on the grid."""
GRID_POINTS_PER_DECADE = 2000
"""The counts from n to 10 n on the grid, which its mechanisms share. Also the multipliers without sampling."""
MIN_DELTA = 1e-10
"""Below this, the rounding errors of the library's Fourier transform could make epsilon too small."""
MIN_DELTA_PER_USE = 1e-12
"""These errors grow with the uses: against extended precision, up to 3e-16 of delta for each. The discretization's
pessimism covers them only while they are a tiny part of delta."""
MAX_USES = 10**6
MAX_MEAN_LOSS = 500.0
"""Beyond these two limits, a composition is slow or underflows."""


@dataclass(frozen=True, eq=False)
class PldMechanisms(Mechanisms):
    """Mechanisms with tight epsilons. Each client's `planned_uses` are analyzed without the grid."""

    planned_uses: tuple[int, ...] = ()

    def __post_init__(self) -> None:
        if problem := explain_missing_library():
            raise ScenarioError(f"privacy.accountant: {problem}")

    def compute_epsilons(self, uses: Vector, delta: float) -> Vector:
        """Return the smallest of each client's bounds."""
        epsilons = super().compute_epsilons(uses, delta)
        if self._explain_missing_analysis(delta):
            return epsilons
        # If many clients have their own noise, the grid is too coarse to be worth its time.
        if not self.planned_uses or self._count_sampled() <= GRID_MECHANISMS:
            epsilons = np.minimum(epsilons, self._compute_each(*self._round_onto_grid(uses), delta))
        if self.planned_uses:
            planned = np.array(self.planned_uses)
            at_end = self._compute_each(self.rates, self.multipliers, planned, delta)
            epsilons = np.where(uses <= planned, np.minimum(epsilons, at_end), epsilons)
        return epsilons

    def count_affordable(self, uses: Ids, budget: float, delta: float) -> Ids:
        """Search upward from the count that the Renyi bound allows."""
        counts = self._renyi.count_affordable(uses, budget, delta)
        too_many = np.full(len(counts), 2**40)
        while (is_open := counts + 1 < too_many).any():
            trial = np.minimum(counts + counts // 2 + 1, (counts + too_many) // 2)
            fits = self.compute_epsilons(np.where(is_open, trial, 0.0) * uses, delta) <= budget
            counts = np.where(is_open & fits, trial, counts)
            too_many = np.where(is_open & ~fits, trial, too_many)
        return counts

    def describe_accountant(self, uses: Vector, delta: float) -> dict[str, str]:
        """Also say where the Renyi bound is used."""
        if reason := self._explain_missing_analysis(delta):
            return {"accountant": "rdp", "accountant_note": f"{reason}, so this is the Renyi bound"}
        is_renyi = self.compute_epsilons(uses, delta) == self._renyi.compute_epsilons(uses, delta)
        if count := int(is_renyi[uses > 0].sum()):
            note = f"the Renyi bound for {count} of {len(uses)} clients, for which pld gives no smaller one"
            if self._has_too_many_uses(self.rates, self._round_onto_grid(uses)[2], delta).any():
                note += f"; its rounding errors allow {delta / MIN_DELTA_PER_USE:.3g} sampled steps at this delta"
            return {"accountant": "pld", "accountant_note": note}
        return {"accountant": "pld"}

    def _explain_missing_analysis(self, delta: float) -> str | None:
        if not self._count_sampled():
            return None
        if self.sampling == "fixed size":
            return "pld has no analysis of cohorts of fixed size"
        return f"pld is not accurate for sampling with a delta below {MIN_DELTA:g}" if delta < MIN_DELTA else None

    def _has_too_many_uses(self, rates: Vector | float, uses: Vector | float, delta: float) -> Any:
        limit = round(delta / MIN_DELTA_PER_USE)
        return np.logical_and(rates < 1, uses > limit)

    def _compute_each(self, rates: Vector, multipliers: Vector, uses: Vector, delta: float) -> Vector:
        is_inexact = self._has_too_many_uses(rates, uses, delta)
        table = np.column_stack([rates, multipliers, np.where(is_inexact, 0, uses)])
        cases, index = np.unique(table, axis=0, return_inverse=True)
        epsilons = np.array([compute_epsilon(*case, delta) for case in cases.tolist()])
        return np.where(is_inexact, inf, epsilons[index.reshape(-1)])

    def _find_noise(self, rate: float, multiplier: float, uses: float, budget: float, delta: float) -> float:
        if not uses or self._explain_missing_analysis(delta) or self._has_too_many_uses(rate, uses, delta):
            return super()._find_noise(rate, multiplier, uses, budget, delta)

        def compute_at(sigma: float) -> float:
            return compute_epsilon(rate, sigma * multiplier, uses, delta)

        # Epsilon is about 5 q sqrt(uses) / s if there is much noise.
        sigma = _search_noise(compute_at, budget, guess=(0.4 + 4.5 * rate * sqrt(uses) / budget) / multiplier)
        if uses > MAX_USES or budget > MAX_MEAN_LOSS / 2:
            return min(sigma, super()._find_noise(rate, multiplier, uses, budget, delta))
        return sigma

    @cached_property
    def _renyi(self) -> Mechanisms:
        return Mechanisms(self.rates, self.multipliers, self.sampling)

    @cached_property
    def _grid(self) -> Mechanisms:
        """Each client has the worst rate and multiplier of the clients near it."""
        cells = self._renyi.coarsen(GRID_MECHANISMS)._distinct[1]
        rates = np.zeros(len(cells))
        multipliers = np.full(len(cells), inf)
        np.maximum.at(rates, cells, self.rates)
        np.minimum.at(multipliers, cells, self.multipliers)
        return Mechanisms(rates[cells], np.where(rates[cells] < 1, multipliers[cells], self.multipliers))

    def _round_onto_grid(self, uses: Vector) -> tuple[Vector, Vector, Vector]:
        grid = self._grid
        is_sampled = grid.rates < 1
        points = GRID_POINTS_PER_DECADE // max(grid._count_sampled(), 1)
        counts = np.floor(_round_up(np.ceil(uses), points) + 1e-6)
        # Without sampling, only this quotient matters.
        unit_counts = _round_up(uses / grid.multipliers**2, GRID_POINTS_PER_DECADE)
        return grid.rates, np.where(is_sampled, grid.multipliers, 1.0), np.where(is_sampled, counts, unit_counts)


def _round_up(values: Vector, points_per_decade: int) -> Vector:
    with np.errstate(divide="ignore"):
        exponents = np.ceil(points_per_decade * np.log10(values) - 1e-9)
    rounded: Vector = np.maximum(values, 10.0 ** (exponents / points_per_decade))
    return rounded


@lru_cache(maxsize=1 << 17)
def compute_epsilon(rate: float, multiplier: float, uses: float, delta: float) -> float:
    """Return a bound on epsilon after `uses` runs with Poisson sampling, or infinity beyond this module's limits.

    The caller must respect MIN_DELTA and MIN_DELTA_PER_USE.
    """
    import dp_accounting

    if not uses:
        return 0.0
    if rate == 1:
        with np.errstate(divide="ignore"):
            root = float(dp_accounting.get_epsilon_gaussian(multiplier / sqrt(uses), delta))
        # The library's root may lie on either side of the true one.
        return root * (1 + 1e-10) + 1e-11
    mean_loss = uses * min(_estimate_spread(rate, multiplier) ** 2, rate / multiplier**2) / 2
    if uses > MAX_USES or mean_loss > MAX_MEAN_LOSS:
        return inf
    return float(_discretize(rate, multiplier).self_compose(ceil(uses)).get_epsilon_for_delta(delta))


def _estimate_spread(rate: float, multiplier: float) -> float:
    """Return the standard deviation of one run's likelihood ratio."""
    return rate * sqrt(expm1(multiplier**-2))


@lru_cache(maxsize=2 * GRID_MECHANISMS)
def _discretize(rate: float, multiplier: float) -> Any:
    from dp_accounting.pld.privacy_loss_distribution import from_gaussian_mechanism

    # Any interval gives an upper bound. A tenth of the spread adds about 0.1 % to epsilon.
    largest_loss = log1p(rate * expm1(10 / multiplier + 0.5 / multiplier**2))
    interval = float(np.clip(_estimate_spread(rate, multiplier) / 10, largest_loss / 10_000, largest_loss / 200))
    # In a narrower interval, the probabilities would drown in rounding errors.
    return from_gaussian_mechanism(multiplier, sampling_prob=rate, value_discretization_interval=max(interval, 1e-5))


def _search_noise(compute_at: Callable[[float], float], budget: float, guess: float) -> float:
    """Return the least sigma with four decimals whose epsilon is within `budget`, or infinity."""
    # In units of 1e-4, `low` is too little noise and `high` is enough.
    low = round(MIN_NOISE * 1e4) - 1
    high = round(MAX_NOISE * 1e4) + 1
    trial = guess * 1e4
    points: list[tuple[float, float]] = []
    while high - low > 1:
        steps = min(max(ceil(trial), low + 1), high - 1)
        epsilon = compute_at(steps / 1e4)
        if epsilon <= budget:
            high = steps
        else:
            low = steps
        trial = sqrt(low * high)
        # Epsilon is nearly a power of sigma, so secants of the logarithms need far fewer steps than bisection.
        if 0 < epsilon < inf and len(points) < 12:
            x = log(steps)
            y = log(epsilon / budget)
            slope = (y - points[-1][1]) / (x - points[-1][0]) if points else -2.0
            trial = exp(x - y / min(slope, -0.5))
            points.append((x, y))
    return high / 1e4 if high <= MAX_NOISE * 1e4 else inf


def explain_missing_library() -> str | None:
    """Return what to install, or None if dp-accounting is there and new enough."""
    try:
        version = metadata.version("dp-accounting")
    except metadata.PackageNotFoundError:
        version = None
    if version is not None and tuple(map(int, version.split(".")[:2])) >= (0, 6):
        return None
    return f"pld needs dp-accounting 0.6 or newer, but found {version or 'none'}; run pip install 'fedsim-lab[privacy]'"
