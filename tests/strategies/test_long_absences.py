"""`cutoff` bounds estimated weights, and a run warns where its absence lets one update outweigh the others."""

from dataclasses import dataclass

import numpy as np
import pytest

import fedsim
from fedsim.core import Cohort, Population
from fedsim.scenario import find_warnings, from_dict
from fedsim.strategies.fedstale import FedStale

LATE = {
    "name": "late",
    "rounds": 32,
    "data": {"dataset": "quadratic", "centers": [[0.0], [1.0]]},
    "model": {"name": "point", "init": [0.0]},
    "client": {"local_steps": 1, "lr": 0.1},
    "participation": {"kind": "schedule", "cohorts": [[0]] * 29 + [[0, 1]] * 3},
    "evaluate": {"every": 32},
    "engine": {"kind": "serial"},
}
ESTIMATED = {"probabilities": "estimated"}
UNBIASED = {"normalise": "inverse_probability"}


def train(folder, **strategy):
    fedsim.run(from_dict(LATE | {"strategy": strategy}), out=folder)
    with np.load(folder / "params.npz") as arrays:
        return next(iter(arrays.values()))


@pytest.mark.parametrize("cutoff", [None, 5])
@pytest.mark.slow
def test_fedstale_without_stale_updates_equals_fedau(tmp_path, caplog, cutoff):
    stale = train(tmp_path / "a", name="fedstale", beta=0.0, cutoff=cutoff, **ESTIMATED)
    assert caplog.text.count("strategy.cutoff") == (cutoff is None)
    assert stale == train(tmp_path / "b", name="fedau", cutoff=cutoff)


@pytest.mark.parametrize(
    ("rule", "warnings"),
    [({"name": "fedau"}, 1), ({"name": "fedsteer", "core_size": 2, **ESTIMATED}, 1), ({"name": "fedstale_recent"}, 0)],
)
def test_a_large_weight_gets_no_warning_if_the_rule_divides_by_the_sum(tmp_path, caplog, rule, warnings):
    train(tmp_path / "run", cutoff=None, **rule)
    assert caplog.text.count("strategy.cutoff") == warnings


def estimate_after_absence(rule):
    state = rule.start(np.zeros(1, np.float32), Population(np.ones(2, np.int64), np.full(2, 0.5)))
    inverse = getattr(state, "inverse", state)
    for round in range(1, 13):
        inverse = inverse.update_estimate(Cohort(round, np.arange(1 + (round == 12))))
    return inverse.get_inverse_probabilities().tolist()


@pytest.mark.parametrize(
    "rule",
    [{"name": "fedavg", **UNBIASED}, {"name": "fedvarp", **UNBIASED}, {"name": "fedstale"}, {"name": "fedsteer"}],
)
def test_every_estimating_rule_takes_the_cutoff(rule):
    assert estimate_after_absence(from_dict(LATE | {"strategy": rule | ESTIMATED}).strategy) == [1, 12]
    assert estimate_after_absence(from_dict(LATE | {"strategy": rule | ESTIMATED | {"cutoff": 4}}).strategy) == [1, 4]


def test_the_cutoff_follows_a_subclass_but_not_a_change_of_strategy():
    @dataclass(frozen=True, kw_only=True)
    class Clipped(FedStale):
        cutoff: int = 4

    assert estimate_after_absence(Clipped(**ESTIMATED)) == [1, 4]
    switched = from_dict(LATE | {"strategy": {"name": "fedau", "cutoff": 4}}, ["strategy.name=fedavg"])
    assert switched.strategy.cutoff is None


@pytest.mark.parametrize(
    ("overrides", "keys"),
    [
        ([], []),
        (["memory.of=update"], []),
        (["memory.of=gradient"], []),
        (["client.lr_decay=1", "memory.of=gradient"], []),
        (["strategy={name: fedvarp}"], []),
        (["strategy={name: fedavg, cutoff: 5}"], ["strategy.cutoff"]),
    ],
)
def test_warnings_before_the_run(overrides, keys):
    scenario = LATE | {"strategy": {"name": "fedstale"}, "participation": {"kind": "full"}}
    scenario["client"] = LATE.get("client", {}) | {"lr_decay": 0.9}
    assert [one.key for one in find_warnings(from_dict(scenario, overrides))] == keys
