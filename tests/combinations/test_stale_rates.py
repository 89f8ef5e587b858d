"""Under a buffered server, a stored update is rescaled from the rate that produced it, not that of its arrival."""

import numpy as np
import pytest

import fedsim
from tests.combinations.cases import Result

CENTERS = np.array([1.0, -3.0, 5.0])
BASE = {
    "name": "case",
    "data": {"dataset": "quadratic", "centers": CENTERS[:, None].tolist()},
    "model": {"name": "point", "init": [0.0]},
    "client": {"local_steps": 1, "lr": 0.5, "lr_decay": 0.5},
    "engine": {"kind": "serial", "nodes": 2},
    "memory": {"of": "gradient", "audit": 1},
}
SCHEDULES = {
    "stale": [[[0, 0]], [[1, 0]], [[2, 0]], [[0, 1]], [[1, 2]], [[0, 4]]],
    "twice in a buffer": [[[0, 0]], [[1, 0], [2, 1]], [[0, 1], [0, 2]], [[1, 1], [2, 2], [1, 2]], [[0, 4]]],
}


def get_rate(version):
    return 0.5 * 0.5**version


def run(strategy, arrivals, folder):
    server = {"kind": "buffered", "arrivals": arrivals}
    return Result(fedsim.run(BASE, rounds=len(arrivals), strategy=strategy, server=server, out=folder))


@pytest.mark.parametrize("schedule", SCHEDULES)
def test_mifa_equals_a_plain_loop(schedule, tmp_path):
    models, updates, rates = [0.0], np.zeros(3), np.ones(3)
    for step, pairs in enumerate(SCHEDULES[schedule]):
        terms = updates * get_rate(step) / rates
        for client, version in pairs:
            rates[client] = get_rate(version)
            # An update counts as it was sent in the step of its arrival.
            terms[client] = updates[client] = rates[client] * (CENTERS[client] - models[version])
        models.append(models[-1] + terms.mean())
    (found,) = run("mifa", SCHEDULES[schedule], tmp_path / "run").arrays.values()
    np.testing.assert_allclose(found, models[-1], rtol=1e-6)


@pytest.mark.parametrize("strategy", ["fedvarp", "ca2fl", "ace", {"name": "fedstale", "probabilities": [0.5] * 3}])
@pytest.mark.slow
def test_the_running_mean_stays_that_of_the_rescaled_updates(strategy, tmp_path):
    drifts = run(strategy, SCHEDULES["twice in a buffer"], tmp_path / "run").read("memory_drift")
    assert len(drifts) == 5
    assert max(drifts.values()) < 1e-12
