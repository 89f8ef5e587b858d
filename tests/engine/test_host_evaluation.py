"""Heavy evaluations are shared between CPU hosts, with bitwise the results of the driver."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import fedsim
from fedsim.api import read
from fedsim.backends.serial import SerialGrid
from fedsim.clients import client_evaluation
from fedsim.clients.evaluation import EvaluationChunkResults, Evaluator
from fedsim.engine.experiment import build_experiment, host_evaluation
from fedsim.engine.experiment.client_evaluation import evaluate_models
from fedsim.engine.experiment.host_evaluation import EvaluationOnWorkers
from fedsim.plugins.errors import PluginError

pytestmark = pytest.mark.slow

MODELS = """
import torch
from torch import nn

class Noisy(nn.Linear):
    def __init__(self):
        super().__init__(6, 3)

    def forward(self, x):
        return super().forward(x if self.training else x + torch.randn_like(x))

class Drifting(nn.Linear):
    def __init__(self):
        super().__init__(6, 3)
        self.register_buffer("seen", torch.zeros(6))

    def forward(self, x):
        self.seen += x.mean(0)
        return super().forward(x + self.seen)

class Mlp(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Linear(6, 5), nn.ReLU(), nn.Linear(5, 3))

class Shy(Mlp):
    def forward(self, x):
        return super().forward(x if self.training else -x)

class Broken(Noisy):
    def forward(self, x):
        if len(x) > 100:
            raise ValueError("too many")
        return super().forward(x)
"""


@pytest.fixture
def source(tmp_path: Path) -> dict[str, Any]:
    """A scenario with five test batches, four batches of the clients' examples, and three groups of clients."""
    stream = np.random.default_rng(0)
    x, y = stream.standard_normal((4100, 6), np.float32), stream.integers(0, 3, 4100)
    np.savez(tmp_path / "data.npz", x=x[:2000], y=y[:2000], x_test=x[2000:], y_test=y[2000:])
    (tmp_path / "models.py").write_text(MODELS)
    return {
        "name": "shared",
        "rounds": 2,
        "data": {"dataset": "npz", "path": str(tmp_path / "data.npz"), "clients": 40, "partition": {"kind": "iid"}},
        "model": {"name": "mlp", "hidden": [8]},
        "task": {"metrics": ["f1", "accuracy"]},
        "client": {"local_steps": 1, "batch_size": 8, "lr": 0.1, "lane": 6},
        "participation": {"kind": "uniform", "size": 4},
        "strategy": {"name": "fedavg"},
        "evaluate": {"every": 1, "clients": "all", "personal_epochs": 1},
        "engine": {"kind": "serial", "nodes": 8},
    }


def on_hosts(source: dict[str, Any], hosts: int) -> tuple[Any, EvaluationOnWorkers, list[int]]:
    """Return an experiment, its evaluation with one host posing as several, and the hosts that each call reached."""
    experiment, reached = build_experiment(read(source, {})), []

    class Grid(SerialGrid):
        num_hosts = hosts

        def call_hosts(self, method: str, arguments: Any) -> dict[int, Any]:
            reached.append(len(arguments))
            return super().call_hosts(method, arguments)

    return experiment, EvaluationOnWorkers(experiment, Grid(experiment.build_host_plan(), experiment.data, 8)), reached


def evaluate(experiment: Any, run: Any = None) -> dict[str, float]:
    models = [(experiment.trainer.create_initial_model(), None)]
    found, _ = evaluate_models(experiment.evaluator, experiment.population, models, run)
    return (
        found
        if experiment.client_evaluation is None
        else found | experiment.client_evaluation.evaluate(models, 1, run)[0]
    )


@pytest.mark.parametrize(("hosts", "calls"), [(2, [2, 2, 2]), (8, [5, 4, 3])])
def test_the_result_does_not_depend_on_the_number_of_hosts(
    source: dict[str, Any], hosts: int, calls: list[int]
) -> None:
    experiment, shared, reached = on_hosts(source, hosts)
    assert evaluate(experiment, shared.run) == evaluate(experiment)
    assert reached == calls


@pytest.mark.parametrize("model", ["Noisy", "Drifting"])
def test_a_model_with_state_between_batches_is_not_split(source: dict[str, Any], model: str, tmp_path: Path) -> None:
    changed = {"model": {"name": f"{tmp_path}/models.py:{model}"}, "client": source["client"] | {"lane": 1}}
    experiment, shared, reached = on_hosts(source | changed, 2)
    assert evaluate(experiment, shared.run) == evaluate(experiment)
    assert reached == [2, 1, 1, 1]


def test_an_error_in_the_model_names_its_line(source: dict[str, Any], tmp_path: Path) -> None:
    changed = {"model": {"name": f"{tmp_path}/models.py:Broken"}, "client": source["client"] | {"lane": 1}}
    experiment, shared, _ = on_hosts(source | changed, 2)
    with pytest.raises(PluginError, match=r"models\.py:\d+: ValueError"):
        evaluate(experiment, shared.run)


def test_an_evaluation_is_shared_if_that_is_faster(source: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_evaluation, "count_usable_cores", lambda: 4)
    one, two, eight = (on_hosts(source, hosts)[1] for hosts in (1, 2, 8))
    assert not two.should_evaluate_on_hosts()
    for shared in one, two, eight:
        shared.record_duration(0.1)
    assert [shared.should_evaluate_on_hosts() for shared in (one, two, eight)] == [False, True, True]
    # Only beside two hosts does the driver have a core to evaluate in the background.
    assert [shared.should_evaluate_on_hosts(background_s=1.0) for shared in (two, eight)] == [False, True]
    assert two.should_evaluate_on_hosts(background_s=0.01)
    eight.record_duration(0.001)
    assert not eight.should_evaluate_on_hosts()


def test_a_shared_evaluation_counts_the_time_of_all_hosts(source: dict[str, Any]) -> None:
    _, shared, _ = on_hosts(source, 8)
    answer = EvaluationChunkResults([], seconds=100.0)
    shared._grid.call_hosts = lambda _, calls: dict.fromkeys(calls, answer)
    shared.run(None, 8)
    shared.record_duration(0.0)
    assert shared.should_evaluate_on_hosts()


@pytest.mark.parametrize(
    ("model", "metric"), [("Noisy", "accuracy"), ("Drifting", "f1"), ("Mlp", "accuracy"), ("Shy", "accuracy")]
)
def test_own_models_score_together_as_they_do_alone(source, model, metric, tmp_path, monkeypatch) -> None:
    # Each client has three batches, and a block ends within a client.
    monkeypatch.setattr(client_evaluation, "_GROUP_BYTES", 24 * 95)
    changed = {"model": {"name": f"{tmp_path}/models.py:{model}"}, "task": {"metrics": [metric]}}
    experiment = build_experiment(read(source | changed, {"evaluate.batch_size": 20}))
    clients, scorer = np.arange(0, 40, 3), experiment.client_evaluation.evaluator
    models = np.random.default_rng(0).standard_normal((40, len(experiment.trainer.create_initial_model())), np.float32)
    together = client_evaluation.evaluate_client_models(experiment.evaluator, models.__getitem__, clients)
    alone = [replace(scorer, clients=np.array([client])).evaluate(models[client])[0] for client in clients]
    assert together.tolist() == alone
    assert experiment.evaluator._can_stack_own_models == (model == "Mlp")


def test_evaluation_on_two_hosts_equals_serial(
    source: dict[str, Any], two_hosts: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    serial = fedsim.run(source, out=tmp_path / "serial").summary
    monkeypatch.setattr(host_evaluation, "EVALUATION_FLOPS", 1.0)
    monkeypatch.setattr(EvaluationOnWorkers, "record_duration", lambda *_: None)
    monkeypatch.setattr(Evaluator, "run", lambda *_: pytest.fail("the driver evaluated"))
    hosted = fedsim.run(source | {"engine": two_hosts | {"nodes": 8}}, out=tmp_path / "hosted").summary
    assert (hosted["final"], hosted["params_sha256"]) == (serial["final"], serial["params_sha256"])


def test_convolutional_networks_are_evaluated_in_small_batches():
    data = {"dataset": "digits", "clients": 4}
    scenario = read({"name": "a", "rounds": 1, "data": data, "model": {"name": "cnn"}}, {})
    assert build_experiment(scenario).build_host_plan().evaluation_batch == 128
