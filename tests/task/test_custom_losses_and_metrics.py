"""Custom losses and metrics: references, options and errors."""

from __future__ import annotations

import csv
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

import fedsim
from fedsim.core import ScenarioError
from fedsim.core.errors import FedsimError
from fedsim.scenario import from_dict, scenario_hash

PLUGIN_CODE = '''
import torch

def squared(output, y, half: bool = False):
    """Squared error by hand."""
    return (output.squeeze(-1) - y) ** 2 * (0.5 if half else 1.0)

def naive(output, y):
    return (output - y) ** 2

def broadcast(output, y):
    return ((output - y) ** 2).mean(1)

def scalar(output, y):
    return ((output.squeeze(-1) - y) ** 2).mean()

def raising(output, y):
    return torch.zeros(3)[5]

def within(output, y, by: float = 1.0):
    """Share of predictions that are off by less."""
    return ((output - y).abs() < by).float()

within.better = "higher"

def loss(output, y):
    return y * 0 + 42

def waiting_s(output, y):
    return y

class Distance:
    def measure(self, output, y):
        return (output - y).sum(), len(y)

    def value(self, whole):
        return whole[0]

class Bias:
    better = "lower"
    unit = "1"

    def measure(self, output, y):
        return (output - y).sum(), len(y)

    def value(self, whole):
        return whole[0] / whole[1]
'''


@pytest.fixture
def scenario(tmp_path: Path) -> dict[str, Any]:
    (tmp_path / "own.py").write_text(PLUGIN_CODE)
    stream = np.random.default_rng(1)
    x = stream.standard_normal((60, 3))
    y = x @ np.array([1.0, -2.0, 0.5]) + 0.1 * stream.standard_normal(60)
    np.savez(tmp_path / "d.npz", x=x, y=y)
    return {
        "name": "own",
        "rounds": 6,
        "folder": str(tmp_path),
        "data": {"dataset": "npz", "path": "d.npz", "clients": 4},
        "model": {"name": "linear-regression"},
        "client": {"lr": 0.1, "lane": 1, "batch_size": 8},
        "evaluate": {"every": 3},
    }


def run_to_final_metrics(scenario: dict[str, Any], out: Path, **task: Any) -> dict[str, float]:
    run = fedsim.run(scenario | {"task": task}, out=out)
    with (out / "rounds.csv").open() as file:
        last = list(csv.DictReader(file))[-1]
    return {name: float(value) for name, value in last.items() if value} | {"params": run.summary["params_sha256"]}


@pytest.mark.slow
def test_a_custom_squared_loss_equals_the_built_in_one(scenario: dict[str, Any], tmp_path: Path) -> None:
    builtin, own, half = (
        run_to_final_metrics(scenario, tmp_path / str(k), loss=loss)
        for k, loss in enumerate(["mse", "./own.py:squared", {"kind": "./own.py:squared", "half": True}])
    )
    for name in ("test_loss", "test_mse", "test_mae", "test_r2"):
        assert own[name] == pytest.approx(builtin[name], rel=1e-5)
    assert half["test_loss"] == pytest.approx(half["test_mse"] / 2, rel=1e-5)
    assert half["test_mse"] != own["test_mse"]


def test_scalar_targets_are_not_broadcast_against_outputs(scenario: dict[str, Any], tmp_path: Path) -> None:
    builtin, naive = (
        run_to_final_metrics(scenario, tmp_path / loss[-5:], loss=loss) for loss in ("mse", "./own.py:naive")
    )
    assert naive["test_mse"] == pytest.approx(builtin["test_mse"], rel=1e-5)


def test_custom_and_torchmetrics_metrics_are_reported(scenario: dict[str, Any], tmp_path: Path) -> None:
    own = {"kind": "./own.py:within", "by": 0.5}
    found = run_to_final_metrics(
        scenario,
        tmp_path / "run",
        metrics=["r2", own, "./own.py:Bias", "torchmetrics:R2Score", "torchmetrics:MeanSquaredError"],
    )
    assert found["test_r2_score"] == pytest.approx(found["test_r2"], rel=1e-5)
    assert found["test_mean_squared_error"] == pytest.approx(found["test_loss"], rel=1e-5)
    assert 0 <= found["test_within"] <= 1
    assert np.isfinite(found["test_bias"])
    assert fedsim.metrics.higher_is_better("test_within")
    assert not fedsim.metrics.higher_is_better("test_bias")


def test_the_hash_covers_the_loss_but_not_the_metrics(scenario: dict[str, Any], tmp_path: Path) -> None:
    plain, metric, loss = (
        scenario_hash(from_dict(scenario | {"task": task}))
        for task in (None, {"metrics": ["./own.py:Bias"]}, {"loss": "./own.py:squared"})
    )
    assert plain == metric != loss
    (tmp_path / "own.py").write_text(PLUGIN_CODE + "\n# changed\n")
    changed = [
        scenario_hash(from_dict(scenario | {"task": {name: value}}))
        for name, value in (("metrics", ["./own.py:Bias"]), ("loss", "./own.py:squared"))
    ]
    assert changed[0] == metric
    assert changed[1] != loss


@pytest.mark.parametrize(
    ("task", "expected"),
    [
        ({"loss": "./own.py:sqared"}, "task.loss.kind: .*own.py has no 'sqared'; did you mean 'squared'"),
        ({"loss": {"kind": "./own.py:squared", "haf": True}}, "task.loss.haf: unknown key; did you mean 'half'"),
        ({"loss": {"kind": "./own.py:squared", "half": 3}}, "task.loss.half: must be true or false"),
        ({"loss": "./own.py:broadcast"}, "an example's loss depends on the other examples"),
        ({"loss": "./own.py:scalar"}, r"own.py:\d+: must return one value per example, shape \(2,\); got a tensor"),
        ({"loss": "./own.py:raising"}, r"own.py:\d+: IndexError"),
        ({"metrics": ["./own.py:Nothing"]}, "task.metrics.0.kind: .* has no 'Nothing'"),
        ({"metrics": ["./own.py:raising"]}, r"own.py:\d+: IndexError"),
        (
            {"metrics": ["./own.py:loss"]},
            r"own.py:\d+: the function loss is called 'loss', .*test loss",
        ),
        ({"metrics": ["./own.py:Distance"]}, r"own.py:\d+: the class Distance is called 'distance'.*; rename it"),
        ({"metrics": ["./own.py:waiting_s"]}, r"is called 'waiting_s' .*'1'.* _s "),
        ({"metrics": ["mse", "mse"]}, "task.metrics.1: .*mse"),
        ({"metrics": ["accuracy"]}, "task.metrics.0: accuracy .*classification.* mse .*regression"),
    ],
)
def test_invalid_losses_and_metrics_are_rejected(
    scenario: dict[str, Any], tmp_path: Path, task: dict[str, Any], expected: str
) -> None:
    with pytest.raises(FedsimError, match=expected):
        fedsim.run(scenario | {"task": task}, out=tmp_path / "run")


def test_the_stop_metric_must_be_a_reported_metric(scenario: dict[str, Any]) -> None:
    stop = {"stop": {"metric": "test_r2", "target": 0.5}}
    from_dict(scenario | stop)
    with pytest.raises(ScenarioError, match=r"stop\.metric: test_r2 .*task\.metrics"):
        from_dict(scenario | stop | {"task": {"metrics": ["mse"]}})
    with pytest.raises(ScenarioError, match=r"stop.target: test_r2 is never above 1, so it never reaches 2"):
        from_dict(scenario | {"stop": {"metric": "test_r2", "target": 2}})
    from_dict(scenario | {"stop": {"metric": "test_within", "target": 0.5}, "task": {"metrics": ["./own.py:within"]}})
    with pytest.raises(ScenarioError, match=r"stop\.metric: test_naive "):
        from_dict(scenario | {"stop": {"metric": "test_naive", "patience": 3}, "task": {"metrics": ["./own.py:naive"]}})


def test_the_latest_custom_metric_of_a_name_is_used(
    scenario: dict[str, Any],
) -> None:
    about = {"measure": lambda self, output, y: (y, len(y)), "value": lambda self, whole: whole[0]}
    for better in ("lower", "higher"):  # corrected in a notebook, say
        search = {"sweep": {"search": "tpe", "metric": "test_score", "client.lr": {"low": 0.1, "high": 1}}}
        from_dict(scenario | search | {"task": {"metrics": [type("Score", (), {**about, "better": better})]}})
        assert fedsim.metrics.higher_is_better("test_score") == (better == "higher")


def test_torchmetrics_classifiers_get_integer_targets_under_bce(scenario: dict[str, Any]) -> None:
    kind = "torchmetrics.classification:BinaryAveragePrecision"
    task = from_dict(scenario | {"task": {"loss": "bce", "metrics": [kind]}}).task
    assert task is not None
    assert task.loss is not None
    assert task.metrics is not None
    read = task.loss.reshape_for_metrics(torch.tensor([[2.0], [-1.0], [1.0]]), torch.tensor([1, 0, 1]))
    assert task.metrics[0].value(task.metrics[0].measure(*read)) == 1.0


POISSON = """
import numpy as np


def counts():
    draw = np.random.default_rng(5)
    x = draw.normal(size=(300, 3)).astype("float32")
    return x, 3 + draw.poisson(np.exp(0.5 * x[:, 0]))


def poisson(output, y):
    return output.squeeze(-1).exp() - y * output.squeeze(-1)


def net():
    from torch import nn

    return nn.Linear(3, 1)


def seen(output, y):
    return y
"""


@pytest.mark.slow
def test_a_custom_loss_may_receive_integer_targets_unchanged(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    about = {
        "name": "counts",
        "rounds": 30,
        "data": {"dataset": "./own.py:counts", "clients": 3},
        "model": {"name": "linear-regression"},
        "client": {"lr": 0.05, "local_steps": 4, "batch_size": 20},
        "task": {"loss": "./own.py:poisson", "metrics": ["./own.py:seen", "mae"]},
    }
    (tmp_path / "own.py").write_text(POISSON)
    with pytest.raises(ScenarioError, match="answers = 'numbers'"):
        fedsim.run(about, model={"name": "./own.py:net"})
    (tmp_path / "more.py").write_text(f'{POISSON}\n\npoisson.answers = "numbers"\n')
    about["task"] = {"loss": "./more.py:poisson", "metrics": ["./more.py:seen"]}
    final = fedsim.run(about, out="run").final
    assert 3.5 < final["test_seen"] < 5  # 3 + e^(1/8): what the data hold, not numbers of classes


@pytest.mark.parametrize("attribute", ["answers", "model_output_kind"])
def test_a_custom_loss_may_declare_its_output_kind_under_either_name(attribute: str, scenario: dict[str, Any]) -> None:
    loss = type("Squared", (), {attribute: "numbers", "__call__": lambda self, output, y: (output - y) ** 2})
    assert from_dict(scenario | {"task": {"loss": loss}}).task.loss.model_output_kind == "numbers"
