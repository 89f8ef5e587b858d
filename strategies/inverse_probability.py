"""Inverse participation probabilities 1/p_i for unbiased aggregation, from known, listed or estimated p_i."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Annotated, Literal

import numpy as np
from annotated_types import Gt, Le

from fedsim.core import ScenarioError
from fedsim.core.contracts import NO_DIAGNOSTICS, Cohort, Diagnostics, Ids, Population, Rule, Vector
from fedsim.core.strategy_traits import read_traits
from fedsim.strategies import participation_intervals
from fedsim.strategies.participation_intervals import IntervalEstimatorState

Probability = Annotated[float, Gt(0), Le(1)]
Probabilities = Literal["known", "estimated"] | tuple[Probability, ...]
"""`known` takes the p_i from the participation process, `estimated` uses participation intervals, or list N values."""
# The type differs from that of FedAU's key, so that `--set strategy.name=...` does not carry its value over.
Cutoff = Annotated[int, Gt(0)] | None
DEFAULT_CUTOFF = 50
"""FedAU's K."""


@dataclass(frozen=True)
class InverseProbabilities:
    """Provides each client's inverse participation probability, from known probabilities or a running estimate."""

    population: Population
    estimator: IntervalEstimatorState | None = None
    cutoff: int | None = None

    def get_inverse_probabilities(self) -> Vector:
        """Return each 1 / p_i. An estimate uses only the earlier rounds."""
        if self.estimator is not None:
            return self.estimator.weight
        if self.population.probabilities is None:
            raise ScenarioError(
                "strategy.probabilities: 'known' needs a participation process with known probabilities; "
                "list the probabilities or use 'estimated'"
            )
        return 1.0 / self.population.probabilities

    def get_factors(self, cohort: Cohort) -> Vector:
        """Return 1 / (p_i q_i) for each participant, where q_i is the chance with which a selector drew it."""
        factors = self.get_inverse_probabilities()[cohort.clients]
        return factors if cohort.draw is None else factors / cohort.chances

    def matches_independent_sampling(self, population: Population) -> bool:
        """Return whether clients participate independently, with exactly the probabilities that the rule assumes."""
        known = self.population.probabilities
        if (
            self.estimator is not None
            or not population.has_independent_participation
            or population.probabilities is None
            or known is None
        ):
            return False
        return np.array_equal(known, population.probabilities)

    def admit(self, population: Population) -> InverseProbabilities:
        """Return these weights for a population with other clients at its end."""
        estimator = self.estimator
        if estimator is not None:
            estimator = participation_intervals.resize_interval_estimator(estimator, population.num_clients)
        return replace(self, population=population, estimator=estimator)

    def update_estimate(self, cohort: Cohort) -> InverseProbabilities:
        """Update the estimated probabilities with one round's participants. Empty and skipped rounds count too."""
        if self.estimator is None:
            return self
        present = _list_present(cohort)
        estimator = participation_intervals.update_interval_estimator(self.estimator, present, self.cutoff)
        return replace(self, estimator=estimator)

    def build_diagnostics(self, cohort: Cohort) -> Diagnostics:
        """Report the estimated inverse participation probabilities of a round, or nothing if they are known."""
        if self.estimator is None:
            return NO_DIAGNOSTICS
        present = Cohort(cohort.round, _list_present(cohort))
        return participation_intervals.build_diagnostics(self.estimator, present, self.cutoff)


def _list_present(cohort: Cohort) -> Ids:
    # p_i is the availability, so the clients that a selector's draw skipped count as present.
    return cohort.clients if cohort.draw is None else np.union1d(cohort.clients, cohort.draw.skipped)


def create_inverse_probabilities(
    probabilities: Probabilities, population: Population, cutoff: int | None = None
) -> InverseProbabilities:
    """Return the weights 1/p_i before round 1."""
    if probabilities == "estimated":
        estimator = participation_intervals.create_interval_estimator(population.num_clients)
        return InverseProbabilities(population, estimator, cutoff)
    if isinstance(probabilities, tuple):
        listed = np.asarray(probabilities, dtype=np.float64)
        if len(listed) != population.num_clients:
            text = f"has {len(listed)} entries for {population.num_clients} clients; give one probability per client"
            raise ScenarioError(f"strategy.probabilities: {text}")
        return InverseProbabilities(replace(population, probabilities=listed))
    return InverseProbabilities(population)


def imply_cutoff(rule: Rule) -> dict[str, int | None]:
    """Return the default of `cutoff`, which only a rule that divides by estimated probabilities needs."""
    if getattr(type(rule), "cutoff", None) is not None:
        return {}
    traits = read_traits(rule)
    is_estimated = traits.may_divide_by_probabilities and traits.probabilities == "estimated"
    return {"cutoff": DEFAULT_CUTOFF if is_estimated else None}


def check_uniform_weights(weights: str, name: str) -> Iterator[tuple[str, str]]:
    """Yield an error if the client weights are not uniform. `name` is the strategy that requires uniform weights."""
    if weights != "uniform":
        yield "weights", f"must be 'uniform', because {name} gives all clients the same weight; got '{weights}'"
