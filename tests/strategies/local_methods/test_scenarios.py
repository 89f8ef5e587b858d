"""The local methods in scenarios: their names, their errors, and what they cost."""

import numpy as np
import pytest

from fedsim.core import ScenarioError
from fedsim.engine.experiment import build_experiment
from fedsim.engine.run.memory_capacity import estimate_client_state_size
from fedsim.scenario import from_dict
from fedsim.scenario.paper_names import find_method_parts, format_method_name
from tests.combinations.cases import change
from tests.strategies.local_methods.conftest import MODULE, TABLE

DIGITS = {"name": "digits", "rounds": 2, "data": {"dataset": "digits", "clients": 4}, "model": "mlp"}
REJECTED = [
    ({"model": "linear", "client.objective": "moon"}, "client.objective.name"),
    ({"model": {"name": "mlp", "hidden": []}, "strategy": "feddecorr"}, "strategy.name"),
    ({"model": "linear", "personal": "fedproto"}, "personal.method"),
    ({"task.loss": "mse", "client.objective": "fedlc"}, "client.objective.name"),
    ({"client.work": "zeroth_order", "client.sam_rho": 0.1}, "client.sam_rho"),
    ({"strategy": "fedvarp", "personal": "fedproto"}, "strategy"),
    ({"strategy": {"name": "fedsam", "sam_rho": 0.2}, "client.sam_rho": 0.1}, "strategy.name"),
    ({"strategy": "fedcm", "client.optimizer": "adam"}, "client.optimizer"),
    ({"client.objective": {"name": "moon", "temperature": 0}}, "client.objective.temperature"),
]


@pytest.mark.parametrize(("keys", "key"), REJECTED)
def test_meaningless_scenarios_are_rejected(keys, key):
    with pytest.raises(ScenarioError) as caught:
        from_dict(change(DIGITS, keys))
    assert key in [problem.key for problem in caught.value.problems]


@pytest.mark.parametrize("name", ["moon", "fedlc", "fedrs", "fedntd", "feddecorr", "fedsam", "fedcm", "fedproto"])
@pytest.mark.slow
def test_batched_and_sequential_training_agree(name, run):
    keys = {"personal" if name == "fedproto" else "strategy": name, "engine": {"kind": "serial", "nodes": 1}}
    keys |= {"data.partition": {"kind": "dirichlet", "alpha": 0.2}, "client": {"local_steps": 2, "batch_size": 8}}
    batched, single = (run(DIGITS, keys | {"client.lane": lane}).arrays for lane in (4, 1))
    for key, array in batched.items():
        np.testing.assert_allclose(array, single[key], atol=1e-5, err_msg=key)


@pytest.mark.slow
def test_features_can_be_named(run):
    keys = {"model.name": f"{MODULE}:EndsInNorm", "on_client_error": "drop"}
    for layer in (None, "missing"):
        with pytest.raises(ScenarioError, match="feature_layer"):
            run(TABLE, keys | {"client.objective": {"name": "moon", "feature_layer": layer}})
    named = run(TABLE, keys | {"client.objective": {"name": "moon", "feature_layer": "head"}})
    assert named.find_different_arrays(run(TABLE, keys))


def test_every_method_has_its_name_under_compare():
    strategies = ["moon", "fedlc", "fedrs", "fedntd", "feddecorr", "fedsam", "fedcm", "fedacg", "qfedavg"]
    scenario = from_dict(DIGITS | {"compare": [*strategies, "per_fedavg", {"name": "fedproto", "over": "stored"}]})
    assert [rule.name for rule in scenario.compare] == strategies
    names = [format_method_name(find_method_parts(variant.scenario)) for variant in scenario.origin.variants]
    assert names == ["Per-FedAvg", "FedProto (over = stored)"]
    assert format_method_name(find_method_parts(from_dict(DIGITS | {"strategy": "moon"}))) == "MOON (μ = 1)"


@pytest.mark.slow
def test_moon_stores_one_model_for_each_client_seen(run, tmp_path):
    rare = {"strategy": "moon", "data.clients": 100, "participation": {"kind": "bernoulli", "probabilities": 0.1}}
    for rounds, seen in ((2, 19), (5, 41)):
        experiment = build_experiment(from_dict(change(DIGITS, rare | {"rounds": rounds})))
        estimate = estimate_client_state_size(experiment, tmp_path)
        assert (estimate.num_clients, estimate.bytes_per_client) == (seen, 4 * experiment.trainer.layout.size)
    for rounds in (1, 2):
        run(TABLE, {"strategy": "moon", "rounds": rounds, "checkpoint": {"every": 1}, "engine.nodes": 1})
    sizes = [sum(file.stat().st_size for file in tmp_path.glob(f"run{k}/**/*previous*")) for k in (0, 1)]
    assert 0 < sizes[0] < sizes[1]


@pytest.mark.slow
def test_two_gradients_take_twice_the_simulated_time(run):
    devices = {"devices": {"steps_per_s": [1.0, 1.0]}}
    cases = ({}, {"strategy": "fedsam"}, {"personal": "per_fedavg"})
    plain, sam, meta = (run(TABLE, devices | keys).read("virtual_s")[3] for keys in cases)
    assert sam == meta == pytest.approx(2 * plain, abs=1e-3)
