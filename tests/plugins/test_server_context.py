"""What a custom rule sees on the server, the metrics that it returns, and its random draws."""

import random
from dataclasses import dataclass

import numpy as np
import pandas as pd
import pytest
import torch

import fedsim
from fedsim.api import read
from fedsim.core import Diagnostics, LinearSum, Rule, ScenarioError
from fedsim.engine.experiment import build_experiment
from fedsim.plugins.errors import PluginError
from fedsim.scenario import scenario_hash

BASE = {
    "name": "s",
    "seed": 1,
    "rounds": 2,
    "data": {"dataset": "digits", "clients": 4},
    "model": "linear",
    "client": {"local_steps": 2, "batch_size": 2000, "lr": 0.5},
    "engine": "serial",
}

pytestmark = pytest.mark.slow


@dataclass(frozen=True, kw_only=True)
class Mean(Rule):
    linear = False

    def start(self, params, population):
        return ()

    def ask(self, state, cohort):
        return {"total": LinearSum(np.ones(len(cohort)))}

    def step(self, state, cohort, sums):
        return state, sums["total"] / len(cohort)


class Reporting(Mean):
    def build_diagnostics(self, state, cohort):
        return Diagnostics({"my_score": 0.5})

    def step(self, state, cohort, sums):
        metrics = {"late_score": torch.ones(1, requires_grad=True)} if cohort.round == 2 else {}
        return *super().step(state, cohort, sums), metrics


def test_returned_metrics_need_no_registration(tmp_path):
    run = fedsim.run(BASE, strategy=Reporting(), out=tmp_path / "run")
    table = pd.read_csv(run.folder / "rounds.csv")
    assert table["my_score"].tolist() == [0.5, 0.5]
    assert table["late_score"].fillna(-1).tolist() == [-1, 1]
    assert {"my_score", "late_score"} <= set(run.rounds.metric)
    assert run.final["late_score"] == 1


@pytest.mark.parametrize("metrics", [{"Bad Name": 1}, {"row": np.ones(2)}, {"text": "a"}, [1], {"round": 1}])
def test_invalid_metrics_are_an_error_of_the_plugin(metrics, tmp_path):
    class Invalid(Mean):
        def step(self, state, cohort, sums):
            return state, None, metrics

    with pytest.raises(PluginError):
        fedsim.run(BASE, strategy=Invalid(), out=tmp_path / "run")


class Drawing(Mean):
    def step(self, state, cohort, sums):
        keyed = cohort.server.create_generator("a").random()
        draws = {"python": random.random(), "numpy": np.random.normal(), "torch": torch.randn(1), "keyed": keyed}  # noqa: NPY002
        return state, None, draws


def test_random_draws_depend_only_on_the_seed_and_the_round(tmp_path):
    def draw(folder, seed):
        run = fedsim.run(BASE, strategy=Drawing(), seed=seed, out=tmp_path / folder)
        return pd.read_csv(run.folder / "rounds.csv")[["python", "numpy", "torch", "keyed"]].to_numpy()

    first, again, other = draw("a", 1), draw("b", 1), draw("c", 2)
    assert (first == again).all()
    assert (first != other).all()
    assert (first[0] != first[1]).all()


class Reshaping(Mean):
    def start(self, params, population):
        assert population.layout.shapes == ((10, 64), (10,))
        return params[:640].reshape(10, 64).copy()


@pytest.mark.parametrize("settings", [{}, {"uplink": {"codec": "sign"}}, {"probe": {"every": 1, "draws": 2}}], ids=str)
def test_start_receives_the_model(settings, tmp_path):
    assert fedsim.run(BASE | settings, strategy=Reshaping(), out=tmp_path / "run").status == "completed"


def test_start_that_gets_no_model_is_told_so():
    experiment = build_experiment(read(BASE, {"strategy": Reshaping()}))
    with pytest.raises(PluginError, match="empty parameter vector"):
        experiment.rule.start(np.zeros(0, np.float32), experiment.population)


class Remembering(Mean):
    def step(self, state, cohort, sums):
        assert not cohort.server.params.flags.writeable
        # The mean delta is in the model of the next round.
        if len(state):
            np.testing.assert_allclose(cohort.server.params, state, atol=1e-6)
        update = sums["total"] / len(cohort)
        return cohort.server.params + update, update


def test_rule_reads_the_current_model(tmp_path):
    assert fedsim.run(BASE, strategy=Remembering(), out=tmp_path / "run").status == "completed"


def test_server_trains_and_runs_the_model_as_pytorch_does():
    experiment = build_experiment(read(BASE, {"server": {"examples": 30}}))
    server = experiment.create_server_context(1, experiment.trainer.create_initial_model())
    x, y = torch.tensor(server.examples.x), torch.tensor(server.examples.y)
    module = torch.nn.Linear(64, 10)
    torch.nn.utils.vector_to_parameters(torch.tensor(server.params), module.parameters())
    optimizer = torch.optim.SGD(module.parameters(), 0.25)
    for _ in range(2):
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(module(x.flatten(1)), y).backward()
        optimizer.step()
    trained = server.params + server.train(lr=0.25)
    output = module(x.flatten(1)).detach()
    np.testing.assert_allclose(server.predict(x, trained), output, atol=1e-5)
    np.testing.assert_array_equal(server.read_parameters(server.create_module(trained)), trained)
    loss = torch.nn.functional.cross_entropy(output, y).item()
    assert server.score(server.examples, trained)["loss"] == pytest.approx(loss, abs=1e-5)
    # Full batches leave nothing to chance.
    own = experiment.trainer.train(server.model, np.array([2]), 1).deltas[0]
    np.testing.assert_allclose(server.train(client=2), own, atol=1e-6)


def test_server_examples_are_taken_from_the_clients():
    scenarios = read(BASE, {}), read(BASE, {"server": {"examples": 30}})
    whole, split = map(build_experiment, scenarios)
    taken = np.setdiff1d(whole.data.order, split.data.order)
    assert len(split.data.order) + 30 == len(whole.data.order)
    assert sorted(map(bytes, split.server_examples.x)) == sorted(map(bytes, whole.data.select_examples(taken).x))
    assert (split.data.label_counts() <= whole.data.label_counts()).all()
    assert scenario_hash(scenarios[0]) != scenario_hash(scenarios[1])
    with pytest.raises(ScenarioError, match=r"server\.examples"):
        build_experiment(read(BASE, {"server": {"examples": len(whole.data.order)}}))
