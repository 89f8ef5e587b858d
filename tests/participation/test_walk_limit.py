"""The self-repellent walk against the limit of its error, and the examples against the condition for that limit."""

from pathlib import Path

import numpy as np
import pytest

from fedsim.core import EnvironmentInfo
from fedsim.graphs.topology import Ring
from fedsim.participation.processes.walk import RandomWalkTransitions
from fedsim.scenario import load
from tests.engine.matrix import full_except

SCENARIOS = Path(__file__).parents[2] / "scenarios"


@pytest.mark.slow
@pytest.mark.parametrize("alpha", full_except([0, 2, 4], 0, 1))
def test_the_error_of_the_visit_frequencies_has_the_derived_limit(alpha):
    walks, steps = 400, 3000
    transitions = RandomWalkTransitions(Ring().get_graph(EnvironmentInfo(seed=0, num_clients=5), 0), alpha)
    generator = np.random.default_rng(0)
    positions = generator.integers(5, size=walks)
    x = np.full((walks, 5), 0.2)
    shares = np.zeros((walks, 5))
    for step in range(1, steps + 1):
        positions = transitions.move_walkers(x, positions, generator.random(walks))
        visited = np.eye(5)[positions]
        x += (step + 1) ** -0.51 * (visited - x)
        shares += visited / steps
    eigenvalues = np.cos(2 * np.pi * np.arange(1, 5) / 5)
    limit = np.sum((1 + eigenvalues) / (1 - eigenvalues) / (1 + alpha * (1 + eigenvalues)) ** 2) / 5
    # The mean has a standard error of 5 %.
    assert steps * np.square(shares - 0.2).sum(axis=1).mean() == pytest.approx(limit, rel=0.15)


@pytest.mark.parametrize("file", ["methods/walk-digits.yaml", "cards/hu2024-walk.yaml"])
def test_the_examples_meet_the_condition(file):
    scenario = load(SCENARIOS / file)
    walk = scenario.participation
    exponent = scenario.client.schedule.exponent
    assert 0.5 < walk.gamma < exponent <= 1
    assert 2 * walk.alpha < scenario.rounds ** (exponent - walk.gamma)
