"""What holds for every selector."""

import numpy as np
import pytest

import fedsim
from fedsim.core import EnvironmentInfo
from fedsim.participation import schedule_hash
from fedsim.participation.processes.bernoulli import Bernoulli
from tests.engine.matrix import full_except
from tests.selection.conftest import CLASSIFIER, PLUGINS, SelectedRun

pytestmark = pytest.mark.slow

PROBABILITIES = CLASSIFIER["participation"]["probabilities"]
AVAILABILITY = Bernoulli(probabilities=tuple(PROBABILITIES)).process(EnvironmentInfo(0, 10))
SELECTORS = {
    "oldest": {"how": "oldest"},
    "power_of_choice": {"how": "power_of_choice"},
    "batch": {"how": "power_of_choice", "loss": "batch"},
    "last": {"how": "power_of_choice", "loss": "last"},
    "oort": {"how": "oort", "exploration": 0.4},
    "optimal": {"how": "optimal"},
    "plugin": {"how": f"{PLUGINS}:LowestLoss", "noise": 0.5},
}
# The clients keep state, which neither a question nor a resume may disturb.
BASE = CLASSIFIER | {
    "seed": 0,
    "strategy": {"name": "fedstale", "probabilities": PROBABILITIES},
    "personal": {"method": "fedper"},
    "uplink": {"codec": "topk", "k": 0.5, "feedback": "ef14"},
    "evaluate": {"every": 3},
    "checkpoint": {"every": 3},
}


def select(name, size=2):
    return {"participation.select": {**SELECTORS[name], "size": size}}


@pytest.mark.parametrize("name", full_except(SELECTORS, 0, 1, 4, 5))
def test_cohorts_are_available_and_survive_a_replay_and_a_resume(name, run):
    whole = run(BASE, select(name))
    for round, cohort in enumerate(whole.cohorts, 1):
        available = AVAILABILITY.cohort(round)
        assert np.isin(cohort, available).all()
        assert whole.read("num_available")[round] == len(available)
        assert name == "optimal" or len(cohort) == min(2, len(available))
    assert (whole.summary["schedule_hash"] == schedule_hash(AVAILABILITY, 6)) == (name != "oldest")
    places = np.bincount([client for cohort in whole.cohorts for client in cohort], minlength=10)
    assert [whole.summary["final"][f"places_by_tenth.{k}"] for k in range(10, 0, -1)] == [*places / places.sum()]
    assert whole.summary["final"]["never_selected"] == (places == 0).sum()

    replayed = run(BASE, {"participation": {"kind": "schedule", "file": str(whole.folder / "cohorts.npz")}})
    assert (whole.find_different_arrays(replayed) == []) == (name != "optimal")

    resumed = SelectedRun(fedsim.resume(run(BASE, select(name) | {"rounds": 3}).folder, rounds=6))
    assert (whole.find_differences(resumed), whole.cohorts) == ([], resumed.cohorts)
    assert whole.summary["files"]["cohorts.npz"] == resumed.summary["files"]["cohorts.npz"]


def test_enough_places_give_the_bits_of_no_selection(run):
    base = CLASSIFIER | {"rounds": 3, "strategy": BASE["strategy"]}
    plain = run(base, {})
    for number, name in enumerate(SELECTORS):
        result = run(base, select(name, 10 + number % 2))
        assert plain.find_different_arrays(result) == [], name
        assert [result.read(key) for key in ("bytes_down", "bytes_up")] == [
            plain.read("bytes_down"),
            plain.read("bytes_up"),
        ]


@pytest.mark.full
@pytest.mark.usefixtures("quick_hosts")
@pytest.mark.parametrize("name", ["power_of_choice", "oort", "optimal"])
def test_the_choices_do_not_depend_on_the_hosts(name, run):
    serial, parallel = (
        run(BASE, select(name) | keys) for keys in ({}, {"engine.kind": "processes", "engine.hosts": 2})
    )
    assert (serial.find_differences(parallel), serial.cohorts) == ([], parallel.cohorts)


@pytest.mark.parametrize("name", ["power_of_choice", "optimal"])
def test_attackers_that_always_come_are_added_and_held_out_clients_take_no_place(name, run):
    keys = {
        "participation": {"kind": "full"},
        "attack": {"kind": "alie", "clients": [0], "presence": "always", "z": 1.0},
        "evaluate": {"held_out": 0.3, "clients": "all"},
        "strategy": BASE["strategy"],
        "rounds": 3,
    }
    result = run(CLASSIFIER, keys | select(name))
    assert all(cohort[0] == 0 and (name == "optimal" or len(cohort) == 3) for cohort in result.cohorts)
    assert set(result.read("num_available").values()) == {7}


def test_a_client_that_fails_under_optimal_is_reported(run):
    keys = {"strategy": BASE["strategy"], "faults.crash": 0.4, "on_client_error": "drop", "rounds": 3}
    plain, result = run(CLASSIFIER, keys), run(CLASSIFIER, keys | select("optimal"))
    assert result.read("num_crashed") == plain.read("num_crashed") != dict.fromkeys((1, 2, 3), 0)
