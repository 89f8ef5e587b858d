"""Runs on a log: dropouts, time online, warnings, and equal bits."""

import json
import runpy
from pathlib import Path

import numpy as np
import pytest

import fedsim
from fedsim.analysis.frames import read_rounds_csv
from fedsim.cli import main
from fedsim.core import ScenarioError
from fedsim.engine.experiment import build_experiment
from fedsim.engine.run.flower_app import parse_participation
from fedsim.scenario import from_dict

SHIPPED = Path(__file__).parents[2] / "scenarios/traces"
TRACE = {"kind": "trace", "file": "log.csv", "round_s": 10}
LEAVING = TRACE | {"dropouts": True}
VANS = LEAVING | {
    "file": str(SHIPPED / "fleet-log.csv"),
    "columns": {"client": "vehicle", "start": "parked", "end": "left"},
    "round_s": 7200,
    "between": ["2024-03-04", "2024-03-09"],
    "assign": "random",
    "offset_s": "random",
}


@pytest.fixture(autouse=True)
def _empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def describe(ends, clients=None, **sections):
    """Return a scenario in which device k is online from 0 to `ends[k]`."""
    Path("log.csv").write_text("client,start_s,end_s\n" + "".join(f"{k},0,{end}\n" for k, end in enumerate(ends)))
    return {
        "name": "log",
        "rounds": 3,
        "data": {"dataset": "digits", "clients": clients or len(ends)},
        "model": {"name": "linear"},
        "client": {"local_steps": 2},
        "participation": LEAVING,
        "engine": {"kind": "serial", "nodes": 2},
    } | sections


@pytest.mark.parametrize("strategy", ["fedvarp", "fedau", "scaffold", "gossip"])
def test_a_dropout_costs_its_download_and_changes_nothing_else(strategy):
    # Device 1 stays exactly one round, and the log ends within round 3.
    scenario = describe([4, 10, 15, 25, 25], strategy={"name": strategy})
    replies = {"kind": "schedule", "cohorts": [[1, 2, 3, 4], [3, 4], [3, 4]]}
    run, absent = fedsim.run(scenario, out="a"), fedsim.run(scenario | {"participation": replies}, out="b")
    assert run.summary["params_sha256"] == absent.summary["params_sha256"]
    rows, expected = read_rounds_csv("a"), read_rounds_csv("b")
    assert rows["num_dropped_out"].tolist() == [1, 1, 0]
    assert "num_dropped_out" not in expected
    for name in ("bytes_up", "cohort_size", "num_lost", "num_crashed"):
        assert rows[name].tolist() == expected[name].tolist()
    assert (rows["bytes_down"] / expected["bytes_down"]).tolist() == (
        [1] * 3 if strategy == "gossip" else [1.25, 1.5, 1]
    )


def test_a_device_must_stay_for_its_own_time_before_the_fastest_are_kept():
    devices = {"steps_per_s": [2 / seconds for seconds in (1, 2, 3, 4, 8, 9)], "deadline_s": 6, "invite": 3}
    run = fedsim.run(describe([0.5, 2.5, 30, 30, 7, 30], devices=devices, rounds=1), out="a")
    assert run.clients["participations"].tolist() == [0, 1, 1, 0, 0, 0]
    assert read_rounds_csv("a")[["num_dropped_out", "num_late", "num_surplus"]].to_numpy().tolist() == [[2, 1, 1]]


@pytest.mark.parametrize(
    "sections",
    [
        {"groups": {"vans": {"clients": [3, 1], "participation": LEAVING}, "rest": {}}, "participation": "full"},
        {"groups": {"vans": {"clients": [3, 1]}, "rest": {"participation": "full"}}},
    ],
)
def test_only_the_group_on_the_log_drops_out(sections):
    clients = fedsim.run(describe([5, 15, 5, 30], **sections), out="a").clients
    assert clients["participations"].tolist() == [3, 1, 3, 3]
    assert clients["availability"].tolist() == [1, 0.5, 1, 1]


def test_a_device_must_stay_while_the_selector_waits_for_answers():
    trace = LEAVING | {"select": {"how": "power_of_choice", "size": 2}}
    scenario = describe([9000, 15, 15], participation=trace, devices={"steps_per_s": [0.01, 1, 1]}, rounds=1)
    assert fedsim.run(scenario, out="a").clients["participations"].tolist()[1:] == [0, 0]


def test_dropouts_are_refused_where_they_have_no_meaning():
    server = {"kind": "buffered", "buffer": 1, "round_s": 10}
    for sections in ({}, {"participation": "full", "groups": {"all": {"participation": LEAVING}}}):
        with pytest.raises(ScenarioError, match="dropouts"):
            from_dict(describe([5, 30], server=server, **sections))
    with pytest.raises(ScenarioError, match="dropouts"):
        parse_participation(str(LEAVING), 2, 0)


def test_time_online_defines_the_rarest_tenth_and_strategies_are_not_told():
    ends = [100 - 10 * k for k in range(10)]
    scenario = describe(ends, participation=TRACE | {"select": {"size": 3}}, evaluate={"clients": "all"})
    run = fedsim.run(scenario, out="a")
    assert run.clients["availability"].tolist() == [end / 100 for end in ends]
    assert "probability" not in run.clients
    assert np.float32(run.final["client_accuracy_p1"]) == run.clients["accuracy"][9]
    assert build_experiment(from_dict(scenario)).population.probabilities is None


@pytest.mark.parametrize(
    ("ends", "sections", "warns"),
    [
        ([30] * 8, {"participation": TRACE | {"select": {"size": 1}}}, False),
        ([30] * 7, {"participation": TRACE}, True),
        ([30] * 7, {"participation": TRACE, "server": {"kind": "buffered", "buffer": 2, "round_s": 10}}, True),
        ([30] * 7 + [5], {"strategy": "gossip"}, True),
        ([30] * 7 + [5], {"devices": {"steps_per_s": 1}}, False),
    ],
)
def test_a_run_warns_if_the_log_leaves_out_over_a_fifth(ends, sections, warns, caplog):
    fedsim.run(describe(ends, 10, **sections), out="a")
    assert ("of 10 clients never train" in caplog.text) == warns


@pytest.mark.parametrize(
    ("strategy", "words"), [("fedvarp", "stored updates"), ({"name": "gossip", "mean_of": "all"}, "mean_of")]
)
@pytest.mark.parametrize("rounds", [6, 7])
def test_departures_are_reported_if_the_run_ends_before_the_trace_repeats(strategy, words, rounds, caplog):
    fedsim.run(describe([10, 10, 60, 60], participation=TRACE, strategy=strategy, rounds=rounds), out="a")
    assert (words in caplog.text) == (rounds == 6)


@pytest.mark.slow
@pytest.mark.parametrize(("offset", "end"), [(0, 90), ("random", 90), ("random", 30)])
def test_a_comparison_says_if_all_seeds_replay_the_same_days(offset, end, quick_studies, capsys):
    scenario = describe([20, end], participation=TRACE | {"offset_s": offset}, compare=["fedavg", "fedau"])
    Path("s.yaml").write_text(json.dumps(scenario))
    assert main(["compare", "s.yaml", "--seeds", "2", "--parallel", "1"]) == 0
    printed = capsys.readouterr().out
    assert ("offset_s" in printed, "whole period" in printed) == (offset == 0, end == 30)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["fedvarp", {"name": "gossip", "preset": "rare"}])
def test_hosts_and_an_extended_run_have_the_same_bits(strategy, two_hosts):
    groups = {"depots": {"size": 3}, "vans": {"participation": VANS}}
    scenario = describe([1], 60, participation="full", groups=groups, strategy=strategy, rounds=8)
    serial = fedsim.run(scenario, out="serial")
    fedsim.run(scenario | {"rounds": 3, "checkpoint": {"every": 1}}, out="short")
    dropouts = read_rounds_csv("serial")["num_dropped_out"]
    assert dropouts.sum() > 0
    for run in fedsim.resume("short", rounds=8), fedsim.run(scenario | {"engine": two_hosts | {"nodes": 2}}, out="b"):
        assert run.summary["params_sha256"] == serial.summary["params_sha256"]
        assert np.array_equal(read_rounds_csv(run.folder)["num_dropped_out"], dropouts)


@pytest.mark.slow
def test_the_shipped_scenario_is_fitted_and_compared(quick_studies, capsys):
    scenario = str(SHIPPED / "fleet-log.yaml")
    assert main(["participation", "fit", scenario, "--kind", "markov"]) == 0
    assert "poor" in capsys.readouterr().out
    assert main(["compare", scenario, "--parallel=1", "--seeds=2", "--set=rounds=4"]) == 0


def test_the_shipped_log_is_what_its_script_writes():
    assert runpy.run_path(str(SHIPPED / "simulate_log.py"))["simulate_log"]() == (SHIPPED / "fleet-log.csv").read_text()
