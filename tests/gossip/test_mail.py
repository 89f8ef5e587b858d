"""The models that wait for absent clients in asynchronous gossip."""

from pathlib import Path

import numpy as np
import pytest

import fedsim
from fedsim.clients.gossip.state import load_inbox
from fedsim.core import EnvironmentInfo, ScenarioError
from fedsim.engine.gossip import loop
from fedsim.participation.departures import Departures, find_last_rounds
from fedsim.participation.processes.full import FullParticipationProcess
from fedsim.participation.processes.trace import Trace
from fedsim.participation.training_limits import ProcessWithTrainingLimits
from fedsim.scenario import from_dict
from tests.combinations.cases import Result, change
from tests.gossip.test_specification import QUADRATIC

GROUPS = {"kind": "groups", "groups": [{"process": "full", "size": 2}, {"process": "full", "leaves_at": 4}]}
MAIL = QUADRATIC | {
    "rounds": 20,
    "strategy": {"name": "gossip", "topology": "complete", "asynchronous": {"delay": {"kind": "constant", "ticks": 1}}},
    "participation": {"kind": "schedule", "cohorts": [[0, 1]] * 20 + [[0, 1, 2]]},
    "checkpoint": {"every": 20},
    "engine": {"kind": "serial", "nodes": 3},
}


def list_waiting_rounds(result):
    """Return when the models were sent that client 2 stores. They include those that a repeated round 20 needs."""
    return sorted({sent for sent, _ in load_inbox(next(result.run.folder.glob("checkpoints/*20")), 2)})


@pytest.mark.slow
def test_mail_for_a_client_that_has_left_is_dropped_and_no_result_changes(run, monkeypatch, caplog):
    dropped = run(MAIL, {"participation": GROUPS})
    assert "max_waiting" not in caplog.text
    monkeypatch.setattr(loop, "find_last_rounds", lambda process: np.full(process.num_clients, np.inf))
    kept = run(MAIL, {"participation": GROUPS})
    assert list_waiting_rounds(dropped) == [19, 20]
    assert list_waiting_rounds(kept) == list(range(3, 21))
    assert dropped.find_different_arrays(kept) == []
    for metric in ("messages_delivered", "messages_in_flight", "bytes_down", "virtual_s"):
        assert dropped.read(metric) == kept.read(metric)


def test_run_warns_once_when_mail_piles_up(run, caplog):
    assert list_waiting_rounds(run(MAIL)) == list(range(1, 21))
    assert caplog.text.count("strategy.asynchronous.max_waiting") == 1


@pytest.mark.slow
def test_max_waiting_keeps_the_newest_models_also_across_a_resume(run):
    keys = {"strategy.asynchronous.max_waiting": 4}
    half, whole = run(MAIL, keys), run(MAIL, keys | {"rounds": 21})
    assert list_waiting_rounds(half) == [17, 18, 19, 20]
    assert whole.find_different_arrays(Result(fedsim.resume(half.run.folder, rounds=21))) == []


def test_max_waiting_must_let_the_buffer_fill():
    with pytest.raises(ScenarioError) as error:
        from_dict(change(MAIL, {"strategy.asynchronous": {"buffer": 3, "max_waiting": 1}}))
    assert [problem.key for problem in error.value.problems] == ["strategy.asynchronous.max_waiting"]


@pytest.mark.parametrize(
    "participation",
    [
        GROUPS,
        GROUPS | {"select": {"size": 2}},
        {"kind": "all_of", "processes": [GROUPS, {"kind": "schedule", "cohorts": [[1, 2]]}]},
        {"kind": "schedule", "cohorts": [[0], [], [2]]},
        {"kind": "trace", "file": "trace.csv", "round_s": 2, "offset_s": 1, "cycle": False},
        {"kind": "trace", "file": "trace.csv", "round_s": 2},
    ],
    ids=lambda participation: participation["kind"],
)
def test_no_client_is_present_after_its_last_round(participation, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("trace.csv").write_text("client,start_s,end_s\n0,0,2\n0,6,9.5\n2,0,5\n")
    process = from_dict(MAIL | {"participation": participation}).participation.process(EnvironmentInfo(1, 3))
    last, seen = find_last_rounds(process), np.zeros(3)
    for round in range(1, 41):
        seen[process.cohort(round)] = round
    assert (seen <= last).all()
    np.testing.assert_array_equal(last < 10, seen < 10)


@pytest.mark.parametrize(("round_s", "offset_s"), [(0.1, 0), (0.3, 0.1), (0.7, 0), (1, 0)])
def test_client_has_left_right_after_its_last_round_of_a_trace(round_s, offset_s, tmp_path):
    file = tmp_path / "trace.csv"
    file.write_text("client,start_s,end_s\n" + "".join(f"{i},0,{(i + 2) / 10}\n" for i in range(90)))
    process = Trace(file=str(file), round_s=round_s, offset_s=offset_s, cycle=False).process(EnvironmentInfo(1, 90))
    departures = Departures(process)
    for round in range(1, 95):
        np.testing.assert_array_equal(np.flatnonzero(~departures.find_departed(round)), process.cohort(round))


def test_client_with_a_spent_budget_has_left_also_if_no_round_was_drawn():
    process = ProcessWithTrainingLimits(FullParticipationProcess(3), np.array([2, 3, 1]))
    assert Departures(process).find_departed(3).tolist() == [True, False, True]
