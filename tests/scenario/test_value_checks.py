"""Overflowing numbers, unreachable targets and duplicate values are rejected with their key."""

from __future__ import annotations

import re
from typing import Any

import pytest

from fedsim.core import ScenarioError
from fedsim.engine.experiment import build_experiment
from fedsim.scenario import expand_sweep, from_dict

BASE: dict[str, Any] = {
    "name": "x",
    "rounds": 3,
    "data": {"dataset": "digits", "clients": 10},
    "model": {"name": "linear"},
}


def collect_errors(**sections: Any) -> list[str]:
    with pytest.raises(ScenarioError) as error:
        from_dict(BASE | sections)
    return [f"{problem.key}: {problem.message}" for problem in error.value.problems]


@pytest.mark.parametrize("value", [1e-50, 1e39])
@pytest.mark.parametrize("key", ["lr", "weight_decay", "proximal_mu"])
def test_values_outside_float32_range_are_rejected(key: str, value: float) -> None:
    (line,) = collect_errors(client={key: value})
    assert re.fullmatch(rf"client\.{key}: .*float32.*got {re.escape(f'{value:g}')}", line)


def test_float32_range_is_checked_in_nested_and_compared_strategies() -> None:
    adam = {"name": "fedavg", "server_optimizer": {"kind": "adam", "tau": 1e-60}}
    assert collect_errors(strategy=adam)[0].startswith(
        "strategy.server_optimizer.tau: must be within the range of float32"
    )
    assert collect_errors(compare=[{"name": "mifa"}, {"name": "fedavg", "server_lr": 1e40}])[0].startswith(
        "compare.1.server_lr: must be within the range of float32"
    )


def test_the_usual_names_of_a_tables_keys_get_hints() -> None:
    lines = collect_errors(data={"dataset": "table", "file": "a.csv", "target": "y"}, target=0.9)
    errors = dict(line.split(": ", 1) for line in lines)
    assert "'label'" in errors["data.target"]
    assert "'path'" in errors["data.file"]
    assert "label" not in errors["target"]


def test_lr_decay_that_overflows_float32_is_rejected() -> None:
    (line,) = collect_errors(client={"lr": 0.1, "lr_decay": 10.0}, rounds=1000)
    assert re.match(r"client\.lr_decay: .*3\.4e\+38", line)
    from_dict(BASE | {"client": {"lr": 0.1, "lr_decay": 10.0}})


@pytest.mark.parametrize("lr", [0, 1e-45, 3.4e38])
def test_learning_rates_at_float32_limits_are_accepted(lr: float) -> None:
    assert from_dict(BASE | {"client": {"lr": lr}}).client.lr == lr


def test_over_selection_may_invite_all_clients() -> None:
    everybody = {"data": {"dataset": "digits", "clients": 55}, "participation": {"kind": "uniform", "size": 50}}
    assert from_dict(BASE | everybody | {"devices": {"invite": 1.1}}).devices is not None


@pytest.mark.parametrize(
    ("stop", "message"),
    [
        ({"metric": "test_accuracy", "target": 90}, "stop.target: test_accuracy "),
        ({"metric": "test_loss", "target": -1}, "stop.target: test_loss is never below 0"),
        (
            {"metric": "test_accuracy", "worse_than": [[1, 0.1], [2, 90]]},
            "stop.worse_than.1.1: test_accuracy ",
        ),
        ({"metric": "distance", "target": 1}, "stop.metric: distance is never measured in this run"),
        ({"metric": "params_norm", "target": 1}, "stop.metric: params_norm "),
        ({"metric": "node_loss_mean", "patience": 1}, "stop.metric: node_loss_mean is never measured in this run"),
        ({"max_virtual_s": 10}, "stop.max_virtual_s: needs `devices:`"),
    ],
)
def test_unreachable_stop_conditions_are_rejected(stop: dict[str, Any], message: str) -> None:
    (line,) = collect_errors(stop=stop)
    assert line.startswith(message)


@pytest.mark.parametrize(
    ("metric", "why"),
    [
        ("memory_drift", "test_loss, test_accuracy"),
        ("memory_drift", "`memory.audit`"),
        ("dp_epsilon", "`strategy.dp_delta`"),
        ("probe_variance.fedavg", "`probe`"),
        ("probe_variance.mimic", "the probe reports only this, "),
    ],
)
def test_stop_metric_that_run_never_reports_is_rejected(metric: str, why: str) -> None:
    probe = {"probe": {"every": 1}} if "mimic" in metric else {}
    scenario = from_dict(BASE | probe | {"stop": {"metric": metric, "target": 0.5}})
    with pytest.raises(ScenarioError) as error:
        build_experiment(scenario)
    assert f"stop.metric: {metric} " in str(error.value)
    assert why in str(error.value)
    if probe:
        build_experiment(from_dict(BASE | probe | {"stop": {"metric": "probe_variance.fedavg", "target": 0.5}}))


@pytest.mark.parametrize("values", [[1, 1, 2], [2, 1, 1.0], [[1], [1]], [{"a": 1}, {"a": 1}], ["x", "x"]])
def test_duplicate_sweep_values_are_rejected(values: list[Any]) -> None:
    lines = collect_errors(sweep={"seed": values})
    assert len(lines) == 1
    assert lines[0].startswith("sweep.seed.")
    assert "twice" in lines[0]


def test_one_and_true_are_distinct_sweep_values() -> None:
    assert from_dict(BASE | {"sweep": {"seed": [1, True]}}).sweep == {"seed": (1, True)}


def test_equivalent_sweep_sections_are_rejected() -> None:
    averages = [{"name": "fedavg"}, {"name": "mifa"}, {"name": "fedavg", "server_lr": 1.0}]
    with pytest.raises(ScenarioError, match=r"sweep\.strategy\.2: .* is listed twice"):
        expand_sweep({**BASE, "sweep": {"seed": [1, 2], "strategy": averages, "client.lr": [0.1, 0.2, 0.3]}})
    assert len(expand_sweep({**BASE, "sweep": {"strategy": averages[:2], "seed": [1, 2]}})) == 4
