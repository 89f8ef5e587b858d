"""Where an untried neighbor of a choice is far better, the margin and the marks in the details show it."""

import json
from dataclasses import dataclass

import pytest

import fedsim
from fedsim.core import LinearSum, Rule


@dataclass(frozen=True, kw_only=True)
class ShortStep(Rule):
    """A method that needs a larger server rate, and whose clients do badly above a rate of 0.05."""

    def start(self, params, population):
        return population

    def ask(self, state, cohort):
        return {"mean": LinearSum(state.weights[cohort.clients])}

    def step(self, state, cohort, sums):
        return state, sums["mean"] * 4 * min(1.0, 0.05 / state.local_training.lr) ** 1.5


@pytest.mark.slow
def test_a_failure_at_a_larger_client_rate_does_not_close_the_server_rate(tmp_path, quick_studies):
    scenario = {
        "name": "short",
        "rounds": 20,
        "data": {"dataset": "digits", "clients": 4, "test_split_seed": 0},
        "model": "linear",
        "client": {"local_steps": 1, "batch_size": 64, "lr": 0.05},
        "engine": {"kind": "serial", "nodes": 1},
    }
    study = fedsim.compare(
        scenario, [f"{__name__}:ShortStep"], 1, tune={"budget": 4, "search": "climb"}, parallel=1, out=tmp_path / "o"
    )
    details = (study.folder / "comparison.html").read_text()
    assert "server rate open" in details
    assert "bracketed" not in details
    (label,) = study.labels
    assert study.tuning.margins[label] > 0.01
    assert study.tuning.get_verdict(label) == study.as_json()["tuning"]["verdicts"][label] == "budget spent"
    assert study.tuning.open_keys[label] == ("strategy.server_lr",)


def tune_quadratic(folder, tune):
    """Tune a client rate whose best value is 1, from a start of 0.5."""
    scenario = {
        "name": "toy",
        "rounds": 3,
        "data": {"dataset": "quadratic", "centers": [[0.0], [2.0]]},
        "model": {"name": "point", "init": [4.0]},
        "client": {"local_steps": 1, "lr": 0.5},
        "engine": {"kind": "serial", "nodes": 1},
    }
    return fedsim.compare(scenario, [{"name": "fedavg", "server_lr": 1.0}], 1, tune=tune, parallel=1, out=folder)


def test_values_that_a_search_stepped_over_are_listed_until_it_tries_them(tmp_path, quick_studies):
    coarse = tune_quadratic(tmp_path, {"budget": 3})
    untried = [{"client.lr": 0.25}, {"client.lr": 1.0}]
    assert coarse.tuning.get_verdict("fedavg") == "bracketed"
    assert list(coarse.tuning.untried["fedavg"]) == untried
    assert json.loads((tmp_path / "comparison.json").read_text())["tuning"]["untried"] == {"fedavg": untried}
    assert "bracketed, with untried values" in (tmp_path / "comparison.html").read_text()
    assert "bracketed" not in (tmp_path / "table.md").read_text()

    fine = tune_quadratic(tmp_path, {"budget": 5})
    assert fine.tuning.best_settings_by_method["fedavg"].values == {"client.lr": 1.0}
    assert fine.tuning.get_verdict("fedavg") == "bracketed"
    assert "untried" not in fine.as_json()["tuning"]


@pytest.mark.parametrize(
    ("tune", "verdict"), [({"grid": {"client.lr": [0.125, 0.5, 2.0]}}, "bracketed"), ({"budget": 2}, "budget spent")]
)
def test_a_fixed_grid_and_an_open_key_get_no_note_on_untried_values(tmp_path, quick_studies, tune, verdict):
    study = tune_quadratic(tmp_path, tune)
    assert (study.tuning.get_verdict("fedavg"), study.tuning.untried) == (verdict, {})
