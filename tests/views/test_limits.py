"""What limits a result is stored with the run, and shown once beside the result."""

import json
from pathlib import Path

import pandas as pd
import pytest

import fedsim
from tests.views.studies import BASE, call, study, unwrap

pytestmark = pytest.mark.slow

DEADLINE = {
    "participation": {"kind": "full"},
    "devices": {"steps_per_s": {"law": "two_level", "high": 100, "low": 1}, "deadline_s": 1},
}
UNSCORED = {"data": BASE["data"] | {"test_per_client": 0.0033}, "evaluate": {"clients": "all", "every": 2}}
"""The smaller clients get no test example, which limits the result."""


@pytest.fixture(autouse=True)
def _work_in_an_empty_folder(tmp_path, monkeypatch, quick_studies):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("strategy", ["fedavg", "gossip"])
def test_a_resumed_run_stores_what_a_whole_run_does(strategy):
    scenario = BASE | DEADLINE | UNSCORED | {"strategy": strategy, "checkpoint": {"every": 2}}
    whole = fedsim.run(scenario, out="whole").summary
    fedsim.run(scenario, rounds=2, out="parts")
    call("resume", "parts", "--rounds=4")
    resumed = json.loads(Path("parts/summary.json").read_text())
    late = pd.read_csv("whole/rounds.csv").num_late.sum()
    assert (
        whole["attendance"]
        == resumed["attendance"]
        == {"late": late, "invited": 24, "never_contributed": 3, "clients": 6}
    )
    assert whole["limits"] == resumed["limits"] != {}


def test_a_run_ends_with_its_late_replies_and_unused_clients():
    Path("s.yaml").write_text(json.dumps(BASE | DEADLINE))
    printed = call("run", "s.yaml")
    assert all(text in printed for text in ("12 of 24", "deadline", "3 of 6"))


def test_a_comparison_shows_each_limit_once_also_if_it_trains_nothing(caplog):
    keys = DEADLINE | UNSCORED | {"compare": ["fedavg", "gossip"]}
    for _ in range(2):
        printed = unwrap(study("compare", keys, "--seeds=2", "--details"))
        for text in ("12 of 24", "3 of 6", "no test example"):
            assert (printed + caplog.text).count(text) == printed.partition("Result of")[2].count(text) == 1
    assert "12 of 24" in call("table", "out")
    fedsim.compare("trial.yaml", seeds=2, out="out")
    assert caplog.text.count("no test example") == 1
