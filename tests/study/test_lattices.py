"""The recorded lattices score as runs do, and collapsed seeds are named."""

from dataclasses import replace
from math import nan

import numpy as np
import pytest

from benchmarks.lattice import train_lattice
from benchmarks.tuning import COMMON, SCENARIOS, train
from fedsim.metrics.collapse import Ends, describe_collapsed_seeds
from fedsim.scenario import from_dict


@pytest.mark.parametrize(
    ("metric", "before", "after", "named"),
    [
        ("test_accuracy", 0.1, [0.9, 0.1, 0.2], "seeds 1, 2 "),
        ("test_loss", 2.3, [2.2, 0.3, nan], "seed 0 "),
        ("test_accuracy", 0.1, [0.9, 0.8, 0.7], ""),
        ("test_accuracy", 0.9, [0.9, 0.92, 0.93], ""),
        ("test_accuracy", 0.1, [0.09, 0.12, 0.13], ""),
        ("test_accuracy", 0.1, [0.13, 0.18], ""),
        ("test_accuracy", 0.1, [0.1, 0.1, 0.1, 0.1, 0.1, 0.25], "seeds 0, 1, 2, 3, 4 "),
        ("test_accuracy", 0.5, [0.65, 0.5, 0.67], "seed 1 "),
        ("test_accuracy", 0.9, [0.9, 0.89, 0.3], "seed 2 "),
        ("test_loss", 0.69, [0.5, 0.52, 0.69], "seed 2 "),
        ("test_accuracy", [0.64, 0.19, 0.51, 0.3, 0.44], [0.79, 0.48, 0.7, 0.53, 0.61], ""),
        ("test_accuracy", [0.64, 0.19], [0.65, 0.19], ""),
        ("test_accuracy", [0.1, 0.1, 0.7], [0.9, 0.9, 0.75], ""),
        ("test_accuracy", 0.1, [0.05], ""),
        ("distance", 0.0, [0.050, 0.051, 0.052], ""),
        ("distance", 0.0, [0.050, 0.051, 3.0], "seed 2 "),
    ],
)
def test_collapsed_seeds_are_named(metric, before, after, named):
    text = describe_collapsed_seeds(metric, {seed: Ends(*run) for seed, run in enumerate(np.broadcast(before, after))})
    assert named in text if named else not text


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.parametrize(
    ("name", "method"), [(name, one) for name, (_, methods) in SCENARIOS.items() for one in methods]
)
def test_a_lattice_scores_as_a_run_does(name, method):
    scenario = from_dict(COMMON | SCENARIOS[name][0] | {"strategy": method})
    rates = 0.125, 2 * scenario.strategy.server_lr
    trial = replace(scenario, client=replace(scenario.client, lr=rates[0]), validation=0.2)
    trial = replace(trial, strategy=replace(scenario.strategy, server_lr=rates[1]))
    found = train_lattice(scenario, [(1e30, 1.0), rates])[1, 1]
    # Rounding may change one of about 280 predictions.
    assert found == pytest.approx(train(trial, trial.load_data()), abs=0.004)
