"""Tuning spends no trial on an option that has no effect."""

from dataclasses import dataclass

import pytest

import fedsim
from fedsim.scenario import from_dict
from fedsim.strategies.gossip import Gossip
from fedsim.study.tuning.planning import build_tuning_grid
from fedsim.study.tuning.tuning_options import HyperparameterTuningOptions
from tests.plugins.test_every_hook import BASE

CUTOFF = {"strategy.cutoff": (2, 5)}


@dataclass(frozen=True, kw_only=True)
class Plain(Gossip):
    knob: int = 1


@dataclass(frozen=True, kw_only=True)
class Own(Gossip):
    cutoff: int = 3


class Reads(Gossip):
    def adjust_gradient(self, step, gradient):
        return gradient / self.cutoff


def is_tuned(strategy, axes):
    request = HyperparameterTuningOptions(axes)
    grid = build_tuning_grid(request, {"it": from_dict(BASE | {"strategy": strategy})}, {"it": ()}, [0])
    assert bool(grid.planned_runs) != bool(grid.skip_reasons)
    return bool(grid.planned_runs)


@pytest.mark.parametrize(
    ("axes", "idle", "active"),
    [
        (CUTOFF, "gossip", {"name": "gossip", "preset": "rare"}),
        (CUTOFF, "fedavg", "fedau"),
        (CUTOFF, "fedvarp", {"name": "fedstale", "probabilities": "estimated"}),
        (CUTOFF, {"name": "fedstale", "probabilities": [0.5] * 3}, {"name": Reads}),
        (CUTOFF, {"name": Own}, {"name": Own, "balance": "intervals"}),
        (CUTOFF, {"name": Plain}, {"name": Reads}),
        ({"strategy.target": ("all", "neighbours")}, {"name": "gossip", "preset": "plain"}, "gossip"),
        ({"memory.dtype": ("float32", "bfloat16")}, "fedavg", "mifa"),
    ],
)
def test_an_option_is_tuned_only_where_it_has_an_effect(axes, idle, active):
    assert not is_tuned(idle, axes)
    assert is_tuned(active, axes)


def test_another_tuned_key_can_give_an_option_an_effect():
    assert is_tuned("gossip", CUTOFF | {"strategy.balance": ("none", "intervals")})


@pytest.mark.slow
def test_a_grid_for_fedau_leaves_gossip_its_budget(tmp_path, quick_studies):
    keys = {"compare": [{"name": "fedau", "cutoff": 50}, "gossip"], "tune": {"budget": 2, "grid": CUTOFF}}
    tuning = fedsim.compare(BASE | keys, seeds=1, parallel=1, out=tmp_path).tuning
    assert "strategy.cutoff" in tuning.best_settings_by_method["fedau"].values
    assert ("gossip", "strategy.cutoff") in tuning.skip_reasons
    assert len({trial.values["client.lr"] for trial in tuning.rank_trials("gossip")}) == 2


@pytest.mark.slow
def test_a_comparison_runs_if_nothing_is_left_to_tune(tmp_path):
    study = fedsim.compare(BASE, ["gossip"], 1, tune={"grid": CUTOFF}, parallel=1, out=tmp_path)
    assert [*study.tuning.skip_reasons] == [("gossip", "strategy.cutoff")]
