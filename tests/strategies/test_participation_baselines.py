"""FedAWE, FedPBC, FedSteer and FedStale with one beta per client: traces, the authors' results, and all engines."""

import json
from dataclasses import replace
from itertools import product
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import save_file

import fedsim
from fedsim.conformance import QuadraticProblem, simulate
from fedsim.core import Cohort, ScenarioError
from fedsim.core.client_hooks import OWN_MODEL
from fedsim.scenario import from_dict
from fedsim.strategies.fedpbc import FedPBC
from fedsim.strategies.fedstale import FedStale
from fedsim.strategies.fedsteer import FedSteer, select_by_matching_pursuit

from .cases import mark_full_except
from .scripted import population
from .through_yaml import TWO, run_trajectory

AUTHORS = {
    name: json.loads((Path(__file__).parent / f"data/{name}.json").read_text()) for name in ("fedawe", "fedsteer")
}
STRATEGIES = {
    "fedawe": {"name": "fedawe", "output": "mean"},
    "fedpbc": {"name": "fedpbc"},
    "fedsteer": {"name": "fedsteer", "core_size": 4, "ridge": 0.001},
    "per_client": {"name": "fedstale", "beta": "per_client"},
}
DIGITS = {
    "name": "baselines",
    "rounds": 8,
    "data": {"dataset": "digits", "clients": 12, "partition": {"kind": "dirichlet", "alpha": 0.5}},
    "model": {"name": "linear"},
    "client": {"local_steps": 2, "batch_size": 16, "lr": 0.1},
    "participation": {"kind": "bernoulli", "probabilities": 0.4},
    "faults": {"crash": 0.2},
    "on_client_error": "drop",
    "engine": {"kind": "serial", "nodes": 3},
}


def read_params(run):
    with np.load(run.folder / "params.npz") as params:
        return np.concatenate([params[name].ravel() for name in params])


def read_metric(run, name):
    return run.rounds.query("metric == @name")["value"].to_numpy()


def build_steer_scenario(**strategy):
    known = AUTHORS["fedsteer"]
    return {
        "name": "steer",
        "rounds": len(known["cohorts"]),
        "data": {"dataset": "quadratic", "centers": known["centers"], "curvature": known["curvature"]},
        "model": {"name": "point", "init": [1.0] * 5},
        "client": {"local_steps": 2, "lr": 0.1},
        "participation": {"kind": "schedule", "cohorts": known["cohorts"]},
        "strategy": {"name": "fedsteer", "probabilities": known["probabilities"], **strategy},
    }


@pytest.mark.parametrize(
    ("strategy", "expected"),
    [
        ("{name: fedawe}", [0.81, 4.06, 2.2658, 1.835298, 2.76063769]),
        ("{name: fedawe, output: mean}", [0.905, 2.435, 2.2658, 2.050549, 2.76063769]),
        ("{name: fedpbc}", [0.81, 3.2797, 2.089247, 1.69229007, 2.45599158]),
        (
            "{name: fedstale, beta: per_client, probabilities: [0.8, 0.6]}",
            [0.88125, 2.15921875, 2.4319248, 2.4714689, 2.70066342],
        ),
    ],
)
def test_trajectory_matches_reference_values(tmp_path, strategy, expected):
    assert run_trajectory(f"{TWO}strategy: {strategy}", 5, tmp_path) == pytest.approx(expected, abs=1e-6)


def test_the_mean_of_the_clients_models_under_fedpbc():
    cohorts, means = [[0], [1], [0, 1], [0], [0, 1]], []
    for moment, cohort in zip(list(simulate(FedPBC(), QuadraticProblem(), cohorts))[1:], cohorts, strict=True):
        models = moment.memories[OWN_MODEL].copy()
        models[cohort] = moment.params  # The participants store the average when the next round begins.
        means.append(models.mean())
    assert means == pytest.approx([1.67, 1.9679, 2.089247, 2.37801055, 2.45599158], abs=1e-8)


def test_per_client_betas_match_reference_values():
    rule = FedStale(beta="per_client", probabilities=(0.8, 0.6))
    *_, last = simulate(rule, QuadraticProblem(), [[0], [1], [0, 1], [0], [0, 1]])
    assert last.rule_state.betas == pytest.approx([1.0, 0.83037086], abs=1e-8)


@pytest.mark.parametrize(("refit", "expected"), [("after", [3.5, 1.0]), ("before", [8 / 3, 1.0])])
def test_one_step_of_fedsteer(refit, expected):
    rule = FedSteer(core=(0,), refit=refit)
    state = rule.start(np.zeros(2, np.float32), population(2, [1.0, 0.5]))
    state = replace(state, basis=np.array([[2.0, 0.0]]), coefficients=np.array([[1.0], [0.5]]))
    after, update = rule.step(state, Cohort(7, np.array([1])), {"deltas": np.array([[3.0, 1.0]])})
    assert update == pytest.approx(expected)
    assert after.coefficients[:, 0] == pytest.approx([1.0, 4 / 3])


@pytest.mark.parametrize(("output", "models"), [("average", "models"), ("mean", "means")])
@pytest.mark.slow
def test_fedawe_follows_its_authors_code(tmp_path, output, models):
    known = AUTHORS["fedawe"]
    x, y = np.array(known["x"], np.float32), np.array(known["y"])
    np.savez(tmp_path / "data.npz", x=x, y=y, x_test=x, y_test=y, client=np.arange(48) // 8)
    zeros = {"layers.0.weight": np.zeros((3, 3), np.float32), "layers.0.bias": np.zeros(3, np.float32)}
    save_file(zeros, tmp_path / "zeros.safetensors")
    scenario = {
        "name": "awe",
        "rounds": len(known["cohorts"]),
        "data": {"dataset": "npz", "path": tmp_path / "data.npz", "partition": {"kind": "natural"}},
        "model": {"name": "linear", "init": {"file": tmp_path / "zeros.safetensors"}},
        "client": {"local_steps": 10, "batch_size": 8, "lr": 0.05, "schedule": {"kind": "inverse_sqrt", "offset": 9}},
        "participation": {"kind": "schedule", "cohorts": known["cohorts"]},
        "strategy": {"name": "fedawe", "clip": 0.5, "server_lr": 1.5, "output": output},
    }
    run = fedsim.run(scenario, out=tmp_path / "run")
    np.testing.assert_allclose(read_params(run), known[models][-1], atol=2e-6)
    np.testing.assert_allclose(read_metric(run, "params_norm"), np.linalg.norm(known[models], axis=1), atol=2e-6)


def test_fedsteer_follows_its_authors_code(tmp_path):
    known = AUTHORS["fedsteer"]
    run = fedsim.run(build_steer_scenario(core=known["core"]), out=tmp_path)
    np.testing.assert_allclose(read_params(run), known["models"][-1], atol=5e-6)
    np.testing.assert_allclose(read_metric(run, "params_norm"), np.linalg.norm(known["models"], axis=1), atol=5e-6)


def test_matching_pursuit_chooses_the_clients_that_the_authors_code_chooses():
    known = AUTHORS["fedsteer"]["selection"]
    candidates, targets, sizes, p = (np.array(known[k]) for k in ("candidates", "targets", "sizes", "probabilities"))
    for ridge, chosen in known["chosen"].items():
        assert (
            select_by_matching_pursuit(candidates, targets, (sizes / sizes.sum()) ** 2 / p, 5, float(ridge)).tolist()
            == chosen
        )


def test_the_core_is_chosen_until_it_is_full_and_the_candidates_are_then_dropped():
    rule, deltas = FedSteer(core_size=2, selection_rounds=1), np.random.default_rng(0).normal(size=(4, 3))
    state, cores = rule.start(np.zeros(3, np.float32), population(4, [0.5] * 4)), []
    for round, cohort in enumerate([[2], [], [0], [1, 3]], 1):
        state, _ = rule.step(state, Cohort(round, np.array(cohort, np.int64)), {"deltas": deltas[cohort]})
        cores.append(sorted(state.core.tolist()))
    assert cores == [[-1, 2], [-1, 2], [0, 2], [0, 2]]
    assert state.updates.size == 0
    np.testing.assert_array_equal(state.basis, deltas[state.core] / 2)


@pytest.mark.parametrize("refit", ["before", "after"])
def test_the_bias_of_fedsteer_over_all_cohorts(refit):
    draw, p, a = np.random.default_rng(1), np.array([0.9, 0.2, 0.5, 0.4]), np.array([0.1, 0.2, 0.3, 0.4])
    deltas, basis, old = draw.normal(size=(4, 3)), draw.normal(size=(2, 3)), draw.normal(size=(4, 2))
    rule = FedSteer(core=(0, 1), refit=refit)
    state = replace(rule.start(np.zeros(3, np.float32), population(4, p, a)), basis=basis, coefficients=old)
    mean = np.zeros(3)
    for present in product([False, True], repeat=4):
        clients = np.flatnonzero(present)
        _, update = rule.step(state, Cohort(9, clients), {"deltas": deltas[clients]})
        mean += np.prod(np.where(present, p, 1 - p)) * update
    new = deltas @ basis.T @ np.linalg.inv(basis @ basis.T + 0.5 * np.eye(2))
    bias = -(a * (1 - p)) @ (new - old) @ basis if refit == "before" else 0.0
    np.testing.assert_allclose(mean - a @ deltas, bias, atol=1e-12)


@pytest.mark.full
def test_the_probe_shows_the_bias_of_refitting_before_the_step(tmp_path):
    world = {"kind": "bernoulli", "probabilities": AUTHORS["fedsteer"]["probabilities"]}
    probe = {"every": 4, "draws": 4000, "family": [{"name": "fedavg"}]}
    relative = {}
    for refit in ("before", "after"):
        scenario = build_steer_scenario(core_size=3, selection_rounds=1, refit=refit)
        run = fedsim.run(scenario, out=tmp_path / refit, rounds=4, participation=world, probe=probe)
        # In units of the squared standard error of the estimated mean.
        relative[refit] = (read_metric(run, "probe_bias2.this") / read_metric(run, "probe_variance.this")).item() * 4000
    assert relative["after"] < 5
    assert relative["before"] > 100


@pytest.mark.parametrize("strategy", mark_full_except(STRATEGIES, "fedpbc", "per_client"))
def test_two_hosts_give_the_serial_results(tmp_path, strategy, two_hosts):
    serial = fedsim.run(DIGITS, out=tmp_path / "serial", strategy=strategy)
    hosts = fedsim.run(DIGITS, out=tmp_path / "hosts", strategy=strategy, engine=two_hosts | {"nodes": 3})
    assert read_params(hosts).tobytes() == read_params(serial).tobytes()


@pytest.mark.parametrize("strategy", mark_full_except(STRATEGIES, "fedawe", "fedsteer"))
@pytest.mark.slow
def test_resumed_run_gives_identical_results(tmp_path, strategy):
    whole = fedsim.run(DIGITS, out=tmp_path / "whole", strategy=strategy)
    fedsim.run(DIGITS, out=tmp_path / "parts", strategy=strategy, rounds=3)
    fedsim.resume(tmp_path / "parts", rounds=6)
    assert read_params(fedsim.resume(tmp_path / "parts", rounds=8)).tobytes() == read_params(whole).tobytes()


@pytest.mark.parametrize("name", ["fedawe", "fedpbc"])
@pytest.mark.slow
def test_clients_with_their_own_models_cause_the_traffic_of_fedavg(tmp_path, name):
    own = fedsim.run(DIGITS, out=tmp_path / name, strategy=STRATEGIES[name])
    plain = fedsim.run(DIGITS, out=tmp_path / "plain", strategy={"name": "fedavg"})
    for metric in ("cohort_size", "bytes_up", "bytes_down"):
        np.testing.assert_array_equal(read_metric(own, metric), read_metric(plain, metric))


def test_clipping_bounds_the_step_from_a_clients_own_model(tmp_path):
    # Client 1 starts from 1 in round 2, moves by 0.1 and counts twice.
    found = run_trajectory(
        TWO.replace("lr: 0.1", "lr: 0.1, clip_update: 0.1") + "strategy: {name: fedawe}", 2, tmp_path
    )
    assert found == pytest.approx([0.9, 1.2], abs=1e-6)


@pytest.mark.parametrize(
    ("key", "sections"),
    [
        ("memory.dtype", {"strategy": {"name": "fedawe"}, "memory": {"dtype": "int8"}}),
        ("probe", {"strategy": {"name": "fedawe"}, "probe": {"every": 1}}),
        ("strategy.correction", {"strategy": {"name": "fedawe", "correction": {"name": "scaffold"}}}),
        ("uplink", {"strategy": {"name": "fedpbc"}, "uplink": {"codec": "sign"}}),
        ("strategy.core", {"strategy": {"name": "fedsteer", "core": [1, 1]}}),
        ("strategy.core", {"strategy": {"name": "fedsteer", "core": [1, 12]}}),
        ("strategy.core_size", {"strategy": {"name": "fedsteer", "core": [1], "core_size": 3}}),
        ("probe.family", {"probe": {"every": 1, "family": [STRATEGIES["per_client"]]}}),
        ("probe.family", {"probe": {"every": 1, "family": [{"name": "fedstale", "beta": "auto"}]}}),
    ],
)
def test_unsupported_settings_are_rejected(key, sections):
    with pytest.raises(ScenarioError, match=key):
        from_dict(DIGITS | {"strategy": {"name": "fedavg"}} | sections)


def test_a_core_client_that_does_not_exist_is_rejected_once_the_clients_are_known():
    with pytest.raises(ScenarioError, match=r"strategy\.core"):
        FedSteer(core=(2,)).start(np.zeros(1, np.float32), population(2, [0.5, 0.5]))
