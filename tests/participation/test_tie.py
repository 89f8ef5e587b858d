"""`participation.tie`: who gets which device."""

from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from scipy.stats import norm, rankdata

import fedsim
from fedsim.cli.scenario.clients import load_clients
from fedsim.core import EnvironmentInfo, ScenarioError
from fedsim.engine.experiment import build_experiment
from fedsim.participation.processes.trace import Trace
from fedsim.participation.traces.nesting import compute_time_online
from fedsim.scenario import from_dict, scenario_hash
from tests.participation.test_log_runs import VANS

DAY = 86_400
TRACE = {"kind": "trace", "file": "log.csv", "round_s": 3600, "assign": "random"}
DIGITS = {"dataset": "digits", "clients": 30, "partition": {"kind": "dirichlet", "alpha": 0.3}}
ACTIVITIES = np.array(["lying", "running", "sitting"])


@pytest.fixture(autouse=True)
def _a_log_of_60_devices(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    lengths = np.random.default_rng(0).integers(1000, DAY, (60, 4))
    rows = [(k, day * DAY, day * DAY + length) for (k, day), length in np.ndenumerate(lengths)]
    pd.DataFrame(rows, columns=["client", "start_s", "end_s"]).to_csv("log.csv", index=False)


def describe(tie=1, rare_classes=None, **sections):
    participation = TRACE | {"tie": tie, "rare_classes": rare_classes}
    return {"name": "tie", "rounds": 3, "data": DIGITS, "model": "linear", "participation": participation} | sections


def save_users():
    generator = np.random.default_rng(1)
    users = np.repeat(np.arange(12), 40)
    codes = np.concatenate([generator.choice(3, 40, p=generator.dirichlet([1] * 3)) for _ in range(12)])
    frame = pd.DataFrame({"user": users, "x": generator.normal(size=480), "activity": ACTIVITIES[codes]})
    frame = frame.assign(pulse=generator.normal(size=12)[users] + frame.x, moves=codes % 2, rests=1 * (codes > 0))
    frame.assign(code=codes).to_csv("users.csv", index=False)
    return {"dataset": "table", "path": "users.csv", "client": "user", "features": ["x"]}


def assign(counts, seed=0, **keys):
    trace = Trace(file="log.csv", round_s=3600, assign="random", **keys)
    return trace.process(EnvironmentInfo(seed, len(counts), lambda: counts))


def is_ordered_by(scores, shares):
    return bool((np.subtract.outer(scores, scores) * np.subtract.outer(shares, shares) >= -1e-12).all())


def list_targets(data):
    return np.split(data.y[data.order], data.offsets[1:-1])


@pytest.mark.parametrize("clients", [20, 60, 150])
def test_a_full_tie_orders_the_same_devices_and_copies_by_the_labels(clients):
    counts = np.random.default_rng(clients).integers(1, 30, (clients, 4))
    plain, tied = assign(counts), assign(counts, tie=1, rare_classes=(0, 2))
    scores = counts[:, [1, 3]].sum(axis=1) / counts.sum(axis=1)
    assert is_ordered_by(scores, tied.compute_shares())
    assert not is_ordered_by(scores, plain.compute_shares())
    assert sorted(zip(tied.devices, tied.shifts_s, strict=True)) == sorted(
        zip(plain.devices, plain.shifts_s, strict=True)
    )


def test_each_seed_draws_an_order_of_the_classes():
    counts = np.eye(3, dtype=np.int64)[np.arange(30) % 3]
    orders = set()
    for seed in range(30):
        shares = assign(counts, seed, tie=1).compute_shares()
        ranks = rankdata(shares @ counts)
        assert is_ordered_by(counts @ ranks, shares)
        orders.add(tuple(ranks))
    assert len(orders) == 6


@pytest.mark.parametrize("tie", [0, 0.3, 0.5, 0.8])
def test_the_normal_scores_correlate_by_the_tie(tie):
    counts = np.column_stack([np.arange(1, 101), np.arange(100, 0, -1)])
    shares = [assign(counts, seed, tie=tie, rare_classes=(1,)).compute_shares() for seed in range(40)]
    scores = norm.ppf((rankdata([counts[:, 0], *shares], axis=1) - 0.5) / 100)
    assert np.corrcoef(scores)[0, 1:].mean() == pytest.approx(tie, abs=0.05)


def test_no_tie_is_the_random_assignment_and_a_tiny_one_is_close_to_it():
    counts = np.random.default_rng(0).integers(1, 30, (150, 4))
    assert np.array_equal(assign(counts, tie=1e-9).devices, assign(counts).devices)
    assert np.array_equal(assign(counts, tie=0, rare_classes=(1,)).devices, assign(counts).devices)
    assert scenario_hash(from_dict(describe(0))) == scenario_hash(from_dict(describe(participation=TRACE)))


def test_classes_are_named_as_in_the_data():
    experiment = build_experiment(from_dict(describe(1, ["Running"], data=save_users() | {"label": "activity"})))
    scores = [np.mean(y != 1) for y in list_targets(experiment.data)]
    assert is_ordered_by(scores, compute_time_online(experiment.process))


def test_a_regression_orders_by_the_mean_target():
    experiment = build_experiment(
        from_dict(describe(data=save_users() | {"label": "pulse"}, model="linear-regression"))
    )
    scores = [y.mean() for y in list_targets(experiment.data)]
    assert np.array_equal(rankdata(scores), rankdata(compute_time_online(experiment.process)))


def test_groups_share_the_order_of_the_classes():
    alone = compute_time_online(build_experiment(from_dict(describe())).process)
    groups = {name: {"size": 15, "participation": TRACE | {"tie": 1}} for name in "ab"}
    grouped = build_experiment(from_dict(describe(participation="full", groups=groups)))
    shares = compute_time_online(grouped.process)
    assert is_ordered_by(alone[:15], shares[:15])
    assert is_ordered_by(alone[15:], shares[15:])


def test_all_methods_and_commands_meet_the_same_devices():
    participation = TRACE | {"tie": 0.8, "select": {"size": 30}}
    scenario = from_dict(describe(participation=participation, task={"ignore_index": 3}))
    expected = build_experiment(scenario).process.cohort(12)
    other = build_experiment(
        from_dict(describe(participation=participation, task={"ignore_index": 3}, server={"examples": 900}))
    )
    assert np.array_equal(other.process.cohort(12), expected)
    assert np.array_equal(scenario.participation.process(other.environment_info).cohort(12), expected)
    assert np.array_equal(scenario.participation.process(load_clients(scenario)[1]).cohort(12), expected)


@pytest.mark.parametrize(
    ("data", "keys", "key"),
    [
        ({"label": ["moves", "rests"]}, {}, "tie"),
        ({"label": "pulse"}, {"rare_classes": [1]}, "rare_classes"),
        ({"label": "activity"}, {"rare_classes": ["flying"], "tie": 0}, "rare_classes"),
        ({"label": "activity"}, {"rare_classes": [0]}, "rare_classes"),
        ({"label": "activity"}, {"rare_classes": ACTIVITIES.tolist()}, "rare_classes"),
        ({"label": "activity"}, {"assign": None}, "tie"),
        ({"label": "activity"}, {"tie": 1.5}, "tie"),
    ],
)
def test_a_tie_without_a_meaning_is_refused(data, keys, key):
    with pytest.raises(ScenarioError, match=rf"participation\.{key}:"):
        fedsim.run(describe(data=save_users() | data, participation=TRACE | {"tie": 1} | keys), out="run")
    assert not Path("run/rounds.csv").exists()


def test_data_without_labels_and_a_server_without_data_are_refused():
    data = {"dataset": "quadratic", "centers": [[0.0], [2.0]]}
    with pytest.raises(ScenarioError, match=r"participation\.tie:"):
        build_experiment(from_dict(describe(data=data, model={"name": "point", "init": [0.0]})))
    with pytest.raises(ScenarioError, match=r"participation\.tie:"):
        from_dict(describe()).participation.process(EnvironmentInfo(0, 30))


@pytest.mark.slow
@pytest.mark.parametrize("pace", ["fixed", "ready"])
def test_hosts_and_a_resumed_run_have_the_same_bits(pace, two_hosts):
    scenario = describe(
        rounds=8,
        data=DIGITS | {"clients": 60},
        participation=VANS | {"tie": 0.8, "pace": pace, "select": {"size": 5}},
        evaluate={"held_out": 0.2, "clients": "all"},
        engine={"kind": "serial", "nodes": 2},
    )
    serial = fedsim.run(scenario, out="serial")
    untied = fedsim.run(scenario, participation__tie=0, out="untied")
    assert serial.summary["params_sha256"] != untied.summary["params_sha256"]
    fedsim.run(scenario | {"rounds": 3, "checkpoint": {"every": 1}}, out="short")
    for run in fedsim.resume("short", rounds=8), fedsim.run(scenario | {"engine": two_hosts | {"nodes": 2}}, out="b"):
        assert run.summary["params_sha256"] == serial.summary["params_sha256"]
