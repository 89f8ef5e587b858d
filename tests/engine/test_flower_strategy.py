"""A fedsim strategy inside a user's ServerApp matches fedsim's own run and Flower's FedAvg."""

from __future__ import annotations

import shutil
import tempfile
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import fedsim
from fedsim.core import ScenarioError
from fedsim.strategies.fedstale import FedStale
from tests import commands
from tests.engine.apps import read_results, run_with_flower

EXAMPLE = Path(__file__).parents[2] / "examples" / "flower_client"
CLIENTS = 3
"""Divides the 1797 digits, so that all clients have as many examples."""
SERVER = """
import numpy as np
from flwr.app import ArrayRecord, ConfigRecord
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg
import fedsim
from fedsim.flower import strategy

app = ServerApp()

@app.main()
def main(grid, context):
    with np.load({start!r}) as first:
        arrays = ArrayRecord({{name: values for name, values in
            zip(first, [__import__("flwr").app.Array(first[name]) for name in first])}})
    made = {strategy}
    result = made.start(grid=grid, initial_arrays=arrays, train_config=ConfigRecord({{"lr": 0.1}}), num_rounds={rounds})
    np.savez({out!r}, **{{name: array.numpy() for name, array in result.arrays.items()}})
    print("RESULT", sorted(result.train_metrics_clientapp))
"""


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    shutil.copytree(EXAMPLE, tmp_path / "example", ignore=shutil.ignore_patterns("__pycache__", "runs"))
    text = (tmp_path / "example" / "app" / "pyproject.toml").read_text()
    # One batch holds all of a client's data, so shuffling changes only the order of a sum.
    (tmp_path / "example" / "app" / "pyproject.toml").write_text(text.replace("batch-size = 16", "batch-size = 1000"))
    return tmp_path / "example"


def run_in_fedsim(folder: Path, rounds: int, **options: Any) -> dict[str, Any]:
    """Run a scenario in fedsim and return its final model. Save its initial model as start.npz."""
    settings: dict[str, Any] = {
        "name": "own",
        "seed": 5,
        "rounds": rounds,
        "data": {"dataset": "digits", "clients": CLIENTS},
        "model": {"name": "./app/digits/task.py:Net"},
        "client": {"app": "./app"},
        **options,
    }
    from fedsim.engine.experiment import build_experiment
    from fedsim.scenario import from_dict

    scenario = from_dict(settings, folder=str(folder))
    trainer = build_experiment(scenario).trainer
    np.savez(folder / "start.npz", **trainer.to_state_dict(trainer.create_initial_model()))
    done = fedsim.run(scenario, out=folder / "own")
    with np.load(done.folder / "params.npz") as params:
        return dict(params)


def app_with(folder: Path, strategy: str, rounds: int) -> Path:
    text = SERVER.format(start=str(folder / "start.npz"), out=str(folder / "out.npz"), strategy=strategy, rounds=rounds)
    (folder / "app" / "digits" / "server_app.py").write_text(text)
    return folder / "app"


def run_in_server_app(folder: Path, strategy: str, rounds: int) -> dict[str, Any]:
    """Return the model of an app with this strategy, run by `fedsim flower-app`."""
    app = app_with(folder, strategy, rounds)
    done = commands.fedsim("flower-app", app, "--nodes", CLIENTS, cwd=folder)
    assert done.returncode == 0, done.stderr
    with np.load(folder / "out.npz") as found:
        return dict(found)


def assert_close(one: dict[str, Any], other: dict[str, Any]) -> None:
    assert one.keys() == other.keys()
    for name, values in one.items():
        assert np.allclose(values, other[name], rtol=1e-4, atol=1e-5), name


@pytest.mark.slow
@pytest.mark.full
def test_fedavg_in_server_app_matches_fedsim_run(folder: Path) -> None:
    expected = run_in_fedsim(folder, 3)
    assert_close(run_in_server_app(folder, "FedAvg(fraction_evaluate=0.0)", 3), expected)
    assert_close(run_in_server_app(folder, f"strategy('fedavg', num_clients={CLIENTS})", 3), expected)


@pytest.mark.slow
def test_fedstale_in_server_app_matches_fedsim_run(folder: Path) -> None:
    drawn = {"kind": "bernoulli", "probabilities": [0.5, 0.8, 0.3]}
    expected = run_in_fedsim(folder, 6, participation=drawn, strategy={"name": "fedstale", "beta": 0.4})
    options = "probabilities=[0.5, 0.8, 0.3], beta=0.4, seed=5, fraction_evaluate=0.0"
    assert_close(run_in_server_app(folder, f"strategy('fedstale', num_clients={CLIENTS}, {options})", 6), expected)


@pytest.mark.ray
@pytest.mark.slow
@pytest.mark.full
def test_strategy_runs_in_flower_simulation(folder: Path) -> None:
    run_in_fedsim(folder, 1)
    client = folder / "app" / "digits" / "client_app.py"  # Flower's simulation gives clients no run_config here.
    text = client.read_text().replace('context.run_config["batch-size"]', "16")
    client.write_text(text.replace('context.run_config["local-epochs"]', "1"))
    options = "probabilities=0.7, beta=0.4, seed=5, fraction_evaluate=0.5"
    app = app_with(folder, f"strategy('fedstale', num_clients=4, {options})", 4)
    with tempfile.TemporaryDirectory(prefix="fl-", dir="/tmp") as short:
        (line,) = read_results(run_with_flower(app, Path(short)))
    assert len(eval(line)) >= 3  # These are the rounds with participants.
    with np.load(folder / "out.npz") as found, np.load(folder / "start.npz") as start:
        assert all(np.isfinite(found[name]).all() for name in found)
        assert not np.array_equal(found["fc1.weight"], start["fc1.weight"])


@pytest.mark.parametrize("rule", ["fedstale", FedStale(beta=0.1)])
def test_options_apply_to_rule_name_and_rule_object(rule: Any) -> None:
    made = fedsim.flower.strategy(rule, num_clients=3, probabilities="estimated", beta=0.9, seed=4)  # type: ignore[attr-defined]
    assert (made.rule.beta, made.rule.probabilities) == (0.9, "estimated")
    assert (made.population.seed, made.population.has_independent_participation) == (4, True)


def test_invalid_options_and_unsupported_rules_are_rejected() -> None:
    with pytest.raises(ScenarioError, match=r"bta: .*'beta'"):
        fedsim.flower.strategy("fedstale", bta=0.5, probabilities=0.5, num_clients=3)  # type: ignore[attr-defined]
    with pytest.raises(ScenarioError, match=r"did you mean 'fedstale'"):
        fedsim.flower.strategy("fedstal", num_clients=3)  # type: ignore[attr-defined]
    with pytest.raises(ScenarioError, match=r"has 2 entries|2 .* 3 clients"):
        fedsim.flower.strategy("fedavg", probabilities=[0.5, 0.5], num_clients=3)  # type: ignore[attr-defined]
    with pytest.raises(ScenarioError, match=r"strategy: scaffold .*hooks"):
        fedsim.flower.strategy("scaffold", num_clients=3)  # type: ignore[attr-defined]
    with pytest.raises(ScenarioError, match=r"strategy: fedprox "):
        fedsim.flower.strategy("fedprox", num_clients=3)  # type: ignore[attr-defined]
    with pytest.raises(ScenarioError, match=r"strategy: ifca .*server model"):
        fedsim.flower.strategy("ifca", clusters=2, num_clients=3)  # type: ignore[attr-defined]
    with pytest.raises(ScenarioError, match=r"strategy: fednova .*steps"):
        fedsim.flower.strategy("fednova", num_clients=3)  # type: ignore[attr-defined]
    with pytest.raises(ScenarioError, match=r"strategy\.server_noise: "):
        fedsim.flower.strategy("fedavg", num_clients=3, server_noise=1.0)  # type: ignore[attr-defined]
