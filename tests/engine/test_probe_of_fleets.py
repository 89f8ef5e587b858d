"""On a schedule or a trace, the probe equals a plain enumeration of the cohorts that a run meets."""

import numpy as np
import pytest

import fedsim
from fedsim.core import ScenarioError
from fedsim.run_folder.reader import read_folder
from fedsim.scenario import from_dict

CENTERS = np.array([-9.0, -4.0, 0.0, 1.0, 5.0, 20.0])
PERIOD = 12
DRAWS = 500
TOY = {
    "name": "toy",
    "rounds": PERIOD,
    "data": {"dataset": "quadratic", "centers": CENTERS[:, None].tolist()},
    "model": {"name": "point", "init": [0.0]},
    "client": {"lr": 0.5, "local_steps": 1},
    "engine": {"kind": "serial", "nodes": 1},
}
SESSIONS = [(0, 0, 120), (1, 0, 13), (1, 50, 63), (2, 20, 93), (3, 80, 113), (4, 30, 33), (4, 40, 43), (5, 100, 120)]
TRACE = {"kind": "trace", "file": "log.csv", "round_s": 10}
DEALT = TRACE | {"assign": "random", "offset_s": "random"}
SPEEDS = {"steps_per_s": [0.1, 0.2, 1, 2, 3, 0.15]}


def schedule(*cohorts):
    return {"kind": "schedule", "cohorts": [*cohorts]}


FLEETS = {
    "schedule": {"participation": schedule([0, 1], [], [5], [2, 3, 4])},
    "groups in step": {
        "groups": {
            "a": {"size": 3, "participation": schedule([0], [])},
            "b": {"participation": schedule([2], [0], [2], [1])},
        }
    },
    "one pass": {"participation": TRACE | {"cycle": False}},
    "dealt": {"participation": DEALT},
    "dealt otherwise": {"participation": DEALT, "seed": 4},
    "dealt in a group": {"groups": {"a": {"size": 1}, "b": {"participation": DEALT}}},
    "deadline": {"participation": TRACE, "devices": SPEEDS | {"deadline_s": 8}},
    "deadline alone": {"devices": SPEEDS | {"deadline_s": 8}},
    "invite": {"participation": TRACE | {"select": {"size": 1}}, "devices": SPEEDS | {"invite": 6}},
    "dropouts": {"participation": TRACE | {"dropouts": True}},
    "timed dropouts": {"participation": TRACE | {"dropouts": True}, "devices": SPEEDS},
}


@pytest.fixture(autouse=True)
def _write_log(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "log.csv").write_text("client,start_s,end_s\n" + "".join(f"{k},{a},{b}\n" for k, a, b in SESSIONS))


@pytest.mark.slow
@pytest.mark.parametrize("changes", FLEETS.values(), ids=FLEETS)
def test_the_probe_equals_an_enumeration_of_one_period(changes):
    plain = fedsim.run(TOY | changes, out="plain")
    vectors = read_folder(plain.folder).vectors
    cohorts = [vectors[round]["participants"] for round in range(1, PERIOD + 1)]
    updates = np.array([0.5 * CENTERS[cohort].mean() if len(cohort) else 0.0 for cohort in cohorts])
    errors = updates - 0.5 * CENTERS.mean()
    # The run ends long before the trace does, and its model stays at 0.
    probe = {"every": 2, "draws": DRAWS, "family": ["fedavg"]}
    run = fedsim.run(TOY | changes, rounds=2, probe=probe, strategy={"name": "fedavg", "server_lr": 0}, out="probed")
    found = run.summary["probe"]["this"]
    assert found["variance"] == pytest.approx(updates.var(), abs=4 * found["error"] + 1e-9)
    assert np.sqrt(found["bias2"]) == pytest.approx(abs(errors.mean()), abs=4 * updates.std() / np.sqrt(DRAWS) + 1e-6)
    assert read_folder(run.folder).values[2]["probe_update_error"] == pytest.approx(errors[1] ** 2, rel=1e-5)


def test_the_probe_changes_no_bit_and_resumes():
    devices = SPEEDS | {"deadline_s": 9, "jitter": 0.5, "invite": 1.2}
    scenario = TOY | {"participation": DEALT | {"dropouts": True}, "devices": devices, "strategy": "fedvarp"}
    probe = {"every": 3, "draws": 5, "family": ["fedavg"]}
    plain = fedsim.run(scenario, out="plain").summary
    probed = fedsim.run(scenario, probe=probe, out="probed").summary
    assert all(plain[key] == probed[key] for key in ("params_sha256", "schedule_hash", "final"))
    fedsim.run(scenario, probe=probe, rounds=4, checkpoint={"every": 4}, out="half")
    assert fedsim.resume("half", rounds=PERIOD).summary["probe"] == probed["probe"]


def test_the_error_of_the_update_includes_that_of_old_updates():
    changes = {"participation": schedule([*range(6)], [0]), "strategy": {"name": "mifa", "server_lr": 2}, "rounds": 2}
    values = read_folder(fedsim.run(TOY | changes, probe={"every": 1, "draws": 2}, out="run").folder).values
    assert values[1]["probe_update_error"] == pytest.approx(0, abs=1e-12)
    # Five of the six updates are from the model at 0, which has since moved to the mean.
    assert values[2]["probe_update_error"] == pytest.approx((5 / 6 * 0.5 * CENTERS.mean()) ** 2, rel=1e-5)


@pytest.mark.parametrize(
    "changes",
    [
        {"devices": {"deadline_s": 1, "late": "partial"}},
        {"participation": TRACE, "server": {"kind": "buffered", "buffer": 2, "concurrency": 4}, "strategy": "fedbuff"},
    ],
)
def test_partial_work_and_replayed_buffers_are_refused(changes):
    with pytest.raises(ScenarioError, match="probe: "):
        from_dict(TOY | changes | {"probe": {"every": 1}})
