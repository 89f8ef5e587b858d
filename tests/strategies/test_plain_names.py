"""Whoever writes only the name of a built-in method gets that method, and it learns.

The clients of the digits hold different classes, and half of them come six times as often as the others.
"""

import numpy as np
import pytest

import fedsim
from fedsim import optimizers, strategies
from fedsim.core import ScenarioError, objective
from fedsim.optimizers import server
from fedsim.strategies import corrections

SCENARIO = {
    "name": "plain",
    "rounds": 80,
    "data": {"dataset": "digits", "clients": 20, "partition": {"kind": "dirichlet", "alpha": 0.3}},
    "model": {"name": "mlp", "hidden": [32]},
    "client": {"batch_size": 16},
    "participation": {"kind": "bernoulli", "probabilities": [0.6] * 10 + [0.1] * 10},
    "evaluate": {"every": 80},
    "engine": {"kind": "serial", "nodes": 1},
}
CATALOGS = {
    "strategy": strategies.get_catalog(),
    "strategy.correction": corrections.get_catalog(),
    "strategy.server_optimizer": server.get_catalog(),
    "client.objective": objective.get_catalog(),
    "client.optimizer": optimizers.get_catalog(),
}
BASELINE = ("strategy=fedavg", "client.optimizer=sgd")
MAIN = [f"strategy={name}" for name in ("fedavg", "fedvarp", "fedstale", "fedau", "gossip")]
METHODS = [f"{key}={name}" for key, catalog in CATALOGS.items() for name in catalog]

NEEDS = {
    **{f"strategy={name}": "strategy.f" for name in ("bulyan", "krum", "multi_krum", "trimmed_mean")},
    "strategy=clustered": "strategy.after",
    "strategy=fedbuff": "server: {kind: buffered}",
    "strategy=ifca": "strategy.clusters",
    "strategy=scaffnew": "participation.kind",
    "strategy=stock": "strategy.flower",
    "strategy.correction=scaffnew": "participation.kind",
    "strategy.server_optimizer=amplify": "server_optimizer.period",
}
"""The methods that are refused, with the key that each needs."""
BEHIND = {
    "strategy=focus": "as published, it sums the clients' gradients, so its step is too long at FedAvg's rate",
    "strategy=qfedavg": "it divides its step by an estimate of the curvature, which makes the step short",
    "client.optimizer=adam": "PyTorch's rate of 0.001 suits deep networks, and is slow for these few local steps",
    "client.optimizer=adamw": "as for adam",
}
"""The methods that end over ten points behind FedAvg, with the reason."""


def train(method, folder):
    key, name = method.split("=")
    run = fedsim.run(SCENARIO, out=folder / "run", **{key.replace(".", "__"): name})
    assert run.status == "completed"
    with np.load(run.folder / "params.npz") as arrays:
        return np.concatenate([arrays[name].ravel() for name in arrays.files]), run.final["test_accuracy"]


@pytest.fixture(scope="module")
def fedavg(tmp_path_factory):
    return train(BASELINE[0], tmp_path_factory.mktemp("fedavg"))


def test_the_lists_name_only_methods_that_exist_and_none_of_the_main_five():
    assert {*NEEDS, *BEHIND} <= {*METHODS} - {*MAIN}
    assert all(CATALOGS.values())


@pytest.mark.parametrize(
    "method",
    [
        pytest.param(one, marks=pytest.mark.slow if one in MAIN else pytest.mark.full)
        for one in METHODS
        if one not in BASELINE
    ],
)
def test_a_plain_name_changes_the_weights_and_learns_or_is_refused(method, fedavg, tmp_path):
    if method in NEEDS:
        with pytest.raises(ScenarioError, match=NEEDS[method]):
            train(method, tmp_path)
        return
    weights, accuracy = train(method, tmp_path)
    assert weights.shape != fedavg[0].shape or np.abs(weights - fedavg[0]).max() > 1e-3
    assert accuracy > 0.3
    assert (accuracy < fedavg[1] - 0.1) == (method in BEHIND), (accuracy, fedavg[1])
