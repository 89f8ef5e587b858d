"""The settings under `tune.trials` never replace the values that are being tried."""

import pytest

from fedsim.core import ScenarioError
from fedsim.scenario import from_dict
from fedsim.study.tuning.planning import build_tuning_grid
from fedsim.study.tuning.tuning_options import read_tuning_request

TOY = {
    "name": "toy",
    "rounds": 2,
    "data": {"dataset": "quadratic", "centers": [[0.0], [2.0]]},
    "model": {"name": "point", "init": [4.0]},
}


def plan(tune):
    scenario = from_dict(TOY | {"tune": tune})
    return build_tuning_grid(read_tuning_request(scenario), {"a": scenario}, {"a": ()}, [0])


@pytest.mark.parametrize("tune", [{"budget": 4}, {"grid": {"client.lr": [0.1, 0.2]}}])
def test_tuned_key_under_trials_is_rejected(tune):
    with pytest.raises(ScenarioError, match=r"client\.lr.*trials"):
        plan(tune | {"trials": {"client.lr": 0.3}})


def test_section_under_trials_keeps_the_tried_values():
    grid = plan({"grid": {"client.lr": [0.1, 0.2]}, "trials": {"client": {"local_steps": 3, "lr": 0.3}}})
    clients = [run.scenario.client for run in grid.planned_runs]
    assert [(client.lr, client.local_steps) for client in clients] == [(0.1, 3), (0.2, 3)]
