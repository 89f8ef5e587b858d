"""The bias and variance that a fleet reports, and the meaning of other keys beside its groups."""

from dataclasses import dataclass

import numpy as np
import pytest

import fedsim
from fedsim.core import Dot, LinearSum, Rule
from fedsim.engine.experiment import build_experiment
from fedsim.scenario import from_dict
from fedsim.scenario.checks.warnings import find_warnings
from tests.engine.matrix import full_except

NOISE = np.random.default_rng(0).normal(size=40)
PARTIAL = {"deadline_s": 1, "late": "partial"}


def quadratic(centers, rounds, init=0.0, **changes):
    return {
        "name": "fleet",
        "rounds": rounds,
        "data": {"dataset": "quadratic", "centers": [[float(center)] for center in centers]},
        "model": {"name": "point", "init": [init]},
        "evaluate": {"every": rounds},
        "engine": {"kind": "serial", "nodes": 1},
    } | changes


def uniform(size):
    return {"kind": "uniform", "size": size}


def read(run, metric):
    return run.rounds[run.rounds["metric"] == metric]["value"].to_numpy()


def read_model(run):
    (model,) = run.client_params(0).values()
    return model.item()


STRATA = {"groups": {name: {"size": 20, "participation": uniform(5)} for name in ("east", "west")}}
JOINERS = {
    "participation": {"kind": "bernoulli", "probabilities": 0.95},
    "groups": {"early": {"size": 20}, "late": {"joins_at": 80}},
}


@pytest.mark.parametrize("changes", [STRATA, JOINERS], ids=["fixed numbers", "late joiners"])
def test_the_variance_is_that_of_the_updates_of_a_model_that_stands_still(changes, tmp_path):
    scenario = quadratic(np.repeat([2, 8], 20) + 0.3 * NOISE, 240, strategy={"name": "fedavg", "server_lr": 1e-9})
    run = fedsim.run(scenario | changes, out=tmp_path / "run")
    assert "unreliable" not in run.summary["sampling_variance"]
    assert 0.67 < read(run, "sampling_variance")[80:].mean() / read(run, "update_norm")[80:].var() < 1.5


FEW_STEPS = {"groups": {"fast": {"size": 2}, "slow": {"client": {"local_steps": 1}}}}
WORK = {
    "steps": FEW_STEPS,
    "partial": {
        "groups": {"fast": {"size": 2}, "slow": {"devices": {"steps_per_s": 2.2}}},
        "devices": PARTIAL | {"jitter": 0.3},
    },
    "momentum": FEW_STEPS | {"client": {"local_steps": 4, "lr": 0.002, "momentum": 0.8}},
}


@pytest.mark.slow
@pytest.mark.parametrize("work", ["steps", "partial", pytest.param("momentum", marks=pytest.mark.full)])
@pytest.mark.parametrize("rule", full_except(["fedavg", "fednova", "fedau", "fedstale"], "fedavg", "fedstale"))
def test_the_influences_predict_where_the_model_settles(rule, work, tmp_path):
    strategy = {"name": rule, "server_lr": 3} | ({"probabilities": [1, 1, 0.5, 0.5]} if rule == "fedstale" else {})
    cohorts = {"kind": "schedule", "cohorts": [[0, 1, 2], [0, 1, 3]]}
    scenario = quadratic([0, 0, 10, 10], 200, strategy=strategy, participation=cohorts)
    run = fedsim.run(scenario | {"client": {"local_steps": 4, "lr": 0.003}} | WORK[work], out=tmp_path / "run")
    share = run.final["group_weight.slow"]
    assert read_model(run) == pytest.approx(10 * share, abs=0.15)
    assert read(run, "objective_tv")[-1] == pytest.approx(0.5 - share)


@pytest.mark.parametrize("momentum", [0.0, 0.9])
@pytest.mark.parametrize("rule", ["fedavg", "fedvarp", "fednova"])
def test_only_fednova_is_unbiased_under_unequal_steps(rule, momentum, tmp_path):
    scenario = quadratic([0, 0, 10, 10], 3, strategy=rule, client={"local_steps": 2, "momentum": momentum})
    run = fedsim.run(scenario | FEW_STEPS, out=tmp_path / "run")
    assert read(run, "objective_tv") == pytest.approx(0 if rule == "fednova" else 0.5 - 1 / (3 + momentum))


def test_a_stored_update_counts_the_steps_that_made_it_also_after_a_resume(tmp_path):
    # With a tiny rate, each coordinate of the model adds up the gradients of one client.
    scenario = quadratic([], 12, strategy="fedvarp", participation=uniform(2), checkpoint={"every": 6}) | {
        "data": {"dataset": "quadratic", "centers": np.eye(4).tolist()},
        "model": {"name": "point", "init": [0.0] * 4},
        "client": {"local_steps": 8, "lr": 1e-6},
        "devices": PARTIAL | {"steps_per_s": 4, "jitter": 0.6},
        "groups": {name: {"size": 1} for name in "abcd"},
    }
    fedsim.run(scenario, rounds=6, out=tmp_path / "run")
    run = fedsim.resume(tmp_path / "run", rounds=12)
    (model,) = run.client_params(0).values()
    assert [run.final[f"group_weight.{name}"] for name in "abcd"] == pytest.approx(model / model.sum(), abs=1e-4)


@pytest.mark.parametrize(
    ("strategy", "leaves_at", "changes", "count"),
    [
        ("fedvarp", 2, {}, 1),
        ("fedvarp", 2, {"server": {"kind": "buffered", "buffer": 4, "round_s": 0.01}}, 1),
        ({"name": "median", "over": "stored"}, 2, {}, 1),
        ("fedvarp", 5, {}, 0),
        ("fedavg", 2, {}, 0),
        ({"name": "fedstale", "beta": 0, "probabilities": "estimated"}, 2, {}, 0),
    ],
)
def test_a_run_warns_once_if_it_applies_the_updates_of_departed_clients(
    strategy, leaves_at, changes, count, tmp_path, caplog
):
    groups = {"stay": {"size": 2}, "go": {"leaves_at": leaves_at}}
    fedsim.run(quadratic([0, 0, 10, 10], 4, strategy=strategy, groups=groups, **changes), out=tmp_path / "run")
    assert sum("stored updates" in message for message in caplog.messages) == count


def test_a_spent_privacy_budget_is_a_departure(tmp_path, caplog):
    privacy = {"kind": "local", "clip": 1.0, "noise": 2.0, "delta": 1e-5, "budget": 6.0}
    fedsim.run(quadratic([0, 10], 12, strategy="fedvarp", privacy=privacy), out=tmp_path / "run")
    assert sum("left for good" in message for message in caplog.messages) == 1


def test_clusters_count_partial_work(tmp_path):
    scenario = quadratic([], 1, strategy={"name": "ifca", "clusters": 2}, client={"local_steps": 4}) | {
        "data": {"dataset": "digits", "clients": 4},
        "model": {"name": "linear"},
        "devices": PARTIAL | {"steps_per_s": [1.5, 9, 2.5, 1.5]},
    }
    assert read(fedsim.run(scenario, out=tmp_path / "run"), "objective_tv").item() == pytest.approx(0.25)


def attend(groups, rounds, **devices):
    scenario = quadratic(range(40), rounds, participation=uniform(10), groups=groups, devices={"invite": 1.5} | devices)
    environment = build_experiment(from_dict(scenario)).create_participation_simulator()
    return [environment.compute_round_attendance(round) for round in range(1, rounds + 1)]


@pytest.mark.parametrize("change", [{"leaves_at": 5}, {"joins_at": 5}, {"participation": "full"}], ids=str)
def test_invite_keeps_its_count_beside_a_group(change):
    groups = {"few": {"size": 2} | change, "rest": {}}
    assert {len(one.participants) for one in attend(groups, 9, jitter=0.3)} == {10}


def test_a_group_with_its_own_size_keeps_it_and_the_round_waits_for_it():
    groups = {
        "slow": {"size": 5, "participation": uniform(4), "devices": {"steps_per_s": 0.1}},
        "fast": {"participation": uniform(6)},
    }
    for one in attend(groups, 3):
        assert np.bincount(one.scheduled >= 5).tolist() == [5, 9]
        assert np.bincount(one.participants >= 5).tolist() == [4, 6]
        assert one.arrivals.seconds >= 10


def test_ties_in_speed_favor_no_group():
    rounds = attend({"first": {"size": 10}, "middle": {}, "last": {"size": 10}}, 200, steps_per_s=5)
    counts = np.bincount(np.concatenate([one.participants for one in rounds]) // 10)
    assert counts == pytest.approx([500] * 4, rel=0.12)


@pytest.mark.parametrize("key", ["joins_at", "leaves_at"])
def test_a_scenario_says_if_uniform_draws_clients_that_are_not_there(key):
    def list_keys(participation):
        scenario = quadratic(range(8), 9, participation=participation, groups={"a": {"size": 4, key: 5}, "b": {}})
        return [problem.key for problem in find_warnings(from_dict(scenario))]

    assert list_keys(uniform(3)) == [f"groups.a.{key}"]
    assert not list_keys({"kind": "full", "select": {"size": 3}})


ABSENT = quadratic([0] * 4, 2, 1.0, strategy="fedpbc", client={"local_steps": 10, "lr": 0.1}) | {
    "participation": {"kind": "schedule", "cohorts": [[0], [1, 2, 3]]},
    "devices": PARTIAL | {"steps_per_s": [9, 0.5, 1.5, 3.5]},
}


def test_partial_work_limits_absent_clients(tmp_path):
    assert fedsim.run(ABSENT, out=tmp_path / "run").final["distance"] == pytest.approx((0.9**2 + 0.9**6) / 2)


@pytest.mark.slow
@pytest.mark.parametrize(
    "scenario",
    [ABSENT, quadratic(NOISE, 6, devices={"deadline_s": 1, "steps_per_s": 1.5, "jitter": 0.5}) | STRATA],
    ids=["absent", "strata"],
)
def test_worker_processes_give_the_same_bits(scenario, two_hosts, tmp_path):
    serial, parallel = (
        fedsim.run(scenario | {"engine": engine | {"nodes": 2}}, out=tmp_path / engine["kind"]).summary
        for engine in ({"kind": "serial"}, two_hosts)
    )
    assert serial["params_sha256"] == parallel["params_sha256"]
    assert serial["sampling_variance"] == parallel["sampling_variance"]


@dataclass(frozen=True, kw_only=True)
class Trend(Rule):
    stored_vectors = ("trend",)
    linear = False
    also: str = "nothing"

    def after_training(self, lane, trained):
        return {"trend": (lane.stored["trend"] + trained.delta) / 2}

    def start(self, params, population):
        return ()

    def ask(self, state, cohort):
        ones = np.ones(len(cohort))
        further = {"nothing": {}, "norms": {"norms": Dot(ones)}, "update": {"update": LinearSum(ones)}}
        return {"trend": LinearSum(ones, of="trend")} | further[self.also]

    def step(self, state, cohort, sums):
        return state, sums["trend"] / max(1, len(cohort))


@pytest.mark.parametrize(("also", "vectors"), [("nothing", 1), ("norms", 1), ("update", 2)])
def test_a_rule_pays_bytes_and_time_only_for_the_vectors_that_it_requests(also, vectors, tmp_path):
    scenario = quadratic([0, 1, 2], 1, devices={"up_bytes_per_s": 0.04})
    run = fedsim.run(scenario, strategy=Trend(also=also), out=tmp_path / "run")
    assert read(run, "bytes_up").item() == 3 * 4 * vectors
    assert read(run, "virtual_s").item() == pytest.approx(100 * vectors, abs=1)
