"""Every strategy gives bitwise identical results in one process and on one, two or three hosts."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

import pytest

import fedsim
from fedsim import strategies
from fedsim.core import Rule
from tests.engine.matrix import full_except
from tests.robust.scenarios import REQUIRED_OPTIONS

pytestmark = pytest.mark.slow

# An odd number of unequal clients, with crashes, lost messages and some empty rounds.
SCENARIO: dict[str, Any] = {
    "name": "bits",
    "seed": 3,
    "rounds": 6,
    "data": {"dataset": "digits", "clients": 23, "partition": {"kind": "dirichlet", "alpha": 0.3}},
    "model": {"name": "mlp", "hidden": [16]},
    "client": {"local_epochs": 1, "batch_size": 8, "lr": 0.1, "momentum": 0.5},
    "participation": {"kind": "bernoulli", "probabilities": 0.3},
    "faults": {"crash": 0.2, "message_loss": 0.1, "nan": 0.1},
    "on_client_error": "drop",
    "evaluate": {"every": 3},
}
LANES = {"client": {"local_steps": 3, "batch_size": 8, "lr": 0.1, "lane": 4}}
SINGLE = {"client": {"local_steps": 3, "batch_size": 8, "lr": 0.1, "lane": 1}}
LARGE = {"model": {"name": "mlp", "hidden": [512]}, "rounds": 3}  # This model is sent through shared memory.
EVERYBODY = {"client": {"local_steps": 1, "batch_size": 8, "lr": 0.1}, "participation": {"kind": "full"}}
CASES: dict[str, dict[str, Any]] = {
    **{
        name: {"strategy": {"name": name, **REQUIRED_OPTIONS.get(name, {})}}
        for name, kind in strategies.get_catalog().items()
        if issubclass(kind, Rule) and name != "fedbuff"
    },
    "scaffnew": {"strategy": {"name": "scaffnew"}, **EVERYBODY, "faults": None, "on_client_error": "fail"},
    "focus": {"strategy": {"name": "focus"}, "client": {"local_epochs": 1, "batch_size": 8, "lr": 0.01}},
    "collusion": {
        "attack": {"kind": "alie", "share": 0.3},
        "strategy": {"name": "median", "over": "stored", "worker_momentum": 0.5},
        **LARGE,
    },
    "stale-dyn": {"strategy": {"name": "fedstale", "correction": {"name": "feddyn"}}, "memory": {"dtype": "int8"}},
    "mime": {"strategy": {"name": "fedau", "correction": {"name": "mime-lite"}}, **LANES},
    "admm": {"strategy": {"name": "fedavg", "correction": {"name": "fedadmm"}}, **SINGLE},
    "estimated": {"strategy": {"name": "fedstale", "probabilities": "estimated", "weights": "examples"}},
    "forgetting": {"strategy": {"name": "fedstale_recent", "max_age": 1}},
    "auto-beta": {"strategy": {"name": "fedstale", "beta": "auto"}},
    "coarse-memory": {"strategy": {"name": "fedvarp"}, "memory": {"dtype": "bfloat16"}},
    "lanes": {"strategy": {"name": "mifa"}, **LANES},
    "single-file": {"strategy": {"name": "fedstale"}, **SINGLE},
    "cluster-preset": {"strategy": {"name": "clustered", "preset": "yeganeh2022", "after": 2, "distance": 0.5}},
    "large-model": {"strategy": {"name": "fedstale"}, **LARGE},
    "server-adam": {"strategy": {"name": "fedavg", "server_optimizer": {"kind": "adam"}}},
    "server-muon": {"strategy": {"name": "fedavg_muon"}},
    "server-fixed-muon": {"strategy": {"name": "fedstale_recent", "server_optimizer": {"kind": "fixed_muon"}}},
    "server-lamb": {"strategy": {"name": "fedavg", "server_optimizer": {"kind": "lamb"}, "server_lr": 0.1}},
}
HOSTS = {"fedavg": (1, 2, 3), "fedstale": (1, 2, 3)}
"""The numbers of hosts for a case. The other cases run on three hosts, which is the most uneven split."""
ON_PROCESSES = ("fedavg", "fedawe", "scaffnew", "stale-dyn", "large-model")
"""These cases cover sums, models kept by clients, local rounds, stored vectors and shared memory."""
ON_RAY = ("stale-dyn",)
"""This case sends every kind of data: sums, quantized stored updates and the state of a correction."""


def _read_results(summary: Any) -> tuple[Any, ...]:
    return (
        summary["params_sha256"],
        summary["schedule_hash"],
        summary["scenario_hash"],
        summary["final"]["test_loss"],
        summary["final"]["test_accuracy"],
    )


@pytest.fixture(scope="module")
def serial(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], tuple[Any, ...]]:
    """Return a function that gives the serial result of a case."""

    @cache
    def run_serially(case: str) -> tuple[Any, ...]:
        out = tmp_path_factory.mktemp("serial") / "run"
        run = fedsim.run(SCENARIO | CASES[case] | {"engine": {"kind": "serial"}}, out=out)
        assert len((out / "rounds.csv").read_text().splitlines()) == 1 + run.summary["rounds"]
        return _read_results(run.summary)

    return run_serially


@pytest.mark.usefixtures("quick_hosts")
@pytest.mark.parametrize("case", full_except(CASES, *ON_PROCESSES))
def test_worker_processes_equal_serial(case: str, serial: Any, tmp_path: Path) -> None:
    for hosts in HOSTS.get(case, (3,)):
        engine = {"kind": "processes", "hosts": hosts}
        run = fedsim.run(SCENARIO | CASES[case] | {"engine": engine}, out=tmp_path / f"{hosts}")
        assert len(run.summary["engine"]["hosts"]) == hosts
        assert _read_results(run.summary) == serial(case)


@pytest.mark.ray
@pytest.mark.parametrize("case", full_except(CASES, *ON_RAY))
def test_ray_hosts_equal_serial(case: str, serial: Any, cluster: str, tmp_path: Path) -> None:
    for hosts in (1, 3) if case == "fedstale" else (3,):
        engine = {"kind": "ray", "hosts": hosts, "address": cluster}
        run = fedsim.run(SCENARIO | CASES[case] | {"engine": engine}, out=tmp_path / f"{hosts}")
        assert len(run.summary["engine"]["hosts"]) == hosts
        assert _read_results(run.summary) == serial(case)


def test_results_are_repeatable_and_independent_of_evaluation_interval(tmp_path: Path) -> None:
    scenario = SCENARIO | {"strategy": {"name": "fedstale"}}
    first, second, rarely = (
        fedsim.run(scenario, out=tmp_path / f"{number}", evaluate__every=every)
        for number, every in enumerate((3, 3, 100))
    )
    assert _read_results(first.summary) == _read_results(second.summary) == _read_results(rarely.summary)
    assert rarely.rounds.query("metric == 'test_loss'")["round"].tolist() == [0, 6]


def test_different_seed_gives_different_results(tmp_path: Path) -> None:
    one, two = (fedsim.run(SCENARIO, out=tmp_path / str(seed), seed=seed) for seed in (1, 2))
    for key in ("params_sha256", "schedule_hash", "scenario_hash"):
        assert one.summary[key] != two.summary[key]


def test_more_rounds_keep_scenario_hash_and_earlier_rounds(tmp_path: Path) -> None:
    short, long = (fedsim.run(SCENARIO, out=tmp_path / str(rounds), rounds=rounds) for rounds in (3, 6))
    assert short.summary["scenario_hash"] == long.summary["scenario_hash"]
    losses = [run.rounds.query("metric == 'train_loss'").set_index("round")["value"] for run in (short, long)]
    assert losses[0].to_dict() == losses[1].loc[:3].to_dict()
