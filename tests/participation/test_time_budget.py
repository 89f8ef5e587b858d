"""No round starts after `stop.max_virtual_s`, and a branch does not jump in the log unnoticed."""

from itertools import islice

import numpy as np
import pytest

import fedsim
from fedsim.core import ScenarioError
from fedsim.engine.experiment import build_experiment
from fedsim.scenario import from_dict
from tests.engine.matrix import full_except
from tests.participation.test_pace import FAST, READY, TRACE, describe, read_times

EVENINGS = [(device, day * 1000, day * 1000 + 30) for device in range(4) for day in range(3)]
BUFFERED = {"participation": TRACE, "devices": FAST, "server": {"kind": "buffered", "buffer": 3, "round_s": 10}}
SERVERS = {"rounds": {}, "gossip": {"strategy": "gossip"}, "buffered": BUFFERED}


@pytest.fixture(autouse=True)
def _empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def limit(seconds, **sections):
    common = {"rounds": 60, "evaluate": {"every": 100}, "checkpoint": {"every": 100}}
    return describe(EVENINGS, **common | {"stop": {"max_virtual_s": seconds}} | sections)


@pytest.mark.parametrize("server", SERVERS)
def test_a_run_does_not_wait_overnight_and_continues_with_a_larger_budget(server):
    run = fedsim.run(limit(100, **SERVERS[server]), out="a")
    assert read_times(run)[-1] == 30
    assert (run.summary["status"], run.final["round"]) == ("stopped", run.summary["rounds"])
    assert "max_virtual_s" in run.summary["reason"]
    assert "gave_up" not in run.summary
    with pytest.raises(ScenarioError, match="max_virtual_s"):
        fedsim.branch("a", out="same", stop__max_virtual_s=1000)
    longer = fedsim.run(limit(1001, **SERVERS[server]), out="b")
    assert 1000 < read_times(longer)[-1] <= 1010
    branch = fedsim.branch("a", out="c", stop__max_virtual_s=1001)
    assert branch.summary["params_sha256"] == longer.summary["params_sha256"]
    assert fedsim.resume("a", rounds=70).summary["rounds"] == run.summary["rounds"]


def test_no_round_runs_if_the_first_would_start_too_late():
    run = fedsim.run(limit(100, participation=READY | {"offset_s": 50}), out="a")
    assert (run.summary["status"], run.summary["rounds"]) == ("stopped", 0)


@pytest.mark.slow
@pytest.mark.parametrize("seed", full_except(range(4), 0, 1))
def test_looking_ahead_changes_no_step_of_a_buffered_server(seed):
    rng = np.random.default_rng(seed)
    devices = {"steps_per_s": rng.uniform(0.2, 1, 4).tolist(), "jitter": 0.3, "up_bytes_per_s": 50}
    sections = BUFFERED | {"devices": devices, "seed": seed, "uplink": {"codec": "topk", "k": 4}}
    budgeted = fedsim.run(limit(1500, **sections), out="a")
    free = fedsim.run(limit(1500, **sections) | {"stop": None}, out="b")
    assert read_times(budgeted) == [time for time in read_times(free) if time < 2000]


def test_a_busy_buffered_server_completes_the_step_in_which_the_budget_ends():
    scenario = limit(4.5, **BUFFERED | {"participation": "full", "server": {"kind": "buffered", "buffer": 12}})
    steps = islice(build_experiment(from_dict(scenario)).arrival_schedule.steps(), 1)
    assert read_times(fedsim.run(scenario, out="a")) == [step.time_s for step in steps] == pytest.approx([6])


def test_a_recorded_schedule_may_end_with_the_run():
    server = {"kind": "buffered", "arrivals": [[[0, 0]], [[1, 0]]]}
    run = fedsim.run(limit(100, participation="full", devices=FAST, server=server, rounds=2), out="a")
    assert run.summary["status"] == "completed"


@pytest.mark.parametrize(
    ("change", "is_marked"), [({"round_s": 5}, True), ({"offset_s": 1000}, True), ({"dropouts": True}, False)]
)
def test_a_branch_that_jumps_in_the_log_is_marked(change, is_marked, caplog):
    fedsim.run(describe(EVENINGS, participation=TRACE, rounds=2, checkpoint={"every": 1}), out="a")
    branch = fedsim.branch("a", out="b", rounds=3, participation=TRACE | change)
    assert ("parent's time" in caplog.text) == is_marked
    for run in branch, fedsim.resume("b", rounds=4), fedsim.branch("b", out="c", rounds=5):
        assert ("unreliable" in run.summary["virtual_s"]) == is_marked
