"""A verdict does not call a choice bracketed while an untried neighbor is far better."""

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
    study = fedsim.compare(scenario, [f"{__name__}:ShortStep"], 1, tune={"budget": 12}, parallel=1, out=tmp_path / "o")
    table = (study.folder / "table.md").read_text()
    assert "server rate open" in table
    assert "bracketed" not in table
    (label,) = study.labels
    assert study.tuning.get_verdict(label) == study.as_json()["tuning"]["verdicts"][label] == "budget spent"
    assert study.tuning.open_keys[label] == ("strategy.server_lr",)
