"""Each of Flower's 18 built-in strategies either runs with its own semantics or is rejected with the reason."""

from __future__ import annotations

import gc
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import fedsim
from fedsim.core import ScenarioError
from fedsim.strategies.flower import builtin

from .cases import mark_full_except

N = 8
SCENARIO: dict[str, Any] = {
    "name": "shipped",
    "seed": 5,
    "rounds": 3,
    "data": {"dataset": "digits", "clients": N, "partition": {"kind": "dirichlet", "alpha": 0.3}},
    "model": {"name": "linear"},
    "client": {"local_steps": 4, "batch_size": 16, "lr": 0.1},
    "evaluate": {"every": 3},
    "engine": {"kind": "serial", "nodes": N},
}
FIXED = {"noise_multiplier": 0.0, "clipping_norm": 1e9, "num_sampled_clients": N}
ADAPTIVE = {"noise_multiplier": 0.0, "initial_clipping_norm": 1e9, "num_sampled_clients": N}
OPTIONS: dict[str, dict[str, Any]] = {
    "Bulyan": {"num_malicious_nodes": 1},
    "DifferentialPrivacyClientSideAdaptiveClipping": ADAPTIVE,
    "DifferentialPrivacyClientSideFixedClipping": FIXED,
    "DifferentialPrivacyServerSideAdaptiveClipping": ADAPTIVE,
    "DifferentialPrivacyServerSideFixedClipping": FIXED,
    "FedAdagrad": {"eta": 0.05},
    "FedAdam": {"eta": 0.05},
    "FedAvg": {},
    "FedAvgM": {"server_momentum": 0.9},
    "FedMedian": {},
    "FedProx": {"proximal_mu": 0.1},
    "FedTrimmedAvg": {"beta": 0.3},
    "FedYogi": {"eta": 0.05},
    "Krum": {"num_malicious_nodes": 1},
    "MultiKrum": {"num_malicious_nodes": 1, "num_nodes_to_select": 3},
    "QFedAvg": {"client_learning_rate": 0.1},
}
UNSUPPORTED = {"FedXgbBagging", "FedXgbCyclic"}
WRAPPERS = [name for name in OPTIONS if name.startswith("DifferentialPrivacy")]
ALL = [
    "FedAdagrad",
    "FedAdam",
    "FedAvgM",
    "FedMedian",
    "FedTrimmedAvg",
    "FedYogi",
    "Bulyan",
    "Krum",
    "MultiKrum",
    "QFedAvg",
]


def params(out: Path, strategy: dict[str, Any], **changes: Any) -> np.ndarray[Any, Any]:
    fedsim.run(SCENARIO | {"strategy": strategy} | changes, out=out)
    with np.load(out / "params.npz") as found:
        return np.concatenate([found[name].ravel() for name in sorted(found)])


def stock(name: str, inner: dict[str, Any] | None = None, **options: Any) -> dict[str, Any]:
    made = {"name": "stock", "flower": name, "options": {**OPTIONS[name], **options}}
    return made if inner is None else made | {"inner": inner}


def test_the_table_names_every_strategy_that_ships_with_flower() -> None:
    assert sorted({*OPTIONS, *UNSUPPORTED}) == builtin.list_strategy_names()
    assert len(builtin.list_strategy_names()) == 18


@pytest.fixture(scope="module")
def fedavg(tmp_path_factory: pytest.TempPathFactory) -> np.ndarray[Any, Any]:
    gc.freeze()  # Flower collects garbage at every array, and would go through all that earlier tests have loaded
    return params(tmp_path_factory.mktemp("fedavg") / "run", stock("FedAvg"))


@pytest.mark.parametrize("name", mark_full_except(ALL, "FedAdam", "FedMedian", "Krum", "QFedAvg"))
@pytest.mark.slow
def test_a_strategy_with_its_own_arithmetic_differs_from_fedavg(
    name: str, fedavg: np.ndarray[Any, Any], tmp_path: Path
) -> None:
    own = params(tmp_path / "run", stock(name))
    assert np.isfinite(own).all()
    assert np.abs(own - fedavg).max() > 1e-4


@pytest.mark.slow
def test_fedprox_is_our_fedavg_with_a_proximal_term_at_the_clients(
    fedavg: np.ndarray[Any, Any], tmp_path: Path
) -> None:
    strong = params(tmp_path / "strong", stock("FedProx", proximal_mu=2.0))
    none = params(tmp_path / "none", stock("FedProx", proximal_mu=0.0))
    client = {**SCENARIO["client"], "proximal_mu": 2.0}
    own = params(tmp_path / "own", {"name": "fedavg", "weights": "examples"}, client=client)
    np.testing.assert_allclose(strong, own, rtol=0, atol=1e-6)
    np.testing.assert_array_equal(none, fedavg)
    assert np.abs(strong - none).max() > 1e-3


def test_the_proximal_term_is_the_same_on_hosts(two_hosts: dict[str, Any], tmp_path: Path) -> None:
    one = params(tmp_path / "one", stock("FedProx"))
    two = params(tmp_path / "two", stock("FedProx"), engine=two_hosts | {"nodes": N})
    np.testing.assert_array_equal(one, two)


@pytest.mark.slow
@pytest.mark.parametrize("name", mark_full_except(WRAPPERS, WRAPPERS[0]))
def test_wrapper_without_noise_and_clipping_equals_its_inner_strategy(
    name: str, fedavg: np.ndarray[Any, Any], tmp_path: Path
) -> None:
    np.testing.assert_allclose(params(tmp_path / "avg", stock(name)), fedavg, rtol=0, atol=1e-6)
    inside = params(tmp_path / "median", stock(name, {"flower": "FedMedian"}))
    np.testing.assert_allclose(inside, params(tmp_path / "own", stock("FedMedian")), rtol=0, atol=1e-6)


@pytest.mark.parametrize("name", mark_full_except(WRAPPERS, WRAPPERS[1], WRAPPERS[2]))
@pytest.mark.slow
def test_a_wrapper_clips_what_clients_send(name: str, tmp_path: Path) -> None:
    norm = "initial_clipping_norm" if "Adaptive" in name else "clipping_norm"
    start = params(tmp_path / "start", stock("FedAvg"), rounds=1, client={**SCENARIO["client"], "lr": 0.0})
    moved = params(tmp_path / "run", stock(name, **{norm: 0.01}), rounds=1)
    assert 0.0 < np.linalg.norm(moved - start) <= 0.01 + 1e-6


@pytest.mark.parametrize("kind", ["Fixed", "Adaptive"])
@pytest.mark.slow
def test_clipping_is_the_same_at_clients_and_server(kind: str, tmp_path: Path) -> None:
    norm = "initial_clipping_norm" if kind == "Adaptive" else "clipping_norm"
    name, other = (f"DifferentialPrivacy{place}Side{kind}Clipping" for place in ("Client", "Server"))
    here, there = (
        params(tmp_path / "a", stock(name, **{norm: 0.05})),
        params(tmp_path / "b", stock(other, **{norm: 0.05})),
    )
    np.testing.assert_allclose(here, there, rtol=0, atol=1e-6)


def test_privacy_noise_is_reproducible_and_changes_the_result(fedavg: np.ndarray[Any, Any], tmp_path: Path) -> None:
    noisy = stock("DifferentialPrivacyServerSideFixedClipping", noise_multiplier=0.5, clipping_norm=1.0)
    first, again = (params(tmp_path / run, noisy) for run in "ab")
    np.testing.assert_array_equal(first, again)
    assert np.abs(first - fedavg).max() > 1e-2


def test_a_wrapper_carries_fedprox_to_the_clients(tmp_path: Path) -> None:
    inner = {"flower": "FedProx", "options": {"proximal_mu": 2.0}}
    wrapped = params(tmp_path / "in", stock("DifferentialPrivacyClientSideFixedClipping", inner))
    alone = params(tmp_path / "alone", stock("FedProx", proximal_mu=2.0))
    np.testing.assert_allclose(wrapped, alone, rtol=0, atol=1e-6)


def list_errors(strategy: dict[str, Any], **changes: Any) -> list[str]:
    with pytest.raises(ScenarioError) as error:
        fedsim.scenario.from_dict(SCENARIO | {"strategy": strategy} | changes)
    return [f"{problem.key}: {problem.message}" for problem in error.value.problems]


@pytest.mark.parametrize("name", sorted(UNSUPPORTED))
def test_xgboost_strategies_are_rejected(name: str) -> None:
    (message,) = list_errors({"name": "stock", "flower": name})
    assert message.startswith(f"strategy.flower: {name} ")


DP = "DifferentialPrivacyServerSideFixedClipping"


@pytest.mark.parametrize(
    ("strategy", "key", "named"),
    [
        ({"flower": DP}, "options", "noise_multiplier, clipping_norm, num_sampled_clients"),
        ({"flower": "QFedAvg"}, "options", "client_learning_rate"),
        ({"flower": "FedAdam", "options": {"eta": "much"}}, "options", "'much'"),
        ({"flower": "FedTrimmedAvg", "options": {"beta": 0.7}}, "options", "beta"),
        ({"flower": "Krum", "options": {"accountant": 1}}, "options", "accountant"),
        ({"flower": "Bulyan", "options": {"selection_rule": "x"}}, "options", "selection_rule"),
        ({"flower": DP, "options": {**FIXED, "strategy": "FedAvg"}}, "options", "inner"),
        ({"flower": DP, "options": FIXED, "inner": {"flower": "FedXgbCyclic"}}, "inner.flower", "FedXgbCyclic"),
        ({"flower": DP, "options": FIXED, "inner": {"flower": DP, "options": FIXED}}, "inner.flower", DP),
        ({"flower": "FedAvg", "inner": {"flower": "FedAvg"}}, "inner", "FedAvg"),
    ],
)
def test_invalid_options_are_rejected_at_validation(strategy: dict[str, Any], key: str, named: str) -> None:
    (message,) = list_errors({"name": "stock", **strategy})
    assert message.startswith(f"strategy.{key}: ")
    assert named in message


def test_two_different_proximal_terms_are_rejected() -> None:
    (message,) = list_errors(stock("FedProx"), client={**SCENARIO["client"], "proximal_mu": 0.5})
    assert message.startswith("client.proximal_mu: ")
    assert "strategy.options.proximal_mu" in message
