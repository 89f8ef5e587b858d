"""Each client's epsilon: the Gaussian mechanism that protects it, and how often the run has used that mechanism."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import TYPE_CHECKING, Any

import numpy as np

from fedsim.core.contracts import Ids, Vector

if TYPE_CHECKING:
    from fedsim.privacy.accountant import Sampling

Spending = Mapping[str, Any]
"""A ledger's state, which checkpoints save."""
MAX_SAMPLED_MECHANISMS = 256
"""The most subsampled mechanisms that are analyzed exactly. Each takes some hundredths of a second."""


@dataclass(frozen=True, eq=False)
class Mechanisms:
    """One subsampled Gaussian mechanism for each client: its sampling rate, and its noise over its sensitivity."""

    rates: Vector
    multipliers: Vector
    sampling: Sampling = "poisson"

    def scale_noise(self, factors: Vector) -> Mechanisms:
        """Return these mechanisms with more or less noise."""
        return replace(self, multipliers=self.multipliers * factors)

    def coarsen(self, most: int = MAX_SAMPLED_MECHANISMS) -> Mechanisms:
        """Round the rates up and the multipliers down until few differ. Epsilon can only grow."""
        coarse = self
        spacing = 2.0**-10
        while coarse._count_sampled() > most:
            rates = _round_toward(self.rates.max(), self.rates, spacing)
            coarse = replace(
                self, rates=rates, multipliers=_round_toward(self.multipliers.min(), self.multipliers, spacing)
            )
            spacing *= 1.5
        return coarse

    def _count_sampled(self) -> int:
        return int((self._distinct[0][:, 0] < 1).sum())

    @cached_property
    def _distinct(self) -> tuple[Vector, Ids]:
        pairs, index = np.unique(np.column_stack([self.rates, self.multipliers]), axis=0, return_inverse=True)
        return pairs, index.reshape(-1)

    @cached_property
    def _divergences(self) -> Vector:
        from fedsim.privacy import accountant  # It imports SciPy, which other runs do not need.

        return np.array([accountant.compute_rdp(self.sampling, *pair) for pair in self._distinct[0].tolist()])

    def compute_epsilons(self, uses: Vector, delta: float) -> Vector:
        """Return each client's epsilon after its mechanism has run `uses` times."""
        from fedsim.privacy import accountant

        epsilons = np.zeros(len(uses))
        for first in range(0, len(uses), 4096):
            part = slice(first, first + 4096)
            total = uses[part, None] * self._divergences[self._distinct[1][part]]
            epsilons[part] = accountant.convert_to_epsilon(total, delta)
        return np.where(uses > 0, epsilons, 0.0)

    def count_affordable(self, uses: Ids, budget: float, delta: float) -> Ids:
        """Return how many times each client can run its mechanism `uses` times within an epsilon of `budget`."""
        from fedsim.privacy import accountant

        most = accountant.count_affordable_uses(self._divergences, budget, delta)[self._distinct[1]]
        # Rounding may have moved the quotient across an integer.
        counts = np.minimum(most / np.maximum(uses, 1), 2.0**40).astype(np.int64) + 1
        for _ in range(2):
            counts -= self.compute_epsilons(counts.astype(np.float64) * uses, delta) > budget
        return counts

    def find_least_noise(self, uses: Ids, budget: float, delta: float) -> Vector:
        """Return the least factor on each client's noise with which `uses` runs stay within `budget`."""
        cases, index = np.unique(np.column_stack([self.rates, self.multipliers, uses]), axis=0, return_inverse=True)
        factors = [self._find_noise(rate, scale, count, budget, delta) for rate, scale, count in cases.tolist()]
        return np.array(factors)[index.reshape(-1)]

    def _find_noise(self, rate: float, multiplier: float, uses: float, budget: float, delta: float) -> float:
        from fedsim.privacy import accountant

        return accountant.find_least_noise(rate, multiplier, uses, budget, delta)

    def describe_accountant(self, uses: Vector, delta: float) -> dict[str, str]:
        """Return the entries of a run's summary that say how the epsilons were bounded."""
        return {"accountant": "rdp"}


def _round_toward(anchor: float, values: Vector, spacing: float) -> Vector:
    rounded: Vector = anchor * np.exp(spacing * np.trunc(np.log(values / anchor) / spacing))
    return rounded


@dataclass(frozen=True, eq=False, kw_only=True)
class Ledger:
    """Charges the clients for each round, and converts what they have spent to epsilons.

    Attributes
    ----------
    uses : how often one charge runs each client's mechanism.
    probabilities : the clients' p_i, if they are known.
    description : what epsilon means, for the run's summary.
    """

    mechanisms: Mechanisms
    uses: Ids
    delta: float
    probabilities: Vector | None
    description: Mapping[str, Any]

    def start(self) -> Spending:
        """Return the state before round 1."""
        count = len(self.uses)
        return {"charges": np.zeros(count), "trainings": np.zeros(count, np.int64), "withheld": ""}

    def add_round(self, spending: Spending, started: Ids, summed: Ids, steps: Ids | None = None) -> Spending:
        """Charge a round in which the clients `started` began to train, and the updates of `summed` were used.

        With partial work, `steps` has the local steps of each training.
        """
        trainings = np.bincount(started, minlength=len(self.uses))
        return {**spending, "trainings": spending["trainings"] + trainings, **self._charge(spending, trainings, summed)}

    def _charge(self, spending: Spending, trainings: Ids, summed: Ids) -> Spending:
        return {"charges": spending["charges"] + trainings}

    def compute_epsilons(self, spending: Spending) -> Vector:
        """Return each client's epsilon."""
        return self.mechanisms.compute_epsilons(spending["charges"] * self.uses, self.delta)

    def summarize(self, spending: Spending, rounds: int) -> dict[str, Any]:
        """Return the section `privacy` of a run's summary."""
        if spending["withheld"]:
            return {**self.description, "withheld": spending["withheld"]}
        epsilons = self.compute_epsilons(spending)
        p = spending["trainings"] / max(rounds, 1) if self.probabilities is None else self.probabilities
        tenths = np.array_split(np.argsort(p, kind="stable"), min(10, len(p)))
        return {
            **self.description,
            **self.mechanisms.describe_accountant(spending["charges"] * self.uses, self.delta),
            "epsilon": float(epsilons.max()),
            "epsilon_mean": float(epsilons.mean()),
            "by_probability": {
                "observed": self.probabilities is None,
                "p": [float(p[ids].mean()) for ids in tenths],
                "epsilon": [float(epsilons[ids].mean()) for ids in tenths],
            },
        }


@dataclass(frozen=True, eq=False, kw_only=True)
class StepLedger(Ledger):
    """Charges each local step, because a client may stop before its `planned` steps."""

    planned: Ids

    def add_round(self, spending: Spending, started: Ids, summed: Ids, steps: Ids | None = None) -> Spending:
        taken = np.bincount(started, self.planned[started] if steps is None else steps, len(self.uses))
        return {**super().add_round(spending, started, summed), "charges": spending["charges"] + taken}


class SecretCohortLedger(Ledger):
    """Charges every client in every round, because nobody learns who was sampled."""

    def _charge(self, spending: Spending, trainings: Ids, summed: Ids) -> Spending:
        return {"charges": spending["charges"] + 1}


@dataclass(frozen=True, eq=False, kw_only=True)
class KnownCohortLedger(Ledger):
    """Charges |R s_i|^2, where s_it is 1 if client i is in round t's sum, and R has `band_weights` on its diagonals."""

    band_weights: Vector = field(default_factory=lambda: np.ones(1))

    def start(self) -> Spending:
        """Return the state before round 1, with b - 1 empty cohorts."""
        return {**super().start(), "cohorts": (np.zeros(0, np.int64),) * (len(self.band_weights) - 1)}

    def _charge(self, spending: Spending, trainings: Ids, summed: Ids) -> Spending:
        cohorts = (summed, *spending["cohorts"])
        row = np.zeros(len(self.uses))
        for weight, cohort in zip(self.band_weights, cohorts, strict=True):
            row[cohort] += weight
        return {"charges": spending["charges"] + row**2, "cohorts": cohorts[:-1]}
