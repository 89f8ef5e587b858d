"""A stop condition ends a run in the same round, however the run got there."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

import fedsim
from fedsim.api import read
from fedsim.engine.run.run import execute_run, resume
from tests.faults.helpers import assert_as_undisturbed, build_scenario

pytestmark = pytest.mark.faults


class Crash(BaseException):
    """Simulates the death of the process."""


CONDITIONS: dict[str, tuple[dict[str, Any], str]] = {
    "target of an accuracy": ({"metric": "test_accuracy", "target": 0.3}, "test_accuracy"),
    "target of a loss": ({"metric": "train_loss", "target": 0.6}, "train_loss"),
    "patience": ({"metric": "update_variance", "patience": 4}, "update_variance"),
    "bytes": ({"max_bytes": 150_000}, "stop.max_bytes"),
}


@pytest.mark.parametrize(
    ("strategy", "condition"),
    [
        ("fedstale", "target of an accuracy"),
        ("fedstale", "bytes"),
        *(pytest.param("fedstale", name, marks=pytest.mark.full) for name in ("target of a loss", "patience")),
        ("gossip", "patience"),
        *(pytest.param("gossip", one, marks=pytest.mark.full) for one in CONDITIONS if one != "patience"),
    ],
)
def test_stop_condition_triggers_in_same_round_after_resume(condition: str, strategy: str, tmp_path: Path) -> None:
    stop, text = CONDITIONS[condition]
    if strategy == "gossip" and stop.get("metric") == "update_variance":
        stop = {**stop, "metric": "consensus_distance", "patience": 2}
        text = text.replace("update_variance", "consensus_distance")
    scenario = build_scenario(
        strategy, rounds=60, stop=stop, evaluate={"every": 2}, client={"local_steps": 4, "lr": 0.3}
    )
    straight = fedsim.run(scenario, out=tmp_path / "straight" / "run")
    assert straight.status == "stopped"
    assert text in straight.summary["reason"]
    assert 1 < straight.summary["rounds"] < 60
    assert straight.final["round"] == straight.summary["rounds"]

    def at(point: str, round: int) -> None:
        if (point, round) == ("record", straight.summary["rounds"]):
            raise Crash

    folder = tmp_path / "cut" / "run"
    with pytest.raises(Crash):
        execute_run(read(scenario, {}), out=folder, on_phase=at)
    (folder / "summary.json").unlink()
    assert_as_undisturbed(resume(folder), straight)
    before = {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}
    assert resume(folder, rounds=100).status == "stopped"
    assert {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()} == before


def test_final_evaluation_of_shorter_run_does_not_count_toward_patience(tmp_path: Path) -> None:
    changes = {"checkpoint": {"every": 3}, "stop": {"metric": "test_loss", "patience": 2}}
    changes["attack"] = {"kind": "sign_flip", "share": 0.9}  # The loss only rises.
    short = fedsim.run(build_scenario("fedavg", rounds=3, **changes), out=tmp_path / "short" / "run")
    straight = fedsim.run(build_scenario("fedavg", rounds=9, **changes), out=tmp_path / "straight" / "run")
    assert (straight.status, straight.summary["rounds"]) == ("stopped", 8)

    def at(point: str, round: int) -> None:
        if (point, round) == ("choose", 5):
            raise Crash

    with pytest.raises(Crash):
        resume(short.folder, rounds=9, on_phase=at)
    assert_as_undisturbed(resume(short.folder), straight)


def test_simulated_time_limit_stops_run(tmp_path: Path) -> None:
    scenario = build_scenario("fedavg", devices={}, stop={"max_virtual_s": 0.5}, rounds=1000, checkpoint=None)
    run = fedsim.run(scenario, out=tmp_path / "run")
    clock = run.rounds.query("metric == 'virtual_s'").set_index("round")["value"]
    assert run.status == "stopped"
    assert clock.iloc[-1] >= 0.5 > clock.iloc[-2]


def test_condition_met_in_last_round_counts_as_completed(tmp_path: Path) -> None:
    first = fedsim.run(build_scenario("fedavg", stop={"max_bytes": 150_000}, rounds=100), out=tmp_path / "a")
    last = first.summary["rounds"]
    assert (
        fedsim.run(build_scenario("fedavg", stop={"max_bytes": 150_000}, rounds=last), out=tmp_path / "b").status
        == "completed"
    )
