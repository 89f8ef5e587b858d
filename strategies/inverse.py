"""The factors 1/p_i of the unbiased strategies, from known, listed or estimated participation probabilities."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Annotated, Literal

import numpy as np
from annotated_types import Gt, Le

from fedsim.core import ScenarioError
from fedsim.core.contracts import SILENT, Cohort, Diagnostics, Population, Vector
from fedsim.strategies import intervals
from fedsim.strategies.intervals import IntervalEstimatorState

Probability = Annotated[float, Gt(0), Le(1)]
Probabilities = Literal["known", "estimated"] | tuple[Probability, ...]
"""`known` takes the p_i from the participation process, `estimated` uses participation intervals, or list N values."""


@dataclass(frozen=True)
class InverseProbabilities:
    """The source of 1/p_i for all clients. `estimator` is None unless the p_i are estimated."""

    population: Population
    estimator: IntervalEstimatorState | None = None

    def get_factors(self) -> Vector:
        """Return 1/p_i (N,) for this round. An estimate only includes earlier rounds."""
        if self.estimator is not None:
            return self.estimator.weight
        if self.population.probabilities is None:
            raise ScenarioError(
                "strategy.probabilities: 'known' needs a participation process with known p_i; "
                "list the probabilities or use 'estimated'"
            )
        return 1.0 / self.population.probabilities

    def is_exact(self, population: Population) -> bool:
        """Return whether clients participate independently, with the same p_i that this object uses."""
        known = self.population.probabilities
        if self.estimator is not None or not population.coins or population.probabilities is None or known is None:
            return False
        return np.array_equal(known, population.probabilities)

    def advance(self, cohort: Cohort) -> InverseProbabilities:
        """Return the state after one more round. Empty and skipped rounds count too."""
        if self.estimator is None:
            return self
        return InverseProbabilities(self.population, intervals.advance(self.estimator, cohort.clients, None))

    def diagnostics(self, cohort: Cohort) -> Diagnostics:
        """Report the estimate that a round uses, if there is one."""
        return SILENT if self.estimator is None else intervals.build_diagnostics(self.estimator, cohort, None)


def create_inverse_probabilities(probabilities: Probabilities, population: Population) -> InverseProbabilities:
    """Return the source of the factors 1/p_i, in its state before round 1."""
    if probabilities == "estimated":
        return InverseProbabilities(population, intervals.start(population.num_clients))
    if isinstance(probabilities, tuple):
        listed = np.asarray(probabilities, dtype=np.float64)
        if len(listed) != population.num_clients:
            text = f"has {len(listed)} entries for {population.num_clients} clients"
            raise ScenarioError(f"strategy.probabilities: {text}")
        # `is_exact` compares these with the true p_i
        return InverseProbabilities(replace(population, probabilities=listed))
    return InverseProbabilities(population)


def check_uniform_weights(weights: str, what: str) -> Iterator[tuple[str, str]]:
    """Yield an error for non-uniform weights. `what` names the strategy that requires uniform weights."""
    if weights != "uniform":
        yield "weights", f"{what} weights all clients equally: weights must be 'uniform', got '{weights}'"
