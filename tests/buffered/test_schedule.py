"""The schedule of a buffered server: its conventions, its file, and impossible schedules."""

from __future__ import annotations

from itertools import islice

import numpy as np
import pytest
import yaml

import fedsim
from fedsim.api import read
from fedsim.cli import main
from fedsim.core import ScenarioError
from fedsim.engine.experiment import build_experiment
from fedsim.participation.buffered import simulated_schedule
from fedsim.participation.buffered.arrival_schedule import hash_arrival_schedule
from fedsim.study.inspection.resource_estimates import estimate_run_resources

LOGNORMAL = {"steps_per_s": {"law": "lognormal", "median": 1, "sigma": 1}, "jitter": 0.3}


def scenario(clients=3, *, server=None, **more):
    return {
        "name": "schedule",
        "rounds": 8,
        "data": {"dataset": "quadratic", "centers": [[float(k)] for k in range(clients)]},
        "model": {"name": "point", "init": [1.0]},
        "client": {"local_steps": 1, "lr": 0.1},
        "strategy": {"name": "fedbuff"},
        "engine": {"kind": "serial"},
        "server": {"kind": "buffered", **(server or {})},
    } | more


def steps(settings, count):
    return list(islice(build_experiment(read(settings, {})).arrival_schedule.steps(), count))


def pairs(settings, count):
    return [[(job.client, job.version) for job in step.arrived] for step in steps(settings, count)]


def metric(run, name):
    return run.rounds.query("metric == @name")["value"].tolist()


def test_equally_fast_clients_arrive_in_order():
    assert pairs(scenario(), 6) == [[(0, 0)], [(1, 0)], [(2, 0)], [(0, 1)], [(1, 2)], [(2, 3)]]


def test_client_is_replaced_on_arrival_or_after_step():
    at_arrival, after_step = (
        pairs(scenario(2, server={"buffer": 2, "refill": when}), 2) for when in ("arrival", "step")
    )
    assert (at_arrival[1], after_step[1]) == ([(0, 0), (1, 1)], [(0, 1), (1, 1)])


def test_only_idle_available_clients_start_and_concurrency_stays_full():
    settings = scenario(12, server={"buffer": 2, "concurrency": 5, "round_s": 0.7}, devices=LOGNORMAL)
    settings |= {"participation": {"kind": "bernoulli", "probabilities": 0.3}, "faults": {"crash": 0.2}}
    process, found = build_experiment(read(settings, {})).process, steps(settings, 100)
    jobs = [job for step in found for job in step.dispatched]
    for job in jobs:
        assert job.client in process.cohort(int(job.start_s / 0.7 + 1e-9) + 1)
    for time in np.linspace(0.01, found[-1].time_s - 0.01, 300):
        busy = [job.client for job in jobs if job.start_s <= time < job.end_s]
        assert len(set(busy)) == len(busy) <= 5
        assert len(busy) == 5 or set(process.cohort(int(time / 0.7) + 1).tolist()) <= set(busy)
    assert 0.1 < np.mean([job.loss == "crash" for job in jobs]) < 0.3


@pytest.mark.slow
def test_clients_are_dispatched_equally_often():
    clients = [pair[0][0] for pair in pairs(scenario(5, server={"concurrency": 1}), 5000)]
    assert np.bincount(clients) == pytest.approx([1000] * 5, abs=100)


def test_max_staleness_drops_late_updates_and_their_versions(tmp_path):
    devices = {"steps_per_s": [1.0, 0.22]}  # Client 1 arrives after four steps.
    kept, dropped = (
        fedsim.run(scenario(2, server={"max_staleness": most}, devices=devices), out=tmp_path / str(most))
        for most in (4, 2)
    )
    assert (max(metric(kept, "staleness_max")), sum(metric(kept, "num_late"))) == (4, 0)
    assert (max(metric(dropped, "staleness_max")), sum(metric(dropped, "num_late"))) == (0, 1)
    assert metric(dropped, "cohort_size") == [1] * 8
    assert metric(dropped, "virtual_s") == pytest.approx(range(1, 9), abs=1e-3)
    assert (metric(kept, "model_versions")[:5], metric(dropped, "model_versions")[:4]) == ([1] * 5, [1, 1, 0, 0])


def test_deadline_drops_slow_client():
    found = steps(scenario(2, devices={"steps_per_s": [1.0, 0.1], "deadline_s": 2.5}), 8)
    assert {job.client for step in found for job in step.arrived} == {0}
    assert [job.end_s for step in found for job in step.dropped] == [2.5, 5.0, 7.5]


def test_buffer_fills_although_clients_crash(tmp_path):
    settings = scenario(6, server={"buffer": 3, "concurrency": 2}, faults={"crash": 0.5}, on_client_error="drop")
    run = fedsim.run(settings, out=tmp_path / "run")
    assert metric(run, "cohort_size") == [3] * 8
    assert sum(metric(run, "num_crashed")) > 8


@pytest.mark.usefixtures("quick_studies")
@pytest.mark.slow
def test_strategies_share_schedule_unless_message_sizes_differ(tmp_path):
    settings = scenario(9, server={"buffer": 2}, devices=LOGNORMAL | {"up_bytes_per_s": 2.0}, rounds=20)
    comparison = fedsim.compare(
        settings, ["fedbuff", "ace", "scaffold"], seeds=1, out=tmp_path / "compared", parallel=1
    )
    hashes = {entry.label: entry.outcome.summary["schedule_hash"] for entry in comparison.entries}
    assert hashes["fedbuff"] == hashes["ace"] != hashes["scaffold"]


@pytest.mark.slow
def test_saved_and_listed_schedules_reproduce_run(tmp_path, capsys):
    settings = scenario(9, server={"buffer": 2, "concurrency": 6, "max_staleness": 3}, devices=LOGNORMAL, rounds=15)
    settings |= {"data": {"dataset": "digits", "clients": 9}, "model": {"name": "linear"}, "on_client_error": "drop"}
    (tmp_path / "timed.yaml").write_text(yaml.safe_dump(settings | {"faults": {"message_loss": 0.2}}))
    assert main(["schedule", str(tmp_path / "timed.yaml"), "--out", str(tmp_path / "schedule.npz")]) == 0
    timed = fedsim.run(tmp_path / "timed.yaml", out=tmp_path / "timed")
    assert timed.summary["schedule_hash"] in capsys.readouterr().out
    server = {"kind": "buffered", "file": str(tmp_path / "schedule.npz")}
    replayed = fedsim.run(settings | {"server": server, "devices": None}, out=tmp_path / "replayed")
    for key in ("schedule_hash", "params_sha256"):
        assert replayed.summary[key] == timed.summary[key]
    for name in ("virtual_s", "num_lost", "num_late", "bytes_down"):
        assert metric(replayed, name) == metric(timed, name)
    listed = build_experiment(
        read(settings | {"server": {"kind": "buffered", "arrivals": pairs(tmp_path / "timed.yaml", 15)}}, {})
    )
    assert hash_arrival_schedule(listed.arrival_schedule, 15).hexdigest() == timed.summary["schedule_hash"]
    with pytest.raises(ScenarioError, match="rounds"):
        build_experiment(read(settings | {"server": server, "rounds": 16}, {}))


@pytest.mark.parametrize("damage", ["client", "version", "step_s", "truncated", "absent", "population"])
def test_damaged_schedule_file_is_rejected(damage, tmp_path):
    file = tmp_path / "schedule.npz"
    (tmp_path / "timed.yaml").write_text(yaml.safe_dump(scenario()))
    main(["schedule", str(tmp_path / "timed.yaml"), "--out", str(file)])
    with np.load(file) as stored:
        arrays = dict(stored)
    if damage in arrays:
        np.savez(
            file,
            **arrays
            | {damage: {"client": arrays["client"][::-1], "version": arrays["version"] + 3, "step_s": 1}[damage]},
        )
    elif damage == "truncated":
        file.write_bytes(file.read_bytes()[:500])
    elif damage == "absent":
        file.unlink()
    with pytest.raises(ScenarioError, match=r"server\.file"):
        build_experiment(read(scenario(4 if damage == "population" else 3, server={"file": str(file)}), {}))


IMPOSSIBLE = [
    ("server.arrivals", scenario(server={"arrivals": [[[0, 0]], [[1, 2]]]}, rounds=2)),
    ("server.arrivals", scenario(server={"arrivals": [[[3, 0]]]}, rounds=1)),
    ("server.arrivals", scenario(server={"buffer": 1, "arrivals": [[[0, 0], [1, 0]]]}, rounds=1)),
    ("server.buffer", scenario(server={"buffer": 2, "arrivals": [[[0, 0]]]}, rounds=1)),
    ("rounds", scenario(server={"arrivals": [[[0, 0]]]})),
    ("server.concurrency", scenario(server={"concurrency": 4})),
    ("server.buffer", scenario(server={"buffer": 3, "concurrency": 2, "refill": "step"})),
    (
        "server.buffer",
        scenario(server={"buffer": 2, "refill": "step"}, participation={"kind": "schedule", "cohorts": [[1]]}),
    ),
    ("server.buffer", scenario(participation={"kind": "schedule", "cohorts": [[]]})),
    ("server.buffer", scenario(devices={"steps_per_s": 1.0, "deadline_s": 0.5})),
    ("faults.crash", scenario(faults={"crash": 1.0}, on_client_error="drop")),
    ("devices.invite", scenario(devices={"invite": 1.5})),
    ("strategy.probabilities", scenario(strategy={"name": "fedstale"})),
    ("strategy.probabilities", scenario(strategy={"name": "fedstale"}, server={"arrivals": [[[0, 0]]]}, rounds=1)),
    *(("strategy.name", scenario(strategy={"name": name})) for name in ("gossip", "scaffnew", "fedawe")),
    ("strategy.relative_threshold", scenario(strategy={"name": "fedstale_async", "relative_threshold": True})),
]


@pytest.mark.parametrize(("key", "settings"), IMPOSSIBLE)
def test_impossible_scenario_is_rejected_before_training(key, settings, tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(simulated_schedule, "MAX_EVENTS_WITHOUT_UPDATE", 100)
    (tmp_path / "bad.yaml").write_text(yaml.safe_dump(settings))
    assert main(["run", str(tmp_path / "bad.yaml"), "--out", str(tmp_path / "run")]) == 2
    assert key in capsys.readouterr().err
    assert not (tmp_path / "run" / "rounds.csv").exists()


LATE_START = {"kind": "schedule", "cohorts": [[]] * 9 + [[1]]}
TRACE = {"kind": "trace", "file": "trace.csv", "round_s": 60}


@pytest.mark.parametrize(
    ("settings", "code", "key"),
    [
        (scenario(participation={"kind": "schedule", "cohorts": [[]]}), 2, "server.buffer"),
        (scenario(devices={"steps_per_s": 1.0, "deadline_s": 0.5}), 2, "server.buffer"),
        (scenario(participation=LATE_START), 0, None),  # The first step waits for round 10.
        (scenario(participation=TRACE), 0, "participation.round_s"),
        (scenario(participation=TRACE, server={"round_s": 60}), 0, None),
        (scenario(server={"arrivals": [[[0, 0]]]}, rounds=1, devices={"deadline_s": 1e-9}), 0, "devices.deadline_s"),
        (scenario(server={"kind": "rounds"}, strategy={"name": "ca2fl"}), 0, "strategy.name"),
    ],
)
def test_validate_reports_settings_that_do_not_fit_the_server(settings, code, key, tmp_path, capsys):
    (tmp_path / "trace.csv").write_text("client,start_s,end_s\n0,0,600\n1,0,300\n2,120,600\n")
    (tmp_path / "scenario.yaml").write_text(yaml.safe_dump(settings))
    assert main(["validate", str(tmp_path / "scenario.yaml")]) == code
    assert [line.split(": ")[1] for line in capsys.readouterr().err.splitlines()] == ([key] if key else [])


def test_plan_predicts_number_of_model_versions(tmp_path):
    settings = scenario(20, server={"buffer": 2, "concurrency": 12}, devices=LOGNORMAL, rounds=40)
    need = next(
        need
        for need in estimate_run_resources(read(settings, {}), probe_rounds=0).requirements
        if need.name == "model versions"
    )
    kept = max(metric(fedsim.run(settings, out=tmp_path / "run"), "model_versions")[:-1])
    assert need.nbytes == 4 * (kept + 1) <= 4 * 13


def test_default_server_does_not_change_scenario_hash():
    from fedsim.scenario import scenario_hash

    buffered = scenario() | {"strategy": {"name": "fedavg"}}
    absent = {key: value for key, value in buffered.items() if key != "server"}
    assert scenario_hash(read(absent | {"server": {"kind": "rounds"}}, {})) == scenario_hash(read(absent, {}))
    assert scenario_hash(read(buffered, {})) != scenario_hash(read(absent, {}))
