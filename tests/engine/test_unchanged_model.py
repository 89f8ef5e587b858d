"""A run reports the rounds that cannot move its model, and patience does not count them."""

import json
import re

import pytest

import fedsim
from fedsim.engine.run.run import resume
from fedsim.scenario import load
from fedsim.scenario.checks.warnings import find_warnings

BASE = {
    "name": "pause",
    "engine": {"kind": "serial"},
    "rounds": 12,
    "data": {"dataset": "digits", "clients": 3},
    "model": {"name": "linear"},
}
NIGHTS = {"kind": "schedule", "cohorts": [[0, 1, 2]] * 2 + [[]] * 4}
COSINE = {"kind": "cosine", "rounds": 4}


@pytest.fixture
def run(tmp_path):
    return lambda out="run", **changes: fedsim.run(BASE | changes, out=tmp_path / out)


def warned_keys(caplog):
    """Return the keys of the warnings that came during training. Validation's begin with a location."""
    return [found[1] for message in caplog.messages if (found := re.match(r"([\w.]+): warning: ", message))]


@pytest.mark.parametrize(
    ("changes", "key"),
    [
        (
            {"strategy": {"name": "mifa", "init": "wait"}, "participation": {"kind": "schedule", "cohorts": [[0, 1]]}},
            "strategy.init",
        ),
        ({"client": {"schedule": COSINE}}, "client.schedule"),
        ({"client": {"lr": 0}, "rounds": 1}, "client.lr"),
        ({"strategy": {"name": "fedavg", "server_lr": 0}, "rounds": 1}, "strategy.server_lr"),
        ({"strategy": {"name": "fedavg", "server_schedule": COSINE}}, "strategy.server_schedule"),
        ({"participation": {"kind": "schedule", "cohorts": [[0]] + [[]] * 11}}, "participation"),
        (
            {
                "strategy": {"name": "gossip", "mean_of": "active"},
                "participation": {"kind": "schedule", "cohorts": [[0, 1]] + [[]] * 11},
            },
            "participation",
        ),
    ],
)
@pytest.mark.slow
def test_each_cause_is_reported_once(run, caplog, changes, key):
    assert "unchanged" in run(**changes).summary
    assert warned_keys(caplog) == [key]


@pytest.mark.parametrize(
    "changes",
    [
        {"participation": NIGHTS},
        {"personal": {"method": "local"}},
        {
            "strategy": {"name": "mifa", "init": "wait"},
            "participation": {"kind": "schedule", "cohorts": [[0], [1], [2]]},
        },
    ],
)
@pytest.mark.slow
def test_ordinary_pauses_are_not_reported(run, caplog, changes):
    assert "unchanged" not in run(**changes).summary
    assert not warned_keys(caplog)


def test_a_run_in_which_every_client_fails_warns_in_python_too(run, caplog):
    assert "empty" in run(rounds=2, faults={"crash": 1.0}, on_client_error="drop").summary
    assert warned_keys(caplog) == ["participation"]


def test_a_step_that_rounds_to_nothing_is_reported(run, caplog):
    run(client={"lr_decay": 1e-3})
    assert warned_keys(caplog) == ["client.lr"]


@pytest.mark.parametrize("strategy", ["fedavg", "mifa"])
@pytest.mark.slow
def test_extending_a_run_past_its_schedule_warns(run, caplog, strategy):
    short = run(rounds=4, client={"schedule": COSINE}, checkpoint={"every": 2}, strategy={"name": strategy})
    assert not warned_keys(caplog)
    resume(short.folder, rounds=6)
    assert warned_keys(caplog) == ["client.schedule"]


def test_validation_finds_the_first_round_at_a_rate_of_zero(tmp_path):
    (tmp_path / "s.yaml").write_text(json.dumps(BASE | {"client": {"schedule": COSINE}}))
    (warning,) = find_warnings(load(tmp_path / "s.yaml"))
    assert "client.schedule" in str(warning)
    assert "round 5 " in str(warning)


@pytest.mark.parametrize("strategy", ["fedavg", "gossip"])
def test_patience_outlasts_a_night(run, strategy):
    stop = {"metric": "test_loss", "patience": 2}
    assert (
        run(participation=NIGHTS, stop=stop, evaluate={"every": 1}, strategy={"name": strategy}).status == "completed"
    )


def test_an_empty_round_does_not_reach_a_target_of_the_update_norm(run):
    assert run(participation=NIGHTS, stop={"metric": "update_norm", "target": 1e-6}).status == "completed"


def test_patience_counts_only_changed_models_also_after_resuming(run):
    changes = {
        "participation": NIGHTS,
        "stop": {"metric": "test_loss", "patience": 3},
        "evaluate": {"every": 1},
        "checkpoint": {"every": 1},
        "attack": {"kind": "sign_flip", "clients": [0, 1]},
    }
    assert run(**changes).summary["rounds"] == 7
    assert resume(run("cut", rounds=4, **changes).folder, rounds=12).summary["rounds"] == 7


@pytest.mark.parametrize(("round_s", "warns"), [(1, True), (500, False), (5000, False)])
@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.slow
def test_a_run_warns_if_the_clocks_of_devices_and_trace_part(run, caplog, tmp_path, round_s, warns, is_nested):
    (tmp_path / "t.csv").write_text("client,start_s,end_s\n0,0,5\n1,0,5\n2,0,5\n")
    trace = {"kind": "trace", "file": str(tmp_path / "t.csv"), "round_s": round_s}
    participation = {"kind": "all_of", "processes": [trace]} if is_nested else trace
    run(rounds=3, participation=participation, devices={"steps_per_s": 0.01}, client={"local_steps": 5})
    key = "participation.processes.0.round_s" if is_nested else "participation.round_s"
    assert warned_keys(caplog) == [key] * warns
