"""How much noise the server of a scenario adds, and what epsilon that comes to."""

from __future__ import annotations

import numpy as np

from fedsim.core import Cohort, Population
from fedsim.participation.processes.bernoulli import Bernoulli
from fedsim.privacy.noise import SumNoise
from fedsim.scenario import Scenario
from fedsim.strategies.fedavg import FedAvg


def noise(scenario: Scenario, population: Population) -> SumNoise | None:
    """Return N(0, (sigma c C)^2 I) with c the largest coefficient of any client; None where the scenario has none."""
    rule, bound = scenario.strategy, scenario.client.clip_update
    if not isinstance(rule, FedAvg) or not rule.server_noise:
        return None
    assert bound is not None, "validation refuses noise without a bound"
    return SumNoise(scenario.seed, rule.server_noise * largest(rule, population) * bound)


def spent(scenario: Scenario, population: Population, rounds: int) -> dict[str, float]:
    """Return `dp_epsilon` after so many rounds, where the scenario states a delta.

    One client more or less moves the sum by what the noise is measured by, one in place of another by twice that.
    """
    rule = scenario.strategy
    if not isinstance(rule, FedAvg) or rule.dp_delta is None:
        return {}
    from fedsim.privacy.accountant import epsilon  # loads scipy, which no other run waits for

    assert population.probabilities is not None, "validation admits processes that know them"
    share, sigma = float(population.probabilities[0]), rule.server_noise  # all have the same, or are refused
    if isinstance(scenario.participation, Bernoulli):
        return {"dp_epsilon": epsilon("poisson", share, sigma, rounds, rule.dp_delta)}
    return {"dp_epsilon": epsilon("fixed size", share, sigma / 2, rounds, rule.dp_delta)}


def largest(rule: FedAvg, population: Population) -> float:
    """Return max_i c_i over all clients, c_i being the coefficient of delta_i in the rule's sum.

    One client moves the sum by at most this times the bound of its delta.
    """
    everyone = Cohort(1, np.arange(population.num_clients))
    state = rule.start(np.zeros(0, np.float32), population)
    return float(rule.ask(state, everyone)["update"].fresh.max())
