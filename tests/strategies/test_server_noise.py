"""Gaussian noise on the sum of clipped updates: its scale, its reproducibility and unsupported combinations."""

from __future__ import annotations

import csv
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import pytest
from scipy.stats import norm

import fedsim
from fedsim.core import Cohort, Population, ScenarioError
from fedsim.engine.run.run import resume
from fedsim.privacy.accountant import compute_epsilon
from fedsim.scenario import from_dict, scenario_hash
from fedsim.scenario.loading import from_stored_dict
from fedsim.server.privacy import compute_max_aggregation_weight
from fedsim.strategies.fedavg import FedAvg

D, CLIP, SIGMA = 64 * 32 + 32 + 32 * 10 + 10, 0.5, 3.0
ONE_ROUND: dict[str, Any] = {
    "name": "noise",
    "seed": 5,
    "rounds": 1,
    "data": {"dataset": "digits", "clients": 4},
    "model": {"name": "mlp", "hidden": [32]},
    "client": {"local_steps": 1, "lr": 0.1, "clip_update": CLIP},
    "participation": {"kind": "schedule", "cohorts": [[0, 1, 3]]},
}
SCENARIO: dict[str, Any] = {
    "name": "noise",
    "seed": 3,
    "rounds": 4,
    "data": {"dataset": "digits", "clients": 8, "partition": {"kind": "dirichlet", "alpha": 0.3}},
    "model": {"name": "linear"},
    "client": {"local_steps": 3, "batch_size": 16, "lr": 0.2, "clip_update": 0.1},
    "participation": {"kind": "bernoulli", "probabilities": 0.5},
    "strategy": {"name": "fedavg", "server_noise": 0.5},
    "checkpoint": {"every": 2},
}
EMPTY = {"participation": {"kind": "schedule", "cohorts": [[]]}}


def sha(run: Any) -> str:
    return str(run.summary["params_sha256"])


def end(folder: Path, strategy: dict[str, Any], **other: Any) -> npt.NDArray[np.float64]:
    run = fedsim.run({**ONE_ROUND, **other, "strategy": {"name": "fedavg", **strategy}}, out=folder)
    with np.load(run.folder / "params.npz") as params:
        return np.concatenate([params[name].astype(np.float64).ravel() for name in params])


def noise(folder: Path, strategy: dict[str, Any], **other: Any) -> npt.NDArray[np.float64]:
    """Return what the noise alone adds to the step of round 1."""
    quiet = end(folder / "quiet", strategy, **other)
    return end(folder / "noisy", {**strategy, "server_noise": SIGMA}, **other) - quiet


@pytest.mark.parametrize(
    ("strategy", "times"),
    [
        ({"normalise": "participants"}, 1 / 3),  # a sum of plain deltas over the three who came
        ({"normalise": "population"}, 1 / 4),
        ({"normalise": "inverse_probability", "probabilities": (1.0, 0.5, 0.1, 0.25)}, 10 / 4),
        ({"normalise": "population", "server_lr": 0.5}, 1 / 8),
    ],
)
@pytest.mark.slow
def test_noise_variance_follows_the_normalization(strategy: dict[str, Any], times: float, tmp_path: Path) -> None:
    """|noise|^2 is sigma^2 C^2 d times^2, within five standard deviations of a chi square with d degrees."""
    added = noise(tmp_path, strategy)
    assert len(added) == D
    expected = (SIGMA * CLIP * times) ** 2 * D
    assert abs(added @ added / expected - 1) < 5 * np.sqrt(2 / D)
    assert abs(added.mean()) < 5 * SIGMA * CLIP * times / np.sqrt(D)


@pytest.mark.full
def test_noise_variance_over_seeds_matches_the_formula(tmp_path: Path) -> None:
    added = np.stack([4 * noise(tmp_path / str(seed), {"normalise": "population"}, seed=seed) for seed in range(10)])
    total = added.var(axis=0, ddof=1).sum()
    assert abs(total / (SIGMA**2 * CLIP**2 * D) - 1) < 5 * np.sqrt(2 / (9 * D))


@pytest.mark.parametrize(
    ("normalise", "clients", "times"), [("population", 1, 1), ("population", 4, 1 / 4), ("participants", 4, 1 / 3)]
)
@pytest.mark.slow
def test_the_probe_sees_the_noise(normalise: str, clients: int, times: float, tmp_path: Path) -> None:
    """With a learning rate of 0, the noise is the only source of variance."""
    some: Any = {"kind": "uniform", "size": 3} if normalise == "participants" else {"kind": "full"}
    changes: dict[str, Any] = {
        "data": {"dataset": "digits", "clients": clients},
        "client": {"local_steps": 1, "lr": 0.0, "clip_update": CLIP},
        "participation": some,
        "strategy": {"name": "fedavg", "normalise": normalise, "server_noise": SIGMA},
        "probe": {"every": 1, "draws": 100},
    }
    found = fedsim.run({**ONE_ROUND, **changes}, out=tmp_path / "run").summary["probe"]
    expected = (SIGMA * CLIP * times) ** 2 * D
    assert found["this"]["variance"] == pytest.approx(expected, rel=5 * np.sqrt(2 / (99 * D)))
    assert found["this"].get("variance_exact", expected) == pytest.approx(expected)
    assert found["fedavg_population"]["variance"] == 0  # beside it, without noise


def test_unequal_weights_are_accounted_by_the_largest() -> None:
    weights = np.array([0.1, 0.6, 0.3])
    population = Population(np.array([1, 6, 3]), weights, np.array([0.1, 1.0, 0.5]))
    assert compute_max_aggregation_weight(FedAvg(server_noise=1.0, weights="examples"), population) == 0.6
    inverse = FedAvg(server_noise=1.0, weights="examples", normalise="inverse_probability")
    assert compute_max_aggregation_weight(inverse, population) == 1.0
    # whoever is taken away moves the sum by at most its coefficient times a delta of length 1
    for rule in (FedAvg(weights="examples"), inverse):
        asked = rule.ask(rule.start(np.zeros(1, np.float32), population), Cohort(1, np.arange(3)))["update"].fresh
        assert asked.max() == compute_max_aggregation_weight(rule, population)


@pytest.mark.slow
def test_noise_depends_on_the_round_but_not_on_the_participants(tmp_path: Path) -> None:
    one = noise(tmp_path / "one", {"normalise": "population"})
    other = noise(tmp_path / "other", {"normalise": "population"}, participation={"kind": "full"})
    np.testing.assert_allclose(one, other, atol=1e-6)
    two = noise(tmp_path / "two", {"normalise": "population"}, rounds=2, **EMPTY) - one
    assert abs(np.corrcoef(one, two)[0, 1]) < 5 / np.sqrt(D)


@pytest.mark.slow
def test_empty_round_has_noise_unless_normalized_by_participants(tmp_path: Path) -> None:
    shrunk = noise(tmp_path / "population", {"normalise": "population"}, **EMPTY)
    np.testing.assert_allclose(shrunk, noise(tmp_path / "met", {"normalise": "population"}), atol=1e-6)
    assert not noise(tmp_path / "participants", {"normalise": "participants"}, **EMPTY).any()


@pytest.mark.slow
def test_resumed_run_gives_identical_results(tmp_path: Path) -> None:
    fedsim.run(SCENARIO, out=tmp_path / "parts", rounds=2)
    whole = fedsim.run(SCENARIO, out=tmp_path / "whole")
    assert sha(resume(tmp_path / "parts", rounds=4)) == sha(whole)
    quiet = {**SCENARIO, "strategy": {"name": "fedavg"}}
    assert sha(fedsim.run(quiet, out=tmp_path / "quiet")) != sha(whole)


@pytest.mark.slow
@pytest.mark.usefixtures("quick_hosts")
def test_worker_processes_give_the_serial_results(tmp_path: Path) -> None:
    hosts = {**SCENARIO, "engine": {"kind": "processes", "hosts": 2}}
    assert sha(fedsim.run(hosts, out=tmp_path / "hosts")) == sha(fedsim.run(SCENARIO, out=tmp_path / "serial"))


def test_subclass_of_fedavg_cannot_use_noise(tmp_path: Path) -> None:
    text = "from fedsim.strategies.fedavg import FedAvg\n\n\nclass Twice(FedAvg):\n    pass\n"
    (tmp_path / "twice.py").write_text(text)
    strategy = {"name": f"{tmp_path / 'twice.py'}:Twice", "server_noise": 1.0}
    with pytest.raises(ScenarioError, match=r"strategy\.server_noise: "):
        from_dict({**SCENARIO, "strategy": strategy})


def test_zero_noise_does_not_change_the_scenario_hash() -> None:
    silent = {**SCENARIO, "strategy": {"name": "fedavg", "server_noise": 0.0}}
    plain = {**SCENARIO, "strategy": {"name": "fedavg"}}
    assert scenario_hash(from_dict(silent)) == scenario_hash(from_dict(plain)) != scenario_hash(from_dict(SCENARIO))


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"client": {"lr": 0.1}}, r"strategy\.server_noise: .*client\.clip_update"),
        ({"uplink": {"codec": "topk", "k": 0.1}}, r"strategy\.server_noise: .*uplink"),
        ({"strategy": {"name": "gossip", "server_noise": 1.0}}, r"strategy\.server_noise: .*option of fedavg"),
        ({"strategy": {"name": "mifa", "server_noise": 1.0}}, r"strategy\.server_noise: .*option of fedavg"),
        (
            {"strategy": {"name": "fedavg", "server_noise": 1.0, "correction": {"name": "scaffold"}}},
            r"strategy\.server_noise: .*correction",
        ),
        (
            {
                "strategy": {
                    "name": "fedavg",
                    "server_noise": 1.0,
                    "normalise": "inverse_probability",
                    "probabilities": "estimated",
                }
            },
            r"strategy\.server_noise: .*estimated",
        ),
        (
            {"client": {"lr": 0.1}, "strategy": {"name": "fedavg"}, "compare": [SCENARIO["strategy"]]},
            r"compare\.0\.server_noise: .*client\.clip_update",
        ),
    ],
)
def test_unsupported_settings_are_rejected(changes: dict[str, Any], message: str) -> None:
    with pytest.raises(ScenarioError, match=message):
        from_dict({**SCENARIO, **changes})


BERNOULLI = {"kind": "bernoulli", "probabilities": 0.5}
FIXED = {"kind": "uniform", "size": 4}
PRIVATE = {"name": "fedavg", "normalise": "population", "server_noise": 4.0, "dp_delta": 1e-3}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sampling", "share", "ratio", "rounds", "delta", "expected"),
    [
        # Opacus 1.6.0's RDPAccountant, at its default orders
        ("poisson", 0.1, 1.0, 100, 1e-5, 7.899255002434629),
        ("poisson", 0.5, 4.0, 40, 1e-3, 2.7780107760742845),
        ("poisson", 0.01, 0.8, 1000, 1e-6, 4.293340801773579),
        ("poisson", 1.0, 3.0, 10, 1e-5, 5.023949750348651),
        ("poisson", 0.01, 0.3, 100, 1e-5, 32.06155659609995),
        ("poisson", 0.001, 0.2, 50, 1e-5, 34.91308785536547),
        # dp-accounting 0.6.0's RdpAccountant, at fedsim's orders
        ("fixed size", 0.1, 2.0, 100, 1e-5, 5.3790096960759),
        pytest.param("fixed size", 0.2, 4.0, 40, 1e-3, 2.1497176276332546, marks=pytest.mark.full),
        pytest.param("fixed size", 0.01, 1.0, 1000, 1e-6, 4.0212080917779724, marks=pytest.mark.full),
        pytest.param("fixed size", 0.5, 0.7, 3, 1e-5, 12.062533184789238, marks=pytest.mark.full),
        ("fixed size", 1.0, 3.0, 10, 1e-5, 5.023949750348651),
    ],
)
def test_epsilon_matches_the_reference_accountants(
    sampling: Any, share: float, ratio: float, rounds: int, delta: float, expected: float
) -> None:
    assert compute_epsilon(sampling, share, ratio, rounds, delta) == pytest.approx(expected, rel=1e-9)


def test_a_plain_gaussian_is_bounded_by_its_exact_epsilon() -> None:
    """Delta of one Gaussian sum is Phi(1/2s - e s) - exp(e) Phi(-1/2s - e s) (Balle and Wang 2018), never more."""
    for ratio in (0.5, 1.0, 5.0):
        epsilon = compute_epsilon("poisson", 1.0, ratio, 1, 1e-5)
        exact = norm.cdf(0.5 / ratio - epsilon * ratio) - np.exp(epsilon) * norm.cdf(-0.5 / ratio - epsilon * ratio)
        assert 1e-7 < exact <= 1e-5


@pytest.mark.parametrize(
    ("participation", "sampling", "ratio"), [(BERNOULLI, "poisson", 4.0), (FIXED, "fixed size", 2.0)]
)
@pytest.mark.slow
def test_epsilon_is_reported_at_each_evaluation(
    participation: dict[str, Any], sampling: Any, ratio: float, tmp_path: Path
) -> None:
    scenario = {**SCENARIO, "participation": participation, "strategy": PRIVATE, "evaluate": {"every": 2}}
    run = fedsim.run(scenario, out=tmp_path / "told")
    with (run.folder / "rounds.csv").open() as file:
        rows = {int(row["round"]): row["dp_epsilon"] for row in csv.DictReader(file)}
    for round in (2, 4):
        assert float(rows[round]) == pytest.approx(compute_epsilon(sampling, 0.5, ratio, round, 1e-3), rel=1e-4)
    assert rows[1] == rows[3] == ""
    silent = {key: value for key, value in PRIVATE.items() if key != "dp_delta"}
    assert sha(fedsim.run({**scenario, "strategy": silent}, out=tmp_path / "silent")) == sha(run)


@pytest.mark.parametrize(
    ("changes", "key"),
    [
        ({"strategy": {**PRIVATE, "server_noise": 0.0}}, "strategy"),
        ({"strategy": {**PRIVATE, "normalise": "participants"}}, "strategy"),
        (
            {"strategy": {**PRIVATE, "normalise": "participants", "weights": "examples"}, "participation": FIXED},
            "strategy",
        ),
        (EMPTY, "strategy"),
        ({"participation": {"kind": "bernoulli", "probabilities": [0.5] * 7 + [0.4]}}, "strategy"),
        ({"participation": {**BERNOULLI, "select": {"size": 2}}}, "strategy"),
        ({"on_client_error": "drop"}, "strategy"),
        ({"participation": FIXED, "client": {**SCENARIO["client"], "carry_batches": True}}, "strategy"),
        ({"strategy": {"name": "fedavg"}, "compare": [PRIVATE], **EMPTY}, "compare.0"),
    ],
)
def test_settings_without_a_valid_epsilon_are_rejected(changes: dict[str, Any], key: str) -> None:
    with pytest.raises(ScenarioError) as caught:
        from_dict({**SCENARIO, "strategy": PRIVATE, **changes})
    assert {problem.key for problem in caught.value.problems} == {f"{key}.dp_delta"}
    assert caught.value.exit_code == 2


def test_carried_batches_are_accepted_under_poisson_sampling() -> None:
    scenario = from_dict({**SCENARIO, "strategy": PRIVATE, "client": {**SCENARIO["client"], "carry_batches": True}})
    assert scenario.client.carry_batches


def test_full_participation_is_the_gaussian_mechanism(tmp_path: Path) -> None:
    strategy = {**PRIVATE, "normalise": "participants", "weights": "examples"}
    run = fedsim.run({**SCENARIO, "strategy": strategy, "participation": {"kind": "full"}}, out=tmp_path / "run")
    assert run.final["dp_epsilon"] == pytest.approx(compute_epsilon("poisson", 1.0, 4.0, 4, 1e-3))


SUBCLASSES = """
from fedsim.participation.processes.bernoulli import Bernoulli
from fedsim.participation.processes.uniform import Uniform


class MyUniform(Uniform):
    pass


class MyBernoulli(Bernoulli):
    pass
"""


@pytest.mark.parametrize(("name", "options"), [("MyUniform", FIXED), ("MyBernoulli", BERNOULLI)])
def test_a_subclass_of_a_sampler_is_not_accounted(name: str, options: dict[str, Any], tmp_path: Path) -> None:
    (tmp_path / "samplers.py").write_text(SUBCLASSES)
    scenario = {**SCENARIO, "participation": {**options, "kind": f"{tmp_path / 'samplers.py'}:{name}"}}
    from_dict(scenario)
    with pytest.raises(ScenarioError, match=r"strategy\.dp_delta: "):
        from_dict({**scenario, "strategy": PRIVATE})


NORMALIZED = """
from torch import nn


class Net(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Flatten(), nn.BatchNorm1d(64), nn.Linear(64, 10))
"""


@pytest.mark.slow
def test_local_buffers_are_rejected_and_a_stored_run_resumes_without_epsilon(tmp_path: Path) -> None:
    (tmp_path / "net.py").write_text(NORMALIZED)
    model = {"name": f"{tmp_path / 'net.py'}:Net", "buffers": "local"}
    scenario = {**SCENARIO, "strategy": PRIVATE, "model": model, "rounds": 2}
    with pytest.raises(ScenarioError, match=r"strategy\.dp_delta: .*model\.buffers"):
        from_dict(scenario)
    fedsim.run(from_stored_dict(scenario, "."), out=tmp_path / "stored")
    resumed = resume(tmp_path / "stored", rounds=4)
    assert resumed.summary["rounds"] == 4
    assert "dp_epsilon" not in resumed.final
