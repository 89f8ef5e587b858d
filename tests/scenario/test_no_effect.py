"""A method or an attack that cannot act is refused, because its run would be FedAvg under another name."""

import numpy as np
import pytest

from fedsim.core import ScenarioError
from fedsim.engine.experiment import build_experiment
from fedsim.scenario import from_dict

BASE = {"name": "s", "rounds": 2, "data": {"dataset": "digits", "clients": 5}, "model": "linear"}
IDLE = [
    ("strategy.name", {"strategy": "fedbuff"}),
    ("strategy.inner.name", {"strategy": {"name": "ifca", "clusters": 2, "inner": "fedbuff"}}),
    ("compare.1.name", {"compare": ["fedavg", "fedbuff"]}),
    ("attack.share", {"attack": {"kind": "sign_flip", "share": 0.1}}),
    ("strategy.f", {"strategy": {"name": "krum", "f": 0.1}}),
    ("strategy.f", {"strategy": {"name": "trimmed_mean", "f": 0}}),
    ("compare.1.f", {"compare": ["fedavg", {"name": "multi_krum", "f": 0}]}),
]


@pytest.mark.parametrize(("key", "changes"), IDLE)
def test_validation_names_the_key(key, changes):
    with pytest.raises(ScenarioError) as caught:
        from_dict(BASE | changes)
    assert [problem.key for problem in caught.value.problems] == [key]


@pytest.mark.parametrize(
    "changes",
    [
        {"strategy": "fedbuff", "server": {"kind": "buffered"}},
        {"attack": {"kind": "sign_flip", "share": 0.2}, "strategy": {"name": "krum", "f": 0.2}},
        {"attack": {"kind": "sign_flip", "share": 0}, "strategy": {"name": "trimmed_mean", "f": 0}},
        {"strategy": {"name": "krum", "f": 0}},
    ],
)
def test_a_method_that_acts_and_the_baseline_of_a_sweep_are_accepted(changes):
    assert from_dict(BASE | changes).rounds == 2


@pytest.mark.parametrize(
    ("key", "changes"),
    [
        ("strategy.name", {"strategy": "fedntd"}),
        ("client.objective", {"client": {"objective": "fedntd"}}),
        ("attack.share", {"attack": {"kind": "sign_flip", "share": 0.1}}),
        ("strategy.f", {"strategy": {"name": "krum", "f": 0.1}}),
    ],
)
def test_what_only_the_data_show_is_refused_before_training(key, changes, tmp_path):
    x = np.random.default_rng(0).normal(size=(40, 4)).astype("float32")
    y = (x[:, 0] > 0).astype(int)
    np.savez(tmp_path / "rows.npz", x=x, y=y, client=np.arange(40) % 4, x_test=x, y_test=y)
    data = {"dataset": "npz", "path": str(tmp_path / "rows.npz"), "partition": "natural"}
    scenario = from_dict(BASE | changes | {"data": data})
    with pytest.raises(ScenarioError, match=key):
        build_experiment(scenario)


def test_an_attack_whose_attackers_are_all_held_out_is_refused():
    scenario = BASE | {"evaluate": {"clients": "all", "held_out": 0.2}}
    (client,) = np.flatnonzero(build_experiment(from_dict(scenario)).population.held_out).tolist()
    with pytest.raises(ScenarioError, match=r"evaluate\.held_out"):
        build_experiment(from_dict(scenario | {"attack": {"kind": "sign_flip", "clients": [client]}}))
